//! The second try for members that tie each other to a node, by a shared claim or by required pod affinity. Placed one
//! by one, the first can choose a node that is too small for the others.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use pintle_kube_types::storage::pod_claims;
use pintle_util::sort::Order as _;

use super::{Pods, Search, Trial};
use crate::cluster::NodeId;
use crate::pod::{Effect, PodInfo};

/// The sets of pods that may need one node, largest first. They can overlap.
pub(super) fn tied_sets(pods: &[Arc<PodInfo>]) -> Vec<Pods> {
    let mut sets = BTreeMap::<Option<String>, Pods>::new();
    for pod in pods {
        let mut ties: HashSet<_> = pod_claims(&pod.pod).map(|(_, name)| Some(name)).collect();
        ties.extend(
            pod.resource_claims()
                .map(|(_, name)| Some(format!("devices/{name}"))),
        );
        if pod.terms.iter().any(|it| it.effect == Effect::Affinity) {
            ties.insert(None);
        }
        for tie in ties {
            sets.entry(tie).or_default().push(Arc::clone(pod));
        }
    }
    let mut sets: Vec<_> = sets.into_values().filter(|it| it.len() > 1).collect();
    sets.order_by_key(|set| Reverse(set.len()));
    sets
}

impl Trial<'_> {
    /// Puts each set on the first node that can take all of it, by the first of `searches` that finds one. A set that
    /// fits on none is left to the caller: its claim may be reachable from several nodes.
    pub(super) fn colocate(&mut self, sets: &[Pods], searches: &[Search]) {
        for set in sets {
            let uids: HashSet<_> = set.iter().map(|pod| pod.uid()).collect();
            let pods = self.rest.iter().filter(|pod| uids.contains(pod.uid()));
            let pods: Pods = pods
                .take(self.unit.need - self.placed.len())
                .cloned()
                .collect();
            let nodes: Vec<_> = self.what_if.cluster().nodes().map(|(id, _)| id).collect();
            let found = searches.iter().find_map(|search| {
                nodes
                    .iter()
                    .find(|node| self.make_room_for_all(&pods, **node, *search))
            });
            if let Some(node) = found {
                self.rest.retain(|pod| !uids.contains(pod.uid()));
                self.placed.extend(pods.into_iter().map(|pod| (pod, *node)));
            }
        }
    }

    fn make_room_for_all(&mut self, pods: &[Arc<PodInfo>], node: NodeId, search: Search) -> bool {
        let (savepoint, removed) = (self.what_if.savepoint(), self.removed.len());
        self.steps += 1;
        let fits = pods.iter().all(|pod| self.make_room(pod, node, search));
        if !fits {
            self.what_if.roll_back(savepoint);
            self.removed.truncate(removed);
        }
        fits
    }
}
