//! The health of claimed devices: follows each driver's `NodeWatchResources`, and adds it to a container's status.
//!
//! A report counts only until its timeout and while its stream lasts, so nothing is stored.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Pod, ResourceHealth, ResourceStatus};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::device_claims;
use pintle_proto::dra::health::dra_resource_health_client::DraResourceHealthClient as AlphaClient;
use pintle_proto::dra::health::{DeviceHealth, HealthStatus, NodeWatchResourcesRequest};
use pintle_proto::dra::health_v1::dra_resource_health_client::DraResourceHealthClient;
use pintle_util::sort::Tree as _;
use pintle_volumes::sockets::client::connect;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::Devices;
use super::records::extended_entry;

/// The kubelet's `DefaultHealthTimeout`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_TIMEOUT: Duration = Duration::from_hours(24 * 365);
const RECONNECT_DELAY: Duration = Duration::from_secs(5);
/// The API's limit.
const MAX_MESSAGE: usize = 1024;
/// Of one instance of a driver. The health of further devices is unknown.
const MAX_DEVICES: usize = 4096;

#[derive(Debug)]
struct Report {
    health: &'static str,
    message: Option<String>,
    expires: Instant,
}

/// By the name of the driver and the socket of its instance, and then by pool and device.
#[derive(Debug, Default)]
pub(in crate::device) struct Reports(
    BTreeMap<(String, PathBuf), BTreeMap<(String, String), Report>>,
);

impl Report {
    fn new(device: &DeviceHealth, now: Instant) -> Self {
        let timeout = match u64::try_from(device.health_check_timeout_seconds) {
            Ok(seconds @ 1..) => Duration::from_secs(seconds).min(MAX_TIMEOUT),
            _ => DEFAULT_TIMEOUT,
        };
        let mut message = device.message.clone();
        if message.len() > MAX_MESSAGE {
            message.truncate(message.floor_char_boundary(MAX_MESSAGE - 3));
            message.push_str("...");
        }
        Self {
            health: match device.health() {
                HealthStatus::Healthy => "Healthy",
                HealthStatus::Unhealthy => "Unhealthy",
                HealthStatus::Unknown => "Unknown",
            },
            message: Some(message).filter(|it| !it.is_empty()),
            expires: now + timeout,
        }
    }
}

/// The reports of one stream, which end with it.
struct Stream<'a> {
    devices: &'a Devices,
    key: (String, PathBuf),
}

impl Stream<'_> {
    /// Adds reports and drops those that have expired. Returns when the next does.
    fn update(&self, reported: &[DeviceHealth]) -> Option<Instant> {
        let (now, mut next) = (Instant::now(), None);
        self.devices.0.reports.send_if_modified(|all| {
            let (own, mut is_changed) = (all.0.entry(self.key.clone()).or_default(), false);
            for device in reported {
                let Some(id) = &device.device else { continue };
                let id = (id.pool_name.clone(), id.device_name.clone());
                if own.len() < MAX_DEVICES || own.contains_key(&id) {
                    let new = Report::new(device, now);
                    let old = own.get(&id).map(|it| (it.health, &it.message));
                    is_changed |= old != Some((new.health, &new.message));
                    own.insert(id, new);
                }
            }
            let before = own.len();
            own.retain(|_, it| it.expires > now);
            next = own.values().map(|it| it.expires).min();
            is_changed || own.len() < before
        });
        next
    }

    async fn follow(&self) -> Result<(), Status> {
        let channel = connect(&self.key.1).await;
        let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
        let request = NodeWatchResourcesRequest {};
        let mut client = DraResourceHealthClient::new(channel.clone());
        let response = match client.node_watch_resources(request).await {
            Err(error) if error.code() == Code::Unimplemented => {
                AlphaClient::new(channel)
                    .node_watch_resources(request)
                    .await
            }
            response => response,
        };
        let (mut responses, mut expiry) = (response?.into_inner(), None);
        loop {
            expiry = tokio::select! {
                response = responses.message() => match response? {
                    Some(response) => self.update(&response.devices),
                    None => return Ok(()),
                },
                () = tokio::time::sleep_until(expiry.unwrap_or_else(Instant::now)), if expiry.is_some() => self.update(&[]),
            };
        }
    }
}

impl Drop for Stream<'_> {
    fn drop(&mut self) {
        let remove = |all: &mut Reports| all.0.remove(&self.key).is_some_and(|it| !it.is_empty());
        self.devices.0.reports.send_if_modified(remove);
    }
}

impl Devices {
    /// Follows one instance of a driver for ever.
    pub(super) async fn watch_health(&self, driver: &str, socket: &Path) {
        loop {
            let stream = Stream {
                devices: self,
                key: (driver.to_owned(), socket.to_owned()),
            };
            let ended = Box::pin(stream.follow()).await;
            drop(stream);
            match ended {
                Err(error) if error.code() == Code::Unimplemented => std::future::pending().await,
                Err(error) => {
                    tracing::debug!(driver, %error, "failed to watch the health of DRA devices");
                }
                Ok(()) => {}
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    /// A container's entries of `allocatedResourcesStatus` for the devices of claims.
    pub(in crate::device) fn claim_health(
        &self,
        pod: &Pod,
        container: &Container,
    ) -> Vec<ResourceStatus> {
        // Each with its name in the status, the pod's name for the claim, and the request.
        let claims = container
            .resources
            .iter()
            .flat_map(|it| &it.claims)
            .flatten();
        let claims = claims.map(|it| {
            let request = it.request.as_deref().unwrap_or_default();
            let name = format!("claim:{}/{request}", it.name);
            (
                name.trim_end_matches('/').to_owned(),
                it.name.clone(),
                request,
            )
        });
        let mappings = device_claims::extended(pod)
            .into_iter()
            .flat_map(|it| &it.request_mappings);
        let mappings = mappings
            .filter(|it| it.container_name == container.name)
            .map(|it| {
                let entry = extended_entry(&it.container_name, &it.request_name);
                (it.resource_name.clone(), entry, it.request_name.as_str())
            });
        let uid = pod.uid();
        let (records, reports) = (self.0.claims.borrow(), self.0.reports.borrow());
        let mut all: BTreeMap<String, BTreeMap<String, ResourceHealth>> = BTreeMap::new();
        for (name, entry, request) in claims.chain(mappings) {
            for record in records.of(uid).filter(|it| it.pods[uid].contains(&entry)) {
                for device in record.devices_for(&BTreeSet::from_items([request])) {
                    let key = (device.pool.clone(), device.name.clone());
                    let instances = reports.0.iter().filter(|it| it.0.0 == record.driver);
                    let report = instances
                        .filter_map(|it| it.1.get(&key))
                        .max_by_key(|it| it.expires);
                    let path = || format!("{}/{}/{}", record.driver, key.0, key.1);
                    let id = device.cdi_devices.first().cloned().unwrap_or_else(path);
                    let health = ResourceHealth {
                        resource_id: id.clone(),
                        health: Some(report.map_or("Unknown", |it| it.health).to_owned()),
                        message: report.and_then(|it| it.message.clone()),
                    };
                    all.entry(name.clone()).or_default().insert(id, health);
                }
            }
        }
        let statuses = all.into_iter().map(|(name, devices)| ResourceStatus {
            name,
            resources: Some(devices.into_values().collect()),
        });
        statuses.collect()
    }
}
