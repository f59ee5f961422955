//! The data path's only unsafe: kernel calls that no crate wraps safely.
//!
//! Owns no state. Each block says which preconditions hold and why.
#![expect(
    unsafe_code,
    reason = "kernel calls need it; nothing outside this module does"
)]

pub(crate) mod bpf;
pub(crate) mod clock;
pub(crate) mod netns;
pub(crate) mod packet;
pub(crate) mod sched;
pub(crate) mod x_tables;

pub(crate) use pintle_host::sys::watch;
