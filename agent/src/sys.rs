//! The agent's only unsafe, and the server's: kernel calls that no crate wraps safely.
//!
//! Owns no state. Each block says which preconditions hold and why.
#![expect(
    unsafe_code,
    reason = "kernel calls need it; nothing outside this module does"
)]

#[cfg(feature = "jemalloc")]
mod allocator;
mod clock;
mod code;
pub(crate) mod idmap;
#[cfg(target_env = "gnu")]
mod nss;
mod priority;
pub(crate) mod process;
pub(crate) mod watchdog;
mod writeback;

#[cfg(feature = "jemalloc")]
pub(crate) use allocator::apart;
#[cfg(feature = "jemalloc")]
pub use allocator::{keep_memory, release_idle_memory, update_thread_cache};
pub use clock::is_clock_synchronized;
pub use code::{lock_code, unmap_code};
#[cfg(target_env = "gnu")]
pub use nss::use_builtin_nss;
pub use priority::prioritize_thread;
pub use writeback::write_out;

/// The system's allocator has no arena to choose.
#[cfg(not(feature = "jemalloc"))]
pub(crate) fn apart<T>(allocate: impl FnOnce() -> T) -> T {
    allocate()
}
