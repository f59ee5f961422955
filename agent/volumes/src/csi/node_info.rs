//! Publishes the registered drivers in the CSINode and in the Node's labels and annotation.
//!
//! Compares with the session's copy and writes only differences. Reacts next: the scheduler, and the
//! drivers' provisioners and attachers. Upstream: pkg/volume/csi/nodeinfomanager.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::{CSINode, CSINodeDriver, VolumeNodeResources};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use pintle_kube_types::access::prelude::*;
use pintle_view::{RequestError, StorageSupport};
use serde_json::{Value, json};

use super::Csi;

/// A JSON object of node IDs by driver, which older attachers read.
const NODE_IDS: &str = "csi.volume.kubernetes.io/nodeid";
const RETRY: Duration = Duration::from_secs(1);
const RETRY_REFUSED: Duration = Duration::from_secs(30);

/// A driver's response to `NodeGetInfo`.
#[derive(Clone, Debug)]
pub(super) struct NodeInfo {
    pub(super) driver: String,
    pub(super) node_id: String,
    pub(super) topology: BTreeMap<String, String>,
    pub(super) max_volumes: Option<i32>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum NodeInfoError {
    #[error(
        "detected topology value collision: driver reported {key:?}:{reported:?} but existing label is {key:?}:{existing:?}"
    )]
    Collision {
        key: String,
        reported: String,
        existing: String,
    },
    #[error(transparent)]
    Api(#[from] RequestError),
}

impl Csi {
    /// Keeps the CSINode in existence and removes the drivers that are gone.
    pub(super) async fn prune_node_info(&self) {
        let (mut objects, mut registry) = (self.objects.subscribe(), self.registry.subscribe());
        loop {
            let result = self.publish_node_info(None).await;
            if let Err(error) = &result {
                tracing::warn!(%error, "failed to write the CSINode");
                pintle_supervisor::retrying("write the CSINode", error, RETRY_REFUSED);
            }
            tokio::select! {
                _ = objects.changed() => {}
                _ = registry.changed() => {}
                () = tokio::time::sleep(RETRY_REFUSED), if result.is_err() => {}
            }
        }
    }

    /// Adds or updates one driver, and removes those that are gone. Waits for the control plane and
    /// the Node, so an error is a refusal.
    pub(super) async fn publish_node_info(
        &self,
        info: Option<&NodeInfo>,
    ) -> Result<(), NodeInfoError> {
        let mut objects = self.objects.subscribe();
        loop {
            let is_synced = self.state.storage_support() == StorageSupport::Synced;
            let Some(node) = self.state.node().filter(|_| is_synced) else {
                let _open = objects.changed().await;
                continue;
            };
            match Box::pin(self.write_node_info(&node, info)).await {
                Err(NodeInfoError::Api(error)) if error.is_retryable() || error.is_gone() => {
                    tracing::debug!(%error, "retrying the CSINode");
                    tokio::time::sleep(RETRY).await;
                    self.control_plane.connected().await;
                }
                result => return result,
            }
        }
    }

    async fn write_node_info(
        &self,
        node: &Node,
        info: Option<&NodeInfo>,
    ) -> Result<(), NodeInfoError> {
        let _only_writer = self.writing.lock().await;
        let is_gone = |driver: &str| self.registry.borrow().is_gone(driver);
        let copy = self.state.csi_node();
        if node_patch(node, info, &is_gone)?.is_none()
            && next_csi_node(copy.as_deref(), node, info, &is_gone).is_none()
        {
            return Ok(());
        }
        // The copy may lack the previous write.
        let (api, name) = (&self.control_plane, self.node_name.as_str());
        let node: Node = api.get(None, name).await?;
        if let Some(patch) = node_patch(&node, info, &is_gone)? {
            api.patch::<Node>(None, name, &patch, None).await?;
        }
        let mut current = match api.get::<CSINode>(None, name).await {
            Err(error) if error.is_gone() => None,
            result => Some(result?),
        };
        // Two writes replace an entry; a webhook that undoes them must not cause a loop.
        for _write in 0..2 {
            let Some(next) = next_csi_node(current.as_ref(), &node, info, &is_gone) else {
                break;
            };
            current = Some(if current.is_some() {
                api.update(&next).await?
            } else {
                api.create(&next).await?
            });
        }
        Ok(())
    }
}

/// The merge patch that the Node needs. Topology labels are never removed, as in Kubernetes.
fn node_patch(
    node: &Node,
    info: Option<&NodeInfo>,
    is_gone: &impl Fn(&str) -> bool,
) -> Result<Option<Value>, NodeInfoError> {
    let before: BTreeMap<String, String> = node
        .annotation(NODE_IDS)
        .and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default();
    let mut ids = before.clone();
    ids.retain(|driver, _| !is_gone(driver));
    ids.extend(info.map(|info| (info.driver.clone(), info.node_id.clone())));
    let mut labels = BTreeMap::new();
    for (key, value) in info.iter().flat_map(|info| &info.topology) {
        match node.metadata.labels.as_ref().and_then(|it| it.get(key)) {
            None => {
                labels.insert(key, value);
            }
            Some(existing) if existing == value => {}
            Some(existing) => {
                return Err(NodeInfoError::Collision {
                    key: key.clone(),
                    reported: value.clone(),
                    existing: existing.clone(),
                });
            }
        }
    }
    if ids == before && labels.is_empty() {
        return Ok(None);
    }
    let ids = (!ids.is_empty()).then(|| json!(ids).to_string());
    let metadata = json!({
        "uid": node.metadata.uid,
        "labels": labels,
        "annotations": {NODE_IDS: ids},
    });
    Ok(Some(json!({"metadata": metadata})))
}

/// The next write of the CSINode. An entry's node ID and topology keys are immutable, so an entry in
/// which they differ is removed first.
fn next_csi_node(
    current: Option<&CSINode>,
    node: &Node,
    info: Option<&NodeInfo>,
    is_gone: &impl Fn(&str) -> bool,
) -> Option<CSINode> {
    let mut next = current.cloned().unwrap_or_default();
    next.metadata.name.clone_from(&node.metadata.name);
    let uid = node.uid().to_owned();
    let mut owners = next.metadata.owner_references.iter().flatten();
    if !owners.any(|owner| owner.uid == uid) {
        next.metadata.owner_references = Some(vec![OwnerReference {
            api_version: "v1".to_owned(),
            kind: "Node".to_owned(),
            name: node.name().to_owned(),
            uid,
            ..OwnerReference::default()
        }]);
    }
    let drivers = &mut next.spec.drivers;
    drivers.retain(|entry| !is_gone(&entry.name));
    if let Some(info) = info {
        let keys: Vec<String> = info.topology.keys().cloned().collect();
        let limit = |count| VolumeNodeResources { count: Some(count) };
        let allocatable = info.max_volumes.map(limit);
        match drivers.iter_mut().find(|entry| entry.name == info.driver) {
            Some(entry)
                if entry.node_id == info.node_id
                    && entry.topology_keys.as_deref().unwrap_or_default() == keys =>
            {
                entry.allocatable = allocatable;
            }
            Some(_) => drivers.retain(|entry| entry.name != info.driver),
            None => drivers.push(CSINodeDriver {
                name: info.driver.clone(),
                node_id: info.node_id.clone(),
                topology_keys: Some(keys).filter(|keys| !keys.is_empty()),
                allocatable,
            }),
        }
    }
    (current != Some(&next)).then_some(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(uid: &str, zone: Option<&str>, ids: &Value) -> Node {
        let labels: BTreeMap<_, _> = zone.map(|zone| ("zone", zone)).into_iter().collect();
        let annotations = json!({NODE_IDS: ids.to_string()});
        let metadata =
            json!({"name": "n", "uid": uid, "labels": labels, "annotations": annotations});
        serde_json::from_value(json!({"metadata": metadata})).unwrap()
    }

    fn info(node_id: &str, max_volumes: Option<i32>) -> NodeInfo {
        NodeInfo {
            driver: "a".to_owned(),
            node_id: node_id.to_owned(),
            topology: [("zone".to_owned(), "1".to_owned())].into(),
            max_volumes,
        }
    }

    #[test]
    fn the_node_gets_labels_and_ids_but_no_label_is_overwritten() {
        let (info, is_gone) = (info("x", None), |driver: &str| driver == "old");
        let patch = |zone, ids, info| node_patch(&node("u", zone, &ids), info, &is_gone);
        assert_eq!(
            patch(None, json!({"b": "y", "old": "z"}), Some(&info)).unwrap(),
            Some(json!({"metadata": {
                "uid": "u",
                "labels": {"zone": "1"},
                "annotations": {NODE_IDS: r#"{"a":"x","b":"y"}"#},
            }}))
        );
        assert_eq!(
            patch(Some("1"), json!({"a": "x"}), Some(&info)).unwrap(),
            None
        );
        let removed = patch(None, json!({"old": "z"}), None).unwrap().unwrap();
        assert_eq!(removed["metadata"]["annotations"], json!({NODE_IDS: null}));
        assert_eq!(
            patch(Some("2"), json!({}), Some(&info))
                .unwrap_err()
                .to_string(),
            r#"detected topology value collision: driver reported "zone":"1" but existing label is "zone":"2""#
        );
    }

    #[test]
    fn a_limit_is_updated_in_place_and_a_node_id_by_replacement() {
        let (first, second) = (node("u", None, &json!({})), node("v", None, &json!({})));
        let next = |current: Option<&CSINode>, node: &Node, info: NodeInfo| {
            next_csi_node(current, node, Some(&info), &|_| false)
        };
        let created = next(None, &first, info("x", Some(3))).unwrap();
        assert_eq!(
            json!(created.spec.drivers),
            json!([{"name": "a", "nodeID": "x", "topologyKeys": ["zone"], "allocatable": {"count": 3}}])
        );
        assert_eq!(next(Some(&created), &first, info("x", Some(3))), None);

        let updated = next(Some(&created), &second, info("x", None)).unwrap();
        assert_eq!(updated.spec.drivers[0].allocatable, None);
        assert_eq!(
            json!(updated.metadata.owner_references),
            json!([{"apiVersion": "v1", "kind": "Node", "name": "n", "uid": "v"}])
        );

        let emptied = next(Some(&created), &first, info("y", None)).unwrap();
        assert!(emptied.spec.drivers.is_empty());
        let replaced = next(Some(&emptied), &first, info("y", None)).unwrap();
        assert_eq!(replaced.spec.drivers[0].node_id, "y");
        assert_eq!(
            next_csi_node(Some(&replaced), &first, None, &|_| true),
            Some(emptied)
        );
    }
}
