//! Keeps a pod with secondary networks off the agents that would ignore them, and a node from selecting networks.
//!
//! An invalid selection or definition gets only a warning here. The node refuses it, unless it delegates to Multus,
//! which has other rules.

use k8s_openapi::api::core::v1::Node;
use pintle_api::admission::{Plugin, Review};
use pintle_api::storage::lister::Lister;
use pintle_client::from_object;
use pintle_kube_types::lookup::{at, text};
use pintle_kube_types::networks::{self, DEFAULT_NETWORK, GROUP, NETWORKS, PLURAL};
use pintle_kube_types::{Object, Status, node_features};
use pintle_macros::async_trait;

use super::MIRROR;

const KEYS: [&str; 2] = [NETWORKS, DEFAULT_NETWORK];

pub(crate) struct SecondaryNetworks(pub(crate) Lister);

fn selection(pod: &Object) -> Option<[Option<&str>; 2]> {
    let values = KEYS.map(|key| pod.annotation(key).filter(|it| !networks::is_empty(it)));
    values.iter().any(Option::is_some).then_some(values)
}

#[async_trait]
impl Plugin for SecondaryNetworks {
    fn handles(&self, review: &Review<'_>) -> bool {
        match review.attributes.target() {
            ("", "pods", None | Some("status")) | (GROUP, PLURAL, None) => true,
            // The built-in scheduler has filtered the nodes.
            ("", "pods", Some("binding")) => review.attributes.user.name != "system:kube-scheduler",
            _ => false,
        }
    }

    async fn validate(&self, review: &mut Review<'_>, new: Option<&Object>) -> Result<(), Status> {
        let Some(new) = new else { return Ok(()) };
        match review.attributes.target() {
            (GROUP, ..) => {
                let config = text(at(new, "/spec/config"));
                if let Err(error) = serde_json::from_str::<serde_json::Value>(config) {
                    review.warnings.push(format!(
                        "invalid spec.config: expected a CNI configuration in JSON: {error}"
                    ));
                }
                Ok(())
            }
            (.., Some("binding")) => {
                // The binding itself reports a missing pod.
                let Ok(pod) = review.attributes.read(review.context.storage()) else {
                    return Ok(());
                };
                // Only a pod that mentions an annotation is decoded.
                let json = pod.value.json_unversioned();
                let json = String::from_utf8_lossy(&json);
                let is_mentioned = KEYS.iter().any(|key| json.contains(key));
                let is_selected = is_mentioned && selection(&pod.object()?).is_some();
                if selection(new).is_none() && !is_selected {
                    return Ok(());
                }
                self.check_node(review, new, text(at(new, "/target/name")))
            }
            _ => self.check_pod(review, new),
        }
    }
}

impl SecondaryNetworks {
    fn check_pod(&self, review: &mut Review<'_>, new: &Object) -> Result<(), Status> {
        let state = |pod| selection(pod).map(|it| (it, Object::annotation(pod, MIRROR).is_some()));
        if state(new) == review.old.and_then(state) {
            return Ok(());
        }
        // A node may read the definitions that its pods select, mirror pods excepted.
        if let Some(node) = review.attributes.user.node_name() {
            let why = format!("node {node:?} cannot change the networks of a pod");
            return review.old.map_or(Ok(()), |_| Err(review.refuse(new, &why)));
        }
        if let Err(error) = networks::of_pod(&from_object(new)?) {
            review.warnings.push(error.to_string());
        } else if !at(new, "/status/podIP").is_null() {
            review.warnings.push(format!(
                "{NETWORKS}: a running pod keeps its interfaces; recreate it"
            ));
        }
        selection(new).map_or(Ok(()), |_| {
            self.check_node(review, new, text(at(new, "/spec/nodeName")))
        })
    }

    fn check_node(&self, review: &Review<'_>, object: &Object, name: &str) -> Result<(), Status> {
        if !name.is_empty()
            && let Some(node) = self.0.get("", "nodes", None, name)?
            && node_features::ignores_networks(&from_object::<Node>(&node)?)
        {
            let why =
                format!("node {name:?} runs a release that ignores {NETWORKS}; upgrade it first");
            return Err(review.refuse(object, &why));
        }
        Ok(())
    }
}
