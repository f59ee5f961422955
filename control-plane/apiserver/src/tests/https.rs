//! A mock HTTPS server on loopback, reached by URL or as the pod of a Service.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};

use base64::Engine as _;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use pintle_proto::node::stream_frame::Frame;
use pintle_proto::node::{Channel, StreamData, StreamFrame};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{RootCertStore, ServerConfig};
use tokio_util::task::AbortOnDropHandle;

use super::*;

/// The node whose agent connects every stream to the same port on loopback.
pub(super) const NODE: &str = "loopback";
const POD_IP: &str = "10.244.0.9";

/// Serves until it is dropped. Its self-signed certificate is valid for `127.0.0.1` and `*.default.svc`.
pub(super) struct Mock {
    pub(super) port: u16,
    /// The certificate in PEM.
    pub(super) ca: String,
    connections: Arc<AtomicUsize>,
    _server: AbortOnDropHandle<()>,
}

impl Mock {
    pub(super) async fn start(router: axum::Router) -> Self {
        Self::with_client_ca(router, None).await
    }

    /// With a CA, requires a client certificate that it signed.
    pub(super) async fn with_client_ca(
        router: axum::Router,
        client_ca: Option<CertificateDer<'static>>,
    ) -> Self {
        let names = ["127.0.0.1".to_owned(), "*.default.svc".to_owned()];
        let own = rcgen::generate_simple_self_signed(names).unwrap();
        let provider = Arc::new(default_provider());
        let clients = client_ca.map_or_else(WebPkiClientVerifier::no_client_auth, |ca| {
            let mut roots = RootCertStore::empty();
            roots.add(ca).unwrap();
            WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone())
                .build()
                .unwrap()
        });
        let key = PrivateKeyDer::Pkcs8(own.signing_key.serialize_der().into());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(clients)
            .with_single_cert(vec![own.cert.der().clone()], key)
            .unwrap();
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let connections = Arc::new(AtomicUsize::new(0));
        let accepted = connections.clone();
        let server = tokio::spawn(async move {
            let mut tasks = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                accepted.fetch_add(1, Ordering::Relaxed);
                stream.set_nodelay(true).unwrap();
                let handshake = acceptor.accept(stream);
                let service = TowerToHyperService::new(router.clone());
                tasks.spawn(async move {
                    let stream = TokioIo::new(handshake.await.ok()?);
                    let http = hyper::server::conn::http1::Builder::new();
                    let connection = http.serve_connection(stream, service);
                    connection.with_upgrades().await.ok()
                });
            }
        });
        Self {
            port,
            ca: own.cert.pem(),
            connections,
            _server: AbortOnDropHandle::new(server),
        }
    }

    pub(super) fn url(&self, path: &str) -> String {
        format!("https://127.0.0.1:{}{path}", self.port)
    }

    /// The certificate as a `caBundle`.
    pub(super) fn ca_bundle(&self) -> String {
        base64::engine::general_purpose::STANDARD.encode(&self.ca)
    }

    /// A `WebhookClientConfig` with a URL.
    pub(super) fn client_config(&self, path: &str) -> Value {
        json!({"url": self.url(path), "caBundle": self.ca_bundle()})
    }

    /// The connections accepted so far.
    pub(super) fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    /// Creates a Service, its pod and its EndpointSlice in `default`, all called `name`. Port 443 leads here.
    pub(super) async fn expose(&self, api: &Api, name: &str) {
        let spec = json!({"ports": [{"port": 443, "targetPort": self.port}]});
        api.create(SERVICES, json!({"metadata": {"name": name}, "spec": spec}))
            .await;
        let mut backend = pod(name);
        backend["spec"]["nodeName"] = NODE.into();
        let backend = api.create(PODS, backend).await;
        let status = json!({"status": {"podIP": POD_IP, "podIPs": [{"ip": POD_IP}]}});
        let path = format!("{PODS}/{name}/status");
        assert_eq!(api.patch(&path, "merge-patch+json", status).await.code, 200);
        let reference = json!({"kind": "Pod", "name": name, "uid": backend["metadata"]["uid"]});
        let slice = json!({
            "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
            "addressType": "IPv4",
            "ports": [{"port": self.port}],
            "endpoints": [{"addresses": [POD_IP], "targetRef": reference}],
        });
        api.create(SLICES, slice).await;
        // A list waits for the watch cache.
        api.get(SLICES).await;
    }
}

pub(super) const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";

/// The agent of [`NODE`].
pub(super) async fn open(target: Target) -> Result<NodeStream, Status> {
    let Target::PortForward(target) = target else {
        return Err(Status::method_not_allowed());
    };
    let port = target.address.parse::<SocketAddr>().unwrap().port();
    let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await;
    let stream = stream.map_err(|error| Status::service_unavailable(error.to_string()))?;
    stream.set_nodelay(true).unwrap();
    let (mut reader, mut writer) = stream.into_split();
    let (to_server, frames_in) = mpsc::channel(4);
    let (frames_out, mut from_server) = mpsc::channel::<StreamFrame>(4);
    tokio::spawn(async move {
        while let Some(Frame::Data(data)) = from_server.recv().await?.frame {
            writer.write_all(&data.data).await.ok()?;
        }
        Some(())
    });
    tokio::spawn(async move {
        let mut buffer = vec![0; 16 << 10];
        let send = |frame| to_server.send(StreamFrame { frame: Some(frame) });
        while let Ok(read @ 1..) = reader.read(&mut buffer).await {
            let data = StreamData {
                channel: Channel::Stdout.into(),
                data: buffer[..read].to_vec().into(),
            };
            send(Frame::Data(data)).await.ok()?;
        }
        send(Frame::Close(Channel::Stdout.into())).await.ok()
    });
    Ok(NodeStream {
        frames_in,
        frames_out,
    })
}
