//! Finds the pods of a selector, and the selectors of a pod, without reading the whole namespace. Both return
//! candidates in the order of names, which the caller matches. The indexes are built at first use.

use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::{Arc, LazyLock};

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::ReplicationController;
use pintle_client::{Informer, Kind, PodView};
use pintle_kube_types::access::Meta;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::selector::Labels;
use pintle_util::sort::Order as _;

const BY_LABEL: &str = "label";
const BY_SELECTOR: &str = "selector";

pub(crate) fn label_key(namespace: &str, (key, value): (&String, &String)) -> String {
    [namespace, key, value].join("=")
}

/// The pods of a namespace that have the rarest of the `required` labels.
pub(crate) fn pods<'a>(
    pods: &Informer<PodView>,
    namespace: &str,
    required: impl IntoIterator<Item = (&'a String, &'a String)>,
) -> Vec<Arc<PodView>> {
    pods.add_index(BY_LABEL, |pod| {
        let labels = pod.metadata.labels.iter().flatten();
        labels.map(|it| label_key(pod.namespace(), it)).collect()
    });
    let keys = required.into_iter().map(|it| label_key(namespace, it));
    match keys.min_by_key(|key| pods.count_by_index(BY_LABEL, key)) {
        Some(key) => pods.by_index(BY_LABEL, &key),
        None => pods.list_namespace(namespace),
    }
}

/// A kind that selects pods in its namespace.
pub(crate) trait Selecting: Kind {
    /// Labels that each selected pod has.
    fn required_labels(&self) -> Option<&Labels>;
}

impl Selecting for DaemonSet {
    fn required_labels(&self) -> Option<&Labels> {
        self.spec.selector.match_labels.as_ref()
    }
}

impl Selecting for Deployment {
    fn required_labels(&self) -> Option<&Labels> {
        self.spec.selector.match_labels.as_ref()
    }
}

impl Selecting for ReplicaSet {
    fn required_labels(&self) -> Option<&Labels> {
        self.spec.selector.match_labels.as_ref()
    }
}

impl Selecting for StatefulSet {
    fn required_labels(&self) -> Option<&Labels> {
        self.spec.selector.match_labels.as_ref()
    }
}

impl Selecting for Job {
    fn required_labels(&self) -> Option<&Labels> {
        self.spec.as_ref()?.selector.as_ref()?.match_labels.as_ref()
    }
}

impl Selecting for ReplicationController {
    fn required_labels(&self) -> Option<&Labels> {
        self.spec.as_ref()?.selector.as_ref()
    }
}

/// The selector index is a trie: a namespace, the required labels in order, and an end mark. A trie node is the hash
/// of its path.
fn child(parent: &str, edge: impl Hash) -> String {
    static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    HASHER.hash_one((parent, edge)).to_string()
}

fn path<K: Selecting>(object: &K) -> Vec<String> {
    selector_path(object.metadata().namespace(), object.required_labels())
}

/// The values under which an index files a selector that requires these labels. See [`by_selector`].
pub(crate) fn selector_path(namespace: &str, required: Option<&Labels>) -> Vec<String> {
    let mut node = namespace.to_owned();
    let mut path = vec![node.clone()];
    for label in required.into_iter().flatten() {
        node = child(&node, label);
        path.push(node.clone());
    }
    path.push(child(&node, ()));
    path
}

/// The end marks of the paths that consist of the pod's labels.
fn ends(pod: &impl Meta, exists: impl Fn(&str) -> bool) -> Vec<String> {
    let mut ends = Vec::new();
    let mut open = vec![(pod.namespace().to_owned(), pod.labels().iter())];
    while let Some((node, mut later)) = open.pop() {
        if exists(&node) {
            ends.push(child(&node, ()));
            while let Some(label) = later.next() {
                open.push((child(&node, label), later.clone()));
            }
        }
    }
    ends
}

/// The number of objects in a namespace.
pub(crate) fn count<K: Selecting>(all: &Informer<K>, namespace: &str) -> usize {
    all.add_index(BY_SELECTOR, path);
    all.count_by_index(BY_SELECTOR, namespace)
}

/// The objects in the pod's namespace whose required labels it has.
pub(crate) fn selecting<K: Selecting>(all: &Informer<K>, pod: &impl Meta) -> Vec<Arc<K>> {
    all.add_index(BY_SELECTOR, path);
    by_selector(all, BY_SELECTOR, pod)
}

/// As [`selecting`], for an object of any kind and an index of [`selector_path`]s.
pub(crate) fn by_selector<K: Kind>(
    all: &Informer<K>,
    index: &str,
    selected: &impl Meta,
) -> Vec<Arc<K>> {
    let mut found: Vec<_> = ends(selected, |node| all.count_by_index(index, node) > 0)
        .iter()
        .flat_map(|end| all.by_index(index, end))
        .filter(|object| object.metadata().namespace() == selected.namespace())
        .collect();
    found.order_by(|a, b| a.metadata().name.cmp(&b.metadata().name));
    found.dedup_by(|a, b| a.metadata().name == b.metadata().name);
    found
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
    use std::cell::Cell;
    use std::collections::HashSet;

    use k8s_openapi::api::core::v1::Service;
    use pintle_kube_types::selector::contains_all;

    use super::*;

    /// Each of four labels is absent or has one of three values.
    fn labels(number: usize) -> Labels {
        let digits = (0..4).map(|key| (key, (number >> (2 * key)) & 3));
        digits
            .filter(|it| it.1 > 0)
            .map(|(key, value)| (key.to_string(), value.to_string()))
            .collect()
    }

    #[test]
    fn the_trie_finds_what_a_scan_does_with_few_lookups() {
        let indexed = |number| {
            let mut service = Service::default();
            service.spec.get_or_insert_default().selector = Some(labels(number));
            (labels(number), path(&service))
        };
        let services: Vec<_> = (0..256).step_by(3).map(indexed).collect();
        let nodes: HashSet<_> = services.iter().flat_map(|it| it.1.clone()).collect();
        for number in 0..256 {
            let pod = ObjectMeta {
                labels: Some(labels(number)),
                ..ObjectMeta::default()
            };
            let lookups = Cell::new(0);
            let ends = ends(&pod, |node| {
                lookups.set(lookups.get() + 1);
                nodes.contains(node)
            });
            assert!(lookups.get() <= 16);
            for (wanted, path) in &services {
                let is_found = path.iter().any(|node| ends.contains(node));
                assert_eq!(is_found, contains_all(wanted, pod.labels.as_ref()));
            }
        }
    }
}
