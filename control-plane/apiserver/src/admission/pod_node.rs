//! `NodeDeclaredFeatureValidator` and `PodResizeValidator`: refuse a resize that the pod's node cannot carry out.

use pintle_api::admission::{Operation, Plugin, Review};
use pintle_api::storage::lister::Lister;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::resource_list::{parse, pod_requests};
use pintle_kube_types::status::Cause;
use pintle_kube_types::{Object, Status, node_features};
use pintle_macros::async_trait;

pub(crate) struct PodNode(pub(crate) Lister);

#[async_trait]
impl Plugin for PodNode {
    fn handles(&self, review: &Review<'_>) -> bool {
        review.operation == Operation::Update
            && review.attributes.target() == ("", "pods", Some("resize"))
    }

    async fn validate(&self, review: &mut Review<'_>, new: Option<&Object>) -> Result<(), Status> {
        let (Some(new), Some(old)) = (new, review.old) else {
            return Ok(());
        };
        let name = text(at(new, "/spec/nodeName"));
        if name.is_empty() || new.generation() == old.generation() {
            return Ok(());
        }
        let Some(node) = self.0.get("", "nodes", None, name)? else {
            return Err(review.refuse(new, &format!("node {name:?} not found")));
        };

        let mut missing = required_features(new, old);
        missing.retain(|feature| !node.declares(feature));
        if !missing.is_empty() {
            let missing = missing.join(", ");
            let why = format!(
                "pod update requires features {missing} which are not available on node {name:?}"
            );
            return Err(review.refuse(new, &why));
        }
        let Some((reason, why)) = infeasible(new, old, &node) else {
            return Ok(());
        };
        let mut refusal = review.refuse(new, &why);
        let details = refusal.details.get_or_insert_default();
        details.causes.push(Cause {
            reason: reason.to_owned(),
            ..Cause::default()
        });
        Err(refusal)
    }
}

fn required_features(new: &Object, old: &Object) -> Vec<&'static str> {
    let [init, before] = [new, old].map(|pod| items(at(pod, "/spec/initContainers")));
    let changes_init = (init.iter().zip(before))
        .any(|(new, old)| new["restartPolicy"] != "Always" && new["resources"] != old["resources"]);
    let changes_pod = at(new, "/spec/resources") != at(old, "/spec/resources");
    let features = [
        (node_features::RESIZE_POD_LEVEL, changes_pod),
        (node_features::RESIZE_INIT_CONTAINERS, changes_init),
    ];
    let required = features.into_iter().filter(|(_, is_required)| *is_required);
    required.map(|(name, _)| name).collect()
}

/// The cause and the message, if the node can never admit the resize.
fn infeasible(new: &Object, old: &Object, node: &Object) -> Option<(&'static str, String)> {
    if let Some(os) = node.label("kubernetes.io/os").filter(|os| *os != "linux") {
        let name = node.name().unwrap_or_default();
        let why = format!("pod resize is only supported on linux nodes, node {name:?} is {os:?}");
        return Some(("UnsupportedPlatform", why));
    }
    let wanted = pod_requests(at(new, "/spec"));
    if wanted == pod_requests(at(old, "/spec")) {
        return None;
    }
    let allocatable = parse(at(node, "/status/allocatable"));
    let mut faults = Vec::new();
    for name in ["cpu", "memory"] {
        let [requested, allocatable] = [&wanted, &allocatable].map(|list| {
            let amount = list.get(name).copied().unwrap_or_default();
            if name == "cpu" {
                amount.milli_value()
            } else {
                amount.value()
            }
        });
        if requested > allocatable {
            faults.push(format!(
                "{name}, requested: {requested}, allocatable: {allocatable}"
            ));
        }
    }
    let why = format!(
        "node didn't have enough allocatable resources: {}",
        faults.join("; ")
    );
    (!faults.is_empty()).then_some(("NodeCapacity", why))
}
