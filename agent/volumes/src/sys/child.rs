//! Child processes that do not outlive the agent, that yield to it, and that leave SELinux labels in place.

use std::os::unix::process::CommandExt;
use std::process::Command;

use rustix::io::Errno;
use rustix::process::{Signal, getpid, getppid, nice, set_parent_process_death_signal};

/// Has the kernel kill the child when the thread that spawns it ends.
pub(crate) fn tie_to_thread(command: &mut Command) {
    let parent = getpid();
    let tie = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        if getppid() == Some(parent) {
            Ok(())
        } else {
            Err(Errno::SRCH.into())
        }
    };
    // SAFETY: the closure makes two system calls, and neither allocates nor locks.
    unsafe { command.pre_exec(tie) };
}

/// Gives the child about a tenth of a normal thread's share of a busy CPU. The kernel derives the I/O priority from that.
pub(crate) fn lower_priority(command: &mut Command) {
    let lower = || {
        let _runs_anyway = nice(10);
        Ok(())
    };
    // SAFETY: the closure makes two system calls, and neither allocates nor locks.
    unsafe { command.pre_exec(lower) };
}

/// Makes the child's `lremovexattr` calls succeed without effect, by a seccomp filter.
#[expect(
    clippy::cast_possible_truncation,
    reason = "opcodes and system call numbers are small constants"
)]
pub(crate) fn skip_xattr_removal(command: &mut Command) {
    /// `AUDIT_ARCH_AARCH64` or `AUDIT_ARCH_X86_64`. A 32-bit program numbers its calls differently.
    const ARCH: u32 = if cfg!(target_arch = "aarch64") {
        0xc000_00b7
    } else {
        0xc000_003e
    };
    let instruction = |code: u32, k, jf| libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf,
        k,
    };
    let load = |offset: usize| instruction(libc::BPF_LD | libc::BPF_ABS, offset as u32, 0);
    let skip_unless = |value, count| instruction(libc::BPF_JMP | libc::BPF_JEQ, value, count);
    let mut filter = [
        load(std::mem::offset_of!(libc::seccomp_data, arch)),
        skip_unless(ARCH, 3),
        load(std::mem::offset_of!(libc::seccomp_data, nr)),
        skip_unless(libc::SYS_lremovexattr as u32, 1),
        // The error number is 0.
        instruction(libc::BPF_RET, libc::SECCOMP_RET_ERRNO, 0),
        instruction(libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
    ];
    let install = move || {
        rustix::thread::set_no_new_privs(true)?;
        let program = libc::sock_fprog {
            len: filter.len() as u16,
            filter: filter.as_mut_ptr(),
        };
        let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
        // SAFETY: `program` points to `len` instructions. Both outlive the call, which copies them.
        match unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) } {
            0 => Ok(()),
            _ => Err(std::io::Error::last_os_error()),
        }
    };
    // SAFETY: the closure makes two system calls, and neither allocates nor locks.
    unsafe { command.pre_exec(install) };
}
