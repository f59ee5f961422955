//! The limits that replace those of hyper and h2, which refuse what Go's clients and servers accept.

/// Bytes of a request's headers: kube-apiserver's `MaxHeaderBytes`, and the slack that `net/http` adds to it.
pub const REQUEST_HEADER_BYTES: u32 = (1 << 20) + 4096;
/// Header fields of a request or an HTTP/1.1 response: kube-apiserver's `maxHeaderValueCount`. hyper panics beyond 24 576.
pub const HEADER_FIELDS: usize = 16_384;
/// Bytes of a response's headers, as in Go's `http.Transport`.
pub const RESPONSE_HEADER_BYTES: u32 = 10 << 20;
/// Bytes of a gRPC response's headers or trailers, which hold its error message, as in grpc-go.
pub const GRPC_METADATA_BYTES: u32 = 16 << 20;
/// Requests that a client may cancel before the server has begun them. h2 closes the connection after 20.
pub const EARLY_CANCELLATIONS: usize = 1024;
/// Streams that one connection resets in its lifetime, which includes data that was in flight when a request was refused
/// or cancelled. Go has no limit, but h2 queues the resets for a peer that does not read.
pub const STREAM_ERRORS: usize = 16_384;
/// HTTP/2's largest window. h2 closes a connection whose unread small frames, at up to 256 bytes each, exceed half of
/// the connection's window. With this one, only the window of each stream holds a sender back.
pub const MAX_WINDOW: u32 = i32::MAX.unsigned_abs();
