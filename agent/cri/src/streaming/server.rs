//! Single-use URLs on loopback.
//!
//! Any local process can connect, so the URL's random token is the credential: only a client of the root-only CRI
//! socket learns it. The limits are those of Kubernetes' streaming server.

use std::collections::HashMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::header::{CONNECTION, CONTENT_TYPE};
use http::{HeaderValue, Request, Response, StatusCode};
use hyper::body::Incoming;
use parking_lot::Mutex;
use pintle_http::anonymous::Budget;
use pintle_http::server;
use pintle_streaming::Status;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

const URL_TTL: Duration = Duration::from_mins(1);
const MAX_URLS: usize = 1000;
/// Connections that have not presented a token yet. Others wait in the listen queue.
const MAX_HANDSHAKES: usize = 256;
/// Bytes that their requests may occupy together.
const HANDSHAKE_MEMORY: usize = 64 << 20;
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The response that upgrades a connection, and the session that follows it.
type Accepted = Result<(Response<()>, BoxFuture<'static, ()>), Status>;
type Handler = Box<dyn FnOnce(&mut Request<Incoming>) -> Accepted + Send>;

#[derive(Clone)]
pub(super) struct Server {
    state: Arc<Mutex<State>>,
    shutdown: CancellationToken,
}

#[derive(Default)]
struct State {
    address: Option<SocketAddr>,
    /// Expiry and handler by path.
    urls: HashMap<String, (Instant, Handler)>,
}

impl std::fmt::Debug for Server {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Server").finish_non_exhaustive()
    }
}

impl Server {
    pub(super) fn new(shutdown: CancellationToken) -> Self {
        Self {
            state: Arc::default(),
            shutdown,
        }
    }

    /// A new URL, whose first request goes to `handler`.
    pub(super) fn register(
        &self,
        kind: &str,
        handler: impl FnOnce(&mut Request<Incoming>) -> Accepted + Send + 'static,
    ) -> Result<String, tonic::Status> {
        let mut state = self.state.lock();
        let address = match state.address {
            Some(address) => address,
            None => *state.address.insert(self.listen().map_err(|error| {
                tonic::Status::unavailable(format!("failed to listen for streams: {error}"))
            })?),
        };
        let now = Instant::now();
        state.urls.retain(|_, (expiry, _)| *expiry > now);
        if state.urls.len() >= MAX_URLS {
            return Err(tonic::Status::resource_exhausted(
                "maximum number of in-flight requests exceeded",
            ));
        }
        let path = format!("/{kind}/{:032x}", rand::random::<u128>());
        let url = format!("http://{address}{path}");
        state.urls.insert(path, (now + URL_TTL, Box::new(handler)));
        Ok(url)
    }

    fn listen(&self) -> io::Result<SocketAddr> {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let accept = self.clone().accept(TcpListener::from_std(listener)?);
        let this = self.clone();
        tokio::spawn(async move {
            let accept = pintle_supervisor::contain(&"the CRI streaming server", accept);
            this.shutdown.run_until_cancelled(accept).await;
            // Handlers refer to this server. After a panic, the next request listens again.
            let mut state = this.state.lock();
            state.urls.clear();
            state.address = None;
        });
        Ok(address)
    }

    async fn accept(self, listener: TcpListener) {
        let mut handshakes = JoinSet::new();
        let budget = Budget::new(HANDSHAKE_MEMORY);
        loop {
            tokio::select! {
                Some(_) = handshakes.join_next() => {}
                accepted = listener.accept(), if handshakes.len() < MAX_HANDSHAKES => match accepted {
                    Ok((socket, _)) => {
                        handshakes.spawn(self.clone().handshake(socket, budget.clone()));
                    }
                    Err(error) => {
                        tracing::debug!(%error, "failed to accept a streaming connection");
                        tokio::time::sleep(ACCEPT_BACKOFF).await;
                    }
                },
            }
        }
    }

    /// Ends when the connection is upgraded or closed.
    async fn handshake(self, socket: TcpStream, budget: Budget) {
        if let Err(error) = socket.set_nodelay(true) {
            tracing::debug!(%error, "failed to set TCP_NODELAY");
        }
        let evicted = CancellationToken::new();
        let account = budget.open(evicted.clone());
        let socket = account.meter(socket);
        let handler = server::Handler::new(move |request| {
            let response = self.respond(request);
            if response.status().is_informational() {
                account.exempt();
            }
            std::future::ready(Ok(response))
        });
        let connection = server::serve_with_upgrades(&server::settings(), socket, handler);
        let served = tokio::time::timeout(HEADER_TIMEOUT, connection);
        let Some(served) = evicted.run_until_cancelled(served).await else {
            return;
        };
        if let Err(error) = served.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            tracing::debug!(%error, "streaming connection failed");
        }
    }

    fn respond(&self, mut request: Request<Incoming>) -> Response<String> {
        let Some(handler) = self.take(request.uri().path()) else {
            return refusal(404, "the URL is unknown, expired or already used");
        };
        match handler(&mut request) {
            Ok((response, session)) => {
                tokio::spawn(self.shutdown.clone().run_until_cancelled_owned(session));
                response.map(|()| String::new())
            }
            Err(status) => refusal(status.code, &status.message),
        }
    }

    fn take(&self, path: &str) -> Option<Handler> {
        let (expiry, handler) = self.state.lock().urls.remove(path)?;
        (expiry > Instant::now()).then_some(handler)
    }
}

fn refusal(code: u16, message: &str) -> Response<String> {
    let mut response = Response::new(format!("{message}\n"));
    *response.status_mut() = StatusCode::from_u16(code).unwrap_or(StatusCode::BAD_REQUEST);
    let headers = response.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("close"));
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response
}

#[cfg(test)]
mod tests {
    use pintle_proto::node::open_stream::Target;
    use pintle_proto::node::stream_frame::Frame;
    use pintle_proto::node::{Channel, ExecTarget};
    use pintle_streaming::{NodeStream, Outcome, remote};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    const WEBSOCKET: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: a\r\n\
        Sec-WebSocket-Protocol: v5.channel.k8s.io\r\n";

    /// The URL of a command that prints `hello` and exits with 3.
    fn url(server: &Server) -> Result<String, tonic::Status> {
        server.register("exec", |request| {
            let (response, session) =
                remote::accept(request, &Target::Exec(ExecTarget::default()))?;
            let session = async move {
                let (stream, _incoming, sender) = NodeStream::local();
                sender.data(Channel::Stdout, "hello").await.unwrap();
                let status = Frame::Status(Outcome::ExitCode(3).to_json());
                sender.frame(status).await.unwrap();
                session.run(stream).await;
            };
            Ok((response, Box::pin(session)))
        })
    }

    fn split(url: &str) -> (&str, &str) {
        let rest = url.strip_prefix("http://").unwrap();
        rest.split_at(rest.find('/').unwrap())
    }

    async fn get(url: &str, headers: &str) -> String {
        let (address, path) = split(url);
        let mut socket = TcpStream::connect(address).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: a\r\n{headers}\r\n");
        socket.write_all(request.as_bytes()).await.unwrap();
        let mut response = Vec::new();
        socket.read_to_end(&mut response).await.unwrap();
        String::from_utf8_lossy(&response).into_owned()
    }

    #[tokio::test]
    async fn a_url_works_once() {
        let server = Server::new(CancellationToken::new());
        let (first, second) = (url(&server).unwrap(), url(&server).unwrap());
        assert!(first.starts_with("http://127.0.0.1:") && first != second);
        let other_kind = get(&first.replace("exec", "attach"), WEBSOCKET).await;
        assert!(other_kind.starts_with("HTTP/1.1 404"), "{other_kind}");
        let session = get(&first, WEBSOCKET).await;
        assert!(session.starts_with("HTTP/1.1 101"), "{session}");
        assert!(session.contains("\x01hello") && session.contains("exit status 3"));
        assert!(get(&first, WEBSOCKET).await.starts_with("HTTP/1.1 404"));
        let plain = get(&second, "").await;
        assert!(plain.starts_with("HTTP/1.1 400") && plain.ends_with("Upgrade request required\n"));
    }

    #[tokio::test(start_paused = true)]
    async fn unused_urls_are_limited_and_expire() {
        let server = Server::new(CancellationToken::new());
        let urls: Vec<String> = (0..MAX_URLS).map(|_| url(&server).unwrap()).collect();
        let refused = url(&server).unwrap_err();
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
        tokio::time::advance(URL_TTL).await;
        assert!(server.take(split(&urls[0]).1).is_none());
        let fresh = url(&server).unwrap();
        assert_eq!(server.state.lock().urls.len(), 1);
        assert!(server.take(split(&fresh).1).is_some());
    }
}
