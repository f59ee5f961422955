//! Descriptors that tasks can wait for.
#![expect(unsafe_code, reason = "registering a descriptor needs it")]

mod terminal;
mod watched;

pub use terminal::Terminal;
pub use watched::watch;
