//! Which pod is evicted under pressure, and which new pods are refused. Pure; the rules and the
//! messages are those of `pkg/kubelet/eviction`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Pod, ResourceRequirements, Taint};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::placement::tolerates;
use pintle_kube_types::quantity::Quantity;
use pintle_reason::{LOW_ON, NODE_CONDITIONS, WAS_USING};
use pintle_shim::spec::QosClass;
use pintle_util::sort::CollectTree as _;
use pintle_view::health::Pressure;
use pintle_view::resources::{self, CRITICAL_PRIORITY, priority};

use super::monitor::Breach;
use super::threshold::Resource;

/// How much of one resource a pod uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The pod as a whole.
    pub total: u64,
    /// By container name.
    pub containers: BTreeMap<String, u64>,
    /// By the name of an `emptyDir` volume.
    pub volumes: BTreeMap<String, u64>,
    /// The recently changed files of built-in volumes, by the name of the claim.
    pub claims: BTreeMap<String, u64>,
}

/// Whether the pod is static, or `system-cluster-critical` or higher, and therefore never evicted.
pub fn is_critical(pod: &Pod) -> bool {
    priority(pod) >= CRITICAL_PRIORITY || pintle_view::static_pod::is_static(pod)
}

/// The index of the pod to evict. Pods without statistics come first, then those above their
/// request; among them the lowest priority, and then the largest excess.
pub fn victim(resource: Resource, candidates: &[(&Pod, Option<Usage>)]) -> Option<usize> {
    let evictable = candidates.iter().enumerate();
    let evictable = evictable.filter(|(_, (pod, _))| !is_critical(pod));
    let first = evictable.min_by_key(|(_, (pod, usage))| {
        let request = i128::from(resources::pod_request(pod, resource.name()));
        let excess = usage
            .as_ref()
            .map_or(i128::MAX, |usage| i128::from(usage.total) - request);
        // Process IDs cannot be requested, so priority decides first.
        let group = (resource != Resource::Pids).then_some((usage.is_some(), excess <= 0));
        (group, priority(pod), Reverse(excess))
    });
    first.map(|(index, _)| index)
}

/// Whether evicting a pod would be futile: built-in volumes hold the missing amount, and the pod neither writes to one
/// nor uses a hundredth of the threshold. The kubelet has no such volumes, and spares no pod.
pub fn is_bystander(breach: &Breach, in_volumes: u64, usage: Option<&Usage>) -> bool {
    in_volumes >= breach.deficit.max(1)
        && usage.is_none_or(|it| it.claims.is_empty() && it.total < breach.threshold / 100)
}

/// Whether a pod is spared although built-in volumes beyond their sizes have made the disk short. It is, unless it uses
/// more than is left beyond what it has declared or used `before`: such a pod is filling the rest.
pub fn is_within_sizes(breach: &Breach, pod: &Pod, usage: Option<&Usage>, before: u64) -> bool {
    const NEGLIGIBLE_BYTES: u64 = 4 << 20;
    const NEGLIGIBLE_INODES: u64 = 1000;
    let (declared, negligible) = match breach.signal.resource() {
        Resource::Inodes => (0, NEGLIGIBLE_INODES),
        _ => (super::limits::declared(pod), NEGLIGIBLE_BYTES),
    };
    usage.is_none_or(|it| {
        it.total.saturating_sub(declared.max(before)) <= breach.available.max(negligible)
    })
}

/// Why a pod is evicted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    /// `status.message`, and the message of the Event.
    pub message: String,
    /// Of the Event.
    pub annotations: BTreeMap<String, String>,
}

impl From<String> for Notice {
    fn from(message: String) -> Self {
        Self {
            message,
            annotations: BTreeMap::new(),
        }
    }
}

/// Why a pod is evicted under pressure (`evictionMessage`).
pub fn notice(breach: &Breach, pod: &Pod, usage: Option<&Usage>) -> Notice {
    let resource = breach.signal.resource();
    let name = resource.name();
    let mut parts = vec![LOW_ON.with([
        &name,
        &resource.quantity(breach.threshold),
        &resource.quantity(breach.available),
    ])];
    let Some(usage) = usage else {
        return parts.concat().into();
    };
    parts.extend(usage.claims.iter().map(|(claim, used)| {
        let uses = WAS_USING.with([&resource.quantity(*used)]);
        format!("The volume of claim {claim} {uses} in recently written files. ")
    }));
    let request =
        |of: Option<&ResourceRequirements>| Quantity::try_from(resources::request(of, name)?).ok();
    let mut blame = |kind: &str, offender: &str, used: Quantity, request: Quantity| {
        let uses = WAS_USING.with([&used]);
        parts.push(format!(
            "{kind} {offender} {uses}, request is {request}, has larger consumption of {name}. "
        ));
        (offender.to_owned(), used.to_string())
    };
    let mut annotations = vec![("starved_resource", name.to_owned())];
    if resource == Resource::Memory
        && let Some(request) = request(pod.spec.as_ref().and_then(|it| it.resources.as_ref()))
    {
        let offender = pod.name();
        let (offender, used) = blame("Pod", offender, resource.quantity(usage.total), request);
        annotations.extend([("offending_pod", offender), ("offending_pod_usage", used)]);
    }
    let has_requests = matches!(resource, Resource::Memory | Resource::Storage);
    let offenders = pod.all_containers().filter_map(|it| {
        let used = resource.quantity(*usage.containers.get(&it.name)?);
        let request = request(it.resources.as_ref()).unwrap_or_default();
        (has_requests && used > request).then(|| blame("Container", &it.name, used, request))
    });
    let (offenders, used): (Vec<_>, Vec<_>) = offenders.unzip();
    annotations.push(("offending_containers", offenders.join(",")));
    annotations.push(("offending_containers_usage", used.join(",")));
    let annotations = annotations.into_iter();
    Notice {
        message: parts.concat(),
        annotations: annotations
            .map(|(key, it)| (key.to_owned(), it))
            .collect_tree(),
    }
}

/// Why a new pod is refused under this pressure, if it is.
pub fn refusal(pressure: Pressure, pod: &Pod) -> Option<String> {
    let conditions = pressure.conditions();
    let taint = || Taint {
        key: "node.kubernetes.io/memory-pressure".to_owned(),
        effect: "NoSchedule".to_owned(),
        ..Taint::default()
    };
    let is_admitted = match conditions.as_slice() {
        [] => true,
        ["MemoryPressure"] => {
            resources::qos(pod) != QosClass::BestEffort || tolerates(pod, &taint())
        }
        _ => false,
    };
    (!is_admitted && !is_critical(pod)).then(|| NODE_CONDITIONS.with([&conditions.join(" ")]))
}
