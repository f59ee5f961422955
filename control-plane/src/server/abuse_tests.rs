//! HTTP/2 floods and misleading client certificates, on connections in memory.

use pintle_api::auth::authenticate::{PeerCertificate, certificate_user};
use pintle_pki::{Pki, ServingNames, clock};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio_rustls::client::TlsStream;

use super::*;

const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const END_STREAM_AND_HEADERS: u8 = 5;
/// `GET https://a/` in HPACK.
const GET: &[u8] = b"\x82\x87\x84\x01\x01a";

/// A server that responds with the user's name. Its client is jane, who appends the administrator's certificate to
/// her own.
struct Peers(ListenerTls, tokio_rustls::TlsConnector);

impl Peers {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let names = ServingNames::new("cluster.local", "own", &[], &[]);
        let pki = Pki::open(directory.path(), names, clock::now()).unwrap();
        let jane = pki
            .issue_client("jane", &["people"], Duration::from_hours(1), clock::now())
            .unwrap();
        let chain = [
            &jane.certificate_pem,
            &pki.admin().certificate_pem,
            pki.ca_pem(),
        ]
        .map(|pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap());
        let key = PrivateKeyDer::from_pem_slice(jane.key_pem.as_bytes()).unwrap();
        let client = tests::trusting(&pki).with_client_auth_cert(chain.into(), key);
        Self(
            ListenerTls::new(&pki).unwrap(),
            Arc::new(client.unwrap()).into(),
        )
    }

    async fn connect(&self) -> TlsStream<DuplexStream> {
        let name = |peer: axum::Extension<PeerCertificate>| async move {
            certificate_user(&peer).unwrap().name
        };
        let services = Services {
            rest: Router::new().fallback(name),
            grpc: Router::new(),
            connections: Connections::default(),
        };
        let listener = bind("127.0.0.1:0".parse().unwrap(), false).unwrap();
        let _socket = tokio::net::TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (_, peer, client) = services.connections.accept(&listener).await;
        let (near, far) = tokio::io::duplex(1 << 17);
        tokio::spawn(connection(
            far,
            peer,
            client,
            self.0.clone(),
            services,
            CancellationToken::new(),
        ));
        self.1
            .connect("localhost".try_into().unwrap(), near)
            .await
            .unwrap()
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u8::try_from(payload.len()).unwrap();
    [
        &[0, 0, length, kind, flags][..],
        &stream.to_be_bytes(),
        payload,
    ]
    .concat()
}

fn preface() -> Vec<u8> {
    [
        &b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..],
        &frame(SETTINGS, 0, 0, &[]),
    ]
    .concat()
}

/// All that the server sends until it closes the connection.
async fn exchange(stream: &mut TlsStream<DuplexStream>, sent: &[u8]) -> String {
    let (mut reader, mut writer) = tokio::io::split(stream);
    // Fails if the server closes the connection first.
    let send = async {
        writer.write_all(sent).await?;
        writer.flush().await
    };
    let mut received = Vec::new();
    let receive = async { while let Ok(1..) = reader.read_buf(&mut received).await {} };
    let (_sent, ()) = tokio::join!(send, receive);
    String::from_utf8_lossy(&received).into_owned()
}

#[tokio::test]
async fn the_user_is_the_leaf_and_is_verified_at_each_handshake() {
    let peers = Peers::new();
    for _ in 0..2 {
        let mut stream = peers.connect().await;
        assert_ne!(
            stream.get_ref().1.handshake_kind(),
            Some(rustls::HandshakeKind::Resumed)
        );
        let response = exchange(&mut stream, b"GET / HTTP/1.0\r\n\r\n").await;
        assert!(response.ends_with("\r\n\r\njane"), "{response}");
    }
}

#[tokio::test]
async fn a_flood_of_resets_ends_the_connection() {
    let peers = Peers::new();
    for (is_cancelled, streams, reason) in [
        (true, 2000, "too_many_resets"),
        (false, 17_000, "too_many_internal_resets"),
    ] {
        let mut sent = preface();
        for id in (1..2 * streams).step_by(2) {
            if is_cancelled {
                sent.extend(frame(HEADERS, END_STREAM_AND_HEADERS, id, GET));
                sent.extend(frame(RST_STREAM, 0, id, &[0, 0, 0, 8]));
            } else {
                // Without a method, so that the server resets it.
                sent.extend(frame(HEADERS, END_STREAM_AND_HEADERS, id, &GET[1..]));
            }
        }
        let received = exchange(&mut peers.connect().await, &sent).await;
        assert!(received.contains(reason), "no GOAWAY with {reason}");
    }
}

#[tokio::test]
async fn a_client_may_cancel_many_requests_at_once() {
    let mut sent = preface();
    for id in (1..2000).step_by(2) {
        sent.extend(frame(HEADERS, END_STREAM_AND_HEADERS, id, GET));
        sent.extend(frame(RST_STREAM, 0, id, &[0, 0, 0, 8]));
    }
    sent.extend(frame(HEADERS, END_STREAM_AND_HEADERS, 2001, GET));
    let mut stream = Peers::new().connect().await;
    stream.write_all(&sent).await.unwrap();
    stream.flush().await.unwrap();
    let mut received = Vec::new();
    while !received.windows(4).any(|bytes| bytes == b"jane") {
        assert_ne!(stream.read_buf(&mut received).await.unwrap(), 0);
    }
}

#[tokio::test]
async fn pings_are_not_read_faster_than_their_replies() {
    let mut stream = Peers::new().connect().await;
    let sent = [preface(), frame(PING, 0, 0, &[0; 8]).repeat(100_000)].concat();
    // The clock advances only once both sides are blocked.
    tokio::time::pause();
    let written = tokio::time::timeout(Duration::from_secs(1), stream.write_all(&sent)).await;
    assert!(written.is_err(), "{written:?}");
}
