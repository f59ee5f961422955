//! The table of registered drivers.
//!
//! Each driver's registration keeps its entry in the CSINode up to date until its socket is removed.
//! Reacts next: the volume manager, which retries what waited for a driver.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use pintle_macros::async_trait;
use pintle_proto::csi::NodeGetInfoRequest;
use pintle_proto::csi::node_client::NodeClient;
use pintle_proto::registration::PluginInfo;
use pintle_util::sort::CollectTree as _;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::Csi;
use super::client::TIMEOUT;
use super::node_info::{NodeInfo, NodeInfoError};
use crate::sockets::client::{self, CallError, call};
use crate::sockets::registration::{Handler, Registered};
use crate::sockets::watcher::Socket;

const MAX_RETRY: Duration = Duration::from_mins(2);

/// Why a plugin is not registered. The registrar receives the text, which mirrors the kubelet's.
#[derive(Debug, thiserror::Error)]
enum RegistrationError {
    #[error(
        "plugin validation failed with err: None of the versions specified {0:?} are supported; expected CSI 1.x"
    )]
    Versions(Vec<String>),
    #[error(
        "plugin validation failed with err: Another driver with the same name is already registered at {0}"
    )]
    Duplicate(PathBuf),
    #[error("plugin registration failed with err: {0}")]
    Driver(CallError),
    #[error("plugin registration failed with err: {0}")]
    NodeInfo(NodeInfoError),
}

/// A registered driver.
#[derive(Debug)]
pub(super) struct Driver {
    /// The host path of its CSI socket.
    pub(super) endpoint: PathBuf,
    /// Notified when an attachment has failed for lack of capacity.
    pub(super) exhausted: Notify,
    socket: Socket,
}

#[derive(Debug, Default)]
pub(super) struct Registry {
    drivers: BTreeMap<String, Arc<Driver>>,
    /// Drivers that this process has deregistered.
    departed: BTreeSet<String>,
    /// Sockets whose driver is not known yet; `None` before the first scan.
    unanswered: Option<BTreeSet<Socket>>,
}

impl Registry {
    pub(super) fn get(&self, name: &str) -> Option<Arc<Driver>> {
        self.drivers.get(name).cloned()
    }

    /// Whether a driver's entry in the CSINode is obsolete. It is not while an unanswered socket may
    /// be that driver's, so a restart of the agent changes no object.
    pub(super) fn is_gone(&self, name: &str) -> bool {
        let all_answered = self.unanswered.as_ref().is_some_and(BTreeSet::is_empty);
        !self.drivers.contains_key(name) && (all_answered || self.departed.contains(name))
    }

    fn answered(&mut self, socket: &Socket) {
        self.unanswered.get_or_insert_default().remove(socket);
    }

    fn deregister(&mut self, socket: &Socket) {
        self.answered(socket);
        self.drivers.retain(|name, driver| {
            let stays = driver.socket != *socket;
            if !stays {
                tracing::info!(driver = name, "CSI driver deregistered");
                self.departed.insert(name.clone());
            }
            stays
        });
    }
}

#[async_trait]
impl Handler for Csi {
    fn plugin_type(&self) -> &'static str {
        "CSIPlugin"
    }

    fn scanned(&self, new: &[Socket]) {
        self.registry.send_modify(|registry| {
            let unanswered = registry.unanswered.get_or_insert_default();
            unanswered.extend(new.iter().cloned());
        });
    }

    fn forget(&self, socket: &Socket) {
        self.registry.send_modify(|it| it.deregister(socket));
    }

    async fn register<'a>(
        &'a self,
        socket: &Socket,
        plugin: PluginInfo,
        endpoint: PathBuf,
    ) -> Registered<'a> {
        let (driver, info) = self.admit(socket, plugin, endpoint).await?;
        tracing::info!(driver = info.driver, "CSI driver registered");
        Ok(Box::pin(async move { self.maintain(&driver, info).await }))
    }
}

impl Csi {
    async fn admit(
        &self,
        socket: &Socket,
        plugin: PluginInfo,
        endpoint: PathBuf,
    ) -> Result<(Arc<Driver>, NodeInfo), RegistrationError> {
        if !plugin.supported_versions.iter().any(|it| is_supported(it)) {
            return Err(RegistrationError::Versions(plugin.supported_versions));
        }
        let info = node_info(&plugin.name, &endpoint).await;
        let info = info.map_err(RegistrationError::Driver)?;
        // Unlike in the kubelet, a killed driver's stale socket does not block its successor.
        let other = self.registry.borrow().get(&plugin.name);
        if let Some(other) = other.filter(|it| it.socket != *socket)
            && client::dial(&other.socket.path).await.is_ok()
        {
            return Err(RegistrationError::Duplicate(other.socket.path.clone()));
        }
        let driver = Arc::new(Driver {
            endpoint,
            exhausted: Notify::new(),
            socket: socket.clone(),
        });
        // Usable before it is in the CSINode: pods restart while the control plane is away.
        self.registry.send_modify(|registry| {
            registry.answered(socket);
            registry.departed.remove(&plugin.name);
            registry.drivers.insert(plugin.name, driver.clone());
        });
        self.changes.send_replace(());
        let published = self.publish_node_info(Some(&info)).await;
        published.map_err(RegistrationError::NodeInfo)?;
        Ok((driver, info))
    }

    /// Restores the driver's entries when the Node or CSINode lose them, and refreshes its volume limit.
    /// Returns when another socket has taken the name.
    async fn maintain(&self, driver: &Arc<Driver>, mut info: NodeInfo) {
        let mut objects = self.objects.subscribe();
        let (mut refreshed, mut reported) = (Instant::now(), String::new());
        loop {
            let current = self.registry.borrow().get(&info.driver);
            if !current.is_some_and(|it| Arc::ptr_eq(&it, driver)) {
                return;
            }
            let result = self.publish_node_info(Some(&info)).await;
            let error = result.err().map_or_default(|it| it.to_string());
            if !error.is_empty() && error != reported {
                tracing::warn!(
                    driver = info.driver,
                    error,
                    "failed to publish a CSI driver"
                );
            }
            reported = error;
            let period = self.state.csi_driver(&info.driver).and_then(|it| {
                let seconds = it.spec.node_allocatable_update_period_seconds?;
                Some(Duration::from_secs(seconds.unsigned_abs()))
            });
            let left = period
                .unwrap_or_default()
                .saturating_sub(refreshed.elapsed());
            tokio::select! {
                _ = objects.changed() => continue,
                () = tokio::time::sleep(MAX_RETRY), if !reported.is_empty() => continue,
                () = tokio::time::sleep(left), if period.is_some() => {}
                () = driver.exhausted.notified(), if period.is_some() => {}
            }
            match node_info(&info.driver, &driver.endpoint).await {
                Ok(new) => info = new,
                Err(error) => {
                    let error = error.to_string();
                    tracing::warn!(driver = info.driver, error, "failed to call NodeGetInfo");
                }
            }
            refreshed = Instant::now();
        }
    }
}

async fn node_info(driver: &str, endpoint: &Path) -> Result<NodeInfo, CallError> {
    let mut client = NodeClient::new(client::connect(endpoint).await?);
    let info = call(NodeGetInfoRequest {}, TIMEOUT, |it| {
        client.node_get_info(it)
    })
    .await?;
    let topology = info.accessible_topology.unwrap_or_default();
    let limit = Some(info.max_volumes_per_node).filter(|limit| *limit > 0);
    Ok(NodeInfo {
        driver: driver.to_owned(),
        node_id: info.node_id,
        topology: topology.segments.into_iter().collect_tree(),
        max_volumes: limit.map(|limit| i32::try_from(limit).unwrap_or(i32::MAX)),
    })
}

fn is_supported(version: &str) -> bool {
    version.trim().trim_start_matches('v').starts_with("1.")
}
