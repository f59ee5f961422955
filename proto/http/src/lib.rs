//! HTTP and gRPC connections of clients and servers, compiled once.
//!
//! hyper, h2 and tonic are generic over the stream, the body and the service, so each caller would compile its own copy
//! of the protocol. The functions here box those three and call one copy. They start from the [`limits`] of Go, and callers add their timeouts.

// Layer: streams
pub mod limits;
pub mod pace;
mod stream;

// Layer: connections
pub mod anonymous;
pub mod client;
pub mod server;

// Layer: listeners
pub mod listener;

pub use stream::{BATCH_BYTES, ReadAhead, Stream};

#[cfg(test)]
mod tests;
