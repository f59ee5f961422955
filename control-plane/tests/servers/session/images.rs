//! The image directory, as workers call it.

use k8s_openapi::api::core::v1::Secret;
use pintle_client::{Client, DeleteParams, PodView};
use pintle_control_plane::images::{Name, Registries};
use pintle_kube_types::cluster_config::Spec;
use pintle_proto::node::announce_images_request::Image;
use pintle_proto::node::image_directory_client::ImageDirectoryClient;
use pintle_proto::node::{
    AnnounceImagesRequest, AuthorizePeerRequest, BlobRequest, LocateImageRequest,
    LocateImageResponse,
};

use super::*;
use crate::harness::config;

/// The tag `up` is `good`; the registry does not respond for others. A Secret's grant is its name.
#[derive(Debug)]
struct Fake;

#[tonic::async_trait]
impl Registries for Fake {
    fn parse(&self, reference: &str) -> Option<Name> {
        let (repository, rest) = reference.split_once(['@', ':'])?;
        let is_digest = reference.contains('@');
        Some(Name {
            repository: repository.to_owned(),
            tag: (!is_digest).then(|| rest.to_owned()),
            digest: is_digest.then(|| rest.to_owned()),
        })
    }

    fn grants(&self, secret: &Secret) -> Vec<String> {
        secret.metadata.name.iter().cloned().collect()
    }

    fn node_grant(&self, token: &str) -> String {
        format!("node {token}")
    }

    async fn resolve(&self, reference: &str, _: &[Arc<Secret>]) -> Option<String> {
        reference.ends_with(":up").then(|| "good".to_owned())
    }
}

struct Worker {
    channel: tonic::transport::Channel,
    directory: ImageDirectoryClient<Channel>,
    certificate: Bytes,
}

impl Worker {
    async fn join(control_plane: &ControlPlane, name: &str) -> Self {
        let (address, ca) = (control_plane.address(), &*control_plane.ca_pem());
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let csr = rcgen::CertificateParams::default().serialize_request(&key);
        let (life, now) = (Duration::from_hours(1), std::time::SystemTime::now());
        let tokens = control_plane.join_tokens();
        let token = tokens.create(Role::Agent, life, "", now).await.unwrap();
        let request = JoinRequest {
            token: token.credential(),
            node_name: name.to_owned(),
            csr_pem: csr.unwrap().pem().unwrap(),
            agent_version: env!("CARGO_PKG_VERSION").to_owned(),
        };
        let mut client = JoinClient::new(connect(address, ca, None).await);
        let pem = client
            .join(request)
            .await
            .unwrap()
            .into_inner()
            .certificate_pem;
        let node = json!({"metadata": {"name": name},
            "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}});
        let admin = control_plane.client(UserInfo::apiserver());
        admin.create::<Node>(&json(node)).await.unwrap();
        let known = async || admin.informer::<Node>().get(name);
        until("the node is cached", known).await;
        let certificate = CertificateDer::from_pem_slice(pem.as_bytes())
            .unwrap()
            .to_vec();
        let channel = connect(address, ca, Some((pem, key.serialize_pem()))).await;
        let worker = Self {
            directory: ImageDirectoryClient::new(channel.clone()),
            channel,
            certificate: certificate.into(),
        };
        until("the setting is on", async || {
            worker.try_locate("a:b", false).await.ok()
        })
        .await;
        worker
    }

    async fn announce(&self, reference: &str, imported: &[&str], resolved: &[&str]) {
        let image = Image {
            reference: reference.to_owned(),
            cached: true,
            import: None,
            imported_tags: imported.iter().map(ToString::to_string).collect(),
            resolved_tags: resolved.iter().map(ToString::to_string).collect(),
        };
        let request = AnnounceImagesRequest {
            images: vec![image],
        };
        self.directory.clone().announce(request).await.unwrap();
    }

    async fn try_locate(
        &self,
        reference: &str,
        claim: bool,
    ) -> Result<LocateImageResponse, tonic::Status> {
        let request = LocateImageRequest {
            reference: reference.to_owned(),
            claim,
            failed: Vec::new(),
            node_tokens: vec!["login".to_owned(), "pull".to_owned()],
        };
        Ok(self.directory.clone().locate(request).await?.into_inner())
    }

    async fn locate(&self, reference: &str) -> LocateImageResponse {
        self.try_locate(reference, false).await.unwrap()
    }

    /// Which of the grants `pull` and `node login` a peer has.
    async fn authorize(
        &self,
        peer: &Self,
        pod: &str,
        proofs: &[String],
    ) -> Result<Vec<String>, tonic::Code> {
        let request = AuthorizePeerRequest {
            certificate: peer.certificate.clone(),
            request: Some(BlobRequest {
                image: "app@good".to_owned(),
                pod: format!("default/{pod}"),
                proofs: proofs.to_vec(),
                ..BlobRequest::default()
            }),
            grants: vec!["pull".to_owned(), "node login".to_owned()],
        };
        let response = self.directory.clone().authorize(request).await;
        response
            .map(|it| it.into_inner().grants)
            .map_err(|it| it.code())
    }
}

async fn cluster(dir: &Path) -> (Server, Client, [Worker; 3]) {
    let mut config = config(dir, "server", [78, 231]);
    config.registries = Some(Arc::new(Fake));
    config.cluster = Some(Spec {
        image_sharing: Some(true),
        ..Spec::default()
    });
    let server = Server::run(&config).await;
    let control_plane = &server.control_plane;
    let admin = control_plane.client(UserInfo::apiserver());
    let account = async || {
        admin
            .get::<ServiceAccount>(Some("default"), "default")
            .await
            .ok()
    };
    until("the ServiceAccount exists", account).await;
    let workers = [
        Worker::join(control_plane, "a").await,
        Worker::join(control_plane, "b").await,
        Worker::join(control_plane, "c").await,
    ];
    (server, admin, workers)
}

async fn pod(admin: &Client, name: &str, node: &str, image: &str, secret: &str) {
    let pod = json!({"metadata": {"name": name, "namespace": "default"}, "spec": {
        "nodeName": node, "imagePullSecrets": [{"name": secret}],
        "containers": [{"name": "c", "image": image}],
    }});
    admin.create::<Pod>(&json(pod)).await.unwrap();
    let known = async || admin.informer::<PodView>().get(&format!("default/{name}"));
    until("the pod is cached", known).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_cannot_decide_what_a_tag_means() {
    let dir = tempfile::tempdir().unwrap();
    let (_server, admin, [a, b, c]) = cluster(dir.path()).await;
    for (name, node, image) in [
        ("1", "a", "app:up"),
        ("2", "b", "app:up"),
        ("3", "a", "app:down"),
    ] {
        pod(&admin, name, node, image, "none").await;
    }
    // Imports on workers, a tag that the registry contradicts, and one that only one node has a pod for.
    for worker in [&a, &b] {
        worker.announce("app@evil", &["dev"], &["up", "down"]).await;
    }
    for tag in ["app:dev", "app:up", "app:down"] {
        let located = c.locate(tag).await;
        assert!(
            located.unconfirmed && located.holders.is_empty(),
            "{tag}: {located:?}"
        );
    }
    assert_eq!(c.locate("app@evil").await.holders.len(), 2);
    pod(&admin, "4", "b", "app:down", "none").await;
    b.announce("app@evil", &[], &["down"]).await;
    assert_eq!(c.locate("app:down").await.digest, "evil", "two nodes agree");

    a.announce("app@good", &[], &["up"]).await;
    let located = c.locate("app:up").await;
    assert_eq!((&*located.digest, &*located.holders[0].node), ("good", "a"));
    assert_eq!(
        c.locate("app@evil").await.holders.len(),
        1,
        "a has withdrawn it"
    );

    let claims = [&a, &b, &c].map(|it| it.try_locate("app@new", true));
    let claims = futures_util::future::try_join_all(claims).await.unwrap();
    assert_eq!(claims.iter().filter(|it| it.holders.is_empty()).count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_has_only_the_grants_of_its_own_pod_and_login() {
    let dir = tempfile::tempdir().unwrap();
    let (_server, admin, [holder, b, c]) = cluster(dir.path()).await;
    let secret = json!({"metadata": {"name": "pull", "namespace": "default"}});
    admin.create::<Secret>(&json(secret)).await.unwrap();
    pod(&admin, "owner", "b", "app:1", "pull").await;
    pod(&admin, "tenant", "b", "app:1", "none").await;
    pod(&admin, "unrelated", "b", "other:1", "pull").await;
    let granted = async || holder.authorize(&b, "owner", &[]).await.unwrap().pop();
    assert_eq!(until("the Secret is cached", granted).await, "pull");
    for (peer, pod) in [
        (&b, "tenant"),
        (&b, "unrelated"),
        (&b, "missing"),
        (&c, "owner"),
    ] {
        assert_eq!(
            holder.authorize(peer, pod, &[]).await,
            Ok(Vec::new()),
            "{pod}"
        );
    }
    // A node that names a Secret's grant as its own token does not get it.
    let proofs = c.locate("app@good").await.proofs;
    assert_eq!(
        holder.authorize(&c, "", &proofs).await.unwrap(),
        ["node login"]
    );
    assert_eq!(holder.authorize(&b, "", &proofs).await, Ok(Vec::new()));

    admin
        .delete::<Node>(None, "b", &DeleteParams::default())
        .await
        .unwrap();
    let denied = tonic::Code::PermissionDenied;
    assert_eq!(holder.authorize(&b, "owner", &[]).await, Err(denied));
    assert_eq!(
        b.try_locate("app:1", false).await.unwrap_err().code(),
        denied
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_neither_gets_nor_plants_a_backup() {
    use pintle_proto::node::backup_copies_client::BackupCopiesClient;
    use pintle_proto::node::{BackupOffer, PushBackupRequest, ReadBackupRequest};

    let dir = tempfile::tempdir().unwrap();
    let (server, _, [worker, ..]) = cluster(dir.path()).await;
    let taken = server.control_plane.backups().unwrap().now().await.unwrap();
    let request = ReadBackupRequest {
        cluster_id: taken.backup.cluster.clone(),
        member_id: server.control_plane.member_id().unwrap(),
        ..ReadBackupRequest::default()
    };
    let mut client = BackupCopiesClient::new(worker.channel);
    let response = client.read(request).await;
    assert_eq!(response.unwrap_err().code(), tonic::Code::PermissionDenied);
    let first = PushBackupRequest {
        offer: Some(BackupOffer {
            cluster_id: taken.backup.cluster,
            name: taken.backup.name,
            ..BackupOffer::default()
        }),
        ..PushBackupRequest::default()
    };
    let response = client.push(tokio_stream::once(first)).await;
    assert_eq!(response.unwrap_err().code(), tonic::Code::PermissionDenied);
}
