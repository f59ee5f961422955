//! The pod selector of each autoscaler's target, to find the pods that several autoscalers control.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use pintle_client::{PodView, object_key};
use pintle_kube_types::LabelSelector;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::selector::Operator;

use crate::runtime::selection::label_key;

/// The labels that each selected pod has.
pub(super) fn required_labels(
    selector: &LabelSelector,
) -> impl Iterator<Item = (&String, &String)> {
    let requirements = selector.requirements().iter();
    requirements.filter_map(|requirement| match &requirement.operator {
        Operator::In(values) if values.len() == 1 => Some((&requirement.key, values.first()?)),
        _ => None,
    })
}

#[derive(Default)]
pub(super) struct Selectors(Mutex<State>);

#[derive(Default)]
struct State {
    /// By the autoscaler's key; `None` until the target has been read.
    autoscalers: HashMap<String, Option<Filed>>,
    /// The autoscalers by one label that their selector requires, or else by their namespace.
    buckets: HashMap<String, BTreeSet<String>>,
}

struct Filed {
    selector: LabelSelector,
    bucket: String,
}

impl State {
    /// Returns whether the autoscaler was known.
    fn remove(&mut self, key: &str) -> bool {
        let known = self.autoscalers.remove(key);
        if let Some(Some(filed)) = &known
            && let Some(keys) = self.buckets.get_mut(&filed.bucket)
        {
            keys.remove(key);
            if keys.is_empty() {
                self.buckets.remove(&filed.bucket);
            }
        }
        known.is_some()
    }

    /// The autoscalers that may select one of the pods.
    fn candidates(&self, namespace: &str, pods: &[Arc<PodView>]) -> BTreeSet<&String> {
        let mut labels = BTreeSet::new();
        for pod in pods {
            labels.extend(pod.metadata.labels.iter().flatten());
        }
        let buckets = labels.into_iter().map(|label| label_key(namespace, label));
        let mut candidates = BTreeSet::new();
        for bucket in buckets.chain([namespace.to_owned()]) {
            candidates.extend(self.buckets.get(&bucket).into_iter().flatten());
        }
        candidates
    }
}

impl Selectors {
    pub(super) fn add(&self, hpa: &ObjectMeta) {
        let (mut state, key) = (self.0.lock(), object_key(hpa));
        state.remove(&key);
        state.autoscalers.insert(key, None);
    }

    /// Does nothing once the autoscaler was removed, which its task may not have noticed yet.
    pub(super) fn set(&self, hpa: &ObjectMeta, selector: Option<LabelSelector>) {
        let (mut state, key) = (self.0.lock(), object_key(hpa));
        if !state.remove(&key) {
            return;
        }
        let filed = selector.map(|selector| {
            let buckets = required_labels(&selector).map(|label| label_key(hpa.namespace(), label));
            let emptiest =
                buckets.min_by_key(|bucket| state.buckets.get(bucket).map(BTreeSet::len));
            let bucket = emptiest.unwrap_or_else(|| hpa.namespace().to_owned());
            state
                .buckets
                .entry(bucket.clone())
                .or_default()
                .insert(key.clone());
            Filed { selector, bucket }
        });
        state.autoscalers.insert(key, filed);
    }

    pub(super) fn remove(&self, hpa: &ObjectMeta) {
        self.0.lock().remove(&object_key(hpa));
    }

    /// Up to two autoscalers that select one of the pods, as Go prints their keys.
    pub(super) fn selecting(&self, namespace: &str, pods: &[Arc<PodView>]) -> Vec<String> {
        let state = self.0.lock();
        let selects = |key: &&String| {
            let filed = state.autoscalers.get(*key).and_then(Option::as_ref);
            let mut labels = pods.iter().map(|pod| pod.metadata.labels.as_ref());
            filed.is_some_and(|filed| labels.any(|labels| filed.selector.matches_labels(labels)))
        };
        let candidates = state.candidates(namespace, pods).into_iter();
        candidates.filter(selects).take(2).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn hpa(name: &str) -> ObjectMeta {
        ObjectMeta {
            namespace: Some("shop".to_owned()),
            name: Some(name.to_owned()),
            ..ObjectMeta::default()
        }
    }

    #[test]
    fn a_sync_tests_two_selectors_among_a_thousand() {
        let all = Selectors::default();
        let add = |name: &str, selector: &str| {
            all.add(&hpa(name));
            all.set(&hpa(name), Some(LabelSelector::parse(selector).unwrap()));
        };
        for number in 0..1000 {
            add(&number.to_string(), &format!("app=shop,part={number}"));
        }
        let pod = json!({"metadata": {"labels": {"app": "shop", "part": "7"}}});
        let pods: [Arc<PodView>; 1] = [Arc::new(serde_json::from_value(pod).unwrap())];
        assert_eq!(all.0.lock().candidates("shop", &pods).len(), 2);
        assert_eq!(all.selecting("shop", &pods), ["shop/7"]);
        assert!(all.selecting("other", &pods).is_empty());
        add("wide", "part in (7,8)");
        assert_eq!(all.selecting("shop", &pods), ["shop/7", "shop/wide"]);
        all.remove(&hpa("wide"));
        for number in 0..1000 {
            all.remove(&hpa(&number.to_string()));
        }
        all.set(&hpa("7"), Some(LabelSelector::everything()));
        let state = all.0.lock();
        assert!(state.autoscalers.is_empty() && state.buckets.is_empty());
    }
}
