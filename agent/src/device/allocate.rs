//! Allocates a pod's devices: `GetPreferredAllocation` and `Allocate` for each container and resource.
//!
//! A resource's grants enter the ledger together, after the last call and under the resource's lock.
//! So a failed or cancelled allocation leaves nothing to undo.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use pintle_kube_types::access::prelude::*;
use pintle_proto::deviceplugin::{
    AllocateRequest, ContainerAllocateRequest, ContainerPreferredAllocationRequest,
    PreferredAllocationRequest,
};
use pintle_util::sort::CollectTree as _;
use pintle_volumes::sockets::client::call_with_backoff;

use super::inventory::Link;
use super::ledger::{self, Grant, Picker, Request, Shortage};
use super::registration::Plugin;
use super::{CheckpointError, DeviceSet, Devices};

/// The first limit of a call. The kubelet has none.
const CALL_TIMEOUT: Duration = Duration::from_mins(2);
/// How long an allocation waits for a plugin or a terminating pod before it reports that.
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a pod has no devices.
#[derive(Debug, thiserror::Error)]
pub enum AllocateError {
    /// The pod fails, with the kubelet's message.
    #[error("Allocate failed due to {0}, which is unexpected")]
    Rejected(String),
    /// The resource has no plugin at the moment.
    #[error("waiting for the device plugin of {0} to register")]
    NoPlugin(String),
    /// Pods that are deleted or have ended still have the devices.
    #[error("waiting for terminating pods to release devices of {0}")]
    NotReleased(String),
    /// The plugin is slow or hangs. The next attempt waits longer.
    #[error("timed out waiting for the device plugin of {0}")]
    TimedOut(String),
    /// The allocation is not durable.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
}

/// What the calls for one resource start from.
struct Plan {
    plugin: Arc<Plugin>,
    healthy: DeviceSet,
    picker: Picker,
}

fn shortage(resource: &str, shortage: Shortage) -> AllocateError {
    let Shortage {
        requested,
        available,
    } = shortage;
    AllocateError::Rejected(format!(
        "requested number of devices unavailable for {resource}. Requested: {requested}, Available: {available}"
    ))
}

impl Devices {
    /// Gives the pod its devices durably, or checks those that it has. Idempotent and cancel safe.
    pub async fn allocate(&self, pod: &Pod) -> Result<(), AllocateError> {
        let uid = pod.uid();
        for (resource, requests) in ledger::requests(pod) {
            if self.0.inventory.borrow().get(&resource).is_none() {
                self.recall();
            }
            let (mut inventory, mut ledger) =
                (self.0.inventory.subscribe(), self.0.ledger.subscribe());
            let deadline = tokio::time::Instant::now() + WAIT_TIMEOUT;
            loop {
                match Box::pin(self.allocate_resource(uid, &resource, &requests)).await {
                    Ok(()) => break,
                    Err(error @ (AllocateError::Rejected(_) | AllocateError::TimedOut(_))) => {
                        return Err(error);
                    }
                    Err(error) => tokio::select! {
                        _ = inventory.changed() => {}
                        _ = ledger.changed() => {}
                        () = tokio::time::sleep_until(deadline) => return Err(error),
                    },
                }
            }
        }
        if self.holds(uid) {
            self.save().await?;
        }
        Ok(())
    }

    async fn allocate_resource(
        &self,
        uid: &str,
        resource: &str,
        requests: &[Request],
    ) -> Result<(), AllocateError> {
        let turn = self
            .0
            .inventory
            .borrow()
            .get(resource)
            .map(|it| it.turn.clone());
        // Its capacity was patched into the Node, or it is a cluster-level resource.
        let Some(turn) = turn else { return Ok(()) };
        let _turn = turn.lock().await;
        let Some(mut plan) = self.plan(uid, resource, requests)? else {
            return Ok(());
        };
        let mut grants = Vec::new();
        for request in requests {
            grants.push(plan.grant(resource, request).await?);
        }
        self.0.ledger.send_modify(|ledger| ledger.add(uid, grants));
        Ok(())
    }

    /// `None` if the pod has its devices.
    fn plan(
        &self,
        uid: &str,
        name: &str,
        requests: &[Request],
    ) -> Result<Option<Plan>, AllocateError> {
        let active = self
            .active_pods()
            .filter_map(|pod| pod.metadata.uid.clone());
        let active: BTreeSet<String> = active.collect_tree();
        let (inventory, ledger) = (self.0.inventory.borrow(), self.0.ledger.borrow());
        let grants = ledger.of(uid).iter().filter(|it| it.resource == name);
        let held: Vec<&String> = grants.flat_map(|it| it.devices.keys()).collect();
        let unhealthy = |why: &str| {
            AllocateError::Rejected(format!("{why}; cannot allocate unhealthy devices {name}"))
        };
        let (plugin, healthy) = match inventory.get(name).map(|it| (&it.link, &it.healthy)) {
            Some((Link::Connected(_, plugin), healthy)) if !healthy.is_empty() => (plugin, healthy),
            Some((Link::Connected(..), _)) => return Err(unhealthy("no healthy devices present")),
            Some((Link::Expired, _)) if held.is_empty() => {
                let why = format!("cannot allocate unregistered device {name}");
                return Err(AllocateError::Rejected(why));
            }
            // After a reboot the plugin's pod starts together with this one. The kubelet fails the pod.
            _ => return Err(AllocateError::NoPlugin(name.to_owned())),
        };
        if !held.iter().all(|id| healthy.contains_key(*id)) {
            return Err(unhealthy(
                "previously allocated devices are no longer healthy",
            ));
        }
        if !held.is_empty() {
            return Ok(None);
        }
        let picker = ledger.picker(name, healthy, |_| true);
        if picker.check(requests).is_err() {
            // The scheduler stops counting a pod before its sandbox is removed.
            let later = ledger.picker(name, healthy, |uid| active.contains(uid));
            later.check(requests).map_err(|it| shortage(name, it))?;
            return Err(AllocateError::NotReleased(name.to_owned()));
        }
        let (plugin, healthy) = (plugin.clone(), healthy.clone());
        Ok(Some(Plan {
            plugin,
            healthy,
            picker,
        }))
    }
}

impl Plan {
    async fn grant(&mut self, resource: &str, request: &Request) -> Result<Grant, AllocateError> {
        let preferred = self.preferred(resource, request).await?;
        let picked = self.picker.pick(request, &preferred);
        let picked = picked.map_err(|it| shortage(resource, it))?;
        let device_ids = picked.iter().cloned().collect();
        let container_requests = vec![ContainerAllocateRequest { device_ids }];
        let (mut client, message) = (
            self.plugin.client.clone(),
            AllocateRequest { container_requests },
        );
        let response = call_with_backoff(resource, message, CALL_TIMEOUT, |it| client.allocate(it));
        let response = response.await.map_err(|error| {
            if error.is_timeout() {
                return AllocateError::TimedOut(resource.to_owned());
            }
            AllocateError::Rejected(error.to_string())
        })?;
        let Some(response) = response.container_responses.into_iter().next() else {
            let why = "no containers return in allocation response";
            return Err(AllocateError::Rejected(why.to_owned()));
        };
        let devices = picked.into_iter().map(|id| {
            let nodes = self.healthy.get(&id).cloned().unwrap_or_default();
            (id, nodes)
        });
        Ok(Grant {
            container: request.container.clone(),
            resource: resource.to_owned(),
            devices: devices.collect_tree(),
            pre_start_required: self.plugin.options.pre_start_required,
            edits: response.into(),
        })
    }

    async fn preferred(
        &self,
        resource: &str,
        request: &Request,
    ) -> Result<Vec<String>, AllocateError> {
        let has_call = self.plugin.options.get_preferred_allocation_available;
        let offer = has_call.then(|| self.picker.offer(request)).flatten();
        let Some((available_device_ids, must_include_device_ids)) = offer else {
            return Ok(Vec::new());
        };
        let container_requests = vec![ContainerPreferredAllocationRequest {
            available_device_ids,
            must_include_device_ids,
            allocation_size: i32::try_from(request.count).unwrap_or(i32::MAX),
        }];
        let message = PreferredAllocationRequest { container_requests };
        let mut client = self.plugin.client.clone();
        let response = call_with_backoff(resource, message, CALL_TIMEOUT, |it| {
            client.get_preferred_allocation(it)
        })
        .await;
        let response = response.map_err(|error| {
            if error.is_timeout() {
                return AllocateError::TimedOut(resource.to_owned());
            }
            AllocateError::Rejected(format!(
                "device plugin GetPreferredAllocation rpc failed with err: {error}"
            ))
        })?;
        let first = response.container_responses.into_iter().next();
        Ok(first.unwrap_or_default().device_ids)
    }
}
