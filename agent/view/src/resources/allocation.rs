//! The resources that the node has granted to a pod. They lag its spec until a resize is admitted. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};
use pintle_kube_types::Quantity;
use pintle_kube_types::access::prelude::*;
use pintle_util::sort::CollectTree as _;
use serde::{Deserialize, Serialize};

use crate::resources::{limit, request};

/// The resources that a resize can change.
pub const RESIZABLE: [&str; 2] = ["cpu", "memory"];

/// The `resources` of a pod and of its containers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Allocation {
    /// Pod-level resources.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<ResourceRequirements>,
    /// By container; those without `resources` are left out.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub containers: BTreeMap<String, ResourceRequirements>,
}

impl Allocation {
    /// What a pod's spec asks for.
    pub fn desired(pod: &Pod) -> Self {
        let containers = pod
            .all_containers()
            .filter_map(|it| Some((it.name.clone(), it.resources.clone()?)));
        Self {
            pod: pod.spec.as_ref().and_then(|spec| spec.resources.clone()),
            containers: containers.collect_tree(),
        }
    }

    /// For a pod without a recorded allocation: what its status reports, so that losing the record does not
    /// grant a pending resize.
    pub fn reported(pod: &Pod) -> Self {
        let mut allocation = Self::desired(pod);
        let Some(status) = &pod.status else {
            return allocation;
        };
        allocation.pod = status.resources.clone().or(allocation.pod);
        let lists = [&status.init_container_statuses, &status.container_statuses];
        let statuses = lists.into_iter().flatten().flatten();
        let reported = statuses.filter_map(|it| Some((it.name.clone(), it.resources.clone()?)));
        allocation.containers.extend(reported);
        allocation
    }

    /// Whether the pod's spec asks for this, so that no resize is pending.
    pub fn matches(&self, pod: &Pod) -> bool {
        let pod_level = pod.spec.as_ref().and_then(|spec| spec.resources.as_ref());
        is_same(self.pod.as_ref(), pod_level)
            && pod
                .all_containers()
                .all(|it| is_same(self.containers.get(&it.name), it.resources.as_ref()))
    }

    /// The pod with these resources in its spec.
    pub fn applied_to(&self, mut pod: Arc<Pod>) -> Arc<Pod> {
        if !self.matches(&pod)
            && let Some(spec) = &mut Arc::make_mut(&mut pod).spec
        {
            spec.resources.clone_from(&self.pod);
            let init = spec.init_containers.iter_mut().flatten();
            for container in init.chain(&mut spec.containers) {
                container.resources = self.containers.get(&container.name).cloned();
            }
        }
        pod
    }
}

/// Whether the request or the limit of a resource differs in value.
pub fn differs(
    name: &str,
    one: Option<&ResourceRequirements>,
    other: Option<&ResourceRequirements>,
) -> bool {
    let amounts = |resources| {
        [request(resources, name), limit(resources, name)]
            .map(|amount| Quantity::try_from(amount?).ok())
    };
    amounts(one) != amounts(other)
}

/// Whether CPU and memory are equal in value.
pub fn is_same(one: Option<&ResourceRequirements>, other: Option<&ResourceRequirements>) -> bool {
    one == other || !RESIZABLE.iter().any(|name| differs(name, one, other))
}
