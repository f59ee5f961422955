//! The clock that BPF programs read.
//!
//! Owns and changes nothing.

use std::io;

/// Seconds of the monotonic clock, as `bpf_ktime_get_ns` counts them.
pub(crate) fn monotonic_seconds() -> io::Result<u32> {
    u32::try_from(monotonic_nanoseconds()? / 1_000_000_000).map_err(io::Error::other)
}

/// The monotonic clock.
pub(crate) fn monotonic_nanoseconds() -> io::Result<u64> {
    let mut now = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the kernel writes one `timespec`, which `now` is.
    let result = unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &raw mut now) };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    let part = |part: i64| u64::try_from(part).map_err(io::Error::other);
    Ok(part(now.tv_sec)? * 1_000_000_000 + part(now.tv_nsec)?)
}
