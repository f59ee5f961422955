//! Edits a restored state before any server opens it: requests the volumes' data, and hands Nodes to new machines.
//!
//! The API would refuse these edits, because a Node's name, a pod's node and a volume's node affinity are immutable.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use pintle_api::storage::key;
use pintle_api::storage::value::Encoded;
use pintle_client::{from_object, to_object};
use pintle_kube_types::Object;
use pintle_kube_types::access::{controller_among, is_terminal};
use pintle_kube_types::names::dns1123_subdomain;
use pintle_kube_types::storage::{LOCAL_CREATED, LOCAL_NODE, RESTORE_REQUESTED, SELECTED_NODE};
use pintle_session::node_keys;
use pintle_store::{Op, RangeRequest, Store, StoreConfig, StoreError, Txn};
use pintle_util::sort::Order as _;
use serde_json::{Value, json};

use super::record::Volume;

const HOSTNAME: &str = "kubernetes.io/hostname";
/// Writes per transaction. Even the largest objects stay below the store's limit.
const BATCH: usize = 4;

/// Why a restored state cannot be edited.
#[derive(Debug, thiserror::Error)]
pub enum ReplaceError {
    /// A node cannot be replaced as requested.
    #[error("invalid --replace {node:?}: expected {expected}")]
    Invalid {
        /// Its name in the backup.
        node: String,
        /// A valid value.
        expected: String,
    },
    /// A stored object is malformed.
    #[error("failed to decode the snapshot's objects: {0}")]
    Decode(String),
    /// The store cannot be read or written.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The nodes whose machines are lost.
#[derive(Clone, Debug, Default)]
pub struct Replacements {
    /// Every node is. Those that `names` lacks keep their names.
    pub all: bool,
    /// Pairs of a node's name in the backup and that of its successor.
    pub names: Vec<(String, String)>,
}

struct Edit<'a> {
    store: &'a Store,
    /// From old to new.
    names: BTreeMap<String, String>,
    /// `None` deletes the key.
    changes: BTreeMap<Bytes, Option<Bytes>>,
}

impl Replacements {
    /// Edits the state in `directory`, and returns its volumes.
    pub async fn apply(&self, directory: &Path) -> Result<Vec<Volume>, ReplaceError> {
        let config = StoreConfig {
            data_dir: directory.to_owned(),
            ..StoreConfig::default()
        };
        let store = Box::pin(Store::open(config)).await?;
        let edited = self.edit(&store).await;
        store.shutdown().await;
        edited
    }

    pub(super) async fn edit(&self, store: &Store) -> Result<Vec<Volume>, ReplaceError> {
        let mut edit = Edit {
            store,
            names: BTreeMap::new(),
            changes: BTreeMap::new(),
        };
        edit.names = self.resolve(&edit)?;
        let volumes = edit.volumes()?;
        if !edit.names.is_empty() {
            edit.nodes()?;
            edit.pods()?;
        }
        let operations: Vec<_> = (edit.changes.into_iter())
            .map(|(key, value)| match value {
                Some(value) => Op::put(key, value),
                None => Op::delete(key),
            })
            .collect();
        for batch in operations.chunks(BATCH) {
            store
                .txn(Txn {
                    success: batch.to_vec(),
                    ..Txn::default()
                })
                .await?;
        }
        Ok(volumes)
    }

    fn resolve(&self, edit: &Edit<'_>) -> Result<BTreeMap<String, String>, ReplaceError> {
        // A volume can outlive its Node.
        let (nodes, volumes) = (edit.list("nodes")?, edit.list("persistentvolumes")?);
        let holders = volumes.iter().filter_map(|it| it.annotation(LOCAL_NODE));
        let mut known: Vec<_> = nodes
            .iter()
            .filter_map(Object::name)
            .chain(holders)
            .collect();
        known.order();
        known.dedup();
        let mut names = BTreeMap::new();
        for (old, new) in &self.names {
            let expected = if !known.contains(&old.as_str()) {
                format!("a node of the backup: {}", known.join(", ").escape_debug())
            } else if old != new && (!dns1123_subdomain(new).is_empty() || new.len() > 63) {
                "a new name that is a lowercase RFC 1123 subdomain of at most 63 characters"
                    .to_owned()
            } else if names.insert(old.clone(), new.clone()).is_some() {
                "each node once".to_owned()
            } else {
                continue;
            };
            return Err(ReplaceError::Invalid {
                node: old.clone(),
                expected,
            });
        }
        for name in known.into_iter().filter(|_| self.all) {
            names
                .entry(name.to_owned())
                .or_insert_with(|| name.to_owned());
        }
        Ok(names)
    }
}

fn malformed(error: impl std::fmt::Display) -> ReplaceError {
    ReplaceError::Decode(format!("{error}"))
}

impl Edit<'_> {
    fn each(
        &self,
        resource: &str,
    ) -> Result<impl Iterator<Item = Result<Object, ReplaceError>> + use<>, ReplaceError> {
        let stored = self
            .store
            .range(&RangeRequest::prefix(key::resource("", resource)))?;
        Ok(stored.kvs.into_iter().map(|it| {
            Encoded::from_stored(it.value)
                .and_then(|it| it.object())
                .map_err(malformed)
        }))
    }

    fn list(&self, resource: &str) -> Result<Vec<Object>, ReplaceError> {
        self.each(resource)?.collect()
    }

    fn put(&mut self, resource: &str, object: &Object) {
        let key = key::resource("", resource) + &object.key();
        self.changes
            .insert(key.into(), Some(Encoded::encode(object).stored()));
    }

    fn delete(&mut self, resource: &str, name: &str) {
        self.changes
            .insert((key::resource("", resource) + name).into(), None);
    }

    fn successor(&self, node: Option<&str>) -> Option<String> {
        self.names.get(node?).cloned()
    }

    fn volumes(&mut self) -> Result<Vec<Volume>, ReplaceError> {
        let mut volumes = Vec::new();
        for original in self.list("persistentvolumes")? {
            let mut object = original.clone();
            let old = original.annotation(LOCAL_NODE);
            if let Some(new) = self.successor(old).filter(|new| Some(new.as_str()) != old) {
                object.set_annotation(LOCAL_NODE, &new);
                let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [new]}]});
                object.set_path(
                    &["spec", "nodeAffinity"],
                    json!({"required": {"nodeSelectorTerms": [term]}}),
                );
            }
            let volume = Volume::of(&from_object(&object).map_err(malformed)?);
            if volume
                .as_ref()
                .is_some_and(|it| it.saved.is_some() || it.format.is_err())
            {
                object.set_annotation(RESTORE_REQUESTED, "true");
                // It keeps every node from creating an empty directory, and the lost node could remove it.
                object.set_annotation(LOCAL_CREATED, "true");
            }
            if object != original {
                self.put("persistentvolumes", &object);
            }
            let is_replaced = self.successor(old).is_some();
            volumes.extend(volume.map(|it| Volume { is_replaced, ..it }));
        }
        for mut claim in self.list("persistentvolumeclaims")? {
            if let Some(new) = self.successor(claim.annotation(SELECTED_NODE)) {
                claim.set_annotation(SELECTED_NODE, &new);
                self.put("persistentvolumeclaims", &claim);
            }
        }
        Ok(volumes)
    }

    fn nodes(&mut self) -> Result<(), ReplaceError> {
        for server in self.store.range(&RangeRequest::prefix(key::SERVERS))?.kvs {
            self.changes.insert(server.key, None);
        }
        for old in self.names.clone().keys() {
            self.delete("nodes", old);
            self.delete("csinodes.storage.k8s.io", old);
            self.delete(
                "leases.coordination.k8s.io",
                &format!("kube-node-lease/{old}"),
            );
            self.delete("configmaps", &node_keys::record_key(old));
        }
        // Of the nodes that get one name, the one that has it already prevails, and otherwise the first.
        let mut heirs = BTreeMap::new();
        for node in self.list("nodes")? {
            let old = node.name().unwrap_or_default();
            let new = self.successor(Some(old)).unwrap_or_else(|| old.to_owned());
            if new == old || !heirs.contains_key(&new) {
                heirs.insert(new, node);
            }
        }
        heirs.retain(|_, node| self.successor(node.name()).is_some());
        for (name, mut node) in heirs {
            vacate(&mut node, &name);
            let record = node_keys::vacant(&name, node.uid().unwrap_or_default());
            let mut record = to_object(&record).map_err(malformed)?;
            record.set_uid(Some(&uuid::Uuid::new_v4().to_string()));
            record.set_creation_timestamp(node.creation_timestamp());
            self.put("nodes", &node);
            self.put("configmaps", &record);
        }
        Ok(())
    }

    /// Controllers replace their pods at once, on any node. Other pods wait for the new machine.
    fn pods(&mut self) -> Result<(), ReplaceError> {
        for pod in self.each("pods")? {
            let mut pod = pod?;
            let Some(new) = self.successor(pod.str_at(&["spec", "nodeName"])) else {
                continue;
            };
            if !pod.str_at(&["status", "phase"]).is_some_and(is_terminal) {
                let is_controlled = controller_among(&pod.owner_references()).is_some();
                if is_controlled || pod.deletion_timestamp().is_some() {
                    self.delete("pods", &pod.key());
                    continue;
                }
                let status =
                    json!({"phase": "Pending", "qosClass": pod.str_at(&["status", "qosClass"])});
                pod.set_path(&["status"], status);
            }
            pod.set_path(&["spec", "nodeName"], new.into());
            self.put("pods", &pod);
        }
        Ok(())
    }
}

/// Keeps what an administrator has set, and removes what described the machine.
fn vacate(node: &mut Object, name: &str) {
    if node.name() != Some(name) {
        node.set_name(name);
        node.set_label(HOSTNAME, name);
    }
    node.remove_path(&[
        "metadata",
        "labels",
        "node-role.kubernetes.io/control-plane",
    ]);
    node.remove_path(&["spec", "providerID"]);
    if let Some(Value::Object(annotations)) = node.pointer_mut("/metadata/annotations") {
        annotations.retain(|key, _| !key.contains("pintle.io/"));
    }
    let taints = node.pointer("/spec/taints").and_then(Value::as_array);
    let mut taints = taints.cloned().unwrap_or_default();
    taints.retain(|it| {
        !it["key"]
            .as_str()
            .is_some_and(|key| key.starts_with("node.kubernetes.io/"))
    });
    taints.push(json!({"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"}));
    node.set_path(&["spec", "taints"], taints.into());
    node.set_path(&["status"], json!({}));
}
