//! The client's side of a connection.

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, TryFutureExt as _};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::TokioExecutor;
use tonic::transport::{Channel, Endpoint};
use tower::BoxError;

use crate::limits;
use crate::stream::{Io, Stream, erase};

/// Moves a connection's bytes until it ends. No request completes unless it is polled.
pub type Driver = BoxFuture<'static, hyper::Result<()>>;
/// Sends requests over HTTP/1.1.
pub type Http1Sender = http1::SendRequest<axum::body::Body>;
/// Sends requests over HTTP/2.
pub type Http2Sender = http2::SendRequest<tonic::body::Body>;
/// Resolves to a sender and its connection's driver.
pub type Handshake<Sender> = BoxFuture<'static, hyper::Result<(Sender, Driver)>>;

/// Settings for [`http1()`] that accept the responses that Go's client accepts.
pub fn http1_settings() -> http1::Builder {
    let mut settings = http1::Builder::new();
    settings
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .max_headers(limits::HEADER_FIELDS)
        .max_buf_size(limits::RESPONSE_HEADER_BYTES as usize);
    settings
}

/// Starts HTTP/1.1 on `stream`. A response can upgrade the connection.
pub fn http1(settings: &http1::Builder, stream: impl Stream) -> Handshake<Http1Sender> {
    start_http1(settings.clone(), erase(stream))
}

#[inline(never)]
fn start_http1(settings: http1::Builder, io: Io) -> Handshake<Http1Sender> {
    Box::pin(async move {
        let (sender, connection) = settings.handshake(io).await?;
        Ok((sender, connection.with_upgrades().boxed()))
    })
}

/// Settings for [`http2()`] that accept the responses that Go's client accepts.
pub fn http2_settings() -> http2::Builder<TokioExecutor> {
    let mut settings = http2::Builder::new(TokioExecutor::new());
    settings
        .max_header_list_size(limits::RESPONSE_HEADER_BYTES)
        .max_local_error_reset_streams(limits::STREAM_ERRORS);
    settings
}

/// Starts HTTP/2 on `stream`.
pub fn http2(
    settings: &http2::Builder<TokioExecutor>,
    stream: impl Stream,
) -> Handshake<Http2Sender> {
    start_http2(settings.clone(), erase(stream))
}

#[inline(never)]
fn start_http2(settings: http2::Builder<TokioExecutor>, io: Io) -> Handshake<Http2Sender> {
    Box::pin(async move {
        let (sender, connection) = settings.handshake(io).await?;
        Ok((sender, connection.boxed()))
    })
}

type Dial = Box<dyn FnMut() -> BoxFuture<'static, Result<Io, BoxError>> + Send>;

/// Opens a gRPC channel. It calls `dial` now and to reconnect, and never resolves the endpoint's URI.
pub fn channel<F, S, E>(
    endpoint: Endpoint,
    mut dial: impl FnMut() -> F + Send + 'static,
) -> BoxFuture<'static, Result<Channel, tonic::transport::Error>>
where
    F: Future<Output = Result<S, E>> + Send + 'static,
    S: Stream,
    E: Into<BoxError> + 'static,
{
    let dial = move || dial().map_ok(erase).map_err(Into::into).boxed();
    open_channel(endpoint, Box::new(dial))
}

#[inline(never)]
fn open_channel(
    endpoint: Endpoint,
    mut dial: Dial,
) -> BoxFuture<'static, Result<Channel, tonic::transport::Error>> {
    let endpoint = endpoint
        .http2_max_header_list_size(limits::GRPC_METADATA_BYTES)
        .http2_max_local_error_reset_streams(limits::STREAM_ERRORS);
    let connector = tower::service_fn(move |_: http::Uri| dial());
    Box::pin(async move { endpoint.connect_with_connector(connector).await })
}
