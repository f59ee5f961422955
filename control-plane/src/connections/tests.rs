//! The limits in virtual time, and on a real API listener with short timeouts.

use std::convert::Infallible;
use std::future::pending;

use axum::Router;
use axum::body::Body;
use axum::routing::get;
use bytes::Bytes;
use futures_util::StreamExt as _;
use http::Request;
use http_body_util::BodyExt as _;
use pintle_pki::{Pki, ServingNames, clock};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::*;
use crate::server;

const YEAR: Duration = Duration::from_hours(365 * 24);

/// Seconds of virtual time until `event`; `None` if it does not happen.
async fn seconds_until<T>(event: impl Future<Output = T>) -> Option<u64> {
    let start = Instant::now();
    timeout(Duration::from_hours(1), event).await.ok()?;
    Some(start.elapsed().as_secs())
}

#[tokio::test(start_paused = true)]
async fn an_anonymous_connection_ends_even_while_busy() {
    let connection = Connections::default().open();
    let _request = connection.request();
    assert_eq!(seconds_until(connection.expired()).await, Some(30));
    assert_eq!(
        seconds_until(connection.supervise(pending())).await,
        Some(30)
    );
}

#[tokio::test(start_paused = true)]
async fn an_authenticated_connection_ends_only_when_idle() {
    let connection = Connections::default().open();
    connection.authenticate().unwrap();
    let request = connection.request();
    assert_eq!(seconds_until(connection.expired()).await, None);
    drop(request);
    assert_eq!(seconds_until(connection.expired()).await, Some(90));
    assert_eq!(seconds_until(connection.supervise(pending())).await, None);
}

#[tokio::test(start_paused = true)]
async fn only_grpc_streams_may_send_slowly() {
    let connection = Connections::default().open();
    let read = |path| {
        let stalled = futures_util::stream::pending::<Result<Bytes, Infallible>>();
        let request = Request::post(path).body(Body::from_stream(stalled));
        let body = connection.limit_grpc(request.unwrap()).into_body();
        seconds_until(async { assert!(body.collect().await.is_err()) })
    };
    assert_eq!(read("/etcdserverpb.KV/Put").await, Some(60));
    assert_eq!(read("/etcdserverpb.Watch/Watch").await, None);
}

#[tokio::test(start_paused = true)]
async fn a_rest_body_that_trickles_times_out() {
    let trickle = futures_util::stream::repeat(()).then(|()| async {
        sleep(Duration::from_secs(7)).await;
        Ok::<_, Infallible>(" ")
    });
    let read = pintle_api::request::body::read(Body::from_stream(trickle));
    let refused = async { assert_eq!(read.await.unwrap_err().code, 504) };
    assert_eq!(seconds_until(refused).await, Some(60));
}

#[tokio::test]
async fn authenticated_connections_are_limited() {
    let connections = Connections::new(Limits {
        authenticated: 1,
        ..Limits::default()
    });
    let (first, second) = (connections.open(), connections.open());
    first.authenticate().unwrap();
    first.authenticate().unwrap();
    assert!(second.authenticate().is_err());
    drop(first);
    second.authenticate().unwrap();
    assert!(connections.0.anonymous.lock().is_empty());
}

/// An API listener whose `/watch` never ends.
struct Listener {
    pki: Pki,
    address: SocketAddr,
    _directory: tempfile::TempDir,
}

impl Listener {
    fn start(limits: Limits) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let names = ServingNames::new("cluster.local", "own", &[], &[]);
        let pki = Pki::open(directory.path(), names, clock::now()).unwrap();
        let listener = server::bind("127.0.0.1:0".parse().unwrap(), false).unwrap();
        let address = listener.local_addr().unwrap();
        let watch = || async {
            let ticks = futures_util::stream::repeat(()).then(|()| async {
                sleep(Duration::from_millis(20)).await;
                Ok::<_, Infallible>("event")
            });
            Body::from_stream(ticks)
        };
        let services = server::Services {
            rest: Router::new().route("/watch", get(watch)),
            grpc: Router::new(),
            connections: Connections::new(limits),
        };
        let tls = crate::trust::ListenerTls::new(&pki).unwrap();
        let stop = CancellationToken::new();
        tokio::spawn(server::serve(vec![listener], tls, services, stop));
        Self {
            pki,
            address,
            _directory: directory,
        }
    }

    async fn send(&self, is_admin: bool, bytes: &str) -> TlsStream<TcpStream> {
        let mut roots = rustls::RootCertStore::empty();
        let certificate = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        roots.add(certificate(self.pki.ca_pem())).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let tls = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let tls = if is_admin {
            let admin = self.pki.admin();
            let key = PrivateKeyDer::from_pem_slice(admin.key_pem.as_bytes()).unwrap();
            let chain = vec![certificate(&admin.certificate_pem)];
            tls.with_client_auth_cert(chain, key).unwrap()
        } else {
            tls.with_no_client_auth()
        };
        let stream = TcpStream::connect(self.address).await.unwrap();
        let name = "localhost".try_into().unwrap();
        let connecting = TlsConnector::from(Arc::new(tls)).connect(name, stream);
        let mut stream = connecting.await.unwrap();
        stream.write_all(bytes.as_bytes()).await.unwrap();
        stream
    }
}

const WATCH: &str = "GET /watch HTTP/1.1\r\nHost: x\r\n\r\n";
const PREFACE: &str = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

async fn assert_closed(stream: &mut TlsStream<TcpStream>) {
    let mut sink = tokio::io::sink();
    let drained = timeout(Duration::from_secs(25), tokio::io::copy(stream, &mut sink));
    assert!(drained.await.is_ok(), "the connection is still open");
}

/// Reads more events than can have been sent so far.
async fn assert_watching(stream: &mut TlsStream<TcpStream>, since: Instant) {
    let events = usize::try_from(since.elapsed().as_millis() / 20).unwrap() + 30;
    let mut bytes = vec![0; events * "5\r\nevent\r\n".len()];
    stream.read_exact(&mut bytes).await.unwrap();
}

#[tokio::test]
async fn silent_and_slow_clients_are_closed_but_a_watch_is_not() {
    let listener = Listener::start(Limits {
        anonymous_timeout: Duration::from_secs(1),
        idle_timeout: Duration::from_millis(100),
        ..Limits::default()
    });
    let since = Instant::now();
    let mut watch = listener.send(true, WATCH).await;
    let mut others = vec![listener.send(true, "").await];
    for bytes in ["", "PRI * HT", PREFACE, "GET /watch HTTP/1.1\r\nHo", WATCH] {
        others.push(listener.send(false, bytes).await);
    }
    for stream in &mut others {
        assert_closed(stream).await;
    }
    assert_watching(&mut watch, since).await;
}

#[tokio::test]
async fn a_flood_closes_only_the_oldest_anonymous_connections() {
    let listener = Listener::start(Limits {
        anonymous: 2,
        anonymous_timeout: YEAR,
        ..Limits::default()
    });
    let since = Instant::now();
    let mut watch = listener.send(true, WATCH).await;
    watch.read_u8().await.unwrap();
    let mut flood = Vec::new();
    for _ in 0..6 {
        flood.push(listener.send(false, WATCH).await);
    }
    let (oldest, newest) = flood.split_at_mut(4);
    for stream in oldest {
        assert_closed(stream).await;
    }
    assert_watching(&mut newest[0], since).await;
    assert_watching(&mut watch, since).await;
}

#[tokio::test]
async fn anonymous_clients_share_a_budget_of_memory() {
    let listener = Listener::start(Limits {
        anonymous_memory: 2 << 20,
        anonymous_timeout: YEAR,
        ..Limits::default()
    });
    let since = Instant::now();
    let unfinished = |lines| format!("GET /watch HTTP/1.1\r\n{}", "a:\r\n".repeat(lines));
    let mut ordinary = listener.send(false, &unfinished(5)).await;
    let mut admin = listener.send(true, &unfinished(10_000)).await;
    let mut largest = listener.send(false, &unfinished(6000)).await;
    let mut large = listener.send(false, &unfinished(3000)).await;
    assert_closed(&mut largest).await;
    for stream in [&mut ordinary, &mut admin, &mut large] {
        stream.write_all(b"\r\n").await.unwrap();
        assert_watching(stream, since).await;
    }
}

#[tokio::test]
async fn a_busy_anonymous_client_is_asked_to_reconnect() {
    let listener = Listener::start(Limits {
        anonymous_timeout: YEAR,
        ..Limits::default()
    });
    let request = format!("GET / HTTP/1.1\r\n{}\r\n", "a:\r\n".repeat(5000));
    let mut response = String::new();
    let mut stream = listener.send(false, &request).await;
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 404"), "{response}");
    assert!(response.contains("connection: close"), "{response}");
}
