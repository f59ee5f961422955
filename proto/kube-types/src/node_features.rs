//! Names in a Node's `status.declaredFeatures`. The API refuses an update that the pod's node cannot carry out.

/// Enforces ClusterNetworkPolicies on Pintle's pod network.
pub const CLUSTER_NETWORK_POLICY: &str = "ClusterNetworkPolicy";
/// Resizes init containers that are not sidecars.
pub const RESIZE_INIT_CONTAINERS: &str = "InPlacePodVerticalScalingInitContainers";
/// Resizes pod-level resources.
pub const RESIZE_POD_LEVEL: &str = "InPlacePodLevelResourcesVerticalScaling";
/// Serves LoadBalancer Services at the node's own addresses.
pub const NODE_ADDRESSES: &str = "LoadBalancerNodeAddresses";
/// Copies built-in volumes, for snapshots and clones.
pub const VOLUME_COPIES: &str = "LocalVolumeCopies";
/// Looks up the handler of a pod's RuntimeClass.
pub const HANDLERS: &str = "RuntimeHandlers";
/// Projects `clusterTrustBundle` and `podCertificate` sources.
pub const POD_CERTIFICATES: &str = "PodCertificates";
/// Has `podNetwork: cni`. Only such nodes declare it.
pub const NETWORK_PLUGINS: &str = "ThirdPartyPodNetwork";

/// What this version's agent declares, sorted. A server of 0.6.0 refuses policies and pods with certificates for a node
/// that lacks their feature.
pub const DECLARED: [&str; 7] = [
    CLUSTER_NETWORK_POLICY,
    RESIZE_POD_LEVEL,
    RESIZE_INIT_CONTAINERS,
    NODE_ADDRESSES,
    VOLUME_COPIES,
    POD_CERTIFICATES,
    HANDLERS,
];

/// The `RuntimeClass` handlers that select the built-in runtime; none promises more isolation than it gives.
/// Kubernetes' end-to-end tests expect `test-handler` as an alias of the default runtime.
pub const RUNTIME_HANDLERS: [&str; 4] = ["pintle", "runc", "crun", "test-handler"];

/// Whether a handler has the name of a runtime that isolates pods further, or runs WebAssembly. A pod that asks for one
/// must not get the built-in runtime.
pub fn is_sandbox_handler(handler: &str) -> bool {
    const PREFIXES: [&str; 6] = ["firecracker", "gvisor", "kata", "runsc", "sysbox", "wasm"];
    const NAMES: [&str; 8] = [
        "edera", "krun", "lunatic", "runv", "slight", "spin", "urunc", "wws",
    ];
    let mut words = handler.split('-');
    words.any(|word| NAMES.contains(&word) || PREFIXES.iter().any(|it| word.starts_with(it)))
}
