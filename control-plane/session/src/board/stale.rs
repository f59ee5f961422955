//! Tracks how recent each node's copy of the cluster is.
//!
//! A node that receives no changes keeps the labels of deleted pods at their addresses, so the nodes that reuse those
//! addresses have to know of it. Each heartbeat records a receipt on the node's Lease, which all servers see.

use std::time::Duration;

use bytes::Bytes;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;
use pintle_kube_types::Status;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::node_session::{BEHIND_CONDITION, StaleNodes};
use pintle_util::sort::Order as _;
use tokio::time::Instant;

use super::Board;

/// The namespace of the nodes' heartbeats.
pub(crate) const LEASE_NAMESPACE: &str = "kube-node-lease";
/// The annotation of a Lease that holds the receipt.
pub(crate) const RECEIVED: &str = "pintle.io/state-received";
/// A session that is still open this long after a change has delivered it, unless the node reports that it is behind.
const DELIVERY_TIME: Duration = Duration::from_secs(5);
/// Two heartbeats and a margin. It decides only which nodes are named: the revisions hold whatever the clocks say.
const STALE_SECONDS: i64 = 25;
const CACHE_TTL: Duration = Duration::from_secs(2);

/// The last list, so that its cost does not grow with the number of nodes that ask.
#[derive(Default)]
pub(super) struct Cache(Mutex<Option<(Instant, Bytes)>>);

/// The time and revision of a session's previous heartbeat.
#[derive(Default)]
pub(crate) struct Heartbeats(Mutex<Option<(Instant, u64)>>);

impl Heartbeats {
    /// Records a heartbeat, and returns the revision that it confirms. The first one of a session confirms none, because
    /// it overtakes the first delta.
    fn confirm(&self, now: Instant, revision: u64) -> Option<u64> {
        let mut previous = self.0.lock();
        if previous.is_some_and(|(at, _)| now < at + DELIVERY_TIME) {
            return None;
        }
        let (_, confirmed) = previous.replace((now, revision))?;
        Some(confirmed)
    }
}

/// By `time`, the node had received all changes before `revision`.
#[derive(Clone, Copy, Debug, Default)]
struct Receipt {
    revision: u64,
    time: i64,
}

impl Receipt {
    /// `None` for a Node without pod addresses or without an agent.
    fn of(node: &Node, lease: Option<&Lease>) -> Option<Self> {
        node.spec.as_ref()?.pod_cidr.as_ref()?;
        if let Some(lease) = lease {
            return Some(Self::of_lease(lease).unwrap_or_default());
        }
        node.status.as_ref()?.node_info.as_ref()?;
        Some(Self {
            revision: node.metadata.resource_version.as_ref()?.parse().ok()?,
            time: node.metadata.creation_timestamp.as_ref()?.0.as_second(),
        })
    }

    fn of_lease(lease: &Lease) -> Option<Self> {
        let annotations = lease.metadata.annotations.as_ref();
        if let Some(text) = annotations.and_then(|it| it.get(RECEIVED)) {
            let (revision, time) = text.split_once(',')?;
            return Some(Self {
                revision: revision.parse().ok()?,
                time: time.parse().ok()?,
            });
        }
        // The node is new, or a server of 0.6.0 has its session.
        Some(Self {
            revision: lease.metadata.resource_version.as_ref()?.parse().ok()?,
            time: lease.spec.as_ref()?.renew_time.as_ref()?.0.as_second(),
        })
    }
}

fn summarize(mut receipts: Vec<(&str, Receipt)>, revision: u64, now: i64) -> StaleNodes {
    receipts.order_by_key(|(_, receipt)| receipt.revision);
    let mut summary = StaleNodes {
        revision,
        stale: Vec::new(),
        others: u64::MAX,
    };
    for (name, receipt) in receipts {
        let is_stale = now.saturating_sub(receipt.time) > STALE_SECONDS;
        if is_stale && summary.stale.len() < StaleNodes::MAX {
            summary.stale.push((name.to_owned(), receipt.revision));
        } else {
            summary.others = summary.others.min(receipt.revision);
        }
    }
    summary
}

fn is_behind(node: &Node) -> bool {
    node.has_condition(BEHIND_CONDITION)
}

impl Board {
    /// Heartbeats advance it also in an idle cluster.
    fn revision(&self) -> u64 {
        let informers = self.informers();
        let leases = informers.leases.resource_version();
        leases.max(informers.revision())
    }

    /// The value of [`RECEIVED`] for a heartbeat at the Unix time `now`; `None` keeps the previous one.
    pub(crate) fn receipt(&self, node: &str, heartbeats: &Heartbeats, now: i64) -> Option<String> {
        let revision = heartbeats.confirm(Instant::now(), self.revision())?;
        let node = self.informers().nodes.get(node)?;
        (!is_behind(&node)).then(|| format!("{revision},{now}"))
    }

    /// The JSON of [`StaleNodes`] at the Unix time `now`.
    pub(crate) fn stale_nodes(&self, now: i64) -> Result<Bytes, Status> {
        let informers = self.informers();
        if !informers.leases.has_synced() || !*self.inner.complete.borrow() {
            return Err(Status::service_unavailable("the server is starting"));
        }
        let mut cached = self.inner.stale_nodes.0.lock();
        if let Some((_, json)) = cached.as_ref().filter(|(at, _)| at.elapsed() < CACHE_TTL) {
            return Ok(json.clone());
        }
        let nodes = informers.nodes.list();
        let receipts = nodes.iter().filter_map(|node| {
            let name = node.metadata.name.as_deref()?;
            let lease = informers.leases.get(&format!("{LEASE_NAMESPACE}/{name}"));
            Some((name, Receipt::of(node, lease.as_deref())?))
        });
        let summary = summarize(receipts.collect(), self.revision(), now);
        let json = Bytes::from(serde_json::to_vec(&summary).map_err(Status::internal_error)?);
        *cached = Some((Instant::now(), json.clone()));
        Ok(json)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_heartbeat_confirms_only_what_its_session_had_time_to_deliver() {
        let (heartbeats, start) = (Heartbeats::default(), Instant::now());
        for (second, revision, expected) in [
            (0, 100, None),
            (1, 101, None),
            (11, 150, Some(100)),
            (21, 170, Some(150)),
        ] {
            let now = start + Duration::from_secs(second);
            assert_eq!(heartbeats.confirm(now, revision), expected, "{second}");
        }
    }

    #[test]
    fn a_receipt_counts_rather_than_a_later_renewal() {
        let node = json!({"metadata": {}, "spec": {"podCIDR": "10.244.1.0/24"}});
        let node: Node = serde_json::from_value(node).unwrap();
        let read = |annotations: serde_json::Value| {
            let lease: Lease = serde_json::from_value(json!({
                "metadata": {"resourceVersion": "900", "annotations": annotations},
                "spec": {"renewTime": "1970-01-01T00:10:00.000000Z"},
            }))
            .unwrap();
            let receipt = Receipt::of(&node, Some(&lease)).unwrap();
            (receipt.revision, receipt.time)
        };
        assert_eq!(read(json!({RECEIVED: "700,500"})), (700, 500));
        assert_eq!(read(json!({})), (900, 600));
        assert_eq!(read(json!({RECEIVED: "invalid"})), (0, 0));
        assert!(Receipt::of(&node, None).is_none(), "it has no agent");
    }

    #[test]
    fn every_node_is_named_or_counts_among_the_others() {
        let receipt = |revision, time| Receipt { revision, time };
        let mut receipts = vec![("live", receipt(90, 995)), ("cut", receipt(40, 900))];
        let summary = summarize(receipts.clone(), 100, 1_000);
        assert_eq!(summary.stale, [("cut".to_owned(), 40)]);
        assert_eq!(summary.others, 90);

        receipts.push(("fast clock", receipt(50, 5_000)));
        assert_eq!(summarize(receipts.clone(), 100, 1_000).others, 50);

        receipts.extend([("dead", receipt(10, 0)); StaleNodes::MAX]);
        let summary = summarize(receipts, 100, 1_000);
        assert_eq!((summary.stale.len(), summary.others), (StaleNodes::MAX, 40));
    }
}
