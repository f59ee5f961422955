//! Utilities that every crate may use. The shim is one of them, so nothing here needs an async runtime.

pub mod atomic;
pub mod backoff;
pub mod error;
pub mod mountinfo;
pub mod text;
