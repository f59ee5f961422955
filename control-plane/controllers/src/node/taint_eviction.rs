//! Takes pods off nodes with `NoExecute` taints they do not tolerate, at once or when their
//! toleration ends.
//!
//! Watches: Nodes and Pods. Changes: deletes Pods, after saying on them why. Who reacts next: the
//! pods' node, and their controllers.
//!
//! One delayed key per pod whose toleration ends; no other timer.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Taint};
use parking_lot::Mutex;
use pintle_client::{Client, EventRecorder, Informer, InformerEvent, PodView, object_key};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::placement::tolerated_by;

use super::uptime::Uptime;
use crate::runtime::clock::Clock;
use crate::runtime::harness::{Host, Reconcile, ReconcileError, synced};
use crate::runtime::queue::WorkQueue;
use crate::runtime::{objects, pods};

const NAME: &str = "taint-eviction-controller";

/// The controller; see the module documentation.
pub(crate) struct TaintEviction {
    client: Client,
    nodes: Informer<Node>,
    pods: Informer<PodView>,
    recorder: EventRecorder,
    /// Since when a pod is exposed to taints it tolerates only for a while, by uid.
    exposed: Mutex<HashMap<String, Duration>>,
    uptime: Uptime,
    clock: Clock,
    queue: WorkQueue,
}

/// What taints mean for a pod.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Stays,
    /// It goes this long after the taints came.
    Goes(Duration),
}

impl TaintEviction {
    /// Starts the controller's tasks.
    pub(crate) fn start(host: &mut Host, uptime: Uptime) {
        let client = host.client(NAME);
        let queue = WorkQueue::new();
        let this = Arc::new(Self {
            nodes: client.informer(),
            pods: client.informer(),
            recorder: host.recorder(NAME, NAME),
            exposed: Mutex::default(),
            uptime,
            clock: host.clock(),
            queue: queue.clone(),
            client,
        });
        host.route(&this.nodes, &this, Self::on_node);
        host.route(&this.pods, &this, Self::on_pod);
        let ready = synced(&[&this.nodes, &this.pods]);
        host.work(&this, &queue, super::WORKERS, ready);
    }

    fn on_node(&self, event: &InformerEvent<Node>) {
        let (old, new) = objects::sides(event);
        let (before, after) = (old.map(evicting), new.map(evicting));
        let Some(node) = new else {
            return;
        };
        if before.unwrap_or_default() == after.unwrap_or_default() {
            return;
        }
        for pod in pods::on_node(&self.pods, node.name()) {
            self.queue.add(object_key(&pod.metadata));
        }
    }

    fn on_pod(&self, event: &InformerEvent<PodView>) {
        let (old, new) = objects::sides(event);
        let Some(pod) = new else {
            if let Some(old) = old {
                self.exposed.lock().remove(old.uid());
            }
            return;
        };
        let relevant = |pod: &PodView| {
            let tolerations = pod.spec.as_ref().map(|spec| spec.tolerations.clone());
            (pods::node_name(pod).map(str::to_owned), tolerations)
        };
        if old.map(relevant) == Some(relevant(pod)) {
            return;
        }
        let tainted = pods::node_name(pod)
            .and_then(|node| self.nodes.get(node))
            .is_some_and(|node| !evicting(&node).is_empty());
        if tainted {
            self.queue.add(object_key(&pod.metadata));
        }
    }
}

impl Reconcile for TaintEviction {
    const NAME: &'static str = "taint-eviction";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let Some(pod) = self.pods.get(key) else {
            return Ok(());
        };
        let Some(node) = pods::node_name(&pod).and_then(|node| self.nodes.get(node)) else {
            return Ok(());
        };
        let uid = pod.uid().to_owned();
        if pod.is_deleting() {
            return Ok(());
        }
        let Verdict::Goes(after) = verdict(&pod, &evicting(&node)) else {
            if self.exposed.lock().remove(&uid).is_some() {
                self.recorder.record(
                    objects::reference(pod.as_ref()),
                    "Normal",
                    "TaintManagerEviction",
                    format!("Cancelling deletion of Pod {key}"),
                );
            }
            return Ok(());
        };
        let exposed = *self
            .exposed
            .lock()
            .entry(uid)
            .or_insert_with(|| self.uptime.now());
        let left = self.uptime.until(exposed.saturating_add(after));
        if !left.is_zero() {
            self.queue.add_after(key.to_owned(), left);
            return Ok(());
        }
        self.recorder.record(
            objects::reference(pod.as_ref()),
            "Normal",
            "TaintManagerEviction",
            format!("Marking for deletion Pod {key}"),
        );
        let cause = (
            "DeletionByTaintManager",
            "Taint manager: deleting due to NoExecute taint",
        );
        match pods::disrupt(&self.client, &pod, cause, self.clock.now()).await {
            Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error.into()),
            _ => Ok(()),
        }
    }
}

/// The taints that take pods off the node.
fn evicting(node: &Node) -> Vec<Taint> {
    node.spec
        .iter()
        .flat_map(|spec| spec.taints.iter().flatten())
        .filter(|taint| taint.effect == "NoExecute")
        .cloned()
        .collect()
}

/// Of the tolerations that apply, the shortest decides; to each taint the first that fits applies, as
/// in Kubernetes.
fn verdict(pod: &PodView, taints: &[Taint]) -> Verdict {
    let tolerations = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.tolerations.as_deref())
        .unwrap_or_default();
    let mut shortest: Option<Duration> = None;
    for taint in taints {
        let Some(toleration) = tolerations
            .iter()
            .find(|toleration| tolerated_by(toleration, taint))
        else {
            return Verdict::Goes(Duration::ZERO);
        };
        if let Some(seconds) = toleration.toleration_seconds {
            let limit = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
            shortest = Some(shortest.map_or(limit, |shortest| shortest.min(limit)));
        }
    }
    shortest.map_or(Verdict::Stays, Verdict::Goes)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Toleration;
    use k8s_openapi::api::core::v1::{Pod, PodSpec};

    use super::*;

    fn pod(tolerations: Vec<Toleration>) -> PodView {
        let pod = Pod {
            spec: Some(PodSpec {
                tolerations: Some(tolerations),
                ..PodSpec::default()
            }),
            ..Pod::default()
        };
        PodView::of(&pod).unwrap()
    }

    fn exists(key: &str, seconds: Option<i64>) -> Toleration {
        Toleration {
            key: Some(key.into()),
            operator: Some("Exists".into()),
            effect: Some("NoExecute".into()),
            toleration_seconds: seconds,
            value: None,
        }
    }

    fn taint(key: &str) -> Taint {
        Taint {
            key: key.into(),
            effect: "NoExecute".into(),
            ..Taint::default()
        }
    }

    #[test]
    fn the_shortest_needed_toleration_decides() {
        let goes = |seconds| Verdict::Goes(Duration::from_secs(seconds));
        let two = [taint("a"), taint("b")];
        assert_eq!(verdict(&pod(vec![]), &[]), Verdict::Stays);
        assert_eq!(verdict(&pod(vec![]), &two), goes(0));
        assert_eq!(verdict(&pod(vec![exists("a", None)]), &two), goes(0));
        assert_eq!(
            verdict(&pod(vec![exists("a", None), exists("b", None)]), &two),
            Verdict::Stays
        );
        assert_eq!(
            verdict(
                &pod(vec![exists("a", Some(300)), exists("b", Some(60))]),
                &two
            ),
            goes(60)
        );
        assert_eq!(
            verdict(
                &pod(vec![exists("a", Some(300)), exists("b", Some(60))]),
                &two[..1]
            ),
            goes(300)
        );
        assert_eq!(
            verdict(
                &pod(vec![exists("a", None), exists("a", Some(60))]),
                &two[..1]
            ),
            Verdict::Stays,
            "the first that fits applies"
        );
        assert_eq!(
            verdict(&pod(vec![exists("a", Some(-1))]), &two[..1]),
            goes(0)
        );
    }
}
