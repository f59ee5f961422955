//! The pod selector of each autoscaler's target, to find the pods that several autoscalers control.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use pintle_client::PodView;
use pintle_kube_types::LabelSelector;

use crate::runtime::objects::{name, namespace};

/// By namespace and name; `None` until the target has been read.
#[derive(Default)]
pub(super) struct Selectors(Mutex<HashMap<String, BTreeMap<String, Option<LabelSelector>>>>);

impl Selectors {
    pub(super) fn add(&self, hpa: &ObjectMeta) {
        let mut all = self.0.lock();
        let own = all.entry(namespace(hpa).to_owned()).or_default();
        own.insert(name(hpa).to_owned(), None);
    }

    /// Does nothing once the autoscaler was removed, which its task may not have noticed yet.
    pub(super) fn set(&self, hpa: &ObjectMeta, selector: Option<LabelSelector>) {
        let mut all = self.0.lock();
        let own = all.get_mut(namespace(hpa));
        if let Some(known) = own.and_then(|own| own.get_mut(name(hpa))) {
            *known = selector;
        }
    }

    pub(super) fn remove(&self, hpa: &ObjectMeta) {
        let mut all = self.0.lock();
        if let Some(own) = all.get_mut(namespace(hpa)) {
            own.remove(name(hpa));
            if own.is_empty() {
                all.remove(namespace(hpa));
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
