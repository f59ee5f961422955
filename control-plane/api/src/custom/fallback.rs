//! Definitions that are served while no CRD of their name is established: volume snapshots, secondary networks and
//! ClusterNetworkPolicies.
//!
//! They are not stored, because Helm and `kubectl create` refuse to install a CRD that exists. Their objects have
//! the keys of custom resources, so a user's CRD takes them over.

use std::sync::Arc;

use pintle_kube_types::Object;
use serde_json::{Value, json};

use crate::storage::hub::Entry;
use crate::storage::key;
use crate::storage::value::Encoded;

pub(super) const UID: &str = "built-in";

/// The source of each definition, by the name of its CRD.
pub(super) const DEFINITIONS: [(&str, &str); 5] = [
    (
        pintle_kube_types::cluster_policy::GROUP_RESOURCE,
        include_str!("fallback/cluster_policy.json"),
    ),
    (
        "network-attachment-definitions.k8s.cni.cncf.io",
        include_str!("fallback/network.json"),
    ),
    (
        "volumesnapshots.snapshot.storage.k8s.io",
        include_str!("fallback/snapshot.json"),
    ),
    (
        "volumesnapshotcontents.snapshot.storage.k8s.io",
        include_str!("fallback/content.json"),
    ),
    (
        "volumesnapshotclasses.snapshot.storage.k8s.io",
        include_str!("fallback/class.json"),
    ),
];

/// The definition as if it were stored. Writes compare `revision` with the CRD's key; that of an absent key is 0.
pub(super) fn entry(name: &str, revision: u64) -> Option<Arc<Entry>> {
    let (_, source) = DEFINITIONS.iter().find(|it| it.0 == name)?;
    let source: Value = serde_json::from_str(source).ok()?;
    let (_, group) = name.split_once('.')?;
    let crd = Object::from_value(json!({
        "metadata": {"uid": UID},
        "spec": {"group": group, "scope": source["scope"], "versions": [source["version"]]},
        "status": {
            "acceptedNames": source["names"],
            "conditions": [{"type": "Established", "status": "True"}],
        },
    }))?;
    let prefix = key::resource("apiextensions.k8s.io", "customresourcedefinitions");
    let (key, value) = (key::object(&prefix, None, name), Encoded::encode(&crd));
    Some(Arc::new(Entry::new(key, prefix.len(), value, revision)))
}
