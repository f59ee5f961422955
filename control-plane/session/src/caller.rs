//! Identifies the node that makes a gRPC call, and checks that its key still holds the name.

use pintle_api::auth::authenticate::{PeerCertificate, certificate_user};
use pintle_pki::key_hash;
use tonic::{Request, Status};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::node_keys::{KeyHash, NodeKeys, text};

/// The node whose certificate the connection was made with, and its key.
pub fn peer_node<T>(request: &Request<T>) -> Result<(String, KeyHash), Status> {
    request
        .extensions()
        .get::<PeerCertificate>()
        .and_then(certificate_node)
        .ok_or_else(|| Status::unauthenticated("a node client certificate is required"))
}

/// The node of a certificate, if it is of one, and its key.
pub fn certificate_node(peer: &PeerCertificate) -> Option<(String, KeyHash)> {
    let node = certificate_user(peer)?.node_name()?.to_owned();
    let (_, certificate) = X509Certificate::from_der(&peer.der).ok()?;
    Some((node, key_hash(certificate.public_key().raw)))
}

/// Whether the key may (still) act as the node.
pub async fn admits(keys: &NodeKeys, node: &str, key: &KeyHash) -> Result<bool, Status> {
    keys.admits(node, key).await.map_err(unavailable)
}

/// Like [`admits`], and changes nothing.
pub(crate) async fn knows(keys: &NodeKeys, node: &str, key: &KeyHash) -> Result<bool, Status> {
    keys.knows(node, key).await.map_err(unavailable)
}

/// What a machine hears whose name was given away.
pub fn replaced(node: &str, key: &KeyHash) -> Status {
    let patch = serde_json::json!({"data": {"keys": text(key)}});
    Status::permission_denied(format!(
        "the name {node:?} belongs to another machine now, which joined after the old node was deleted, or the cluster was restored from a snapshot older than this machine's certificate. After a restore, or if this machine rejoined without its disk and now has it back, run `kubectl patch configmap -n kube-node-lease node-keys.{node} -p '{patch}'`, which gives the name to this machine alone and keeps the node's pods and volumes. If another machine has the name, copy the data that you need from volumes/ in the data directory, run `pintle reset`, which deletes this machine's volumes, then `pintle agent --join … --token … --node-name ANOTHER`"
    ))
}

/// The gRPC status for a failed read or write of the keys.
#[expect(clippy::needless_pass_by_value, reason = "the shape map_err wants")]
pub fn unavailable(status: pintle_kube_types::status::Status) -> Status {
    Status::unavailable(format!("the cluster's state is not available: {status}"))
}
