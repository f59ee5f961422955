//! What the server needs from the node around it: the pod network, the security modules, and the pod worker's pods.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use pintle_runtime::ContainerSpec;

use crate::v1;

/// A failure of the [`Host`]. Its chain of causes is sent to the client.
pub type HostError = Box<dyn std::error::Error + Send + Sync>;

/// The node. The agent implements this.
#[tonic::async_trait]
pub trait Host: Send + Sync + 'static {
    /// Refuses a new sandbox with an annotation that the node cannot honour.
    fn admit(&self, config: &v1::PodSandboxConfig) -> Result<(), String>;

    /// Connects a sandbox and publishes its host ports. A sandbox that is connected keeps its addresses.
    async fn attach(
        &self,
        id: &str,
        config: &v1::PodSandboxConfig,
        netns: &Path,
    ) -> Result<Vec<IpAddr>, HostError>;

    /// Keeps the host ports of a sandbox that an earlier process connected. Needs no network.
    fn restore(&self, id: &str, config: &v1::PodSandboxConfig, ips: &[IpAddr]);

    /// Releases a sandbox's addresses and host ports. Idempotent.
    async fn detach(&self, id: &str) -> Result<(), HostError>;

    /// Returns once sandboxes can be connected.
    async fn network_ready(&self);

    /// Why no sandbox can be connected now.
    fn network_problem(&self) -> Option<String>;

    /// The node's pod CIDRs.
    fn pod_cidrs(&self) -> Vec<String>;

    /// Whether an upgrade from 0.6.0 may still be rolled back.
    fn may_roll_back(&self) -> bool;

    /// A pod of the pod worker.
    fn pod(&self, uid: &str) -> Option<PodInfo>;

    /// Sets a container's AppArmor profile and SELinux labels.
    async fn confine(
        &self,
        sandbox_id: &str,
        confinement: &Confinement,
        spec: &mut ContainerSpec,
    ) -> Result<(), HostError>;
}

/// What the runtime does not know of a pod worker's pod.
#[derive(Debug, Clone, Default)]
pub struct PodInfo {
    /// The Pod's labels.
    pub labels: BTreeMap<String, String>,
    /// Its annotations.
    pub annotations: BTreeMap<String, String>,
    /// Its addresses, the primary one first.
    pub ips: Vec<IpAddr>,
    /// Whether each of its containers is privileged, by name.
    pub privileged: BTreeMap<String, bool>,
}

/// A seccomp or AppArmor profile.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Profile {
    /// The runtime's own.
    RuntimeDefault,
    /// None.
    Unconfined,
    /// One on the node, by path or name.
    Localhost(String),
}

/// What a container asks of the security modules.
#[derive(Debug, Clone, Default)]
pub struct Confinement {
    /// `None`: the default profile, if the host has AppArmor.
    pub apparmor: Option<Profile>,
    /// The container's options, or else its sandbox's.
    pub selinux: Option<v1::SeLinuxOption>,
    /// Host paths that get the container's file label.
    pub relabel: Vec<PathBuf>,
}
