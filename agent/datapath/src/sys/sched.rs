//! How the scheduler treats a thread that computes for long.

use std::io;

/// The longest that the kernel accepts.
const SLICE_NANOSECONDS: u64 = 100_000_000;

/// Lets threads that wake up preempt the caller and the threads that it starts. Its share of the CPU stays the same.
///
/// Since Linux 6.12 a thread with a shorter time slice goes first. Earlier kernels ignore the slice.
pub(crate) fn yield_to_wakeups() -> io::Result<()> {
    let attributes = libc::sched_attr {
        size: u32::try_from(size_of::<libc::sched_attr>()).map_err(io::Error::other)?,
        sched_policy: libc::SCHED_OTHER.cast_unsigned(),
        sched_flags: 0,
        sched_nice: rustix::process::getpriority_process(None)?,
        sched_priority: 0,
        sched_runtime: SLICE_NANOSECONDS,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: the attributes are initialised, state their size and outlive the call, which only reads them.
    let result = unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}
