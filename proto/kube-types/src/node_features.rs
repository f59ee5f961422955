//! Names in a Node's `status.declaredFeatures`. The API refuses a pod update that the pod's node cannot carry out.

/// Enforces ClusterNetworkPolicies on Pintle's pod network.
pub const CLUSTER_NETWORK_POLICY: &str = "ClusterNetworkPolicy";
/// Applies the `dns` setting of the ClusterConfig.
pub const DNS_RULES: &str = "DNSRules";
/// Gives containers the devices of `status.extendedResourceClaimStatus`. A kubelet does so without declaring it.
pub const EXTENDED_RESOURCE_CLAIMS: &str = "DRAExtendedResource";
/// Prepares ResourceClaims. A kubelet does so without declaring it.
pub const RESOURCE_CLAIMS: &str = "DynamicResourceAllocation";
/// Runs ephemeral containers. A kubelet does so without declaring it.
pub const EPHEMERAL_CONTAINERS: &str = "EphemeralContainers";
/// Resizes containers and sidecars. A kubelet does so without declaring it.
pub const RESIZE: &str = "InPlacePodVerticalScaling";
/// Resizes init containers that are not sidecars.
pub const RESIZE_INIT_CONTAINERS: &str = "InPlacePodVerticalScalingInitContainers";
/// Resizes pod-level resources.
pub const RESIZE_POD_LEVEL: &str = "InPlacePodLevelResourcesVerticalScaling";
/// Serves LoadBalancer Services at the node's own addresses.
pub const NODE_ADDRESSES: &str = "LoadBalancerNodeAddresses";
/// Copies built-in volumes, for snapshots and clones.
pub const VOLUME_COPIES: &str = "LocalVolumeCopies";
/// Looks up the handler of a pod's RuntimeClass. A node of 0.4.0 would run any pod with the built-in runtime.
pub const HANDLERS: &str = "RuntimeHandlers";
/// Attaches the networks that a pod selects by annotation.
pub const SECONDARY_NETWORKS: &str = "SecondaryNetworks";
/// Serves the ClusterIPs of every ServiceCIDR.
pub const SERVICE_CIDRS: &str = "ServiceCIDRs";
/// Has `podNetwork: cni`. Only such nodes declare it.
pub const NETWORK_PLUGINS: &str = "ThirdPartyPodNetwork";

/// What this version's agent declares, sorted. A server of 0.4.0 withholds a feature from a node that does not declare it.
pub const DECLARED: [&str; 13] = [
    CLUSTER_NETWORK_POLICY,
    DNS_RULES,
    EXTENDED_RESOURCE_CLAIMS,
    RESOURCE_CLAIMS,
    EPHEMERAL_CONTAINERS,
    RESIZE_POD_LEVEL,
    RESIZE,
    RESIZE_INIT_CONTAINERS,
    NODE_ADDRESSES,
    VOLUME_COPIES,
    HANDLERS,
    SECONDARY_NETWORKS,
    SERVICE_CIDRS,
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
