//! This crate's only unsafe: kernel calls that no crate wraps safely.
//!
//! Owns no state. Each block says which preconditions hold and why.
#![expect(
    unsafe_code,
    reason = "kernel calls need it; nothing outside this module does"
)]

pub(crate) mod child;
pub(crate) mod quota;
