//! gRPC calls to plugins and their registrars over unix sockets.

use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Duration;

use pintle_progress::RetryLimits;
use pintle_util::error::chain;
use tokio::net::UnixStream;
use tokio::time::{Instant, timeout_at};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status};

use crate::mounted;

const CONNECT_TIMEOUT: Duration = Duration::from_mins(2);
/// Shorter secrets are not removed from messages: they would match ordinary words.
const MIN_REDACTED: usize = 4;
static LIMITS: RetryLimits = RetryLimits::new();

/// A failed call, displayed as grpc-go does.
#[derive(Clone, Debug, thiserror::Error)]
#[error("rpc error: code = {code:?} desc = {message}")]
pub struct CallError {
    code: Code,
    message: String,
    is_timeout: bool,
}

impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        // A status that the driver sent has no source. tonic reports a broken connection as
        // `Unknown` or `Internal`, which would count as final.
        match std::error::Error::source(&status) {
            Some(source) => Self::unavailable(chain(source)),
            None => Self {
                code: status.code(),
                message: status.message().to_owned(),
                is_timeout: false,
            },
        }
    }
}

impl CallError {
    fn unavailable(message: String) -> Self {
        Self {
            code: Code::Unavailable,
            message,
            is_timeout: false,
        }
    }

    /// The gRPC status.
    pub fn code(&self) -> Code {
        self.code
    }

    /// Whether the caller's limit expired, rather than one of the plugin's own.
    pub fn is_timeout(&self) -> bool {
        self.is_timeout
    }

    /// Whether the call is certainly over (`isFinalError` in the kubelet's csi_client.go).
    pub(crate) fn is_final(&self) -> bool {
        !matches!(
            self.code,
            Code::Cancelled
                | Code::DeadlineExceeded
                | Code::Unavailable
                | Code::ResourceExhausted
                | Code::Aborted
        )
    }

    pub(crate) fn is_not_found(&self) -> bool {
        self.code == Code::NotFound
    }

    /// Whether an expansion that failed with this error can never succeed.
    pub(crate) fn is_infeasible(&self) -> bool {
        matches!(
            self.code,
            Code::InvalidArgument | Code::OutOfRange | Code::NotFound
        )
    }

    /// Removes the secrets of the request, which some drivers quote: the message becomes an Event.
    pub(crate) fn redact<'a>(mut self, secrets: impl IntoIterator<Item = &'a String>) -> Self {
        for secret in secrets.into_iter().map(|secret| secret.trim()) {
            if secret.len() >= MIN_REDACTED {
                self.message = self.message.replace(secret, "[redacted]");
            }
        }
        self
    }
}

/// Connects through a descriptor of the socket file, because `sun_path` holds only 108 bytes.
pub async fn dial(path: &Path) -> io::Result<UnixStream> {
    let file = mounted::open_root(path)?;
    UnixStream::connect(format!("/proc/self/fd/{}", file.as_raw_fd())).await
}

/// Opens a channel, which does not reconnect.
pub async fn connect(path: &Path) -> Result<Channel, CallError> {
    let failed = |reason: String| {
        CallError::unavailable(format!("failed to connect to {}: {reason}", path.display()))
    };
    let stream = dial(path).await;
    let mut stream = Some(stream.map_err(|error| failed(error.to_string()))?);
    let take = move || {
        std::future::ready(
            stream
                .take()
                .ok_or_else(|| io::Error::from(io::ErrorKind::ConnectionReset)),
        )
    };
    // grpc-go rejects a path as `:authority`; its own clients send `localhost`.
    let endpoint = Endpoint::from_static("http://localhost").connect_timeout(CONNECT_TIMEOUT);
    let channel = pintle_http::client::channel(endpoint, take).await;
    channel.map_err(|error| failed(chain(&error)))
}

/// Makes one call. The driver receives the deadline too.
pub async fn call<Q, R, F: Future<Output = Result<Response<R>, Status>>>(
    message: Q,
    timeout: Duration,
    send: impl FnOnce(Request<Q>) -> F,
) -> Result<R, CallError> {
    let deadline = Instant::now() + timeout;
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    match timeout_at(deadline, Box::pin(send(request))).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) if Instant::now() < deadline => Err(status.into()),
        _ => Err(CallError {
            code: Code::DeadlineExceeded,
            message: "context deadline exceeded".to_owned(),
            is_timeout: true,
        }),
    }
}

/// Like [`call`], for one that is retried after a timeout. A driver that stops at the deadline starts from zero, so the
/// limit doubles for the next call with this `key`.
pub async fn call_with_backoff<Q, R, F: Future<Output = Result<Response<R>, Status>>>(
    key: &str,
    message: Q,
    first_timeout: Duration,
    send: impl FnOnce(Request<Q>) -> F,
) -> Result<R, CallError> {
    let result = call(message, LIMITS.limit(key, first_timeout), send).await;
    if result.as_ref().is_err_and(CallError::is_timeout) {
        LIMITS.back_off(key);
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_call_without_a_response_ends_after_two_minutes() {
        let began = Instant::now();
        let hang = |request: Request<()>| {
            assert!(request.metadata().contains_key("grpc-timeout"));
            std::future::pending::<Result<Response<()>, Status>>()
        };
        let error = call((), Duration::from_mins(2), hang).await.unwrap_err();
        assert_eq!(began.elapsed().as_secs(), 120);
        let text = "rpc error: code = DeadlineExceeded desc = context deadline exceeded";
        assert_eq!(error.to_string(), text);
        assert!(!error.is_final());
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_of_five_minutes_succeeds_at_the_third_attempt() {
        let slow = |_| async {
            tokio::time::sleep(Duration::from_mins(5)).await;
            Ok(Response::new(()))
        };
        let attempt = |key| call_with_backoff(key, (), Duration::from_mins(2), slow);
        for key in ["a", "a", "b"] {
            assert!(attempt(key).await.unwrap_err().is_timeout());
        }
        attempt("a").await.unwrap();
    }

    #[test]
    fn quoted_secrets_are_removed() {
        let error = CallError::from(Status::internal("mount -o pass=hunter2 failed"));
        let error = error.redact(&["hunter2\n".to_owned(), "o".to_owned()]);
        assert_eq!(error.message, "mount -o pass=[redacted] failed");
    }

    #[tokio::test]
    async fn a_socket_with_a_long_path_is_reached() {
        let root = tempfile::tempdir().unwrap();
        let (short, long) = (root.path().join("s"), root.path().join("s".repeat(200)));
        let listener = tokio::net::UnixListener::bind(&short).unwrap();
        std::fs::rename(short, &long).unwrap();
        let _stream = dial(&long).await.unwrap();
        listener.accept().await.unwrap();
    }
}
