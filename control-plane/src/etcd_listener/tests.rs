//! Who may call the API over TLS, and what probes get.

use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt as _, Empty};
use hyper_util::rt::{TokioExecutor, TokioIo};
use pintle_pki::{Identity, Pki, ServingNames, clock};
use pintle_proto::etcd::etcdserverpb as pb;
use pintle_store::{Store, StoreConfig};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::{Etcd, serve};
use crate::api_servers::registrations;
use crate::server;
use crate::trust::ListenerTls;

/// A served store on a listener of its own.
struct Server {
    _dir: tempfile::TempDir,
    pki: Pki,
    address: std::net::SocketAddr,
    stop: CancellationToken,
}

impl Server {
    async fn start(scheme: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let names = ServingNames::new("cluster.local", "n1", &[], &[]);
        let pki = Pki::open(&dir.path().join("pki"), names, clock::now()).unwrap();
        let store = Store::open(StoreConfig {
            data_dir: dir.path().join("store"),
            ..StoreConfig::default()
        });
        let store = store.await.unwrap();
        let listener = server::bind("127.0.0.1:0".parse().unwrap(), false).unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let url = format!("{scheme}://{address}");
        let etcd = Etcd::new(
            store,
            "n1",
            url,
            registrations,
            TaskTracker::new(),
            stop.clone(),
        );
        let tls = (scheme == "https").then(|| ListenerTls::new(&pki).unwrap());
        let clients = crate::connections::Connections::default();
        tokio::spawn(serve(listener, tls, etcd, clients, stop.clone()));
        Self {
            _dir: dir,
            pki,
            address,
            stop,
        }
    }

    /// A certificate of the cluster for a user in a group.
    fn identity(&self, user: &str, group: &str) -> Identity {
        let life = Duration::from_hours(1);
        self.pki
            .issue_client(user, &[group], life, clock::now())
            .unwrap()
    }

    /// Calls Range as the owner of a certificate.
    async fn call(&self, identity: Option<&Identity>) -> Result<(), Status> {
        let mut roots = rustls::RootCertStore::empty();
        let ca = CertificateDer::from_pem_slice(self.pki.ca_pem().as_bytes()).unwrap();
        roots.add(ca).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let mut config = match identity {
            None => config.with_no_client_auth(),
            Some(identity) => {
                let chain = CertificateDer::from_pem_slice(identity.certificate_pem.as_bytes());
                let key = PrivateKeyDer::from_pem_slice(identity.key_pem.as_bytes());
                config
                    .with_client_auth_cert(vec![chain.unwrap()], key.unwrap())
                    .unwrap()
            }
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        let address = self.address;
        let connect = tower::service_fn(move |_: http::Uri| {
            let connector = connector.clone();
            async move {
                let stream = TcpStream::connect(address).await?;
                let name = ServerName::try_from("localhost").unwrap();
                connector.connect(name, stream).await.map(TokioIo::new)
            }
        });
        let endpoint = Endpoint::from_static("http://etcd");
        let channel: Channel = endpoint.connect_with_connector(connect).await.unwrap();
        let mut client = pb::kv_client::KvClient::new(channel);
        let request = pb::RangeRequest {
            key: "a".into(),
            ..pb::RangeRequest::default()
        };
        client.range(request).await.map(drop)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

#[tokio::test]
async fn only_administrators_may_call() {
    let server = Server::start("https").await;
    server.call(Some(&server.pki.admin())).await.unwrap();
    let other = server.identity("ops", "system:masters");
    server.call(Some(&other)).await.unwrap();

    let node = server.identity("system:node:n2", "system:nodes");
    let refused = server.call(Some(&node)).await.unwrap_err();
    assert_eq!(
        (refused.code(), refused.message()),
        (
            Code::PermissionDenied,
            "etcdserver: permission denied: user \"system:node:n2\" is not in the group \
             system:masters"
        )
    );
    assert_eq!(
        server.call(None).await.unwrap_err().code(),
        Code::Unauthenticated
    );
}

#[tokio::test]
async fn probes_and_unknown_calls_are_answered() {
    let server = Server::start("http").await;
    let endpoint = Channel::from_shared(format!("http://{}", server.address));
    let channel = endpoint.unwrap().connect().await.unwrap();
    let mut auth = tonic::client::Grpc::new(channel.clone());
    auth.ready().await.unwrap();
    let outcome = auth
        .unary(
            tonic::Request::new(pb::StatusRequest {}),
            http::uri::PathAndQuery::from_static("/etcdserverpb.Auth/AuthEnable"),
            tonic_prost::ProstCodec::<_, pb::StatusRequest>::default(),
        )
        .await;
    assert_eq!(outcome.unwrap_err().code(), Code::Unimplemented);

    let mut cluster = pb::cluster_client::ClusterClient::new(channel);
    let members = cluster.member_list(pb::MemberListRequest::default());
    let url = members.await.unwrap().into_inner().members[0].client_ur_ls[0].clone();
    let client = hyper_util::client::legacy::Client::builder(TokioExecutor::new())
        .build_http::<Empty<bytes::Bytes>>();
    for (path, wanted) in [
        ("health", r#"{"health":"true","reason":""}"#),
        ("version", r#""etcdserver":"3.5."#),
    ] {
        let response = client.get(format!("{url}/{path}").parse().unwrap());
        let body = response.await.unwrap().into_body().collect().await.unwrap();
        let body = String::from_utf8(body.to_bytes().to_vec()).unwrap();
        assert!(body.contains(wanted), "{body}");
    }
}
