//! The selectors of Services and controllers, from which default spread constraints are derived.

use std::sync::Arc;

use foldhash::HashMap;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use pintle_kube_types::access::prelude::*;

use crate::pod::{Labels, PodInfo, label_hash};

#[derive(Debug, Default)]
pub(crate) struct Workloads {
    /// By uid: ReplicaSets, StatefulSets and ReplicationControllers.
    controllers: HashMap<String, LabelSelector>,
    /// Each under one label of its selector.
    services: HashMap<u64, Vec<Arc<Service>>>,
}

fn selector(service: &Service) -> impl Iterator<Item = (&String, &String)> {
    let selector = service.spec.as_ref().and_then(|it| it.selector.as_ref());
    selector.into_iter().flatten()
}

fn bucket(namespace: &str, (key, value): (&String, &String)) -> u64 {
    label_hash("", namespace) ^ label_hash(key, value)
}

fn buckets(service: &Service) -> impl Iterator<Item = u64> {
    let namespace = service.namespace();
    selector(service).map(move |label| bucket(namespace, label))
}

impl Workloads {
    pub(crate) fn set_controller(&mut self, uid: String, selector: Option<LabelSelector>) {
        match selector {
            Some(selector) => self.controllers.insert(uid, selector),
            None => self.controllers.remove(&uid),
        };
    }

    pub(crate) fn replace_service(&mut self, old: Option<&Service>, new: Option<Arc<Service>>) {
        if let Some(old) = old {
            for bucket in buckets(old) {
                if let Some(services) = self.services.get_mut(&bucket) {
                    services.retain(|it| it.metadata.uid != old.metadata.uid);
                    if services.is_empty() {
                        self.services.remove(&bucket);
                    }
                }
            }
        }
        let Some(new) = new else { return };
        let smallest = buckets(&new).min_by_key(|it| self.services.get(it).map_or(0, Vec::len));
        if let Some(bucket) = smallest {
            self.services.entry(bucket).or_default().push(new);
        }
    }

    /// Selects the pods that share the pod's controller and all its Services.
    pub(crate) fn siblings(&self, pod: &PodInfo) -> Option<LabelSelector> {
        let owner = pod
            .pod
            .controller()
            .and_then(|owner| self.controllers.get(&owner.uid));
        let mut result = owner.cloned();
        let empty = Labels::new();
        let labels = pod.labels().unwrap_or(&empty);
        let candidates = (labels.iter())
            .filter_map(|label| self.services.get(&bucket(pod.namespace(), label)))
            .flatten();
        for service in candidates {
            if service.metadata.namespace == pod.pod.metadata.namespace
                && selector(service).all(|(key, value)| labels.get(key) == Some(value))
            {
                let merged = &mut result.get_or_insert_default().match_labels;
                let pairs = selector(service).map(|(key, value)| (key.clone(), value.clone()));
                merged.get_or_insert_default().extend(pairs);
            }
        }
        result
    }
}
