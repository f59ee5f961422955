//! The part of the ClusterConfig that nodes use, and the added ServiceCIDRs.

use std::net::SocketAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::ConfigMap;
use pintle_kube_types::cidr::{self, IpNet};
use pintle_kube_types::cluster_config::Spec;
use pintle_kube_types::lookup::{items, text};
use pintle_kube_types::service_cidr;
use pintle_proto::node::Delta;
use pintle_util::sort::Tree;
use tokio::sync::watch;

use super::{ClusterState, Inner};

/// The checkpoint has only objects. No real ConfigMap has this key.
const KEY: &str = ":settings/cluster";
const FIELD: &str = "spec";

#[derive(Debug, Default)]
pub(super) struct ClusterConfig {
    /// Empty while unknown.
    json: String,
    spec: watch::Sender<Arc<Spec>>,
    service_cidrs: watch::Sender<Option<Vec<IpNet>>>,
}

impl ClusterState {
    /// The servers' listeners; empty if unknown.
    pub fn server_endpoints(&self) -> Vec<SocketAddr> {
        let inner = self.0.lock();
        let network = inner.settings.network.as_ref();
        network.map_or_else(Vec::new, |it| it.server_endpoints.clone())
    }

    /// Follows the settings that nodes use, such as `dns` and those of load balancers. The others are unset.
    pub fn watch_cluster_config(&self) -> watch::Receiver<Arc<Spec>> {
        self.0.lock().cluster_config.spec.subscribe()
    }

    /// Follows the CIDRs of all ServiceCIDRs but the default one; `None` while they are unknown.
    pub fn watch_service_cidrs(&self) -> watch::Receiver<Option<Vec<IpNet>>> {
        self.0.lock().cluster_config.service_cidrs.subscribe()
    }
}

impl Inner {
    /// Applies a batch whose objects are applied. If it has no settings, the known ones stay in force.
    pub(super) fn apply_cluster_config(&mut self, delta: &Delta) {
        if delta.settings.is_none() && !delta.snapshot {
            return;
        }
        let known = &mut self.cluster_config;
        let sent = delta.settings.as_ref().map(|it| &it.cluster_config);
        let stored = || self.config_maps.get(KEY)?.data.as_ref()?.get(FIELD);
        let json = sent.filter(|it| !it.is_empty()).or_else(stored);
        if let Some(json) = json.filter(|it| **it != known.json) {
            match serde_json::from_str::<serde_json::Value>(json) {
                Ok(spec) => {
                    known.spec.send_replace(Arc::new(Spec::from_json(&spec)));
                    let cidrs = items(&spec[service_cidr::SETTING]).iter();
                    let cidrs = cidrs.filter_map(|it| cidr::parse(text(it))).collect();
                    known.service_cidrs.send_replace(Some(cidrs));
                    known.json.clone_from(json);
                }
                Err(error) => {
                    tracing::error!(%error, "failed to decode the cluster settings; keeping the previous ones");
                }
            }
        }
        if !known.json.is_empty() {
            let object = ConfigMap {
                data: Some(Tree::from_items([(FIELD.to_owned(), known.json.clone())])),
                ..ConfigMap::default()
            };
            self.config_maps.insert(KEY.to_owned(), Arc::new(object));
        }
    }
}

#[cfg(test)]
mod tests {
    use pintle_proto::node::NodeSettings;

    use super::*;

    #[test]
    fn rules_outlast_a_restart_and_a_server_that_sends_none() {
        let snapshot = |json: Option<&str>| Delta {
            snapshot: true,
            settings: json.map(|it| NodeSettings {
                cluster_config: it.to_owned(),
                ..NodeSettings::default()
            }),
            ..Delta::default()
        };
        let rewrites = |state: &ClusterState| {
            let config = state.watch_cluster_config();
            config.borrow().dns.rewrites.len()
        };
        let cidrs = |state: &ClusterState| state.watch_service_cidrs().borrow().clone();
        let state = ClusterState::new();
        assert_eq!(cidrs(&state), None);
        let one = r#"{"dns": {"rewrites": [{"from": "a", "to": "b"}]}, "serviceCIDRs": ["10.97.0.0/24"]}"#;
        for (json, expected) in [
            (Some(one), 1),
            (None, 1),
            (Some(""), 1),
            (Some("{"), 1),
            (Some(r#"{"dns": null}"#), 0),
        ] {
            state.apply(&snapshot(json));
            let restarted = ClusterState::new();
            restarted.recall(&state.snapshot());
            assert_eq!([rewrites(&state), rewrites(&restarted)], [expected; 2]);
            assert_eq!(cidrs(&restarted).unwrap().len(), expected);
        }
    }
}
