//! Facts about processes that /proc does not have.

use std::cmp::Ordering;
use std::time::Duration;

/// Orders the address spaces of two tasks, which are equal for threads and after vfork(2). `None` if a task is gone, or
/// the kernel lacks kcmp(2).
pub(crate) fn compare_address_spaces(one: u32, other: u32) -> Option<Ordering> {
    const KCMP_VM: libc::c_long = 1;
    let [one, other, unused] = [one, other, 0].map(libc::c_long::from);
    // SAFETY: with `KCMP_VM` the call takes only integers, and changes nothing.
    match unsafe { libc::syscall(libc::SYS_kcmp, one, other, KCMP_VM, unused, unused) } {
        0 => Some(Ordering::Equal),
        1 => Some(Ordering::Less),
        2 => Some(Ordering::Greater),
        _ => None,
    }
}

/// The CPU time that the calling thread has used.
pub(crate) fn thread_cpu_time() -> Duration {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the pointer is valid for the call. A failure leaves `time` as it is.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) };
    Duration::from_secs(time.tv_sec.unsigned_abs())
        + Duration::from_nanos(time.tv_nsec.unsigned_abs())
}
