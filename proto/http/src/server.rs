//! The server's side of one connection.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::{Body, Bytes, HttpBody};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, TryFutureExt as _};
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use hyper_util::server::conn::auto;
use tower::BoxError;

use crate::limits;
use crate::stream::{Io, Stream, erase};

/// The versions, limits and timeouts of a connection.
pub type Settings = auto::Builder<Executor>;

/// Both versions, with kube-apiserver's [`limits`]. Each HTTP/2 request runs in a task of its own.
///
/// A listener that strangers can reach needs an [`anonymous::Budget`](crate::anonymous::Budget), or lower limits.
pub fn settings() -> Settings {
    defaults(Executor(None))
}

/// The same, but `run` receives the HTTP/2 requests and must drive them.
pub fn settings_with(run: impl Fn(BoxFuture<'static, ()>) + Send + Sync + 'static) -> Settings {
    defaults(Executor(Some(Arc::new(run))))
}

fn defaults(executor: Executor) -> Settings {
    let mut settings = Settings::new(executor);
    settings
        .http1()
        .timer(TokioTimer::new())
        .max_headers(limits::HEADER_FIELDS)
        .max_buf_size(limits::REQUEST_HEADER_BYTES as usize);
    // Frames keep their size of 16 KiB. h2 derives the number of CONTINUATION frames from it, and some clients send no larger ones.
    settings
        .http2()
        .timer(TokioTimer::new())
        .max_header_list_size(limits::REQUEST_HEADER_BYTES)
        .max_pending_accept_reset_streams(limits::EARLY_CANCELLATIONS)
        .max_local_error_reset_streams(limits::STREAM_ERRORS);
    settings
}

/// Runs the requests of an HTTP/2 connection.
#[derive(Clone)]
pub struct Executor(Option<Arc<Run>>);

type Run = dyn Fn(BoxFuture<'static, ()>) + Send + Sync;

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, request: F) {
        match &self.0 {
            Some(run) => run(Box::pin(request)),
            None => TokioExecutor::new().execute(request),
        }
    }
}

/// Turns a connection's requests into responses.
pub struct Handler(Box<dyn Fn(Request<Incoming>) -> Responding + Send>);

type Responding = BoxFuture<'static, Result<Response<Body>, Infallible>>;

impl Handler {
    /// Calls `respond` for each request.
    pub fn new<F, B>(respond: impl Fn(Request<Incoming>) -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<Response<B>, Infallible>> + Send + 'static,
        B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        Self(Box::new(move |request| {
            let response = respond(request);
            response.map_ok(|response| response.map(Body::new)).boxed()
        }))
    }

    /// Calls a clone of `service` for each request.
    pub fn of_service<S, B>(service: S) -> Self
    where
        S: tower::Service<Request<Incoming>, Response = Response<B>, Error = Infallible>,
        S: Clone + Send + 'static,
        S::Future: Send,
        B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        Self::new(move |request| tower::ServiceExt::oneshot(service.clone(), request))
    }
}

impl hyper::service::Service<Request<Incoming>> for Handler {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Responding;

    fn call(&self, request: Request<Incoming>) -> Responding {
        // h2 accepts as many as a header map holds, so a handler would panic when it adds one.
        if request.headers().len() > limits::HEADER_FIELDS {
            let mut response = Response::default();
            *response.status_mut() = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
            return std::future::ready(Ok(response)).boxed();
        }
        (self.0)(request)
    }
}

/// Serves `stream` with the versions that `settings` allow.
pub fn serve(settings: &Settings, stream: impl Stream, handler: Handler) -> Connection {
    start(settings, erase(stream), handler, false)
}

/// The same, and a response can upgrade the connection. hyper then accepts both versions, whatever `settings` say.
pub fn serve_with_upgrades(
    settings: &Settings,
    stream: impl Stream,
    handler: Handler,
) -> Connection {
    start(settings, erase(stream), handler, true)
}

#[inline(never)]
fn start(settings: &Settings, io: Io, handler: Handler, upgrades: bool) -> Connection {
    Connection(if upgrades {
        let connection = settings.serve_connection_with_upgrades(io, handler);
        Box::pin(connection.into_owned())
    } else {
        Box::pin(settings.serve_connection(io, handler).into_owned())
    })
}

/// A served connection, which resolves when it ends.
#[must_use = "a connection is served only while it is polled"]
pub struct Connection(Pin<Box<dyn Graceful>>);

trait Graceful: Future<Output = Result<(), BoxError>> + Send {
    fn shut_down(self: Pin<&mut Self>);
}

impl Graceful for auto::Connection<'static, Io, Handler, Executor> {
    fn shut_down(self: Pin<&mut Self>) {
        self.graceful_shutdown();
    }
}

impl Graceful for auto::UpgradeableConnection<'static, Io, Handler, Executor> {
    fn shut_down(self: Pin<&mut Self>) {
        self.graceful_shutdown();
    }
}

impl Connection {
    /// Accepts no further request. The connection ends once those in flight have their responses.
    pub fn graceful_shutdown(&mut self) {
        self.0.as_mut().shut_down();
    }

    /// Serves until the connection ends, and shuts it down gracefully once `stop` resolves.
    pub async fn until(mut self, stop: impl Future) -> Result<(), BoxError> {
        tokio::select! {
            served = &mut self => return served,
            _ = stop => {}
        }
        self.graceful_shutdown();
        self.await
    }
}

impl Future for Connection {
    type Output = Result<(), BoxError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.as_mut().poll(context)
    }
}
