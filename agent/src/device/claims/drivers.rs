//! The registered DRA drivers.
//!
//! Watches their sockets, and deletes this node's ResourceSlices of a driver that stays away. The scheduler reacts next.
//! During a rolling update a driver has several sockets, of which the newest that accepts a connection is used.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::resource::v1::ResourceSlice;
use pintle_kube_types::names::dns1123_subdomain;
use pintle_macros::async_trait;
use pintle_proto::registration::PluginInfo;
use pintle_supervisor::work;
use pintle_view::{ControlPlane, EventSink, RequestError};
use pintle_volumes::sockets::client::{connect, dial};
use pintle_volumes::sockets::registration::{Handler, Registered};
use pintle_volumes::sockets::watcher::Socket;
use tokio::time::Instant;

use super::client::{Client, VERSIONS};
use super::{ClaimError, Devices};

/// The kubelet's `defaultWipingDelay`: a restart of a driver keeps its ResourceSlices.
const WIPE_DELAY: Duration = Duration::from_secs(30);
/// A driver that crashes leaves its sockets behind, so they are probed.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// One instance of a driver.
#[derive(Clone, Debug)]
pub(in crate::device) struct Endpoint {
    driver: String,
    version: &'static str,
    /// Of the registration.
    socket: Socket,
    /// Of the service.
    path: PathBuf,
}

#[derive(Debug, thiserror::Error)]
enum RegistrationError {
    #[error("invalid DRA driver name {0:?}: expected a DNS subdomain")]
    Name(String),
    #[error(
        "unsupported services {0:?} of the DRA driver: expected v1.DRAPlugin or v1beta1.DRAPlugin"
    )]
    Version(Vec<String>),
}

/// Registers and follows the DRA drivers of a node.
#[derive(Clone)]
pub struct DraDrivers {
    /// Calls them.
    pub devices: Devices,
    /// The node's name.
    pub node: String,
    /// Has the ResourceSlices.
    pub api: Arc<dyn ControlPlane>,
    /// Reports their deletion.
    pub events: EventSink,
}

#[async_trait]
impl Handler for DraDrivers {
    fn plugin_type(&self) -> &'static str {
        "DRAPlugin"
    }

    fn forget(&self, socket: &Socket) {
        let remove =
            |all: &mut Vec<Endpoint>| all.extract_if(.., |it| it.socket == *socket).count() > 0;
        self.devices.0.endpoints.send_if_modified(remove);
    }

    async fn register<'a>(
        &'a self,
        socket: &Socket,
        plugin: PluginInfo,
        path: PathBuf,
    ) -> Registered<'a> {
        let (driver, offered) = (plugin.name, plugin.supported_versions);
        if !dns1123_subdomain(&driver.to_ascii_lowercase()).is_empty() {
            return Err(RegistrationError::Name(driver).into());
        }
        let Some(version) = VERSIONS
            .into_iter()
            .find(|ours| offered.iter().any(|it| it == ours))
        else {
            return Err(RegistrationError::Version(offered).into());
        };
        self.set_known(&driver, true).await;
        tracing::info!(driver, version, "DRA driver registered");
        let (socket, watched) = (socket.clone(), (driver.clone(), path.clone()));
        let endpoint = Endpoint {
            driver,
            version,
            socket,
            path,
        };
        self.devices.0.endpoints.send_modify(|all| {
            // A restart of the registration reports every socket again.
            all.retain(|it| it.socket != endpoint.socket);
            all.insert(0, endpoint);
        });
        Ok(Box::pin(async move {
            self.devices.watch_health(&watched.0, &watched.1).await;
        }))
    }
}

impl DraDrivers {
    /// Runs for ever, without a timer while the node has no driver.
    pub async fn run(self) {
        let mut endpoints = self.devices.0.endpoints.subscribe();
        let (mut absent_for, mut probed) = (BTreeMap::new(), Instant::now());
        loop {
            // A driver's return goes unnoticed while this process is paused, so that time does not count.
            let observed = probed.elapsed().min(PROBE_INTERVAL);
            probed = Instant::now();
            let registered = endpoints.borrow_and_update().clone();
            let mut present = BTreeSet::new();
            for endpoint in &registered {
                let failure = work(dial(&endpoint.path)).await.err();
                // A full backlog means a busy driver.
                if failure.is_none_or(|it| it.kind() == ErrorKind::WouldBlock) {
                    work(self.set_known(&endpoint.driver, true)).await;
                    present.insert(endpoint.driver.clone());
                }
            }
            let absent = &self.devices.0.claims.borrow().drivers - &present;
            absent_for.retain(|driver, _| absent.contains(driver));
            for driver in &absent {
                let absence = absent_for.entry(driver.clone());
                let absence = absence
                    .and_modify(|it: &mut Duration| *it += observed)
                    .or_default();
                if *absence >= WIPE_DELAY {
                    *absence = Duration::ZERO;
                    work(self.wipe(driver)).await;
                }
            }
            let is_idle = registered.is_empty() && absent.is_empty();
            tokio::select! {
                _ = endpoints.changed() => {}
                () = tokio::time::sleep(PROBE_INTERVAL), if !is_idle => {}
            }
        }
    }

    async fn wipe(&self, driver: &str) {
        let selector = format!("spec.nodeName={},spec.driver={driver}", self.node);
        match self.api.delete_collection::<ResourceSlice>(selector).await {
            Ok(()) => {
                let message = format!(
                    "DRA driver {driver} is not running; deleted its ResourceSlices of this node"
                );
                tracing::warn!("{message}");
                let node = self.devices.0.cluster.node();
                self.events
                    .node(node.as_deref(), true, "DRADriverGone", message);
                self.set_known(driver, false).await;
            }
            Err(RequestError::Disconnected) => {}
            Err(error) => {
                tracing::warn!(driver, %error, "failed to delete the ResourceSlices of an absent DRA driver");
                pintle_supervisor::retrying(
                    &format!("delete the ResourceSlices of {driver}"),
                    &error,
                    PROBE_INTERVAL,
                );
            }
        }
    }

    /// Records whether the driver may have ResourceSlices.
    async fn set_known(&self, driver: &str, is_known: bool) {
        let is_changed = self.devices.0.claims.send_if_modified(|records| {
            if is_known {
                records.drivers.insert(driver.to_owned())
            } else {
                records.drivers.remove(driver)
            }
        });
        if is_changed {
            self.devices.save_or_warn().await;
        }
    }
}

impl Devices {
    pub(super) async fn connect_driver(&self, driver: &str) -> Result<Client, ClaimError> {
        let mut endpoints = self.0.endpoints.borrow().clone();
        endpoints.retain(|it| it.driver == driver);
        let mut failure = ClaimError::NoDriver(driver.to_owned());
        for Endpoint {
            driver,
            version,
            path,
            ..
        } in endpoints
        {
            match connect(&path).await {
                Ok(channel) => {
                    return Ok(Client {
                        driver,
                        version,
                        channel,
                    });
                }
                Err(error) => failure = ClaimError::Call(driver, error),
            }
        }
        Err(failure)
    }
}
