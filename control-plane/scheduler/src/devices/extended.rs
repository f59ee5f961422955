//! The ResourceClaim that serves a pod's extended resources, such as `nvidia.com/gpu`. Pure.

use std::cmp::Reverse;
use std::sync::Arc;

use foldhash::{HashMap, HashSet};
use k8s_openapi::api::core::v1::{ContainerExtendedResourceRequest, Node};
use k8s_openapi::api::resource::v1::{
    DeviceClaim, DeviceClass, DeviceRequest, ExactDeviceRequest, ResourceClaim, ResourceClaimSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use pintle_client::PodView;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::device_claims::{self, CLASS_PREFIX, EXTENDED_ANNOTATION};
use pintle_util::sort::{Order as _, Tree};

use super::amounts::amount;
use crate::pod::PodInfo;

/// An extended resource and the name of its class.
pub(super) type Resource = (String, String);

/// The class of each extended resource. Of two with the same name the newer counts, and then the first by name.
pub(super) fn classes(all: &HashMap<String, Arc<DeviceClass>>) -> HashMap<String, String> {
    let mut all: Vec<_> = all.iter().collect();
    all.order_by_key(|(name, class)| {
        let created = class.metadata.creation_timestamp.as_ref();
        (created.map(|it| it.0), Reverse(*name))
    });
    let names = all.into_iter().flat_map(|(name, class)| {
        let explicit = (class.spec.as_ref()).and_then(|spec| spec.extended_resource_name.clone());
        let resources = explicit
            .into_iter()
            .chain([format!("{CLASS_PREFIX}{name}")]);
        resources.map(move |resource| (resource, name.clone()))
    });
    names.collect()
}

/// The extended resources that have one of these classes.
pub(crate) fn extended_resources(all: Vec<DeviceClass>) -> HashSet<String> {
    let by_name: HashMap<String, Arc<DeviceClass>> = all
        .into_iter()
        .map(|class| (class.name().to_owned(), Arc::new(class)))
        .collect();
    classes(&by_name).into_keys().collect()
}

/// The name of the pod's claim, if it could have one. Another scheduler may have named that of a bound pod.
pub(super) fn claim_name(pod: &PodInfo) -> Option<String> {
    if pod.requests.scalar.is_empty() {
        None
    } else if pod.node_name().is_some() {
        device_claims::extended(&pod.pod).map(|it| it.resource_claim_name.clone())
    } else {
        Some(device_claims::extended_name(pod.name(), pod.uid()))
    }
}

/// Whether the node provides a resource itself, as by a device plugin. It then takes precedence.
pub(super) fn is_allocatable(node: &Node, resource: &str) -> bool {
    let allocatable = node.status.as_ref().and_then(|it| it.allocatable.as_ref());
    allocatable
        .and_then(|it| it.get(resource))
        .is_some_and(|it| !amount(it).is_zero())
}

/// What one container needs of one resource.
struct Need<'a> {
    container: &'a str,
    request: String,
    count: i64,
    /// An init container that ends before the next one starts.
    is_transient: bool,
}

/// In the order in which the containers start. The requests have Kubernetes' names.
fn needs<'a>(pod: &'a PodView, resource: &str) -> Vec<Need<'a>> {
    let init = pod.init_containers().iter();
    let regular = pod.app_containers().iter();
    let all = (init.map(|it| (it, !it.is_sidecar()))).chain(regular.map(|it| (it, false)));
    let needs = all.enumerate().filter_map(|(index, (it, is_transient))| {
        let mut requests = it.resources.as_ref()?.requests.as_ref()?.iter().enumerate();
        let (position, (_, count)) = requests.find(|(_, (name, _))| *name == resource)?;
        Some(Need {
            container: &it.name,
            request: format!("container-{index}-request-{position}"),
            count: amount(count).value(),
            is_transient,
        })
    });
    needs.filter(|it| it.count > 0).collect()
}

/// A claim for these resources, and the requests of it that each container gets. An init container borrows the devices
/// of the containers that start after it, so the claim has no more than the pod's effective request.
pub(super) fn claim(
    pod: &PodView,
    name: &str,
    resources: &[&Resource],
) -> (ResourceClaim, Vec<ContainerExtendedResourceRequest>) {
    let (mut requests, mut mappings) = (Vec::new(), Vec::new());
    for (resource, class) in resources.iter().copied() {
        let needs = needs(pod, resource);
        let mut map = |user: &Need<'_>, owner: &Need<'_>| {
            mappings.push(ContainerExtendedResourceRequest {
                container_name: user.container.to_owned(),
                request_name: owner.request.clone(),
                resource_name: resource.clone(),
            });
        };
        let lasting = needs.iter().filter(|it| !it.is_transient);
        let mut counts: Vec<_> = lasting.map(|it| (it, it.count)).collect();
        for (need, _) in &counts {
            map(need, need);
        }
        // The init containers that cannot borrow enough share one more request.
        let mut short = Vec::new();
        for (index, need) in needs.iter().enumerate().filter(|it| it.1.is_transient) {
            let mut missing = need.count;
            for lender in needs[index..].iter().filter(|it| !it.is_transient) {
                if missing <= 0 {
                    break;
                }
                map(need, lender);
                missing -= lender.count;
            }
            short.extend((missing > 0).then_some((need, missing)));
        }
        if let Some(&(neediest, most)) = short.iter().min_by_key(|(_, it)| Reverse(*it)) {
            for (need, _) in &short {
                map(need, neediest);
            }
            counts.push((neediest, most));
        }
        requests.extend(counts.into_iter().map(|(need, count)| DeviceRequest {
            name: need.request.clone(),
            exactly: Some(ExactDeviceRequest {
                device_class_name: class.clone(),
                allocation_mode: Some("ExactCount".to_owned()),
                count: Some(count),
                ..ExactDeviceRequest::default()
            }),
            first_available: None,
        }));
    }
    requests.order_by(|a, b| a.name.cmp(&b.name));
    let owner = OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Pod".to_owned(),
        name: pod.name().to_owned(),
        uid: pod.uid().to_owned(),
        controller: Some(true),
        block_owner_deletion: None,
    };
    let claim = ResourceClaim {
        metadata: ObjectMeta {
            name: Some(name.to_owned()),
            namespace: pod.metadata.namespace.clone(),
            annotations: Some(Tree::from_items([(
                EXTENDED_ANNOTATION.to_owned(),
                "true".to_owned(),
            )])),
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        },
        spec: Some(ResourceClaimSpec {
            devices: Some(DeviceClaim {
                requests: Some(requests),
                ..DeviceClaim::default()
            }),
        }),
        status: None,
    };
    (claim, mappings)
}

/// Whether two claims request the same devices. Admission may have added to one of them, such as configuration.
pub(super) fn is_alike(a: &ResourceClaim, b: &ResourceClaim) -> bool {
    let [a, b] = [a, b].map(|claim| {
        let devices = claim.spec.iter().flat_map(|spec| &spec.devices);
        let requests = devices.flat_map(|it| &it.requests);
        requests.flatten().map(|it| {
            let exactly = it.exactly.as_ref();
            (
                &it.name,
                exactly.map(|it| (&it.device_class_name, it.count)),
            )
        })
    });
    a.eq(b)
}
