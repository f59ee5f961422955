//! The ClusterTrustBundles that this node's pods use, and the node's PodCertificateRequests. Neither holds a private key.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::certificates::v1::{ClusterTrustBundle, PodCertificateRequest};
use k8s_openapi::api::core::v1::ClusterTrustBundleProjection;
use pintle_kube_types::certificates::{BUNDLES, REQUESTS, outcome, selects, sources};
use pintle_proto::node::{Change, Delta};
use pintle_util::sort::CollectTree as _;
use tokio::sync::watch;

use super::{ClusterState, Inner, News, put, storage};

#[derive(Debug, Default)]
pub(super) struct Certificates {
    bundles: BTreeMap<String, Arc<ClusterTrustBundle>>,
    requests: BTreeMap<String, Arc<PodCertificateRequest>>,
    request_changes: watch::Sender<()>,
}

impl ClusterState {
    /// The bundles that a projection of a pod here selects, by name.
    pub fn trust_bundles(
        &self,
        projection: &ClusterTrustBundleProjection,
    ) -> Vec<Arc<ClusterTrustBundle>> {
        let inner = self.0.lock();
        let all = inner.certificates.bundles.values();
        let selected = all.filter(|bundle| selects(projection, bundle));
        selected.cloned().collect()
    }

    /// A PodCertificateRequest of this node.
    pub fn certificate_request(
        &self,
        namespace: &str,
        name: &str,
    ) -> Option<Arc<PodCertificateRequest>> {
        let key = format!("{namespace}/{name}");
        self.0.lock().certificates.requests.get(&key).cloned()
    }

    /// Sees each time that such a request is completed or deleted.
    pub fn watch_certificate_requests(&self) -> watch::Receiver<()> {
        self.0.lock().certificates.request_changes.subscribe()
    }
}

/// Whether a change is of one of these kinds.
pub(super) fn is_own(change: &Change) -> bool {
    [BUNDLES, REQUESTS].contains(&change.group_resource.as_str())
}

impl Certificates {
    pub(super) fn snapshot(&self, changes: &mut Vec<Change>) {
        storage::encode(changes, BUNDLES, &self.bundles);
        storage::encode(changes, REQUESTS, &self.requests);
    }
}

impl Inner {
    pub(super) fn change_certificates(&mut self, change: &Change, news: &mut News) {
        let own = &mut self.certificates;
        if change.group_resource == BUNDLES {
            let old = own.bundles.get(&change.key).cloned();
            let Some(new) = put(&mut own.bundles, change) else {
                return;
            };
            for pod in self.pods.values() {
                let is_used = sources(pod)
                    .filter_map(|source| source.cluster_trust_bundle.as_ref())
                    .any(|source| old.iter().chain(&new).any(|bundle| selects(source, bundle)));
                if is_used {
                    news.certificate_users.extend(pod.metadata.uid.clone());
                }
            }
        } else {
            let old = own.requests.get(&change.key).cloned();
            let Some(new) = put(&mut own.requests, change) else {
                return;
            };
            let is_pending = (new.as_ref()).is_some_and(|request| outcome(request).is_none());
            if let Some(request) = new.or(old).filter(|_| !is_pending) {
                news.certificate_users.insert(request.spec.pod_uid.clone());
                own.request_changes.send_replace(());
            }
        }
        news.has_certificates = true;
    }

    /// Removes what a snapshot does not name.
    pub(super) fn drop_missing_certificates(&mut self, delta: &Delta, news: &mut News) {
        let own = &self.certificates;
        let named: BTreeSet<(&str, &String)> = (delta.changes.iter())
            .filter(|change| is_own(change))
            .map(|change| (change.group_resource.as_str(), &change.key))
            .collect_tree();
        let bundles = own.bundles.keys().map(|key| (BUNDLES, key));
        let removals: Vec<Change> = bundles
            .chain(own.requests.keys().map(|key| (REQUESTS, key)))
            .filter(|held| !named.contains(held))
            .map(|(resource, key)| storage::change(resource, key, Vec::new()))
            .collect();
        for removal in &removals {
            self.change_certificates(removal, news);
        }
    }
}

#[cfg(test)]
mod tests {
    use pintle_proto::node::Resource;
    use serde_json::json;

    use super::*;
    use crate::PodChange;

    #[test]
    fn bundles_are_checkpointed_until_a_snapshot_lacks_them() {
        let source = json!({"name": "b", "path": "b"});
        let volume =
            json!({"name": "v", "projected": {"sources": [{"clusterTrustBundle": source}]}});
        let pod =
            json!({"metadata": {"uid": "u"}, "spec": {"containers": [], "volumes": [volume]}});
        let pod = Change {
            resource: Resource::Pod.into(),
            ..storage::change("", "a/p", pod.to_string().into())
        };
        let bundle = json!({"metadata": {"name": "b"}}).to_string();
        let bundle = storage::change(BUNDLES, "b", bundle.into());
        let snapshot = |changes: &[&Change]| Delta {
            snapshot: true,
            changes: changes.iter().copied().cloned().collect(),
            ..Delta::default()
        };
        let (earlier, state) = (ClusterState::new(), ClusterState::new());
        earlier.apply(&snapshot(&[&bundle, &pod]));
        state.recall(&earlier.snapshot());
        let source = serde_json::from_value(source).unwrap();
        let count = || state.trust_bundles(&source).len();
        assert_eq!(count(), 1);
        state.apply(&snapshot(&[&bundle, &pod]));

        let mut changes = state.subscribe_pods();
        state.apply(&snapshot(&[&pod]));
        assert_eq!(count(), 0);
        let last = std::iter::from_fn(|| changes.try_recv().ok()).last();
        assert!(matches!(last, Some(PodChange::Certificates(uid)) if uid == "u"));
    }
}
