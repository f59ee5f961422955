//! Kernel calls that no crate wraps safely; all of the shim's unsafe is here.
//!
//! Owns no state. Minimum kernel: 5.12 (mount_setattr); clone3 with
//! CLONE_INTO_CGROUP is 5.7, setns on a pidfd 5.8.
#![expect(
    unsafe_code,
    reason = "clone3, mount_setattr, capset, seccomp and ioctls have no safe wrapper"
)]

use std::ffi::{CStr, CString};
use std::io;
use std::mem::{size_of, zeroed};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use pintle_util::sort::Order as _;

/// The C library's constant has a type too small for it.
const CLONE_INTO_CGROUP: u64 = 0x2_0000_0000;

/// Which side of a clone this is.
pub(crate) enum Fork {
    /// The new process.
    Child,
    /// The caller, with the child's ids.
    Parent {
        /// Process id in the caller's namespace.
        pid: i32,
        /// Its pidfd, close-on-exec.
        pidfd: OwnedFd,
    },
}

fn check(result: libc::c_long) -> io::Result<libc::c_long> {
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(result)
    }
}

/// Forks into new namespaces and a cgroup in one step.
pub(crate) fn clone3(namespaces: libc::c_int, cgroup: Option<BorrowedFd<'_>>) -> io::Result<Fork> {
    let mut pidfd: RawFd = -1;
    // SAFETY: clone_args is plain integers, for which all zeroes is valid.
    let mut args: libc::clone_args = unsafe { zeroed() };
    args.flags = u64::from(namespaces.cast_unsigned()) | libc::CLONE_PIDFD as u64;
    args.pidfd = std::ptr::from_mut(&mut pidfd) as u64;
    args.exit_signal = libc::SIGCHLD as u64;
    if let Some(cgroup) = cgroup {
        args.flags |= CLONE_INTO_CGROUP;
        args.cgroup = u64::from(cgroup.as_raw_fd().cast_unsigned());
    }
    // SAFETY: without CLONE_VM the child has its own copy of this address
    // space, as after fork; the shim has one thread, so no lock is held by
    // anyone else in that copy. args and pidfd live until the call returns.
    let pid = check(unsafe {
        libc::syscall(
            libc::SYS_clone3,
            std::ptr::from_ref(&args),
            size_of::<libc::clone_args>(),
        )
    })?;
    if pid == 0 {
        return Ok(Fork::Child);
    }
    // SAFETY: clone3 succeeded with CLONE_PIDFD, so pidfd is open and ours.
    let pidfd = unsafe { OwnedFd::from_raw_fd(pidfd) };
    let pid =
        i32::try_from(pid).map_err(|_overflow| io::Error::from_raw_os_error(libc::EOVERFLOW))?;
    Ok(Fork::Parent { pid, pidfd })
}

/// Ends the process without running destructors or handlers of its parent.
pub(crate) fn exit_now(code: i32) -> ! {
    // SAFETY: _exit takes any code and does not return.
    unsafe { libc::_exit(code) }
}

/// Changes attributes of a mount, and with `recursive` of those below it.
pub(crate) fn mount_setattr(
    mount: BorrowedFd<'_>,
    set: u64,
    propagation: u64,
    recursive: bool,
) -> io::Result<()> {
    // SAFETY: mount_attr is plain integers, for which all zeroes is valid.
    let mut attr: libc::mount_attr = unsafe { zeroed() };
    attr.attr_set = set;
    attr.propagation = propagation;
    set_mount_attr(mount, &attr, recursive)
}

/// Sets and clears attributes of one mount.
pub(crate) fn mount_change_flags(mount: BorrowedFd<'_>, set: u64, clear: u64) -> io::Result<()> {
    // SAFETY: mount_attr is plain integers, for which all zeroes is valid.
    let mut attr: libc::mount_attr = unsafe { zeroed() };
    attr.attr_set = set;
    attr.attr_clr = clear;
    set_mount_attr(mount, &attr, false)
}

/// Maps the IDs of a detached mount tree through a user namespace.
pub(crate) fn mount_idmap(mount: BorrowedFd<'_>, namespace: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: mount_attr is plain integers, for which all zeroes is valid.
    let mut attr: libc::mount_attr = unsafe { zeroed() };
    attr.attr_set = libc::MOUNT_ATTR_IDMAP;
    attr.userns_fd = u64::from(namespace.as_raw_fd().cast_unsigned());
    set_mount_attr(mount, &attr, true)
}

/// Opens the user namespace that owns another namespace.
pub(crate) fn owning_user_namespace(namespace: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    // SAFETY: NS_GET_USERNS takes no argument.
    let fd = unsafe { libc::ioctl(namespace.as_raw_fd(), libc::NS_GET_USERNS) };
    check(libc::c_long::from(fd))?;
    // SAFETY: the call succeeded, so it is a new close-on-exec descriptor of ours.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

fn set_mount_attr(
    mount: BorrowedFd<'_>,
    attr: &libc::mount_attr,
    recursive: bool,
) -> io::Result<()> {
    let flags = libc::AT_EMPTY_PATH | if recursive { libc::AT_RECURSIVE } else { 0 };
    // SAFETY: the path is a C string constant and attr lives for the call.
    check(unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            flags,
            std::ptr::from_ref(attr),
            size_of::<libc::mount_attr>(),
        )
    })?;
    Ok(())
}

/// Sets effective, permitted and inheritable capabilities of this thread.
pub(crate) fn capset(effective: u64, permitted: u64, inheritable: u64) -> io::Result<()> {
    #[repr(C)]
    struct Header {
        version: u32,
        pid: i32,
    }
    #[repr(C)]
    struct Data {
        effective: u32,
        permitted: u32,
        inheritable: u32,
    }
    const VERSION_3: u32 = 0x2008_0522;
    let header = Header {
        version: VERSION_3,
        pid: 0,
    };
    let half = |shift: u32| Data {
        effective: ((effective >> shift) & 0xffff_ffff) as u32,
        permitted: ((permitted >> shift) & 0xffff_ffff) as u32,
        inheritable: ((inheritable >> shift) & 0xffff_ffff) as u32,
    };
    let data = [half(0), half(32)];
    // SAFETY: header and data have the kernel's layout for version 3 (two data
    // words) and live for the call.
    check(unsafe { libc::syscall(libc::SYS_capset, std::ptr::from_ref(&header), data.as_ptr()) })?;
    Ok(())
}

/// This thread's permitted capabilities.
pub(crate) fn permitted_capabilities() -> io::Result<u64> {
    #[repr(C)]
    struct Header {
        version: u32,
        pid: i32,
    }
    const VERSION_3: u32 = 0x2008_0522;
    let header = Header {
        version: VERSION_3,
        pid: 0,
    };
    // Two words of effective, permitted, inheritable each.
    let mut data = [0_u32; 6];
    // SAFETY: header and data have the kernel's layout for version 3 and live
    // for the call.
    check(unsafe {
        libc::syscall(
            libc::SYS_capget,
            std::ptr::from_ref(&header),
            data.as_mut_ptr(),
        )
    })?;
    let [_, low, _, _, high, _] = data;
    Ok(u64::from(low) | u64::from(high) << 32)
}

/// prctl with integer arguments only.
pub(crate) fn prctl(option: libc::c_int, a: u64, b: u64) -> io::Result<()> {
    // SAFETY: the options used here (see callers) take integers, no pointers.
    check(libc::c_long::from(unsafe {
        libc::prctl(option, a, b, 0u64, 0u64)
    }))?;
    Ok(())
}

/// Names this process for `ps`.
pub(crate) fn set_name(name: &CStr) {
    // SAFETY: PR_SET_NAME reads a C string of at most 16 bytes.
    unsafe { libc::prctl(libc::PR_SET_NAME, name.as_ptr()) };
}

/// Installs a seccomp filter on this thread. Returns its listener, if the flags ask for one.
pub(crate) fn install_seccomp(
    program: &[libc::sock_filter],
    flags: libc::c_ulong,
) -> io::Result<Option<OwnedFd>> {
    let length = u16::try_from(program.len())
        .map_err(|_too_long| io::Error::from_raw_os_error(libc::E2BIG))?;
    let filter = libc::sock_fprog {
        len: length,
        filter: program.as_ptr().cast_mut(),
    };
    // SAFETY: the kernel only reads len entries, which live for the call.
    let result = check(unsafe {
        libc::syscall(
            libc::SYS_seccomp,
            libc::SECCOMP_SET_MODE_FILTER,
            flags,
            std::ptr::from_ref(&filter),
        )
    })?;
    if flags & libc::SECCOMP_FILTER_FLAG_NEW_LISTENER == 0 {
        return Ok(None);
    }
    let fd = i32::try_from(result).map_err(io::Error::other)?;
    // SAFETY: with this flag the call has returned a new descriptor, which nothing else owns.
    Ok(Some(unsafe { OwnedFd::from_raw_fd(fd) }))
}

/// Replaces this process by a program.
pub(crate) fn execve(program: &CStr, args: &[CString], env: &[CString]) -> io::Error {
    let pointers = |strings: &[CString]| {
        strings
            .iter()
            .map(|string| string.as_ptr())
            .chain(std::iter::once(std::ptr::null()))
            .collect::<Vec<_>>()
    };
    let (args, env) = (pointers(args), pointers(env));
    // SAFETY: both arrays end with a null pointer and point at C strings that
    // outlive the call.
    unsafe { libc::execve(program.as_ptr(), args.as_ptr(), env.as_ptr()) };
    io::Error::last_os_error()
}

/// Makes a terminal the controlling one of this session.
pub(crate) fn set_controlling_terminal(terminal: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: TIOCSCTTY takes an integer.
    check(libc::c_long::from(unsafe {
        libc::ioctl(terminal.as_raw_fd(), libc::TIOCSCTTY, 0)
    }))?;
    Ok(())
}

/// Brings the loopback interface of this network namespace up.
pub(crate) fn loopback_up() -> io::Result<()> {
    /// IFF_UP and IFF_RUNNING, in the type of the request.
    const UP_AND_RUNNING: libc::c_short = 0x41;
    let socket = rustix::net::socket(
        rustix::net::AddressFamily::INET,
        rustix::net::SocketType::DGRAM,
        None,
    )?;
    // SAFETY: ifreq is plain data, for which all zeroes is valid.
    let mut request: libc::ifreq = unsafe { zeroed() };
    for (slot, byte) in request.ifr_name.iter_mut().zip(b"lo") {
        *slot = libc::c_char::from_ne_bytes([*byte]);
    }
    request.ifr_ifru.ifru_flags = UP_AND_RUNNING;
    // SAFETY: SIOCSIFFLAGS reads an ifreq, which lives for the call.
    check(libc::c_long::from(unsafe {
        libc::ioctl(
            socket.as_raw_fd(),
            libc::SIOCSIFFLAGS,
            std::ptr::from_ref(&request),
        )
    }))?;
    Ok(())
}

/// Sets the real and effective ids and groups of this (only) thread.
pub(crate) fn set_ids(uid: u32, gid: u32, groups: &[u32]) -> io::Result<()> {
    // The kernel reads this value as "unchanged", and the process would stay root.
    if uid == u32::MAX || gid == u32::MAX {
        return Err(io::Error::from_raw_os_error(libc::EINVAL));
    }
    // SAFETY: groups lives for the call and its length is passed along.
    check(libc::c_long::from(unsafe {
        libc::setgroups(groups.len(), groups.as_ptr())
    }))?;
    // SAFETY: integers only.
    check(libc::c_long::from(unsafe {
        libc::setresgid(gid, gid, gid)
    }))?;
    // SAFETY: integers only.
    check(libc::c_long::from(unsafe {
        libc::setresuid(uid, uid, uid)
    }))?;
    Ok(())
}

/// Replaces the session keyring, through which this process possesses its parent's keys, with an empty one.
pub(crate) fn new_session_keyring() -> io::Result<()> {
    let name = std::ptr::null::<libc::c_char>();
    // SAFETY: this operation takes one pointer, and null asks for an anonymous keyring.
    match check(unsafe { libc::syscall(libc::SYS_keyctl, libc::KEYCTL_JOIN_SESSION_KEYRING, name) })
    {
        // The kernel has no keyrings, or a seccomp filter that containers inherit denies them.
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EPERM)) => Ok(()),
        other => other.map(drop),
    }
}

/// Puts every signal back to its default and blocks none.
pub(crate) fn reset_signals() -> io::Result<()> {
    // The kernel's `struct sigaction` for SIG_DFL. glibc refuses to reset the signals 32 and 33, which its posix_spawn ignores.
    let default = [0_u64; 4];
    for signal in 1..=64 {
        let (new, old) = (default.as_ptr(), std::ptr::null_mut::<u64>());
        // SAFETY: the call only reads the struct, which installs no handler. It fails for SIGKILL and SIGSTOP.
        unsafe { libc::syscall(libc::SYS_rt_sigaction, signal, new, old, size_of::<u64>()) };
    }
    nix::sys::signal::sigprocmask(
        nix::sys::signal::SigmaskHow::SIG_SETMASK,
        Some(&nix::sys::signal::SigSet::empty()),
        None,
    )?;
    Ok(())
}

/// Loads a cgroup device program. Its descriptor is close-on-exec.
pub(crate) fn load_device_program(program: &[u64]) -> io::Result<OwnedFd> {
    #[repr(C)]
    struct Load {
        prog_type: u32,
        insn_cnt: u32,
        insns: u64,
        license: u64,
        log_level: u32,
        log_size: u32,
        log_buf: u64,
        kern_version: u32,
        prog_flags: u32,
    }
    const BPF_PROG_LOAD: libc::c_int = 5;
    const BPF_PROG_TYPE_CGROUP_DEVICE: u32 = 15;
    let load = Load {
        prog_type: BPF_PROG_TYPE_CGROUP_DEVICE,
        insn_cnt: u32::try_from(program.len())
            .map_err(|_too_long| io::Error::from_raw_os_error(libc::E2BIG))?,
        insns: program.as_ptr() as u64,
        license: c"Dual MIT/GPL".as_ptr() as u64,
        log_level: 0,
        log_size: 0,
        log_buf: 0,
        kern_version: 0,
        prog_flags: 0,
    };
    // SAFETY: Load is a prefix of bpf_attr for this command; its pointers live
    // for the call; the kernel takes missing fields as zero.
    let loaded = check(unsafe {
        libc::syscall(
            libc::SYS_bpf,
            BPF_PROG_LOAD,
            std::ptr::from_ref(&load),
            size_of::<Load>(),
        )
    })?;
    let loaded =
        RawFd::try_from(loaded).map_err(|_overflow| io::Error::from_raw_os_error(libc::EBADF))?;
    // SAFETY: the call succeeded, so it is an open descriptor of ours.
    Ok(unsafe { OwnedFd::from_raw_fd(loaded) })
}

/// Attaches a device program to a cgroup, where it stays until the cgroup is removed.
pub(crate) fn attach_device_program(cgroup: BorrowedFd<'_>, loaded: &OwnedFd) -> io::Result<()> {
    #[repr(C)]
    struct Attach {
        target: u32,
        program: u32,
        hook: u32,
        flags: u32,
    }
    const BPF_PROG_ATTACH: libc::c_int = 8;
    const BPF_CGROUP_DEVICE: u32 = 6;
    // As runc, so that KubeVirt can replace the filter. A further filter can only deny more.
    const BPF_F_ALLOW_MULTI: u32 = 2;
    let attach = Attach {
        target: cgroup.as_raw_fd().cast_unsigned(),
        program: loaded.as_fd().as_raw_fd().cast_unsigned(),
        hook: BPF_CGROUP_DEVICE,
        flags: BPF_F_ALLOW_MULTI,
    };
    // SAFETY: Attach is a prefix of bpf_attr for this command.
    check(unsafe {
        libc::syscall(
            libc::SYS_bpf,
            BPF_PROG_ATTACH,
            std::ptr::from_ref(&attach),
            size_of::<Attach>(),
        )
    })?;
    Ok(())
}

/// Closes every descriptor from `first` on.
pub(crate) fn close_files_from(first: u32) {
    // SAFETY: the callers hold no descriptor in that range that they use
    // afterwards.
    unsafe { libc::syscall(libc::SYS_close_range, first, u32::MAX, 0) };
}

/// Closes every descriptor but the standard streams and these.
pub(crate) fn close_files_except<const N: usize>(kept: [BorrowedFd<'_>; N]) {
    let mut kept = kept.map(|fd| fd.as_raw_fd().cast_unsigned());
    kept.order();
    let mut first = 3;
    for fd in kept {
        // SAFETY: the caller uses no other descriptor afterwards. An empty range only fails.
        unsafe { libc::syscall(libc::SYS_close_range, first, fd.saturating_sub(1), 0) };
        first = first.max(fd + 1);
    }
    close_files_from(first);
}

/// Sets whether the kernel reaps children without a wait (sigaction(2), POSIX.1-2001). Forks inherit this.
pub(crate) fn reap_automatically(on: bool) {
    let disposition = if on { libc::SIG_IGN } else { libc::SIG_DFL };
    // SAFETY: neither disposition installs a handler.
    unsafe { libc::signal(libc::SIGCHLD, disposition) };
}

/// Waits for ever while the kernel reaps children by itself.
pub(crate) fn reap_for_ever() -> ! {
    reap_automatically(true);
    loop {
        nix::unistd::pause();
    }
}

/// A real-time signal by number.
pub(crate) fn realtime_signal(number: i32) -> Option<rustix::process::Signal> {
    if !(libc::SIGRTMIN()..=libc::SIGRTMAX()).contains(&number) {
        return None;
    }
    // SAFETY: the number is one that the C library leaves to programs.
    Some(unsafe { rustix::process::Signal::from_raw_unchecked(number) })
}
