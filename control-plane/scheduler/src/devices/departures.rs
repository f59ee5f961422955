//! The pods that have left their node, in fact or in a trial, while claims are still reserved for them. Their devices are
//! free only in the foresight of a preemption. Pure.

use std::collections::{BTreeMap, BTreeSet};

use foldhash::HashMap;
use pintle_util::sort::CollectTree as _;

#[derive(Default)]
pub(super) struct Departures {
    /// By UID.
    nodes: HashMap<String, String>,
    /// The keys of each pod's claims, by node and UID.
    claims: HashMap<String, BTreeMap<String, BTreeSet<String>>>,
}

impl Departures {
    pub(super) fn insert(&mut self, uid: &str, node: &str, keys: BTreeSet<String>) {
        self.retain(uid, |_| false);
        if !keys.is_empty() {
            self.nodes.insert(uid.to_owned(), node.to_owned());
            let pods = self.claims.entry(node.to_owned()).or_default();
            pods.insert(uid.to_owned(), keys);
        }
    }

    /// Forgets the other claims of a pod, and the pod with its last one.
    pub(super) fn retain(&mut self, uid: &str, keep: impl Fn(&String) -> bool) {
        if let Some(node) = self.nodes.get(uid)
            && let Some(pods) = self.claims.get_mut(node)
            && let Some(keys) = pods.get_mut(uid)
        {
            keys.retain(keep);
            if keys.is_empty() {
                pods.remove(uid);
                if pods.is_empty() {
                    self.claims.remove(node);
                }
                self.nodes.remove(uid);
            }
        }
    }

    pub(super) fn contains(&self, uid: &str) -> bool {
        self.nodes.contains_key(uid)
    }

    /// The keys of the claims of the pods that have left a node.
    pub(super) fn claims(&self, node: &str) -> BTreeSet<&String> {
        let pods = self.claims.get(node).into_iter().flatten();
        pods.flat_map(|(_, keys)| keys).collect_tree()
    }
}
