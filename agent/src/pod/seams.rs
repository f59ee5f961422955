//! The rooms a pod worker needs, as traits: tests put fakes here.
//!
//! Watches and changes nothing itself; the real rooms are [`Runtime`], [`ImageStore`] and
//! [`NetworkSlot`].

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use pintle_datapath::network::PodNetwork;
pub use pintle_datapath::network::{AttachError, NetworkSlot};
use pintle_macros::async_trait;
use pintle_metrics::node::{CGROUP_OPERATIONS, runtime_operation};

use crate::cgroup::CgroupTree;
use crate::host::anonymous::Processes;
use crate::image::{ImageError, ImageRecord, ImageStore, PullRequest, Pulled};
pub use crate::runtime::CommandResult;
use crate::runtime::{
    ContainerInfo, ContainerSpec, Exit, Resources, RootfsSpec, Runtime, RuntimeError, Sandbox,
    SandboxSpec, SandboxState,
};

/// What a resize needs to know of a cgroup. `None`: no limit, or no controller.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cgroup {
    /// CPU time per period, in microseconds.
    pub cpu_quota: Option<i64>,
    /// The memory limit in bytes.
    pub memory_max: Option<u64>,
    /// The memory in use.
    pub memory_usage: Option<u64>,
}

/// Sandboxes and containers.
#[async_trait]
pub trait Sandboxes: Send + Sync + 'static {
    /// Starts a sandbox, or gives the one that runs.
    async fn run_sandbox(&self, spec: SandboxSpec) -> Result<Sandbox, RuntimeError>;
    /// Creates and starts a container.
    async fn create_container(
        &self,
        pod_uid: &str,
        spec: ContainerSpec,
    ) -> Result<ContainerInfo, RuntimeError>;
    /// Signal, grace, SIGKILL.
    async fn stop_container(
        &self,
        pod_uid: &str,
        id: &str,
        signal: i32,
        grace: Duration,
    ) -> Result<Exit, RuntimeError>;
    /// Forgets an ended container.
    async fn remove_container(&self, pod_uid: &str, id: &str) -> Result<(), RuntimeError>;
    /// Kills and removes a sandbox with all it has. Idempotent.
    async fn remove_sandbox(&self, pod_uid: &str) -> Result<(), RuntimeError>;
    /// What there is of a pod.
    fn sandbox(&self, pod_uid: &str) -> Option<SandboxState>;
    /// Reads the cgroup of a container, or of the pod.
    fn cgroup(&self, pod_uid: &str, id: Option<&str>) -> Result<Cgroup, RuntimeError>;
    /// Replaces the limits of a container, or of the pod.
    async fn update(
        &self,
        pod_uid: &str,
        id: Option<&str>,
        resources: &Resources,
    ) -> Result<(), RuntimeError>;
    /// Runs a command in a container to its end, or for `timeout` at most.
    async fn run_in(
        &self,
        pod_uid: &str,
        id: &str,
        command: &[String],
        timeout: Duration,
    ) -> Result<CommandResult, RuntimeError>;
}

#[async_trait]
impl Sandboxes for Runtime {
    async fn run_sandbox(&self, spec: SandboxSpec) -> Result<Sandbox, RuntimeError> {
        let operation = pin!(Runtime::run_sandbox(self, spec));
        runtime_operation("run_podsandbox", operation).await
    }

    async fn create_container(
        &self,
        pod_uid: &str,
        spec: ContainerSpec,
    ) -> Result<ContainerInfo, RuntimeError> {
        let operation = pin!(Runtime::run_container(self, pod_uid, spec));
        runtime_operation("start_container", operation).await
    }

    async fn stop_container(
        &self,
        pod_uid: &str,
        id: &str,
        signal: i32,
        grace: Duration,
    ) -> Result<Exit, RuntimeError> {
        let operation = pin!(Runtime::stop_container(self, pod_uid, id, signal, grace));
        runtime_operation("stop_container", operation).await
    }

    async fn remove_container(&self, pod_uid: &str, id: &str) -> Result<(), RuntimeError> {
        let operation = pin!(Runtime::remove_container(self, pod_uid, id));
        runtime_operation("remove_container", operation).await
    }

    async fn remove_sandbox(&self, pod_uid: &str) -> Result<(), RuntimeError> {
        let operation = pin!(Runtime::remove_sandbox(self, pod_uid));
        runtime_operation("remove_podsandbox", operation).await
    }

    fn sandbox(&self, pod_uid: &str) -> Option<SandboxState> {
        Runtime::sandbox(self, pod_uid)
    }

    fn cgroup(&self, pod_uid: &str, id: Option<&str>) -> Result<Cgroup, RuntimeError> {
        let limits = self.limits(pod_uid, id)?;
        let cgroups = self.cgroups();
        let path = (cgroups.find_pod(pod_uid)).map(|pod| pod.join(id.unwrap_or_default()));
        if let Some(path) = &path
            && let Some(limit) = CgroupTree::recorded_limit(path)
        {
            return Ok(Cgroup {
                cpu_quota: limits.cpu_quota,
                memory_max: limit.bytes,
                // An exact reading could block the worker.
                memory_usage: Some(Processes::of(path).upper_bound()),
            });
        }
        Ok(Cgroup {
            cpu_quota: limits.cpu_quota,
            memory_max: limits.memory_max,
            memory_usage: path.and_then(|path| cgroups.memory(&path).usage),
        })
    }

    async fn update(
        &self,
        pod_uid: &str,
        id: Option<&str>,
        resources: &Resources,
    ) -> Result<(), RuntimeError> {
        let _timer = CGROUP_OPERATIONS.time(["update"]);
        match id {
            Some(id) => self.update_container(pod_uid, id, resources).await,
            None => self.update_sandbox(pod_uid, resources),
        }
    }

    async fn run_in(
        &self,
        pod_uid: &str,
        id: &str,
        command: &[String],
        timeout: Duration,
    ) -> Result<CommandResult, RuntimeError> {
        let operation = pin!(Runtime::run_in(self, pod_uid, id, command, timeout));
        runtime_operation("exec_sync", operation).await
    }
}

/// Images.
#[async_trait]
pub trait Images: Send + Sync + 'static {
    /// An image on the node.
    fn lookup(&self, reference: &str) -> Option<ImageRecord>;
    /// Whether a pod with these logins may use that image without a pull.
    fn may_use(&self, record: &ImageRecord, request: &PullRequest) -> bool;
    /// Gets an image from its registry or from other nodes.
    async fn pull(&self, request: PullRequest) -> Result<Pulled, ImageError>;
    /// Makes a container's root file system.
    async fn prepare(&self, container_id: &str, image_id: &str) -> Result<RootfsSpec, ImageError>;
    /// Removes it. Idempotent.
    async fn release(&self, container_id: &str) -> Result<(), ImageError>;
}

#[async_trait]
impl Images for ImageStore {
    fn lookup(&self, reference: &str) -> Option<ImageRecord> {
        ImageStore::lookup(self, reference)
    }

    fn may_use(&self, record: &ImageRecord, request: &PullRequest) -> bool {
        ImageStore::may_use(self, record, request)
    }

    async fn pull(&self, request: PullRequest) -> Result<Pulled, ImageError> {
        let operation = pin!(self.pull_with_source(request, Arc::new(|_| {})));
        runtime_operation("pull_image", operation).await
    }

    async fn prepare(&self, container_id: &str, image_id: &str) -> Result<RootfsSpec, ImageError> {
        ImageStore::prepare(self, container_id, image_id).await
    }

    async fn release(&self, container_id: &str) -> Result<(), ImageError> {
        ImageStore::release(self, container_id).await
    }
}

/// Pod networking.
#[async_trait]
pub trait Networks: Send + Sync + 'static {
    /// Connects a sandbox; the same pod gets the same addresses again.
    async fn attach(&self, pod: &Pod, netns: &Path) -> Result<PodNetwork, AttachError>;
    /// Gives the addresses back.
    async fn detach(&self, pod_uid: &str) -> Result<(), AttachError>;
}

#[async_trait]
impl Networks for NetworkSlot {
    async fn attach(&self, pod: &Pod, netns: &Path) -> Result<PodNetwork, AttachError> {
        NetworkSlot::attach(self, pod, netns).await
    }

    async fn detach(&self, pod_uid: &str) -> Result<(), AttachError> {
        NetworkSlot::detach(self, pod_uid).await
    }
}
