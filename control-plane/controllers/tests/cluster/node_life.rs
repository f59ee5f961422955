//! Nodes that fall silent, come back or go for good, and what becomes of their pods; and budgets.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Endpoints, Node, Pod, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use pintle_client::Patch;
use pintle_controllers::NodeLife;
use pintle_kube_types::access::prelude::*;
use serde_json::{Value, json};

use super::Cluster;

const UNREACHABLE: &str = "node.kubernetes.io/unreachable";

/// Little patience; more than a busy machine's hiccups all the same.
fn hasty() -> NodeLife {
    NodeLife {
        grace: Duration::from_secs(4),
        quarantine: Duration::from_millis(500),
        ..NodeLife::default()
    }
}

impl Cluster {
    /// A cluster of two nodes that beat.
    async fn start_hasty() -> Self {
        let cluster = Self::start_with(hasty()).await;
        cluster.add_node("node2").await;
        for node in ["node1", "node2"] {
            cluster.start_beating(node).await;
        }
        cluster
    }

    /// A deployment on both nodes that stays on a lost one for as long as that.
    async fn create_spread(&self, toleration_seconds: u64) {
        let tolerations: Vec<_> = ["not-ready", "unreachable"]
            .iter()
            .map(|taint| {
                json!({
                    "key": format!("node.kubernetes.io/{taint}"), "operator": "Exists",
                    "effect": "NoExecute", "tolerationSeconds": toleration_seconds,
                })
            })
            .collect();
        self.create_web(4).await;
        self.patch::<k8s_openapi::api::apps::v1::Deployment>(
            "web",
            json!({"spec": {"template": {"spec": {"tolerations": tolerations}}}}),
        )
        .await;
        self.until("4 pods on both nodes", || {
            self.web_is_complete(4)
                && self.all::<Pod>().len() == 4
                && self.pods_on("node1").len() == 2
                && self.pods_on("node2").len() == 2
        })
        .await;
    }

    async fn start_beating(&self, node: &str) {
        self.create::<Lease>(json!({
            "metadata": {"name": node, "namespace": "kube-node-lease"},
            "spec": {"holderIdentity": node, "renewTime": "2026-01-01T00:00:00.000000Z"},
        }))
        .await;
        self.alive.lock().unwrap().insert(node.to_owned());
    }

    fn pods_on(&self, node: &str) -> Vec<Arc<Pod>> {
        let mut pods = self.all::<Pod>();
        pods.retain(|pod| {
            pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) == Some(node)
        });
        pods
    }

    fn taints(&self, node: &str) -> BTreeSet<(String, String)> {
        self.get::<Node>(node)
            .and_then(|node| node.spec.clone()?.taints)
            .into_iter()
            .flatten()
            .map(|taint| (taint.key, taint.effect))
            .collect()
    }

    /// Status, reason and message of the node's Ready condition.
    fn readiness(&self, node: &str) -> (String, String, String) {
        self.get::<Node>(node)
            .and_then(|node| node.status.clone()?.conditions)
            .into_iter()
            .flatten()
            .find(|condition| condition.type_ == "Ready")
            .map_or_default(|ready| {
                (
                    ready.status,
                    ready.reason.unwrap_or_default(),
                    ready.message.unwrap_or_default(),
                )
            })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endpoints_on_an_unreachable_node_are_not_ready_unless_they_are_the_last() {
    let cluster = Cluster::start().await;
    cluster.add_node("node2").await;
    cluster.create_spread(300).await;
    let spec = json!({"selector": {"app": "web"}, "ports": [{"port": 80}]});
    let service = json!({"metadata": {"name": "web", "namespace": "default"}, "spec": spec});
    cluster.create::<Service>(service).await;
    for (node, status, ready) in [
        ("node2", "True", 2),
        ("node1", "True", 4),
        ("node2", "False", 2),
        ("node1", "False", 4),
    ] {
        let condition = json!({"type": "Unreachable", "status": status});
        let patch = Patch::Strategic(json!({"status": {"conditions": [condition]}}));
        let patched = cluster
            .client
            .patch::<Node>(None, node, &patch, Some("status"));
        patched.await.unwrap();
        let listed = || {
            let endpoints = cluster.get::<Endpoints>("default/web")?;
            Some(
                endpoints
                    .subsets
                    .as_ref()?
                    .first()?
                    .addresses
                    .as_ref()?
                    .len(),
            )
        };
        let agree = || cluster.ready_endpoints().len() == ready && listed() == Some(ready);
        cluster.until("the endpoints to follow", agree).await;
    }
    cluster.stop().await;
}

fn both(effects: [&str; 2]) -> BTreeSet<(String, String)> {
    effects
        .iter()
        .map(|effect| (UNREACHABLE.to_owned(), (*effect).to_owned()))
        .collect()
}

fn says(pod: &Pod, type_: &str, status: &str, reason: &str) -> bool {
    pod.status.as_ref().is_some_and(|found| {
        found.conditions.iter().flatten().any(|condition| {
            condition.type_ == type_
                && condition.status == status
                && condition.reason.as_deref().unwrap_or_default() == reason
        })
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_pods_of_a_lost_node_are_replaced_and_end_when_it_returns() {
    let cluster = Cluster::start_hasty().await;
    cluster
        .create::<Service>(json!({
            "metadata": {"name": "web", "namespace": "default"},
            "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]},
        }))
        .await;
    cluster.create_spread(0).await;
    cluster
        .until("4 endpoints", || cluster.ready_endpoints().len() == 4)
        .await;
    cluster.alive.lock().unwrap().remove("node2");
    cluster
        .until("no endpoints on node2", || {
            let lost: BTreeSet<String> = cluster
                .pods_on("node2")
                .iter()
                .filter_map(|pod| pod.status.clone()?.pod_ip)
                .collect();
            let ready = cluster.ready_endpoints();
            !ready.is_empty() && ready.is_disjoint(&lost)
        })
        .await;
    cluster
        .until("node2 unknown and without its pods", || {
            cluster.readiness("node2").0 == "Unknown"
                && cluster.taints("node2") == both(["NoSchedule", "NoExecute"])
                && cluster.pods_on("node2").iter().all(|pod| {
                    pod.is_deleting()
                        && says(pod, "Ready", "False", "")
                        && says(pod, "DisruptionTarget", "True", "DeletionByTaintManager")
                })
        })
        .await;
    assert_eq!(
        cluster.readiness("node2"),
        (
            "Unknown".to_owned(),
            "NodeStatusUnknown".to_owned(),
            "Kubelet stopped posting node status.".to_owned()
        )
    );
    cluster
        .until("all on node1", || {
            cluster.web_is_complete(4) && cluster.pods_on("node1").len() == 4
        })
        .await;
    assert_eq!(
        cluster.pods_on("node2").len(),
        2,
        "nobody there has ended them"
    );
    cluster
        .until("the events", || {
            let said = |reason: &str, message: &str| {
                cluster.messages(reason).contains(&message.to_owned())
            };
            said("NodeNotReady", "Node node2 status is now: NodeNotReady")
                && said("NodeNotReady", "Node is not ready")
                && said(
                    "RegisteredNode",
                    "Node node2 event: Registered Node node2 in Controller",
                )
                && cluster
                    .messages("TaintManagerEviction")
                    .iter()
                    .any(|message| message.starts_with("Marking for deletion Pod default/web-"))
        })
        .await;

    cluster.alive.lock().unwrap().insert("node2".to_owned());
    let now = cluster
        .client
        .now()
        .strftime("%Y-%m-%dT%H:%M:%SZ")
        .to_string();
    let ready = json!({"status": {"conditions": [
        {"type": "Ready", "status": "True", "reason": "KubeletReady", "lastHeartbeatTime": now},
    ]}});
    cluster
        .client
        .patch::<Node>(None, "node2", &Patch::Strategic(ready), Some("status"))
        .await
        .unwrap();
    cluster.catch_up("node2").await;
    cluster
        .until("node2 empty and open", || {
            cluster.pods_on("node2").is_empty() && cluster.taints("node2").is_empty()
        })
        .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_evicted_while_every_node_is_silent() {
    let cluster = Cluster::start_hasty().await;
    // One may be seen to be silent before the other; once both are, its taint goes again.
    cluster.create_spread(60).await;
    cluster.alive.lock().unwrap().clear();
    cluster
        .until("both unknown", || {
            ["node1", "node2"].iter().all(|node| {
                cluster.readiness(node).0 == "Unknown"
                    && cluster.taints(node) == both(["NoSchedule", "NoSchedule"])
                    && cluster
                        .pods_on(node)
                        .iter()
                        .all(|pod| says(pod, "Ready", "False", ""))
            })
        })
        .await;
    assert!(
        cluster.all::<Pod>().iter().all(|pod| !pod.is_deleting()),
        "{}",
        cluster.dump()
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_left_of_nodes_that_will_not_return_is_removed() {
    let cluster = Cluster::start_hasty().await;
    cluster.create_spread(0).await;
    cluster.alive.lock().unwrap().remove("node2");
    cluster
        .until("pods that wait for their node", || {
            cluster.pods_on("node2").iter().all(|pod| pod.is_deleting())
        })
        .await;
    let out = json!({"spec": {"taints": [{
        "key": "node.kubernetes.io/out-of-service", "value": "nodeshutdown", "effect": "NoExecute",
    }]}});
    cluster
        .client
        .patch::<Node>(None, "node2", &Patch::Strategic(out), None)
        .await
        .unwrap();
    cluster
        .until("no pods", || cluster.pods_on("node2").is_empty())
        .await;

    cluster.add_node("node3").await;
    cluster.start_beating("node3").await;
    cluster
        .patch::<k8s_openapi::api::apps::v1::Deployment>("web", json!({"spec": {"replicas": 6}}))
        .await;
    cluster
        .until("pods on node3", || {
            cluster.web_is_complete(6) && !cluster.pods_on("node3").is_empty()
        })
        .await;
    cluster.alive.lock().unwrap().remove("node3");
    cluster.delete::<Node>("node3").await;
    cluster
        .until("its pods elsewhere", || {
            cluster.pods_on("node3").is_empty()
                && cluster.web_is_complete(6)
                && cluster
                    .messages("RemovingNode")
                    .contains(&"Node node3 event: Removing Node node3 from Controller".to_owned())
        })
        .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_budget_knows_what_it_can_spare() {
    let cluster = Cluster::start().await;
    cluster
        .create::<PodDisruptionBudget>(json!({
            "metadata": {"name": "web", "namespace": "default"},
            "spec": {"maxUnavailable": "34%", "selector": {"matchLabels": {"app": "web"}}},
        }))
        .await;
    // Expected, healthy, desired, allowed, and the condition's status.
    let figures = || {
        cluster
            .get::<PodDisruptionBudget>("default/web")
            .and_then(|budget| budget.status.clone())
            .map(|status| {
                let condition = status.conditions.unwrap_or_default().pop();
                (
                    status.expected_pods,
                    status.current_healthy,
                    status.desired_healthy,
                    status.disruptions_allowed,
                    condition.map(|condition| (condition.status, condition.reason)),
                )
            })
    };
    let condition = |status: &str, reason: &str| Some((status.to_owned(), reason.to_owned()));
    cluster
        .until("an empty budget", || {
            figures()
                == Some((
                    Some(0),
                    Some(0),
                    Some(0),
                    Some(0),
                    condition("False", "InsufficientPods"),
                ))
        })
        .await;
    cluster.create_web(3).await;
    cluster
        .until("a full budget", || {
            figures()
                == Some((
                    Some(3),
                    Some(3),
                    Some(1),
                    Some(2),
                    condition("True", "SufficientPods"),
                ))
        })
        .await;
    let bare = json!({
        "metadata": {"name": "bare", "namespace": "default", "labels": {"app": "web"},
            "ownerReferences": [{"apiVersion": "example.com/v1", "kind": "Flock", "name": "f",
                "uid": "u", "controller": true}]},
        "spec": {"containers": [{"name": "c", "image": "nginx:1.27"}]},
    });
    cluster.create::<Pod>(bare).await;
    cluster
        .until("a budget without figures", || {
            figures()
                == Some((
                    Some(3),
                    Some(3),
                    Some(1),
                    Some(0),
                    condition("False", "SyncFailed"),
                ))
        })
        .await;
    // The Event is written beside the status, so it may come after it.
    cluster
        .until("the Event that says why", || {
            !cluster
                .messages("CalculateExpectedPodCountFailed")
                .is_empty()
        })
        .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_leave_a_node_they_do_not_tolerate() {
    let cluster = Cluster::start().await;
    cluster.create_web(2).await;
    cluster.until("2 pods", || cluster.web_is_complete(2)).await;
    let before: BTreeSet<_> = cluster
        .all::<Pod>()
        .iter()
        .map(|pod| pod.metadata.name.clone())
        .collect();
    cluster.add_node("node2").await;
    let taint = json!({"spec": {"taints": [{"key": "repair", "effect": "NoExecute"}]}});
    cluster
        .client
        .patch::<Node>(None, "node1", &Patch::Merge(taint), None)
        .await
        .unwrap();
    cluster
        .until("others on the other node", || {
            let pods = cluster.all::<Pod>();
            cluster.web_is_complete(2)
                && pods.len() == 2
                && pods.iter().all(|pod| {
                    !before.contains(&pod.metadata.name)
                        && pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref())
                            == Some("node2")
                })
        })
        .await;
    cluster.stop().await;
}

/// On one thread, so that the time that tolerations are measured by can be moved on.
#[tokio::test]
async fn a_pod_tolerates_a_taint_for_as_long_as_it_says() {
    const TOLERATED: Duration = Duration::from_mins(5);
    // The clock jumps, and the node must not count as lost before its next heartbeat.
    let cluster = Cluster::start_with(NodeLife {
        grace: 10 * TOLERATED,
        ..NodeLife::default()
    })
    .await;
    let add_pod = async |name: &str, tolerations: Value| {
        let spec = json!({
            "containers": [{"name": "c", "image": "nginx:1.27"}], "tolerations": tolerations,
        });
        let metadata = json!({"name": name, "namespace": "default"});
        let pod = json!({"metadata": metadata, "spec": spec});
        cluster.create::<Pod>(pod).await;
        let key = format!("default/{name}");
        let runs = || {
            let pod = cluster.get::<Pod>(&key);
            pod.is_some_and(|pod| pod.status.as_ref().is_some_and(|it| it.pod_ip.is_some()))
        };
        cluster.until("a pod that runs", runs).await;
    };
    let taint = async |taints: Value| {
        let patch = Patch::Merge(json!({"spec": {"taints": taints}}));
        let patched = cluster.client.patch::<Node>(None, "node1", &patch, None);
        patched.await.unwrap();
    };
    // The controller has seen the taint when a pod that does not tolerate it is gone.
    let taint_and_see = async || {
        add_pod("hasty", json!([])).await;
        taint(json!([{"key": "repair", "effect": "NoExecute"}])).await;
        let is_gone = || cluster.get::<Pod>("default/hasty").is_none();
        cluster.until("an eviction", is_gone).await;
        let patient = cluster.get::<Pod>("default/patient").unwrap();
        assert_eq!(patient.metadata.deletion_timestamp, None);
    };
    let wait_out = async || {
        tokio::time::pause();
        // One jump would be a pause of the leader, which does not count.
        tokio::time::sleep(TOLERATED).await;
        tokio::time::resume();
    };
    let toleration = json!({
        "key": "repair", "operator": "Exists", "effect": "NoExecute",
        "tolerationSeconds": TOLERATED.as_secs(),
    });
    add_pod("patient", json!([toleration])).await;

    taint_and_see().await;
    taint(Value::Null).await;
    let cancelled = "Cancelling deletion of Pod default/patient".to_owned();
    cluster
        .until("a cancelled eviction", || {
            let said = cluster.messages("TaintManagerEviction");
            said.contains(&cancelled)
        })
        .await;
    wait_out().await;

    // What it has tolerated before does not count.
    taint_and_see().await;
    wait_out().await;
    cluster
        .until("an eviction when the time is over", || {
            cluster.get::<Pod>("default/patient").is_none()
        })
        .await;
    cluster.stop().await;
}
