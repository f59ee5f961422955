//! What a container gets from its devices' `Allocate` responses, and `PreStartContainer`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pintle_proto::deviceplugin::{ContainerAllocateResponse, PreStartContainerRequest};
use pintle_shim::spec::{ContainerSpec, Device, Mount};
use pintle_util::sort::CollectTree as _;
use pintle_volumes::sockets::client::call;
use serde::{Deserialize, Serialize};

use super::Devices;
use super::ledger::Grant;
use crate::runtime::cdi::CdiError;

/// The kubelet's `KubeletPreStartContainerRPCTimeoutInSecs`.
const PRE_START_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a container cannot have its devices.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The resource's plugin requires `PreStartContainer`, and is away.
    #[error("waiting for the device plugin of {0} to register")]
    NoPlugin(String),
    /// The call failed.
    #[error("device plugin PreStartContainer rpc failed with err: {0}")]
    PreStart(String),
    /// A CDI device cannot be applied.
    #[error("CDI device injection failed: {0}")]
    Cdi(#[from] CdiError),
}

/// An `Allocate` response as the checkpoint stores it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Edits {
    env: BTreeMap<String, String>,
    /// Host path and whether it is read-only, by container path.
    mounts: BTreeMap<PathBuf, (PathBuf, bool)>,
    /// Host path and permissions, by container path.
    devices: BTreeMap<PathBuf, (PathBuf, String)>,
    annotations: BTreeMap<String, String>,
    cdi_devices: Vec<String>,
}

impl From<ContainerAllocateResponse> for Edits {
    /// Of two entries for one container path the first counts, as in the kubelet.
    fn from(response: ContainerAllocateResponse) -> Self {
        let mut edits = Self {
            env: response.envs.into_iter().collect_tree(),
            annotations: response.annotations.into_iter().collect_tree(),
            cdi_devices: response.cdi_devices.into_iter().map(|it| it.name).collect(),
            ..Self::default()
        };
        for it in response.mounts {
            let entry = edits.mounts.entry(Path::new("/").join(it.container_path));
            entry.or_insert((it.host_path.into(), it.read_only));
        }
        for it in response.devices {
            let entry = edits.devices.entry(Path::new("/").join(it.container_path));
            entry.or_insert((it.host_path.into(), it.permissions));
        }
        edits
    }
}

impl Devices {
    fn grants(&self, uid: &str, container: &str) -> Vec<Grant> {
        let ledger = self.0.ledger.borrow();
        let grants = ledger.of(uid).iter();
        grants
            .filter(|it| it.container == container)
            .cloned()
            .collect()
    }

    /// Adds the plugins' variables to a container's own, which take precedence.
    pub fn extend_environment(
        &self,
        uid: &str,
        container: &str,
        environment: &mut Vec<(String, OsString)>,
    ) {
        let grants = self.grants(uid, container).into_iter();
        for (name, value) in grants.flat_map(|grant| grant.edits.env) {
            if environment.iter().all(|(known, _)| *known != name) {
                environment.push((name, value.into()));
            }
        }
    }

    /// Calls `PreStartContainer`, and adds mounts, devices and CDI devices to a finished spec. A path
    /// that the pod uses itself stays the pod's. `cdi_devices` are those of the container's claims.
    pub async fn complete(
        &self,
        uid: &str,
        mut cdi_devices: Vec<String>,
        spec: &mut ContainerSpec,
    ) -> Result<(), StartError> {
        let kubelet_dir = &self.0.config.kubelet_dir;
        let mut annotations = BTreeMap::new();
        for grant in self.grants(uid, &spec.name) {
            self.pre_start(&grant).await?;
            for (target, (source, readonly)) in grant.edits.mounts {
                if spec.mounts.iter().all(|it| it.target != target) {
                    spec.mounts.push(Mount {
                        source: kubelet_dir.to_host(&source),
                        target,
                        readonly,
                        ..Mount::default()
                    });
                }
            }
            for (target, (source, permissions)) in grant.edits.devices {
                if spec.devices.iter().all(|it| it.target != target) {
                    spec.devices.push(Device {
                        source,
                        target,
                        permissions: Some(permissions).filter(|it| !it.is_empty()),
                        ..Device::default()
                    });
                }
            }
            cdi_devices.extend(grant.edits.cdi_devices);
            annotations.extend(grant.edits.annotations);
        }
        // Only a plugin's annotations: a pod must not name devices that it was not allocated.
        self.0
            .config
            .cdi
            .inject(&cdi_devices, &annotations, spec)
            .await?;
        spec.annotations.extend(annotations);
        Ok(())
    }

    /// Adds the GPUs that a spec names in `NVIDIA_VISIBLE_DEVICES`, after [`Self::complete`].
    pub async fn add_visible_gpus(&self, spec: &mut ContainerSpec) -> Result<(), StartError> {
        Ok(self.0.config.cdi.inject_visible_gpus(spec).await?)
    }

    async fn pre_start(&self, grant: &Grant) -> Result<(), StartError> {
        let plugin = self
            .0
            .inventory
            .borrow()
            .plugin(&grant.resource)
            .map(|it| it.1.clone());
        let mut client = match plugin {
            Some(plugin) if plugin.options.pre_start_required => plugin.client.clone(),
            None if grant.pre_start_required => {
                return Err(StartError::NoPlugin(grant.resource.clone()));
            }
            _ => return Ok(()),
        };
        let device_ids = grant.devices.keys().cloned().collect();
        let message = PreStartContainerRequest { device_ids };
        let response = call(message, PRE_START_TIMEOUT, |it| {
            client.pre_start_container(it)
        })
        .await;
        response
            .map(drop)
            .map_err(|it| StartError::PreStart(it.to_string()))
    }
}
