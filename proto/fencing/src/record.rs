//! What a Node object says about fencing: the leader's record, the agent's report and the taint.

use std::net::Ipv4Addr;

use k8s_openapi::api::core::v1::{Node, Taint, Toleration};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pintle_kube_types::access::{PodFields, VolumeFields};
pub use pintle_kube_types::fencing::{RECORD, REPORT, Report};
use pintle_kube_types::fencing::{decode, encode};
use pintle_util::formats::{FENCING_RECORD, Newer};
use serde::{Deserialize, Serialize};
use serde_json::json;

/// The key of the taint.
pub const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
/// Its value, which tells it from an administrator's.
pub const TAINT_VALUE: &str = "pintle-fenced";
/// With one witness, the loss of that machine would reset the node.
pub const MIN_WITNESSES: usize = 2;
/// Bounds the queries that a node can cause by editing its record.
pub const MAX_WITNESSES: usize = 7;

/// A witness.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// Its node.
    pub name: String,
    /// That node's InternalIP.
    pub address: Ipv4Addr,
}

/// Whose promises keep one boot of a node running.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The store's revision when the leader made the plan. A later plan has a higher one.
    pub ticket: u64,
    /// Random, from a boot of the machine or `pintle down` until the next. 0 until the node has reported it.
    pub boot: u64,
    /// Empty if the node is not to be armed.
    pub witnesses: Vec<Peer>,
}

/// The last time that a node was fenced.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Fence {
    /// When a witness last heard from the node.
    pub last_contact: Time,
    /// When it was tainted.
    pub fenced: Time,
    /// When it reported a new boot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub returned: Option<Time>,
}

/// The leader's decision about a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Record {
    /// What the node is to enforce.
    #[serde(flatten)]
    pub plan: Plan,
    /// See [`Fence`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fence: Option<Fence>,
    /// The node is not armed, because each of its protected pods has a volume that is tied to it.
    #[serde(default, rename = "isTied", skip_serializing_if = "std::ops::Not::not")]
    pub is_tied: bool,
}

impl Record {
    /// The record on a Node. An invalid one counts as missing. One of a newer version does not, since a missing record
    /// disarms the node while a newer leader could still fence it.
    pub fn of(node: &Node) -> Result<Option<Self>, Newer> {
        let record = decode(node, RECORD, FENCING_RECORD)?;
        Ok(record.filter(|it: &Self| it.plan.witnesses.len() <= MAX_WITNESSES))
    }

    /// The value of [`RECORD`].
    pub fn encode(&self) -> String {
        encode(json!(self), FENCING_RECORD)
    }

    /// Whether the node was fenced and has not returned.
    pub fn is_fenced(&self) -> bool {
        self.fence.as_ref().is_some_and(|it| it.returned.is_none())
    }

    /// The watchdog's timeout, if the node enforces this plan. No other node may be fenced.
    pub fn armed(&self, report: Option<&Report>) -> Option<u32> {
        let (plan, report) = (&self.plan, report?);
        let is_enforced = (report.boot, report.ticket) == (plan.boot, Some(plan.ticket));
        let is_armed = is_enforced && plan.witnesses.len() >= MIN_WITNESSES && !self.is_fenced();
        report.timeout_seconds.filter(|_| is_armed)
    }

    /// Whether the node asks the leader to end this very plan.
    pub fn is_given_up(&self, report: Option<&Report>) -> bool {
        self.armed(report).is_some() && report.is_some_and(|it| it.asks_to_disarm)
    }

    /// Whether this boot must not start [protected](is_protected) pods yet, because an earlier one can still be fenced.
    pub fn holds_pods(&self, boot: u64) -> bool {
        self.is_fenced() || (!self.plan.witnesses.is_empty() && self.plan.boot != boot)
    }
}

/// Whether fencing added this taint.
pub fn is_own_taint(taint: &Taint) -> bool {
    taint.key == OUT_OF_SERVICE && taint.value.as_deref() == Some(TAINT_VALUE)
}

/// Whether a pod moves only after its node is fenced: it has an ordinal or a persistent volume, and the taint evicts it.
pub fn is_protected(pod: &impl PodFields) -> bool {
    let is_owned_by = |kind: &str| pod.meta().owners().iter().any(|it| it.kind == kind);
    let has_volume = (pod.volumes().iter()).any(|it| it.claim().is_some() || it.is_iscsi());
    let stays = |it: &Toleration| {
        let is_unset_or = |field: &Option<String>, value: &str| {
            (field.as_deref()).is_none_or(|it| it.is_empty() || it == value)
        };
        is_unset_or(&it.key, OUT_OF_SERVICE)
            && is_unset_or(&it.effect, "NoExecute")
            && (it.operator.as_deref() == Some("Exists")
                || it.value.as_deref() == Some(TAINT_VALUE))
            && it.toleration_seconds.is_none()
    };
    (is_owned_by("StatefulSet") || (has_volume && !is_owned_by("DaemonSet")))
        && !pod.has_ended()
        && !pod.tolerations().iter().any(stays)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::Value;

    use super::*;

    #[test]
    fn only_pods_that_fencing_lets_move_are_protected() {
        let claim =
            json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]});
        let tolerating = |it: Value| json!({"tolerations": [it]});
        let bounded = json!({"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5});
        for (kind, mut spec, phase, expected) in [
            ("StatefulSet", json!({}), "Running", true),
            ("StatefulSet", json!({}), "Failed", false),
            (
                "StatefulSet",
                tolerating(json!({"operator": "Exists"})),
                "Running",
                false,
            ),
            ("StatefulSet", tolerating(bounded), "Running", true),
            ("ReplicaSet", json!({}), "Running", false),
            ("ReplicaSet", claim.clone(), "Pending", true),
            ("DaemonSet", claim, "Running", false),
        ] {
            spec["containers"] = json!([]);
            let owner = json!({"apiVersion": "apps/v1", "kind": kind, "name": "o", "uid": "u"});
            let pod = json!({"metadata": {"ownerReferences": [owner]}, "spec": spec, "status": {"phase": phase}});
            let typed: Pod = serde_json::from_value(pod.clone()).unwrap();
            assert_eq!(is_protected(&typed), expected, "{pod}");
        }
    }

    #[test]
    fn a_node_cannot_name_more_witnesses_than_the_leader_would() {
        let record = |count: usize| {
            let witnesses = vec![json!({"name": "a", "address": "192.0.2.1"}); count];
            let record = json!({"ticket": 1, "boot": u64::MAX, "witnesses": witnesses});
            let node = json!({"metadata": {"annotations": {RECORD: record.to_string()}}});
            Record::of(&serde_json::from_value(node).unwrap()).unwrap()
        };
        assert_eq!(record(MAX_WITNESSES).unwrap().plan.boot, u64::MAX);
        assert_eq!(record(MAX_WITNESSES + 1), None);
    }
}
