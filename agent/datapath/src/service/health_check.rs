//! Answers load balancers that ask whether this node has endpoints of a Service.
//!
//! Watches the health-check ports of Services of type LoadBalancer with `externalTrafficPolicy:
//! Local`; listens on each, at every address of the node of both families, and answers as kube-proxy does:
//! 200 with endpoints, 503 without. Who reacts next: the load balancer, which sends to the nodes that say yes.

use std::collections::BTreeMap;
use std::future::ready;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use http::{Response, StatusCode};
use http_body_util::Full;
use pintle_http::server::{self, Handler};
use rustix::net::sockopt::set_ipv6_v6only;
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;

/// How long a client may take to ask.
const PATIENCE: Duration = Duration::from_secs(10);
/// Pause before a port that somebody else has is tried again.
const RETRY: Duration = Duration::from_secs(5);
/// Clients that may wait to be heard.
const WAITING: u32 = 128;
/// Open connections of one port. Others wait in the backlog.
const MAX_CONNECTIONS: usize = 256;
/// Anybody can connect, and a load balancer's check carries no credentials.
const MAX_HEADER_BYTES: usize = 64 << 10;

/// What is answered, by port.
pub(super) type HealthChecks = BTreeMap<u16, HealthCheck>;

/// The state of one Service on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HealthCheck {
    pub(super) namespace: String,
    pub(super) name: String,
    /// Ready endpoints on this node.
    pub(super) endpoints: usize,
}

/// Answers until `shutdown`.
pub(super) async fn run(mut checks: watch::Receiver<HealthChecks>, shutdown: CancellationToken) {
    let mut ports: BTreeMap<u16, CancellationToken> = BTreeMap::new();
    let mut tasks = JoinSet::new();
    loop {
        let wanted: Vec<u16> = checks.borrow_and_update().keys().copied().collect();
        ports.retain(|port, stop| {
            let stays = wanted.contains(port);
            if !stays {
                stop.cancel();
            }
            stays
        });
        for port in wanted {
            ports.entry(port).or_insert_with(|| {
                let stop = shutdown.child_token();
                let (checks, token) = (checks.clone(), stop.clone());
                tasks.spawn(async move {
                    let respond = move |_path: &str| answer(checks.borrow().get(&port));
                    token.run_until_cancelled(serve(port, respond)).await;
                });
                stop
            });
        }
        tokio::select! {
            () = shutdown.cancelled() => break,
            changed = checks.changed() => if changed.is_err() { break },
            Some(ended) = tasks.join_next() => if let Err(Ok(panic)) = ended.map_err(JoinError::try_into_panic) {
                std::panic::resume_unwind(panic);
            },
        }
    }
}

/// At every address; those of IPv4 alone where the kernel has no IPv6.
fn listen(port: u16) -> io::Result<TcpListener> {
    let (socket, address) = match TcpSocket::new_v6() {
        Ok(socket) => {
            // Whatever the machine's settings say.
            set_ipv6_v6only(&socket, false)?;
            (socket, Ipv6Addr::UNSPECIFIED.into())
        }
        Err(_) => (TcpSocket::new_v4()?, Ipv4Addr::UNSPECIFIED.into()),
    };
    socket.set_reuseaddr(true)?;
    socket.bind(SocketAddr::new(address, port))?;
    socket.listen(WAITING)
}

/// Responds to each request by its path, as soon as the port is free.
pub(crate) async fn serve(
    port: u16,
    respond: impl Fn(&str) -> Response<Full<Bytes>> + Clone + Send + 'static,
) {
    let mut has_warned = false;
    let action = format!("serve health checks on port {port}");
    let listener = loop {
        let error = match listen(port) {
            Ok(listener) => break listener,
            Err(error) => error,
        };
        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(port, %error, "failed to serve health checks");
        }
        pintle_supervisor::retrying(&action, &error, RETRY);
        tokio::time::sleep(RETRY).await;
    };
    pintle_supervisor::repaired(&action);
    let mut settings = server::settings().http1_only();
    settings
        .http1()
        .header_read_timeout(PATIENCE)
        .max_buf_size(MAX_HEADER_BYTES)
        .keep_alive(false);
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok((stream, _)) => {
                    let respond = respond.clone();
                    let handler = Handler::new(move |request| ready(Ok(respond(request.uri().path()))));
                    connections.spawn(server::serve(&settings, stream, handler));
                }
                Err(error) => {
                    tracing::debug!(port, %error, "failed to accept a connection");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            },
            Some(_ended) = connections.join_next(), if !connections.is_empty() => {}
        }
    }
}

fn answer(check: Option<&HealthCheck>) -> Response<Full<Bytes>> {
    let endpoints = check.map_or(0, |check| check.endpoints);
    let body = serde_json::json!({
        "service": {
            "namespace": check.map(|check| &check.namespace),
            "name": check.map(|check| &check.name),
        },
        "localEndpoints": endpoints,
        "serviceProxyHealthy": true,
    });
    let mut response = Response::new(Full::new(Bytes::from(body.to_string())));
    if endpoints == 0 {
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    }
    let headers = response.headers_mut();
    headers.insert(
        "content-type",
        http::HeaderValue::from_static("application/json"),
    );
    headers.insert(
        "x-load-balancing-endpoint-weight",
        http::HeaderValue::from(endpoints),
    );
    response
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;

    async fn ask(port: u16) -> Option<String> {
        ask_at(Ipv4Addr::LOCALHOST.into(), port).await
    }

    async fn ask_at(address: IpAddr, port: u16) -> Option<String> {
        let mut stream = TcpStream::connect((address, port)).await.ok()?;
        // With nobody there the kernel may choose the same port for the client, which then talks to
        // itself (TCP's simultaneous open).
        if stream.local_addr().ok()? == stream.peer_addr().ok()? {
            return None;
        }
        stream
            .write_all(b"GET /healthz HTTP/1.1\r\nhost: a\r\n\r\n")
            .await
            .ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.ok()?;
        Some(answer)
    }

    #[tokio::test]
    async fn a_node_says_yes_as_long_as_it_has_endpoints() {
        let port = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).await.unwrap();
        let number = port.local_addr().unwrap().port();
        drop(port);
        let with = |endpoints| {
            let check = HealthCheck {
                namespace: "default".to_owned(),
                name: "web".to_owned(),
                endpoints,
            };
            HealthChecks::from([(number, check)])
        };
        let (checks, seen) = watch::channel(with(2));
        let stop = CancellationToken::new();
        let running = tokio::spawn(run(seen, stop.clone()));
        let yes = pintle_wait::retry(async || ask(number).await.ok_or("no response")).await;
        assert!(yes.starts_with("HTTP/1.1 200 OK"), "{yes}");
        assert!(yes.contains("\"localEndpoints\":2"), "{yes}");
        let loopback = Ipv6Addr::LOCALHOST;
        if TcpListener::bind((loopback, 0)).await.is_ok() {
            assert!(ask_at(loopback.into(), number).await.is_some(), "by IPv6");
        }
        checks.send_replace(with(0));
        let no = ask(number).await.unwrap();
        assert!(no.starts_with("HTTP/1.1 503"), "{no}");
        checks.send_replace(HealthChecks::new());
        pintle_wait::eventually("a closed port", async || ask(number).await.is_none()).await;
        stop.cancel();
        running.await.unwrap();
    }
}
