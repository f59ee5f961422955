//! The rooms of a node that would touch the machine, without the machine: every image is there,
//! every container runs until it is stopped, every pod has an address of the node's range.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use async_trait::async_trait;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use pintle_agent::image::{ImageError, ImageRecord, PullRequest, Pulled};
use pintle_agent::pod::seams::{AttachError, Cgroup, CommandResult, Images, Networks, Sandboxes};
use pintle_agent::runtime::{
    ContainerInfo, ContainerSpec, ContainerState, ContainerStatus, Exit, Resources, RootfsSpec,
    RuntimeError, Sandbox, SandboxSpec, SandboxState,
};
use pintle_datapath::network::PodNetwork;
use pintle_view::ClusterState;
use serde_json::json;

/// Sandboxes that are only written down.
#[derive(Default)]
pub(crate) struct HollowSandboxes(Mutex<BTreeMap<String, SandboxState>>);

impl HollowSandboxes {
    /// Everything there is.
    pub(crate) fn list(&self) -> Vec<SandboxState> {
        self.0.lock().values().cloned().collect()
    }
}

#[async_trait]
impl Sandboxes for HollowSandboxes {
    async fn run_sandbox(&self, spec: SandboxSpec) -> Result<Sandbox, RuntimeError> {
        let sandbox = Sandbox {
            pod_uid: spec.pod_uid.clone(),
            revision: pintle_agent::runtime::REVISION,
            // No process has it, so nobody waits for a port of it to listen.
            shim_pid: i32::MAX,
            netns: "/dev/null".into(),
            cgroup: "/dev/null".into(),
        };
        let state = SandboxState {
            sandbox: Some(sandbox.clone()),
            alive: true,
            created_at: 0,
            containers: Vec::new(),
            spec,
        };
        self.0.lock().insert(sandbox.pod_uid.clone(), state);
        Ok(sandbox)
    }

    async fn create_container(
        &self,
        pod_uid: &str,
        spec: ContainerSpec,
    ) -> Result<ContainerInfo, RuntimeError> {
        let mut sandboxes = self.0.lock();
        let state = sandboxes
            .get_mut(pod_uid)
            .ok_or_else(|| not_found(pod_uid))?;
        state.containers.push(ContainerState {
            id: spec.id,
            name: spec.name,
            attempt: spec.attempt,
            image: spec.image,
            pid: i32::MAX,
            started_at: 0,
            state: ContainerStatus::Running,
            log_path: spec.log_path,
            labels: spec.labels,
            ..ContainerState::default()
        });
        Ok(ContainerInfo {
            pid: i32::MAX,
            started_at: 0,
        })
    }

    async fn stop_container(
        &self,
        pod_uid: &str,
        id: &str,
        signal: i32,
        _grace: Duration,
    ) -> Result<Exit, RuntimeError> {
        let exit = Exit {
            code: 0,
            signal: Some(signal),
            oom_killed: false,
            finished_at: 0,
        };
        let mut sandboxes = self.0.lock();
        let state = sandboxes
            .get_mut(pod_uid)
            .ok_or_else(|| not_found(pod_uid))?;
        if let Some(container) = state.containers.iter_mut().find(|it| it.id == id) {
            container.state = ContainerStatus::Exited(exit.clone());
        }
        Ok(exit)
    }

    async fn remove_container(&self, pod_uid: &str, id: &str) -> Result<(), RuntimeError> {
        if let Some(state) = self.0.lock().get_mut(pod_uid) {
            state.containers.retain(|container| container.id != id);
        }
        Ok(())
    }

    async fn remove_sandbox(&self, pod_uid: &str) -> Result<(), RuntimeError> {
        self.0.lock().remove(pod_uid);
        Ok(())
    }

    fn sandbox(&self, pod_uid: &str) -> Option<SandboxState> {
        self.0.lock().get(pod_uid).cloned()
    }

    fn cgroup(&self, _: &str, _: Option<&str>) -> Result<Cgroup, RuntimeError> {
        Ok(Cgroup::default())
    }

    async fn update(&self, _: &str, _: Option<&str>, _: &Resources) -> Result<(), RuntimeError> {
        Ok(())
    }

    async fn run_in(
        &self,
        _pod_uid: &str,
        _id: &str,
        _command: &[String],
        _timeout: Duration,
    ) -> Result<CommandResult, RuntimeError> {
        Ok(CommandResult {
            code: Some(0),
            output: String::new(),
        })
    }
}

fn not_found(pod_uid: &str) -> RuntimeError {
    RuntimeError::SandboxNotFound {
        pod_uid: pod_uid.to_owned(),
    }
}

/// Every image there is, all of them the same one.
pub(crate) struct HollowImages(ImageRecord);

impl HollowImages {
    pub(crate) fn build() -> Result<Self> {
        let config = json!({
            "architecture": "amd64", "os": "linux", "config": {"Cmd": ["/hollow"]},
            "rootfs": {"type": "layers", "diff_ids": []},
        });
        let digest = format!("sha256:{}", "0".repeat(64));
        Ok(Self(ImageRecord {
            id: digest.clone(),
            manifest_digest: digest,
            repo_tags: Vec::new(),
            repo_digests: Vec::new(),
            size: 1,
            layers: Vec::new(),
            config: serde_json::from_value(config).context("the image's config")?,
        }))
    }
}

#[async_trait]
impl Images for HollowImages {
    fn lookup(&self, _reference: &str) -> Option<ImageRecord> {
        Some(self.0.clone())
    }

    fn may_use(&self, _record: &ImageRecord, _request: &PullRequest) -> bool {
        true
    }

    async fn pull(&self, _request: PullRequest) -> Result<Pulled, ImageError> {
        Ok(Pulled {
            record: self.0.clone(),
            source: None,
        })
    }

    async fn prepare(
        &self,
        _container_id: &str,
        _image_id: &str,
    ) -> Result<RootfsSpec, ImageError> {
        Ok(RootfsSpec::default())
    }

    async fn release(&self, _container_id: &str) -> Result<(), ImageError> {
        Ok(())
    }
}

/// Addresses from the node's PodCIDR, without a network behind them.
pub(crate) struct HollowNetworks {
    state: ClusterState,
    given: Mutex<Given>,
}

#[derive(Default)]
struct Given {
    by_pod: BTreeMap<String, u32>,
    used: BTreeSet<u32>,
}

impl HollowNetworks {
    pub(crate) fn new(state: ClusterState) -> Self {
        Self {
            state,
            given: Mutex::default(),
        }
    }
}

/// First address of the node's range.
pub(crate) fn first_address(state: &ClusterState) -> Option<u32> {
    let node = state.node()?;
    let cidr = node.spec.as_ref()?.pod_cidr.clone()?;
    let (address, _length) = cidr.split_once('/')?;
    address.parse().ok().map(Ipv4Addr::to_bits)
}

#[async_trait]
impl Networks for HollowNetworks {
    async fn attach(&self, pod: &Pod, _netns: &Path) -> Result<PodNetwork, AttachError> {
        let pod_uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let base = first_address(&self.state).ok_or(AttachError::NotReady)?;
        let mut given = self.given.lock();
        let offset = if let Some(known) = given.by_pod.get(pod_uid) {
            *known
        } else {
            // The first one is the gateway's. A node takes fewer pods than its range has room.
            let free = (2..255).find(|offset| !given.used.contains(offset));
            let free = free.ok_or(AttachError::NotReady)?;
            given.used.insert(free);
            given.by_pod.insert(pod_uid.to_owned(), free);
            free
        };
        Ok(PodNetwork {
            ips: vec![IpAddr::V4(Ipv4Addr::from_bits(base + offset))],
            warning: None,
        })
    }

    async fn detach(&self, pod_uid: &str) -> Result<(), AttachError> {
        let mut given = self.given.lock();
        if let Some(offset) = given.by_pod.remove(pod_uid) {
            given.used.remove(&offset);
        }
        Ok(())
    }
}
