//! The agent's only unsafe, and the server's: kernel calls that no crate wraps safely.
//!
//! Owns no state. Each block says which preconditions hold and why.
#![expect(
    unsafe_code,
    reason = "kernel calls need it; nothing outside this module does"
)]

mod allocator;
pub(crate) mod bpf;
pub(crate) mod clock;
pub(crate) mod netns;
pub(crate) mod packet;
pub(crate) mod quota;
mod writeback;

pub use allocator::keep_memory;
pub use pintle_host::sys::{Terminal, watch};
pub use writeback::write_out;
