//! What the server says of itself, and the `info` of verbose status calls.

use std::collections::BTreeMap;

use pintle_runtime::{ContainerState, ContainerStatus, SandboxState};
use pintle_util::sort::CollectTree as _;
use serde_json::{Value, json};

use crate::error::{Result, invalid};
use crate::server::Core;
use crate::v1;

type Info = BTreeMap<String, String>;

fn verbose(is_wanted: bool, key: &str, value: impl FnOnce() -> Value) -> Info {
    let entry = is_wanted.then(|| (key.to_owned(), value().to_string()));
    entry.into_iter().collect_tree()
}

/// `pid` is the shim's, which is in all of the sandbox's shared namespaces.
pub(crate) fn sandbox(is_wanted: bool, state: &SandboxState) -> Info {
    let sandbox = state.sandbox.as_ref().filter(|_| state.alive);
    verbose(is_wanted, "info", || {
        json!({
            "pid": sandbox.map_or(0, |it| it.shim_pid),
            "netNamespace": sandbox.map(|it| it.netns.to_string_lossy()),
            "cgroup": sandbox.map(|it| it.cgroup.to_string_lossy()),
        })
    })
}

/// Falco reads `privileged`, which is known for a cluster's pods.
pub(crate) fn container(
    is_wanted: bool,
    sandbox_id: &str,
    container: &ContainerState,
    privileged: Option<bool>,
) -> Info {
    let is_running = container.state == ContainerStatus::Running;
    let pid = if is_running { container.pid } else { 0 };
    verbose(is_wanted, "info", || {
        let mut info = json!({"sandboxID": sandbox_id, "pid": pid});
        if let Some(privileged) = privileged {
            info["privileged"] = privileged.into();
        }
        info
    })
}

impl Core {
    pub(crate) fn version(&self) -> v1::VersionResponse {
        v1::VersionResponse {
            // Of the kubelet's runtime API, which has never changed.
            version: "0.1.0".to_owned(),
            runtime_name: "pintle".to_owned(),
            runtime_version: self.version.clone(),
            runtime_api_version: "v1".to_owned(),
        }
    }

    pub(crate) fn status(&self, is_verbose: bool) -> v1::StatusResponse {
        let ready = |name: &str| v1::RuntimeCondition {
            r#type: name.to_owned(),
            status: true,
            ..v1::RuntimeCondition::default()
        };
        let mut network = ready("NetworkReady");
        if let Some(problem) = self.host.network_problem() {
            network.status = false;
            "NetworkPluginNotReady".clone_into(&mut network.reason);
            network.message = problem;
        }
        v1::StatusResponse {
            status: Some(v1::RuntimeStatus {
                conditions: vec![ready("RuntimeReady"), network],
            }),
            info: verbose(is_verbose, "config", || {
                json!({
                    "imageRoot": self.images.root().to_string_lossy(),
                    "podCIDRs": self.host.pod_cidrs(),
                    "missingCgroupControllers": self.runtime.cgroups().missing_controllers(),
                })
            }),
            runtime_handlers: vec![v1::RuntimeHandler {
                name: String::new(),
                features: Some(v1::RuntimeHandlerFeatures {
                    recursive_read_only_mounts: true,
                    user_namespaces: true,
                }),
            }],
            features: Some(v1::RuntimeFeatures {
                supplemental_groups_policy: true,
                user_namespaces_host_network: false,
            }),
        }
    }

    /// The pod CIDR is fixed while the node runs, so only that one is accepted.
    pub(crate) fn update_config(&self, config: Option<v1::RuntimeConfig>) -> Result<()> {
        let network = config.and_then(|it| it.network_config).unwrap_or_default();
        let own = self.host.pod_cidrs().join(",");
        if network.pod_cidr.is_empty() || network.pod_cidr == own {
            return Ok(());
        }
        let reason = format!("expected {own:?}; restart with --pod-cidr to change it");
        Err(invalid("pod_cidr", reason))
    }
}
