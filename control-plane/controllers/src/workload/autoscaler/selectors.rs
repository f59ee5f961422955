//! The pod selector of each autoscaler's target, to find the pods that several autoscalers control.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use pintle_client::PodView;
use pintle_kube_types::LabelSelector;
use pintle_kube_types::access::prelude::*;

/// By namespace and name; `None` until the target has been read.
#[derive(Default)]
pub(super) struct Selectors(Mutex<HashMap<String, BTreeMap<String, Option<LabelSelector>>>>);

impl Selectors {
    pub(super) fn add(&self, hpa: &ObjectMeta) {
        let mut all = self.0.lock();
        let own = all.entry(hpa.namespace().to_owned()).or_default();
        own.insert(hpa.name().to_owned(), None);
    }

    /// Does nothing once the autoscaler was removed, which its task may not have noticed yet.
    pub(super) fn set(&self, hpa: &ObjectMeta, selector: Option<LabelSelector>) {
        let mut all = self.0.lock();
        let own = all.get_mut(hpa.namespace());
        if let Some(known) = own.and_then(|own| own.get_mut(hpa.name())) {
            *known = selector;
        }
    }

    pub(super) fn remove(&self, hpa: &ObjectMeta) {
        let mut all = self.0.lock();
        if let Some(own) = all.get_mut(hpa.namespace()) {
            own.remove(hpa.name());
            if own.is_empty() {
                all.remove(hpa.namespace());
            }
        }
    }

    /// Up to two autoscalers that select one of the pods, as Go prints their keys.
    pub(super) fn selecting(&self, namespace: &str, pods: &[Arc<PodView>]) -> Vec<String> {
        let selects = |selector: &LabelSelector| {
            let mut labels = pods.iter().map(|pod| pod.metadata.labels.as_ref());
            labels.any(|labels| selector.matches_labels(labels))
        };
        let all = self.0.lock();
        let own = all.get(namespace).into_iter().flatten();
        own.filter(|(_, selector)| selector.as_ref().is_some_and(selects))
            .map(|(name, _)| format!("{namespace}/{name}"))
            .take(2)
            .collect()
    }
}
