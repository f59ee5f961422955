//! Facts and health → the Node object, as the kubelet writes it. Pure.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use k8s_openapi::api::core::v1::{
    ContainerImage, DaemonEndpoint, Node, NodeAddress, NodeCondition, NodeDaemonEndpoints,
    NodeFeatures, NodeRuntimeHandler, NodeRuntimeHandlerFeatures, NodeSpec, NodeStatus,
    NodeSwapStatus, NodeSystemInfo,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::storage::LOCAL_DISK;
use pintle_kube_types::{nat, node_features};
use pintle_util::sort::CollectTree as _;
use pintle_view::HealthReport;
use pintle_view::health::Subsystem;

use super::allocatable::Reserved;
use super::taints::NodeTaints;
use crate::host::HostInfo;
use crate::pod::handler::RuntimeHandlers;

/// Images named in the status, at most (the kubelet's `nodeStatusMaxImages`).
const IMAGES: usize = 50;
/// The condition that names missing cgroup controllers.
pub const LIMITS_CONDITION: &str = "ResourceLimitsUnavailable";

/// What the object is made of.
#[derive(Clone, Debug)]
pub struct NodeFacts {
    /// Name of the node.
    pub name: String,
    /// Labels from the configuration.
    pub labels: BTreeMap<String, String>,
    /// Taints from the configuration.
    pub taints: NodeTaints,
    /// The machine.
    pub host: HostInfo,
    /// Its public address, if it is behind NAT.
    pub external_ip: Option<Ipv4Addr>,
    /// What is not allocatable.
    pub withheld: Reserved,
    /// The value of the annotation [`LOCAL_DISK`].
    pub volume_disk: String,
    /// Pods at most.
    pub max_pods: u32,
    /// The HTTPS port; 0 if it is closed.
    pub kubelet_port: u16,
    /// Version of the program.
    pub version: String,
    /// Kubernetes version whose behaviour it has.
    pub kubernetes_version: String,
    /// Wanted controllers that are not on cgroup v2.
    pub missing_controllers: Vec<&'static str>,
    /// The handlers that RuntimeClasses may name.
    pub runtime_handlers: RuntimeHandlers,
    /// Whether it has `podNetwork: cni`.
    pub has_network_plugins: bool,
}

/// What to do about missing controllers.
pub fn limits_message(missing: &[&str]) -> String {
    let names = match missing {
        [] => return String::new(),
        [one] => format!("{one} controller is"),
        [first @ .., last] => format!("{} and {last} controllers are", first.join(", ")),
    };
    let remedy = crate::host::controllers::remedy(missing);
    format!(
        "the {names} not on cgroup v2, so the kernel does not enforce these limits of pods; {remedy}"
    )
}

/// Labels of Kubernetes' own domains that a node may give itself.
const OWN_LABELS: &[&str] = &[
    "beta.kubernetes.io/instance-type",
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
];

/// Whether a node may give itself this label. The API refuses others of Kubernetes' own domains
/// (`NodeRestriction`), for workloads are kept off nodes by them; an administrator sets those.
pub fn may_label(label: &str) -> bool {
    let domain = label.split_once('/').map_or("", |(domain, _)| domain);
    let within = |parent: &str| {
        domain
            .strip_suffix(parent)
            .is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    };
    let is_kubernetes = within("kubernetes.io") || within("k8s.io");
    !is_kubernetes
        || OWN_LABELS.contains(&label)
        || within("kubelet.kubernetes.io")
        || within("node.kubernetes.io")
}

/// Why the API would refuse a Node that registers with this label.
pub fn label_error(key: &str, value: &str) -> Option<String> {
    if let Some(error) = pintle_kube_types::names::qualified_name(key).first() {
        return Some(format!("invalid key {key:?}: {error}"));
    }
    if let Some(error) = pintle_kube_types::names::label_value(value).first() {
        return Some(format!("invalid value {value:?} of {key}: {error}"));
    }
    (!may_label(key)).then(|| {
        format!(
            "a node may not give itself the label {key}; an administrator sets it with kubectl label"
        )
    })
}

/// Why a node's name cannot be the value of its hostname label.
pub fn name_error(name: &str) -> Option<String> {
    let error = pintle_kube_types::names::label_value(name)
        .into_iter()
        .next()?;
    Some(format!(
        "invalid name {name:?}: as the value of the label kubernetes.io/hostname, it {error}"
    ))
}

/// The object to register.
pub fn node(facts: &NodeFacts, status: NodeStatus) -> Node {
    let mut labels = facts.labels.clone();
    let own = [
        ("kubernetes.io/hostname", facts.name.as_str()),
        ("kubernetes.io/os", "linux"),
        ("kubernetes.io/arch", facts.host.architecture.as_str()),
        ("beta.kubernetes.io/os", "linux"),
        ("beta.kubernetes.io/arch", facts.host.architecture.as_str()),
    ];
    for (key, value) in own {
        labels.insert(key.to_owned(), value.to_owned());
    }
    let annotations = [
        (LOCAL_DISK, facts.volume_disk.as_str()),
        (
            "volumes.kubernetes.io/controller-managed-attach-detach",
            "true",
        ),
    ];
    Node {
        metadata: ObjectMeta {
            name: Some(facts.name.clone()),
            labels: Some(labels),
            annotations: Some(
                annotations
                    .map(|(key, value)| (key.to_owned(), value.to_owned()))
                    .into(),
            ),
            ..ObjectMeta::default()
        },
        spec: Some(NodeSpec {
            taints: Some(facts.taints.0.clone()).filter(|it| !it.is_empty()),
            ..NodeSpec::default()
        }),
        status: Some(status),
    }
}

/// The status at `now`; `before` gives the transition times.
pub fn status(
    facts: &NodeFacts,
    report: &HealthReport,
    images: Vec<ContainerImage>,
    before: Option<&NodeStatus>,
    now: Timestamp,
) -> NodeStatus {
    let mut capacity = resources(facts);
    let mut allocatable = facts.withheld.deduct(capacity.clone());
    for (name, count) in &report.devices {
        capacity.insert(name.clone(), Quantity(count.capacity.to_string()));
        allocatable.insert(name.clone(), Quantity(count.allocatable.to_string()));
    }
    let mut addresses: Vec<NodeAddress> = facts
        .host
        .addresses
        .iter()
        .map(|address| NodeAddress {
            type_: "InternalIP".to_owned(),
            address: address.to_string(),
        })
        .collect();
    addresses.extend(facts.external_ip.map(|address| NodeAddress {
        type_: nat::EXTERNAL_IP.to_owned(),
        address: address.to_string(),
    }));
    addresses.push(NodeAddress {
        type_: "Hostname".to_owned(),
        address: facts.name.clone(),
    });
    let plugins = facts
        .has_network_plugins
        .then_some(node_features::NETWORK_PLUGINS);
    let features = node_features::DECLARED.into_iter().chain(plugins);
    NodeStatus {
        capacity: Some(capacity),
        allocatable: Some(allocatable),
        addresses: Some(addresses),
        conditions: Some(conditions(facts, report, before, now)),
        daemon_endpoints: Some(NodeDaemonEndpoints {
            kubelet_endpoint: Some(DaemonEndpoint {
                port: facts.kubelet_port.into(),
            }),
        }),
        declared_features: Some(features.map(str::to_owned).collect()),
        features: Some(NodeFeatures {
            supplemental_groups_policy: Some(true),
        }),
        runtime_handlers: Some(runtime_handlers(facts)),
        images: Some(images.into_iter().take(IMAGES).collect()),
        node_info: Some(NodeSystemInfo {
            architecture: facts.host.architecture.clone(),
            boot_id: facts.host.boot_id.clone(),
            container_runtime_version: format!("pintle://{}", facts.version),
            kernel_version: facts.host.kernel.clone(),
            kube_proxy_version: String::new(),
            kubelet_version: facts.kubernetes_version.clone(),
            machine_id: facts.host.machine_id.clone(),
            operating_system: "linux".to_owned(),
            os_image: facts.host.os_image.clone(),
            running_in_user_namespace: Some(facts.host.is_in_user_namespace),
            system_uuid: facts.host.system_uuid.clone(),
            swap: (facts.host.swap > 0).then(|| NodeSwapStatus {
                capacity: facts.host.swap.try_into().ok(),
            }),
        }),
        ..NodeStatus::default()
    }
}

/// The default handler, whose name is empty, and its aliases.
fn runtime_handlers(facts: &NodeFacts) -> Vec<NodeRuntimeHandler> {
    let features = NodeRuntimeHandlerFeatures {
        recursive_read_only_mounts: Some(true),
        user_namespaces: Some(facts.host.has_user_namespaces),
    };
    let handler = |name: &str| NodeRuntimeHandler {
        name: Some(name.to_owned()),
        features: Some(features.clone()),
    };
    facts.runtime_handlers.names().map(handler).collect()
}

fn resources(facts: &NodeFacts) -> BTreeMap<String, Quantity> {
    [
        ("cpu", facts.host.cpus.to_string()),
        ("memory", format!("{}Ki", facts.host.memory / 1024)),
        ("pods", facts.max_pods.to_string()),
        ("ephemeral-storage", format!("{}Ki", facts.host.disk / 1024)),
        ("hugepages-1Gi", "0".to_owned()),
        ("hugepages-2Mi", "0".to_owned()),
    ]
    .into_iter()
    .map(|(name, amount)| (name.to_owned(), Quantity(amount)))
    .collect_tree()
}

fn conditions(
    facts: &NodeFacts,
    report: &HealthReport,
    before: Option<&NodeStatus>,
    now: Timestamp,
) -> Vec<NodeCondition> {
    let now = Time(Timestamp::from_second(now.as_second()).unwrap_or(now));
    let make = |type_: &str, holds: bool, reason: &str, message: String| {
        let status = if holds { "True" } else { "False" };
        let since = before
            .and_then(|status| status.conditions.as_ref())
            .and_then(|conditions| {
                conditions
                    .iter()
                    .find(|known| known.type_ == type_ && known.status == status)
            })
            .and_then(|known| known.last_transition_time.clone());
        NodeCondition {
            type_: type_.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_heartbeat_time: Some(now.clone()),
            last_transition_time: since.or_else(|| Some(now.clone())),
        }
    };
    let (memory, disk, pids) = (
        if report.pressure.memory {
            (
                "KubeletHasInsufficientMemory",
                "kubelet has insufficient memory available",
            )
        } else {
            (
                "KubeletHasSufficientMemory",
                "kubelet has sufficient memory available",
            )
        },
        if report.pressure.disk {
            ("KubeletHasDiskPressure", "kubelet has disk pressure")
        } else {
            ("KubeletHasNoDiskPressure", "kubelet has no disk pressure")
        },
        if report.pressure.pids {
            (
                "KubeletHasInsufficientPID",
                "kubelet has insufficient PID available",
            )
        } else {
            (
                "KubeletHasSufficientPID",
                "kubelet has sufficient PID available",
            )
        },
    );
    let problems = report.problems();
    let mut list = Vec::new();
    if report.has_network() {
        list.push(make(
            "NetworkUnavailable",
            false,
            "PodNetworkReady",
            "pods of this node are connected".to_owned(),
        ));
    } else {
        let problem = report.problem(Subsystem::Network);
        list.push(make(
            "NetworkUnavailable",
            true,
            "PodNetworkNotReady",
            problem.unwrap_or_else(|| "waiting for a PodCIDR".to_owned()),
        ));
    }
    if !facts.missing_controllers.is_empty() {
        list.push(make(
            LIMITS_CONDITION,
            true,
            "ControllersNotOnCgroupV2",
            limits_message(&facts.missing_controllers),
        ));
    }
    list.push(make(
        "MemoryPressure",
        report.pressure.memory,
        memory.0,
        memory.1.to_owned(),
    ));
    list.push(make(
        "DiskPressure",
        report.pressure.disk,
        disk.0,
        disk.1.to_owned(),
    ));
    list.push(make(
        "PIDPressure",
        report.pressure.pids,
        pids.0,
        pids.1.to_owned(),
    ));
    list.push(if problems.is_empty() {
        make(
            "Ready",
            true,
            "KubeletReady",
            "kubelet is posting ready status".to_owned(),
        )
    } else {
        make("Ready", false, "KubeletNotReady", problems.join("; "))
    });
    list
}

/// Whether the capacity of an extended resource that is not in `reported` was changed. The next status
/// update makes it allocatable.
pub fn has_stale_allocatable(node: &Node, reported: &NodeStatus) -> bool {
    let Some(status) = &node.status else {
        return false;
    };
    let is_own = |name: &str| reported.capacity.iter().any(|own| own.contains_key(name));
    let [capacity, allocatable] = [&status.capacity, &status.allocatable].map(|list| {
        let all = list.iter().flatten();
        all.filter(|(name, _)| !pintle_kube_types::resource_list::is_native(name) && !is_own(name))
    });
    !capacity.eq(allocatable)
}

/// Whether somebody else wrote that nothing is known of the node.
pub fn is_thought_lost(status: &NodeStatus) -> bool {
    status.condition_status("Ready") == "Unknown"
}

/// Whether two statuses say the same but for their heartbeat times.
pub fn same_news(one: &NodeStatus, other: &NodeStatus) -> bool {
    let strip = |status: &NodeStatus| {
        let mut status = status.clone();
        for condition in status.conditions.iter_mut().flatten() {
            condition.last_heartbeat_time = None;
        }
        status
    };
    strip(one) == strip(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(missing: Vec<&'static str>) -> NodeFacts {
        NodeFacts {
            name: "n1".into(),
            labels: BTreeMap::new(),
            taints: NodeTaints::default(),
            host: HostInfo {
                cpus: 2,
                memory: 4 << 30,
                ..HostInfo::default()
            },
            external_ip: None,
            withheld: Reserved::default(),
            volume_disk: "shared".into(),
            kubelet_port: 0,
            max_pods: 110,
            version: "0.1.0".into(),
            kubernetes_version: "v1.36.0-pintle".into(),
            missing_controllers: missing,
            runtime_handlers: RuntimeHandlers::default(),
            has_network_plugins: false,
        }
    }

    fn find<'a>(status: &'a NodeStatus, type_: &str) -> Option<&'a NodeCondition> {
        status
            .conditions
            .as_ref()?
            .iter()
            .find(|condition| condition.type_ == type_)
    }

    #[test]
    fn ready_needs_every_room() {
        let facts = facts(vec!["cpu", "memory", "pids"]);
        let mut report = HealthReport::default();
        let at = Timestamp::UNIX_EPOCH;
        let made = status(&facts, &report, vec![], None, at);
        assert_eq!(
            find(&made, "Ready").map(|c| c.status.as_str()),
            Some("False")
        );
        for (subsystem, _) in Subsystem::REQUIRED {
            let ok = pintle_view::health::State::Ok;
            report.subsystems.insert(subsystem, ok);
        }
        let later = status(&facts, &report, vec![], Some(&made), at);
        assert_eq!(
            find(&later, "Ready").map(|c| c.status.as_str()),
            Some("True")
        );
        let limits = find(&later, LIMITS_CONDITION).and_then(|c| c.message.clone());
        assert!(
            limits.is_some_and(|text| text.contains("cpu, memory and pids controllers")
                && text.contains("systemd.unified_cgroup_hierarchy=1"))
        );
    }

    #[test]
    fn swap_capacity_is_reported_unless_it_is_zero() {
        let (mut facts, report) = (facts(vec![]), HealthReport::default());
        for (swap, expected) in [(0, None), (4096, Some(Some(4096)))] {
            facts.host.swap = swap;
            let made = status(&facts, &report, vec![], None, Timestamp::UNIX_EPOCH);
            assert_eq!(made.node_info.unwrap().swap.map(|it| it.capacity), expected);
        }
    }

    #[test]
    fn the_status_names_the_features_that_the_kernel_allows() {
        let (mut facts, report) = (facts(vec![]), HealthReport::default());
        for (kernel, user_namespaces) in [("6.12.9", false), ("5.14.0-503.el9", true)] {
            facts.host.kernel = kernel.into();
            facts.host.has_user_namespaces = user_namespaces;
            let made =
                serde_json::json!(status(&facts, &report, vec![], None, Timestamp::UNIX_EPOCH));
            assert_eq!(made["features"]["supplementalGroupsPolicy"], true);
            let features = serde_json::json!({"recursiveReadOnlyMounts": true, "userNamespaces": user_namespaces});
            for (index, name) in [(0, ""), (2, "runc")] {
                let handler = &made["runtimeHandlers"][index];
                assert_eq!(
                    (handler["name"].as_str(), &handler["features"]),
                    (Some(name), &features)
                );
            }
        }
    }

    #[test]
    fn heartbeat_alone_is_no_news() {
        let facts = facts(vec![]);
        let report = HealthReport::default();
        let first = status(&facts, &report, vec![], None, Timestamp::UNIX_EPOCH);
        let later = Timestamp::from_second(60).unwrap_or_default();
        let second = status(&facts, &report, vec![], Some(&first), later);
        assert!(same_news(&first, &second));
        assert_ne!(first, second);
    }
}
