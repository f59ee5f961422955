//! Keeps a pod with secondary networks off the cluster's addresses, and a node from selecting networks.
//!
//! An invalid selection or definition gets only a warning here. The node refuses it, unless it delegates to Multus,
//! which has other rules.

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use pintle_api::admission::{Plugin, Review};
use pintle_api::auth::node::is_network_shared;
use pintle_api::config::ApiConfig;
use pintle_api::storage::lister::Lister;
use pintle_client::from_object;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::cluster_config::{self, Spec};
use pintle_kube_types::external::Reserved;
use pintle_kube_types::lookup::{at, text};
use pintle_kube_types::networks::{
    self, DEFAULT_NETWORK, GROUP, NETWORKS, PLURAL, ReservedAddresses, SHARED_WITH, Selection,
};
use pintle_kube_types::node_session::NetworkSettings;
use pintle_kube_types::{Object, Status, names};
use pintle_macros::async_trait;
use pintle_reason as reason;
use pintle_util::sort::CollectTree as _;

use super::MIRROR;

const KEYS: [&str; 2] = [NETWORKS, DEFAULT_NETWORK];

pub(crate) struct SecondaryNetworks {
    lister: Lister,
    /// Of pods and ClusterIPs.
    cidrs: Vec<IpNet>,
}

fn selection(pod: &Object) -> Option<[Option<&str>; 2]> {
    let values = KEYS.map(|key| pod.annotation(key).filter(|it| !networks::is_empty(it)));
    values.iter().any(Option::is_some).then_some(values)
}

#[async_trait]
impl Plugin for SecondaryNetworks {
    fn handles(&self, review: &Review<'_>) -> bool {
        matches!(
            review.attributes.target(),
            ("", "pods", None | Some("status")) | (GROUP, PLURAL, None)
        )
    }

    async fn validate(&self, review: &mut Review<'_>, new: Option<&Object>) -> Result<(), Status> {
        let Some(new) = new else { return Ok(()) };
        match review.attributes.target() {
            (GROUP, ..) => {
                review.warnings.extend(definition_warnings(new));
                Ok(())
            }
            _ => self.check_pod(review, new).await,
        }
    }
}

fn definition_warnings(definition: &Object) -> Vec<String> {
    let mut warnings = Vec::new();
    let config = text(at(definition, "/spec/config"));
    // An empty one stands for a file on the node.
    if !config.is_empty()
        && let Err(error) = serde_json::from_str::<serde_json::Value>(config)
    {
        warnings.push(format!(
            "invalid spec.config: expected a CNI configuration in JSON: {error}"
        ));
    }
    let list = definition.annotation(SHARED_WITH).unwrap_or_default();
    for item in list.split(',').map(str::trim) {
        if !["", "*"].contains(&item) && !names::dns1123_label(item).is_empty() {
            warnings.push(format!(
                "invalid annotation {SHARED_WITH}: expected namespaces separated by commas, or *, not {item:?}"
            ));
        }
    }
    warnings
}

impl SecondaryNetworks {
    pub(crate) fn new(lister: &Lister, config: &ApiConfig) -> Self {
        Self {
            lister: lister.clone(),
            cidrs: Reserved::of_cidrs(&config.pod_cidr, &config.service_cidr).cidrs,
        }
    }

    async fn check_pod(&self, review: &mut Review<'_>, new: &Object) -> Result<(), Status> {
        let state = |pod| selection(pod).map(|it| (it, Object::annotation(pod, MIRROR).is_some()));
        if state(new) == review.old.and_then(state) {
            return Ok(());
        }
        // A node may read the definitions that its pods select, mirror pods excepted.
        if let Some(node) = review.attributes.user.node_name() {
            let why = format!("node {node:?} cannot change the networks of a pod");
            return review.old.map_or(Ok(()), |_| Err(review.refuse(new, &why)));
        }
        let pod: Pod = from_object(new)?;
        let namespace = pod.namespace();
        match networks::of_pod(&pod) {
            Err(error) => review.warnings.push(error.to_string()),
            Ok(all) => {
                if all.iter().any(|it| it.addresses().next().is_some()) {
                    let reserved = self.reserved(namespace).await?;
                    let mut asked = all.iter().flat_map(Selection::addresses);
                    if let Some(why) = asked.find_map(|it| reserved.check(it).err()) {
                        return Err(review.refuse(new, &format!("{NETWORKS}: {why}")));
                    }
                }
                review.warnings.extend(self.warnings(&all, namespace));
                if !at(new, "/status/podIP").is_null() {
                    review.warnings.push(format!(
                        "{NETWORKS}: a running pod keeps its interfaces; recreate it"
                    ));
                }
            }
        }
        Ok(())
    }

    /// A definition may be created or shared after the pod, so that is no reason to refuse it.
    fn warnings(&self, all: &[Selection], namespace: &str) -> Vec<String> {
        let mut warnings = Vec::new();
        for it in all {
            for key in it.unknown_keys().take(3) {
                warnings.push(format!(
                    "{NETWORKS}: the unknown key {key:?} has no effect, as with Multus"
                ));
            }
            if it.namespace != namespace
                && !is_network_shared(&self.lister, &it.namespace, &it.name, namespace)
            {
                let name = it.reference(namespace);
                warnings.push(reason::NETWORK_NOT_SHARED.with([&name, &namespace]));
            }
        }
        warnings
    }

    /// The informers may lag. The node checks again.
    async fn reserved(&self, namespace: &str) -> Result<ReservedAddresses, Status> {
        let lister = &self.lister;
        lister.catch_up().await?;
        let (nodes, services) = (lister.informer::<Node>(), lister.informer::<Service>());
        nodes.synced().await;
        services.synced().await;
        let (group, plural) = (cluster_config::GROUP, cluster_config::PLURAL);
        let config = lister.get(group, plural, None, cluster_config::NAME)?;
        let spec = config.as_ref().map_or_default(Spec::of);
        let mut reserved = ReservedAddresses {
            cidrs: [self.cidrs.clone(), super::service_addresses::added(lister)?].concat(),
            ranges: spec.load_balancer_cidrs(),
            hosts: spec.api_address.into_iter().collect_tree(),
            ..ReservedAddresses::default()
        };
        for node in nodes.list() {
            reserved.add_node(&node);
        }
        for service in services.list() {
            reserved.add_service(&service, namespace);
        }
        if let Some(api) = services.get(pintle_kube_types::external::API_SERVICE) {
            reserved.add_servers(&NetworkSettings::of(&api));
        }
        Ok(reserved)
    }
}
