//! HTTP and gRPC connections of clients and servers, compiled once.
//!
//! hyper, h2 and tonic are generic over the stream, the body and the service, so each caller would compile its own copy
//! of the protocol. The functions here box those three and call one copy. Callers keep their own limits and timeouts.

// Layer: streams
mod stream;

// Layer: connections
pub mod client;
pub mod server;

// Layer: listeners
pub mod listener;

pub use stream::Stream;

#[cfg(test)]
mod tests;
