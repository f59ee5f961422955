//! The ImageDirectory service: which nodes have an image, what a tag means, and which peer may fetch a private image.
//!
//! The store has one [`Record`] for each `repository@digest`, with a few of its holders. Further holders write nothing.
//! A worker's word never fixes a tag: that takes an import on a server, a server's own request to the registry, or,
//! where the server gets no response from it, two nodes that each pulled the tag for a pod.

mod announce;
mod limit;
mod pods;
mod record;
mod records;

use std::fmt::Debug;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use pintle_api::auth::authenticate::PeerCertificate;
use pintle_client::{Client, PodView};
use pintle_datastore::Datastore;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::impact::DISK_ID;
use pintle_pki::clock;
use pintle_proto::node::image_directory_server::ImageDirectory;
use pintle_proto::node::locate_image_response::Holder;
use pintle_proto::node::{
    AnnounceImagesRequest, AnnounceImagesResponse, AuthorizePeerRequest, AuthorizePeerResponse,
    LocateImageRequest, LocateImageResponse,
};
use pintle_util::sort::Order as _;
use rand::seq::SliceRandom as _;
use sha2::{Digest as _, Sha256};
use tonic::{Request, Response, Status};

use crate::board::Board;
use crate::caller::{certificate_node, knows, peer_node, unavailable};
use crate::node_keys::{KeyHash, NodeKeys};
use announce::Checks;
use limit::RateLimit;
use record::{NodeState, Record};
use records::Records;

pub use k8s_openapi::api::core::v1::Secret;

const MAX_REFERENCE_BYTES: usize = 600;
/// Entries of a request's list that are read.
const MAX_LIST: usize = 256;
/// Images that one node may be downloading for others.
const MAX_CLAIMS: usize = 32;

/// A normalized image reference.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Name {
    /// With its registry.
    pub repository: String,
    /// Ignored if there is a digest.
    pub tag: Option<String>,
    /// `sha256:HEX`.
    pub digest: Option<String>,
}

/// The image store's knowledge of registries, with this server's settings for them.
#[tonic::async_trait]
pub trait Registries: Debug + Send + Sync {
    /// `None` for an invalid reference.
    fn parse(&self, reference: &str) -> Option<Name>;

    /// What identifies the logins of a pull secret.
    fn grants(&self, secret: &Secret) -> Vec<String>;

    /// The grant of a node's own credentials, which is never that of a pull secret.
    fn node_grant(&self, token: &str) -> String;

    /// The digest that the registry has for a reference; `None` after any failure.
    async fn resolve(&self, reference: &str, secrets: &[Arc<Secret>]) -> Option<String>;
}

/// Serves the ImageDirectory service.
pub(crate) struct Directory {
    registries: Arc<dyn Registries>,
    records: Records,
    client: Client,
    board: Board,
    keys: NodeKeys,
    own_node: String,
    proof_key: [u8; 16],
    checks: Checks,
    limit: RateLimit,
}

fn now() -> u64 {
    clock::unix_seconds(clock::now())
}

fn address(node: &Node) -> Option<IpAddr> {
    node.internal_ips().next()
}

impl Directory {
    pub(crate) fn new(
        registries: Arc<dyn Registries>,
        store: Datastore,
        client: Client,
        board: Board,
        keys: NodeKeys,
        own_node: String,
        proof_key: [u8; 16],
    ) -> Self {
        Self {
            registries,
            records: Records::new(store),
            client,
            board,
            keys,
            own_node,
            proof_key,
            checks: Checks::default(),
            limit: RateLimit::default(),
        }
    }

    /// The Node, if it exists and has this key. A certificate outlives both.
    async fn member(&self, name: &str, key: &KeyHash) -> Result<Node, Status> {
        let refused = || Status::permission_denied(format!("{name} is not a node of the cluster"));
        let node = match self.client.get::<Node>(None, name).await {
            Err(status) if status.is_not_found() => return Err(refused()),
            node => node.map_err(unavailable)?,
        };
        if !knows(&self.keys, name, key).await? {
            return Err(refused());
        }
        if !self.board.informers().nodes.has_synced() {
            return Err(Status::unavailable("the server is starting"));
        }
        Ok(node)
    }

    fn check_enabled(&self) -> Result<(), Status> {
        let is_enabled = self.board.shares_images().then_some(());
        is_enabled.ok_or_else(|| Status::failed_precondition("imageSharing is off"))
    }

    fn parse(&self, reference: &str) -> Option<Name> {
        (reference.len() <= MAX_REFERENCE_BYTES).then(|| self.registries.parse(reference))?
    }

    /// `None` if the Node was deleted.
    fn state(&self, node: &str) -> Option<NodeState> {
        let node = self.board.informers().nodes.get(node)?;
        let status = node.status.as_ref();

        let info = status.and_then(|it| it.node_info.as_ref());
        Some(NodeState {
            is_ready: node.is_ready(),
            architecture: info.map_or_default(|it| it.architecture.clone()),
        })
    }

    /// Shows that `node` has a grant, and lets the peers that see it learn nothing of the credentials.
    fn proof(&self, node: &str, grant: &str) -> String {
        let digest = Sha256::new_with_prefix(format!("{node}\0{grant}\0"));
        hex::encode(digest.chain_update(self.proof_key).finalize())
    }

    /// The usable ones of `nodes`: the Ready ones of the caller's architecture first, and otherwise in random order.
    fn holders(&self, caller: &str, nodes: &[String], failed: &[String]) -> Vec<Holder> {
        let own = self.state(caller).map(|it| it.architecture);
        let others = nodes
            .iter()
            .filter(|it| *it != caller && !failed.contains(it));
        let holders = others.filter_map(|name| {
            let node = self.board.informers().nodes.get(name)?;
            Some(Holder {
                node: name.clone(),
                address: address(&node)?.to_string(),
            })
        });
        let mut holders: Vec<Holder> = holders.collect();
        holders.shuffle(&mut rand::rng());
        holders.order_by_cached_key(|it| {
            let state = self.state(&it.node);
            state.map(|it| (!it.is_ready, Some(it.architecture) != own))
        });
        holders
    }

    /// The nodes to ask for an image. Without any, the caller is recorded as the one that downloads it.
    async fn claim(
        &self,
        caller: &str,
        image: &str,
        failed: &[String],
    ) -> Result<Vec<Holder>, Status> {
        let is_refused = self.records.get(image)?.is_empty() && {
            let all = self.records.scan("").await?;
            let own = all.iter().filter(|it| it.mentions(caller));
            let own = own.filter(|it| it.decode().is_fetched_by(caller));
            all.len() >= records::MAX_RECORDS || own.count() >= MAX_CLAIMS
        };
        if is_refused {
            return Ok(Vec::new());
        }
        let change = |record: &mut Record| {
            let mut holders = self.holders(caller, &record.holders, failed);
            if holders.is_empty() {
                holders = self.holders(caller, record.fetcher().as_slice(), failed);
            }
            if holders.is_empty() {
                record.claim(caller, now());
            }
            holders
        };
        self.records.update(image, &change).await
    }

    /// The grants of a pod that is bound to `node`, has not ended and names `repository`.
    async fn pod_grants(
        &self,
        node: &str,
        pod: &str,
        repository: &str,
    ) -> Result<Vec<String>, Status> {
        let Some((namespace, name)) = pod.split_once('/').filter(|it| !it.1.is_empty()) else {
            return Ok(Vec::new());
        };
        let pod = match self.client.get::<PodView>(Some(namespace), name).await {
            Err(status) if status.is_not_found() => return Ok(Vec::new()),
            pod => pod.map_err(unavailable)?,
        };
        let is_named = |image| {
            self.parse(image)
                .is_some_and(|it| it.repository == repository)
        };
        if !pods::is_active_on(&pod, node) || !pods::images(&pod).any(is_named) {
            return Ok(Vec::new());
        }
        let mut grants = Vec::new();
        for cached in pods::pull_secrets(&pod, &self.board.informers().secrets) {
            let secret = self.client.load(&cached).await.map_err(unavailable)?;
            grants.extend(secret.iter().flat_map(|it| self.registries.grants(it)));
        }
        Ok(grants)
    }
}

#[tonic::async_trait]
#[pintle_macros::without_bounds]
impl ImageDirectory for Directory {
    async fn locate(
        &self,
        request: Request<LocateImageRequest>,
    ) -> Result<Response<LocateImageResponse>, Status> {
        let (caller, key) = peer_node(&request)?;
        self.member(&caller, &key).await?;
        self.check_enabled()?;
        let mut request = request.into_inner();
        request.failed.truncate(MAX_LIST);
        let name = self.parse(&request.reference);
        let name = name.ok_or_else(|| Status::invalid_argument("invalid image reference"))?;
        let tokens = request.node_tokens.iter().take(MAX_LIST);
        let grants = tokens.map(|it| self.registries.node_grant(it));
        let mut response = LocateImageResponse {
            proofs: grants.map(|it| self.proof(&caller, &it)).collect(),
            ..LocateImageResponse::default()
        };
        if let Some(digest) = name.digest {
            let image = format!("{}@{digest}", name.repository);
            let record = self.records.get(&image)?;
            response.digest = digest;
            response.imported = record.is_imported();
            response.from_registry = !record.has_import;
            response.holders = self.holders(&caller, &record.holders, &request.failed);
            if request.claim && response.holders.is_empty() {
                response.holders = Box::pin(self.claim(&caller, &image, &request.failed)).await?;
            }
        } else {
            let tag = name.tag.unwrap_or_default();
            let records = self.records.of_repository(&name.repository).await?;
            match record::resolve(&records, &tag) {
                Some((digest, record, is_imported)) => {
                    digest.clone_into(&mut response.digest);
                    response.imported = is_imported;
                    response.holders = self.holders(&caller, &record.holders, &request.failed);
                }
                None => response.unconfirmed = records.iter().any(|(_, it)| it.has_tag(&tag)),
            }
        }
        Ok(Response::new(response))
    }

    async fn announce(
        &self,
        request: Request<AnnounceImagesRequest>,
    ) -> Result<Response<AnnounceImagesResponse>, Status> {
        let (caller, key) = peer_node(&request)?;
        let node = self.member(&caller, &key).await?;
        let images = request.into_inner().images;
        if !images.is_empty() {
            self.check_enabled()?;
        }
        // NodeRestriction keeps a node from setting this label.
        let mut labels = node.metadata.labels.iter();
        let is_server = caller == self.own_node
            || labels.any(|it| it.contains_key("node-role.kubernetes.io/control-plane"));
        let disk = node.annotation(DISK_ID);
        let refused = Box::pin(self.apply(&caller, is_server, disk, images)).await?;
        Ok(Response::new(AnnounceImagesResponse { is_server, refused }))
    }

    async fn authorize(
        &self,
        request: Request<AuthorizePeerRequest>,
    ) -> Result<Response<AuthorizePeerResponse>, Status> {
        let (caller, key) = peer_node(&request)?;
        self.member(&caller, &key).await?;
        self.check_enabled()?;
        let AuthorizePeerRequest {
            certificate,
            request,
            mut grants,
        } = request.into_inner();
        let peer = certificate_node(&PeerCertificate::new(certificate));
        let (peer, key) =
            peer.ok_or_else(|| Status::permission_denied("the peer is not a node"))?;
        self.member(&peer, &key).await?;
        grants.truncate(MAX_LIST);
        let request = request.unwrap_or_default();
        let held = match self.parse(&request.image).filter(|_| !grants.is_empty()) {
            Some(name) => Box::pin(self.pod_grants(&peer, &request.pod, &name.repository)).await?,
            None => Vec::new(),
        };
        grants.retain(|it| held.contains(it) || request.proofs.contains(&self.proof(&peer, it)));
        Ok(Response::new(AuthorizePeerResponse { grants }))
    }
}
