//! The kubelet's plugin registration, and the table of registered drivers.
//!
//! Watches the sockets in `plugins_registry`. Each gets a future that registers its driver, keeps the
//! driver's entry in the CSINode up to date, and is dropped when the socket is removed. Reacts next: the
//! volume manager, which retries what waited for a driver.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::{FuturesUnordered, StreamExt};
use pintle_proto::csi::NodeGetInfoRequest;
use pintle_proto::csi::node_client::NodeClient;
use pintle_proto::registration::registration_client::RegistrationClient;
use pintle_proto::registration::{InfoRequest, PluginInfo, RegistrationStatus};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::Csi;
use super::client::{self, CallError, TIMEOUT, call};
use super::node_info::{NodeInfo, NodeInfoError};
use super::watcher::{Socket, Watcher};
use crate::volume::kubelet_dir::REGISTRY;

const PLUGIN_TYPE: &str = "CSIPlugin";
/// The limit of a call to a registrar.
const REGISTRAR_TIMEOUT: Duration = Duration::from_secs(10);
/// Short, because a socket file exists before its server listens.
const FIRST_RETRY: Duration = Duration::from_millis(50);
const MAX_RETRY: Duration = Duration::from_mins(2);

/// Why a plugin is not registered. The registrar receives the text, which mirrors the kubelet's.
#[derive(Debug, thiserror::Error)]
enum RegistrationError {
    #[error(transparent)]
    Registrar(CallError),
    #[error("no handler registered for plugin type: {0}; Pintle supports only {PLUGIN_TYPE}")]
    Type(String),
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

impl Csi {
    /// Follows the registration directory for ever.
    pub(super) async fn register_drivers(&self) {
        let mut watcher = Watcher::new(self.kubelet_dir.path().join(REGISTRY));
        let mut known: BTreeMap<Socket, AbortHandle> = BTreeMap::new();
        let mut serving = FuturesUnordered::new();
        loop {
            let sockets = watcher.scan();
            self.registry.send_modify(|registry| {
                for (socket, future) in known.iter().filter(|it| !sockets.contains(it.0)) {
                    future.abort();
                    registry.deregister(socket);
                }
                let new = sockets.iter().filter(|it| !known.contains_key(it));
                let unanswered = registry.unanswered.get_or_insert_default();
                unanswered.extend(new.cloned());
            });
            known.retain(|socket, _| sockets.contains(socket));
            for socket in sockets {
                known.entry(socket).or_insert_with_key(|socket| {
                    let (future, handle) = abortable(Box::pin(self.serve(socket.clone())));
                    serving.push(future);
                    handle
                });
            }
            loop {
                tokio::select! {
                    () = watcher.changed() => break,
                    Some(_) = serving.next() => {}
                }
            }
        }
    }

    async fn serve(&self, socket: Socket) {
        let (mut delay, mut reported) = (FIRST_RETRY, String::new());
        let (driver, info) = loop {
            let error = match self.register(&socket).await {
                Ok(registered) => break registered,
                Err(error) => error,
            };
            // A stale socket, or a server that is still starting.
            let is_unreachable = matches!(error, RegistrationError::Registrar(_));
            let error = error.to_string();
            if error != reported && (!is_unreachable || delay == MAX_RETRY) {
                tracing::warn!(socket = ?socket.path, error, "failed to register a plugin");
                reported = error;
            }
            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(MAX_RETRY);
        };
        tracing::info!(driver = info.driver, "CSI driver registered");
        self.maintain(&driver, info).await;
    }

    async fn register(
        &self,
        socket: &Socket,
    ) -> Result<(Arc<Driver>, NodeInfo), RegistrationError> {
        let channel = client::connect(&socket.path).await;
        let mut registrar = RegistrationClient::new(channel.map_err(RegistrationError::Registrar)?);
        let plugin = call(InfoRequest {}, REGISTRAR_TIMEOUT, |it| {
            registrar.get_info(it)
        })
        .await;
        let plugin = plugin.map_err(RegistrationError::Registrar)?;
        let result = self.admit(socket, plugin).await;
        let error = result.as_ref().err();
        if error.is_some() {
            self.registry.send_modify(|it| it.deregister(socket));
        }
        let status = RegistrationStatus {
            plugin_registered: error.is_none(),
            error: error.map_or_else(String::new, |it| format!("RegisterPlugin error -- {it}")),
        };
        let notified = call(status, REGISTRAR_TIMEOUT, |it| {
            registrar.notify_registration_status(it)
        });
        // The stock registrar exits on a refusal without responding.
        if let Err(error) = notified.await {
            tracing::debug!(socket = ?socket.path, %error, "failed to notify a registrar");
        }
        result
    }

    async fn admit(
        &self,
        socket: &Socket,
        plugin: PluginInfo,
    ) -> Result<(Arc<Driver>, NodeInfo), RegistrationError> {
        if plugin.r#type != PLUGIN_TYPE {
            return Err(RegistrationError::Type(plugin.r#type));
        }
        if !plugin.supported_versions.iter().any(|it| is_supported(it)) {
            return Err(RegistrationError::Versions(plugin.supported_versions));
        }
        let endpoint = match plugin.endpoint.trim_start_matches("unix://") {
            "" => socket.path.clone(),
            path => self.kubelet_dir.to_host(Path::new(path)),
        };
        let info = node_info(&plugin.name, &endpoint).await;
        let info = info.map_err(RegistrationError::Driver)?;
        // Unlike in the kubelet, a killed driver's stale socket does not block its successor.
        let other = self.registry.borrow().get(&plugin.name);
        if let Some(other) = other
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
            let error = result.err().map(|it| it.to_string()).unwrap_or_default();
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
        topology: topology.segments.into_iter().collect(),
        max_volumes: limit.map(|limit| i32::try_from(limit).unwrap_or(i32::MAX)),
    })
}

fn is_supported(version: &str) -> bool {
    version.trim().trim_start_matches('v').starts_with("1.")
}
