//! Names in a Node's `status.declaredFeatures`. The API refuses a pod update that the pod's node cannot carry out.

/// Runs ephemeral containers. A kubelet does so without declaring it.
pub const EPHEMERAL_CONTAINERS: &str = "EphemeralContainers";
/// Resizes containers and sidecars. A kubelet does so without declaring it.
pub const RESIZE: &str = "InPlacePodVerticalScaling";
/// Resizes init containers that are not sidecars.
pub const RESIZE_INIT_CONTAINERS: &str = "InPlacePodVerticalScalingInitContainers";
/// Resizes pod-level resources.
pub const RESIZE_POD_LEVEL: &str = "InPlacePodLevelResourcesVerticalScaling";
/// Copies built-in volumes, for snapshots and clones.
pub const VOLUME_COPIES: &str = "LocalVolumeCopies";

/// What this version's agent declares, sorted.
pub const DECLARED: [&str; 5] = [
    EPHEMERAL_CONTAINERS,
    RESIZE_POD_LEVEL,
    RESIZE,
    RESIZE_INIT_CONTAINERS,
    VOLUME_COPIES,
];
