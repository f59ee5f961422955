//! The kernel's view of the time service.

/// Whether a time service has recently disciplined the clock.
pub fn is_clock_synchronized() -> bool {
    /// The kernel's largest error estimate, which it also sets at boot and when the clock is stepped.
    const UNSYNCHRONIZED_MICROS: libc::c_long = 16_000_000;
    // SAFETY: `timex` holds only integers, for which zero is valid.
    let mut state: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer is valid for the call, and with `modes` zero the kernel changes nothing but `state`.
    let result = unsafe { libc::adjtimex(&raw mut state) };
    result >= 0 && state.maxerror < UNSYNCHRONIZED_MICROS
}
