//! Members in threads of their own, over real TLS on loopback.

use std::net::SocketAddr;
use std::time::Duration;

use pintle_proto::raft::Kind;
use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use rustls::RootCertStore;
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::PrivateKeyDer;
use tempfile::TempDir;
use tokio::time::Instant;

use super::*;
use crate::config::StoreConfig;
use crate::error::StoreError;
use crate::key_value::{Op, Txn};
use crate::store::Store;

/// Long enough for a slow machine; reached only when something hangs.
const LIMIT: Duration = Duration::from_secs(30);

struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: CertificateDer<'static>,
}

impl Authority {
    fn new() -> Self {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::new(Vec::<String>::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = params.self_signed(&key).unwrap().der().clone();
        Self {
            issuer: Issuer::new(params, key),
            certificate,
        }
    }

    fn roots(&self) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        roots.add(self.certificate.clone()).unwrap();
        roots
    }

    fn issue(&self, name: &str) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        (vec![certificate.der().clone()], key)
    }

    fn client(&self, name: &str) -> rustls::ClientConfig {
        let (chain, key) = self.issue(name);
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(self.roots())
            .with_client_auth_cert(chain, key)
            .unwrap()
    }

    fn server(&self, name: &str) -> rustls::ServerConfig {
        let (chain, key) = self.issue(name);
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let roots = Arc::new(self.roots());
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider));
        rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(verifier.build().unwrap())
            .with_single_cert(chain, key)
            .unwrap()
    }
}

struct Running {
    store: Store,
    address: SocketAddr,
    stop: CancellationToken,
    _directory: TempDir,
}

impl Running {
    async fn start(authority: &Authority, id: u64, cluster_id: Option<String>) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let config = StoreConfig {
            data_dir: directory.path().to_path_buf(),
            node_id: id,
            peer_address: address.to_string(),
            join: cluster_id.is_some(),
            cluster_id,
            ..StoreConfig::default()
        };
        let transport = GrpcTransport::new(authority.client(MEMBER_NAME));
        let store = Store::open_with(config, Arc::new(transport)).await.unwrap();
        let stop = CancellationToken::new();
        tokio::spawn(serve_peers(
            listener,
            authority.server(MEMBER_NAME),
            store.peer_service(),
            stop.clone(),
        ));
        Self {
            store,
            address,
            stop,
            _directory: directory,
        }
    }

    async fn stop(self) {
        self.stop.cancel();
        self.store.shutdown().await;
    }
}

/// Puts until it is done: a machine busy enough elects another leader now and then, and putting
/// the same once more does no harm.
async fn put(store: &Store, key: &str, value: &str) {
    pintle_wait::within(LIMIT, "a leader", async || {
        let txn = Txn {
            success: vec![Op::put(key.to_owned(), value.to_owned())],
            ..Txn::default()
        };
        match store.txn(txn).await {
            Ok(_) => true,
            Err(StoreError::NotLeader { .. } | StoreError::OutcomeUnknown { .. }) => false,
            Err(error) => panic!("{error}"),
        }
    })
    .await;
}

#[tokio::test]
async fn silent_connections_neither_pile_up_nor_keep_a_member_out() {
    let authority = Authority::new();
    let member = Running::start(&authority, 1, None).await;
    let connect = || std::net::TcpStream::connect(member.address).unwrap();
    let silent: Vec<_> = (0..HANDSHAKES + 10).map(|_| connect()).collect();
    let transport = GrpcTransport::new(authority.client(MEMBER_NAME));
    let address = member.address.to_string();
    let peer = Peer { id: 1, address };
    transport.connection(&peer, Lane::Control).await.unwrap();
    for (index, stream) in silent.iter().enumerate().take(11) {
        stream.set_nonblocking(true).unwrap();
        assert_eq!(stream.peek(&mut [0]).ok(), Some(0), "{index} is open");
    }
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_over_tls_fail_over() {
    let authority = Authority::new();
    let first = Running::start(&authority, 1, None).await;
    let cluster_id = first.store.cluster_id().to_owned();
    let mut others = Vec::new();
    for id in [2, 3] {
        let member = Running::start(&authority, id, Some(cluster_id.clone())).await;
        let address = member.address.to_string();
        first.store.add_learner(id, &address).await.unwrap();
        first.store.promote(id).await.unwrap();
        others.push(member);
    }
    for at in 0..50 {
        put(&others[at % 2].store, "n", &at.to_string()).await;
    }
    others[1].store.linearizable().await.unwrap();
    assert_eq!(
        &others[1].store.get(b"n").unwrap().unwrap().value[..],
        b"49"
    );
    // Too large for one patient wait of openraft on a slow machine, and still it arrives.
    put(&others[0].store, "large", &"x".repeat(4 << 20)).await;

    first.stop().await;
    let stopped = Instant::now();
    put(&others[0].store, "n", "after").await;
    eprintln!("writes again after {:?}", stopped.elapsed());
    others[1].store.linearizable().await.unwrap();
    assert_eq!(
        &others[1].store.get(b"n").unwrap().unwrap().value[..],
        b"after"
    );
    for member in others {
        member.stop().await;
    }
}

#[test]
fn a_leader_whose_runtime_hangs_serves_its_peers_and_then_steps_down() {
    // Such a runtime runs only within `block_on`.
    let [hung, healthy] = [(); 2].map(|()| {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().build().unwrap()
    });
    let authority = Authority::new();
    let start = async |id, cluster_id| {
        let member = Running::start(&authority, id, cluster_id).await;
        tokio::task::yield_now().await;
        member
    };
    let first = hung.block_on(start(1, None));
    healthy.block_on(async {
        let second = start(2, Some(first.store.cluster_id().to_owned())).await;
        let address = second.address.to_string();
        first.store.add_learner(2, &address).await.unwrap();
        first.store.promote(2).await.unwrap();
        put(&second.store, "n", "forwarded").await;
        second.store.linearizable().await.unwrap();

        let group = first.store.peer_service().engine.group;
        assert!(group.hang_deadline.lock().replace(Instant::now()).is_some());
        let mut leads = second.store.leadership();
        drop(
            timeout(LIMIT, leads.wait_for(|it| *it))
                .await
                .unwrap()
                .unwrap(),
        );
        put(&second.store, "n", "the hung member still votes").await;

        let stopped = second.store.clone();
        second.stop().await;
        for _ in 0..2 {
            timeout(LIMIT, stopped.linearizable())
                .await
                .unwrap()
                .unwrap_err();
        }
        first.stop().await;
    });
}

/// Forwards connections to `to`. Each waits for `open` first, and stops for good after `limit` bytes from the client.
async fn proxy(to: SocketAddr, open: CancellationToken, limit: u64) -> (Peer, TaskTracker) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let connections = TaskTracker::new();
    let tracker = connections.clone();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let open = open.clone();
            tracker.spawn(async move {
                open.cancelled().await;
                let server = TcpStream::connect(to).await.unwrap();
                let (from_client, mut to_client) = client.into_split();
                let (mut from_server, mut to_server) = server.into_split();
                let mut from_client = tokio::io::AsyncReadExt::take(from_client, limit);
                drop(tokio::join!(
                    tokio::io::copy(&mut from_client, &mut to_server),
                    tokio::io::copy(&mut from_server, &mut to_client),
                ));
            });
        }
    });
    (Peer { id: 1, address }, connections)
}

fn request(member: &Running, kind: Kind, bytes: usize) -> RaftRequest {
    RaftRequest {
        cluster_id: member.store.cluster_id().to_owned(),
        target: 1,
        sender: 9,
        kind: kind.into(),
        body: vec![0; bytes].into(),
        ..RaftRequest::default()
    }
}

#[tokio::test]
async fn connecting_outlives_impatient_calls_and_small_calls_pass_a_stuck_upload() {
    let authority = Authority::new();
    let member = Running::start(&authority, 1, None).await;
    let open = CancellationToken::new();
    let (peer, connections) = proxy(member.address, open.clone(), 64 << 10).await;
    let transport = GrpcTransport::new(authority.client(MEMBER_NAME));
    let call =
        |kind, bytes| Transport::call(&transport, peer.clone(), request(&member, kind, bytes));
    for _ in 0..3 {
        let impatient = timeout(Duration::from_millis(20), call(Kind::ReadIndex, 0));
        impatient.await.unwrap_err();
    }
    open.cancel();
    assert_eq!(call(Kind::ReadIndex, 0).await.unwrap().refusal, None);
    assert_eq!(connections.len(), 1);

    let inbound = member.store.peer_service().engine.mail.transport.bulk();
    let before = inbound.steps();
    let upload = tokio::spawn(call(Kind::Snapshot, 2 << 20));
    pintle_wait::within(LIMIT, "the upload", async || inbound.steps() >= before + 4).await;
    assert_eq!(call(Kind::ReadIndex, 0).await.unwrap().refusal, None);
    assert_eq!(connections.len(), 2);
    assert!(!upload.is_finished());
    member.stop().await;
}

#[tokio::test]
async fn a_small_proposal_passes_a_large_message_on_a_narrow_link() {
    let authority = Authority::new();
    let member = Running::start(&authority, 1, None).await;
    let open = CancellationToken::new();
    open.cancel();
    let (peer, connections) = proxy(member.address, open, 256 << 10).await;
    let transport = GrpcTransport::new(authority.client(MEMBER_NAME));
    let call =
        |kind, bytes| Transport::call(&transport, peer.clone(), request(&member, kind, bytes));
    call(Kind::Propose, 100).await.unwrap();
    assert_eq!(connections.len(), 2);
    let path = Arc::clone(&transport.links.lock()[&peer].path);
    path.record(Lane::Bulk, 100, Duration::from_millis(1));
    path.record(Lane::Bulk, 100_000, Duration::from_secs(1));

    let inbound = member.store.peer_service().engine.mail.transport.bulk();
    let before = inbound.steps();
    let upload = tokio::spawn(call(Kind::Snapshot, 2 << 20));
    pintle_wait::within(LIMIT, "the upload", async || inbound.steps() >= before + 4).await;
    call(Kind::Propose, 100).await.unwrap();
    assert_eq!(connections.len(), 3);
    assert!(!upload.is_finished());
    member.stop().await;
}

#[tokio::test]
#[ignore = "full: waits for the silence timeout"]
async fn a_call_to_a_member_that_went_silent_fails_and_the_next_one_reconnects() {
    let authority = Authority::new();
    let member = Running::start(&authority, 1, None).await;
    let open = CancellationToken::new();
    open.cancel();
    let (peer, _connections) = proxy(member.address, open, 64 << 10).await;
    let transport = GrpcTransport::new(authority.client(MEMBER_NAME));
    let call = |bytes| {
        Transport::call(
            &transport,
            peer.clone(),
            request(&member, Kind::ReadIndex, bytes),
        )
    };
    let lost = timeout(LIMIT, call(128 << 10)).await.unwrap();
    assert!(
        matches!(lost, Err(TransportError::Unanswered { .. })),
        "{lost:?}"
    );
    pintle_wait::within(LIMIT, "a new connection", async || call(0).await.is_ok()).await;
    member.stop().await;
}

#[tokio::test]
async fn only_a_certificate_of_a_member_opens_the_door() {
    let authority = Authority::new();
    let member = Running::start(&authority, 1, None).await;
    let peer = Peer {
        id: 1,
        address: member.address.to_string(),
    };
    let request = request(&member, Kind::ReadIndex, 0);
    let good = GrpcTransport::new(authority.client(MEMBER_NAME));
    let answer = Transport::call(&good, peer.clone(), request.clone()).await;
    assert_eq!(answer.unwrap().refusal, None);
    // A node's or a user's certificate of the same cluster.
    let wrong = GrpcTransport::new(authority.client("node-1"));
    let refused = Transport::call(&wrong, peer.clone(), request.clone()).await;
    refused.unwrap_err();
    // A member of a cluster with another CA. It is not for the network to mend.
    let foreign = GrpcTransport::new(Authority::new().client(MEMBER_NAME));
    let answer = Transport::call(&foreign, peer, request).await.unwrap();
    let refusal = answer.refusal.unwrap();
    assert_eq!(refusal.reason(), Reason::ForeignCluster);
    assert!(refusal.text.contains("another cluster"), "{}", refusal.text);
    member.stop().await;
}

#[tokio::test]
async fn a_message_that_cannot_leave_says_so() {
    let authority = Authority::new();
    // Nobody listens at its port, and nobody else can meanwhile.
    let silent = tokio::net::TcpSocket::new_v4().unwrap();
    silent.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let peer = Peer {
        id: 7,
        address: silent.local_addr().unwrap().to_string(),
    };
    let transport = GrpcTransport::new(authority.client(MEMBER_NAME));
    let unsent = Transport::call(&transport, peer, RaftRequest::default()).await;
    assert!(
        matches!(unsent, Err(TransportError::Unsent { id: 7, .. })),
        "{unsent:?}"
    );
}
