//! Dynamic resource allocation: `NodePrepareResources` and `NodeUnprepareResources` for a pod's ResourceClaims.
//!
//! A claim is in the checkpoint before its driver is first called, and leaves it only after the driver has unprepared
//! it. The calls for one claim and driver never overlap, and all others are independent.
//!
//! - `fetch`: reads a pod's claims from the API, and checks that the pod may use them.
//! - `records`: which pod uses which claim (pure).
//! - `drivers`: registration, and the removal of an absent driver's ResourceSlices.
//! - `client`: the gRPC calls.
//! - `health`: what drivers report of their devices.

mod client;
mod drivers;
mod fetch;
mod health;
mod records;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use k8s_openapi::api::core::v1::{Container, Pod, PodStatus};
use pintle_kube_types::access::is_terminal;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::device_claims;
use pintle_metrics::node::{DRA_CLAIMS, DRA_OPERATIONS};
use pintle_view::{ControlPlane, RequestError};
use pintle_volumes::sockets::client::CallError;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

pub use drivers::DraDrivers;
pub(super) use drivers::Endpoint;
pub(super) use health::Reports;
pub(super) use records::Records;

use super::{CheckpointError, Devices};
use crate::pod::machine::terminal_phase;
use client::Client;
use fetch::Wanted;
use records::{Record, State};

/// How long a pod waits for a driver or a terminating pod before it reports that.
const WAIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a pod's claims are not prepared, or not unprepared.
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    /// The pod's status does not name the claim of this entry yet.
    #[error("the ResourceClaim for {0:?} is not created yet")]
    NotCreated(String),
    /// The API did not return the named claim.
    #[error("failed to get ResourceClaim {0}")]
    Fetch(String, #[source] RequestError),
    /// The pod may not use the named claim, for this reason.
    #[error("ResourceClaim {0} {1}")]
    Refused(String, &'static str),
    /// A container names a request that the claim lacks.
    #[error("ResourceClaim {0} has no request {1:?}")]
    NoRequest(String, String),
    /// The named claim still has the device, although the API may have freed it.
    #[error("waiting for ResourceClaim {0} of a terminating pod to release device {1}")]
    NotReleased(String, String),
    /// The named driver has no socket.
    #[error("DRA driver {0} is not registered")]
    NoDriver(String),
    /// The named driver is unreachable, or its call failed.
    #[error("DRA driver {0}")]
    Call(String, #[source] CallError),
    /// A driver, a claim, and the driver's error for that claim.
    #[error("DRA driver {0} failed for ResourceClaim {1}: {2}")]
    Driver(String, String, String),
    /// The task of a call ended early.
    #[error(transparent)]
    Interrupted(#[from] tokio::task::JoinError),
    /// The records are not durable.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
}

/// Whether the pod has `resourceClaims`, or a claim for its extended resources.
pub(super) fn has_claims(pod: &Pod) -> bool {
    !device_claims::entries(pod).is_empty() || device_claims::extended(pod).is_some()
}

async fn timed(
    name: &str,
    operation: impl Future<Output = Result<(), ClaimError>>,
) -> Result<(), ClaimError> {
    let began = Instant::now();
    let result = Box::pin(operation).await;
    let histogram = DRA_OPERATIONS.with([name, &result.is_err().to_string()]);
    histogram.observe(began.elapsed().as_secs_f64());
    result
}

impl Devices {
    /// Prepares all claims of a pod, also those that no container names. Idempotent and cancel safe.
    pub async fn prepare_claims(
        &self,
        pod: &Pod,
        api: &dyn ControlPlane,
    ) -> Result<(), ClaimError> {
        if !has_claims(pod) {
            return Ok(());
        }
        let uid = pod.uid();
        let prepare = async {
            // A pod keeps its devices if the Node's labels change.
            let node = self.0.cluster.node();
            let is_new = !self.holds_claims(uid);
            let wanted = fetch::claims(pod, node.as_deref(), is_new, api).await?;
            let clients = self.retry_briefly(|| self.reserve(uid, &wanted)).await?;
            self.save().await?;
            let calls = clients.into_iter().map(|it| self.prepare_batch(uid, it));
            let results = join_all(calls).await;
            results.into_iter().collect::<Result<(), _>>()?;
            Ok(self.save().await?)
        };
        timed("PrepareResources", prepare).await
    }

    /// Retries at each change of the drivers or the records, for [`WAIT_TIMEOUT`].
    async fn retry_briefly<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, ClaimError>
    where
        F: Future<Output = Result<T, ClaimError>>,
    {
        let (mut endpoints, mut claims) = (self.0.endpoints.subscribe(), self.0.claims.subscribe());
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let error = match Box::pin(attempt()).await {
                Ok(result) => return Ok(result),
                Err(error) => error,
            };
            tokio::select! {
                _ = endpoints.changed() => {}
                _ = claims.changed() => {}
                () = tokio::time::sleep_until(deadline) => return Err(error),
            }
        }
    }

    /// Records nothing unless all drivers are reachable, so a pod whose driver never ran can be deleted.
    async fn reserve(&self, uid: &str, wanted: &[Wanted]) -> Result<Vec<Client>, ClaimError> {
        let mut clients = BTreeMap::new();
        for claim in wanted {
            let driver = &claim.record.driver;
            if !clients.contains_key(driver) {
                let client = self.connect_driver(driver).await?;
                clients.insert(driver.clone(), client);
            }
        }
        let mut result = Ok(clients.into_values().collect());
        self.0.claims.send_if_modified(|records| {
            if let Err(error) = records.reserve(uid, wanted) {
                result = Err(error);
            }
            result.is_ok()
        });
        self.count_claims();
        result
    }

    /// Locks a pod's records of one driver, always in the same order, and returns those in `state`.
    async fn lock(
        &self,
        uid: &str,
        driver: &str,
        state: State,
    ) -> (Vec<Record>, Vec<OwnedMutexGuard<()>>) {
        let select = || self.0.claims.borrow().batch(uid, driver, state);
        let mut guards = Vec::new();
        for record in select() {
            guards.push(record.call.lock_owned().await);
        }
        (select(), guards)
    }

    async fn prepare_batch(&self, uid: &str, client: Client) -> Result<(), ClaimError> {
        let (batch, guards) = self.lock(uid, &client.driver, State::Unconfirmed).await;
        if batch.is_empty() {
            return Ok(());
        }
        // The call outlives a cancelled start, or the driver might finish it after the call that undoes it.
        let devices = self.clone();
        let call = tokio::spawn(async move {
            let _guards = guards;
            let results = Box::pin(client.prepare(&batch)).await?;
            devices.apply(&batch, results, Records::set_prepared)
        });
        call.await?
    }

    /// Records every claim's success, and returns a failure if there is one.
    fn apply<T>(
        &self,
        batch: &[Record],
        results: Vec<Result<T, ClaimError>>,
        edit: impl Fn(&mut Records, &Record, T),
    ) -> Result<(), ClaimError> {
        let mut outcome = Ok(());
        self.0.claims.send_modify(|records| {
            for (record, result) in batch.iter().zip(results) {
                match result {
                    Ok(value) => edit(records, record, value),
                    Err(error) => outcome = Err(error),
                }
            }
        });
        outcome
    }

    /// Unprepares the claims of a pod whose sandbox is gone, except those that other pods use. Idempotent.
    pub async fn unprepare_claims(&self, uid: &str) -> Result<(), ClaimError> {
        if !self.holds_claims(uid) {
            return Ok(());
        }
        let unprepare = async {
            self.0.claims.send_modify(|records| records.leave(uid));
            let drivers = self.0.claims.borrow().drivers_of(uid);
            let calls = drivers.into_iter().map(|it| self.unprepare_batch(uid, it));
            let results = join_all(calls).await;
            self.count_claims();
            // If the write fails, the next agent unprepares them again.
            self.save_or_warn().await;
            results.into_iter().collect()
        };
        timed("UnprepareResources", unprepare).await
    }

    async fn unprepare_batch(&self, uid: &str, driver: String) -> Result<(), ClaimError> {
        let (batch, _guards) = self.lock(uid, &driver, State::Releasing).await;
        let client = self.retry_briefly(|| self.connect_driver(&driver)).await?;
        let results = Box::pin(client.unprepare(&batch)).await?;
        self.apply(&batch, results, |records, record, ()| {
            records.remove(record);
        })
    }

    /// The CDI devices of a container's `resources.claims` and extended resources.
    pub async fn claimed(
        &self,
        pod: &Pod,
        container: &Container,
        api: &dyn ControlPlane,
    ) -> Result<Vec<String>, ClaimError> {
        let uid = pod.uid();
        // Not so in a sandbox that a release without DRA created.
        let is_prepared = self.0.claims.borrow().is_prepared(uid);
        if !is_prepared && has_claims(pod) {
            Box::pin(self.prepare_claims(pod, api)).await?;
        }
        let records = self.0.claims.borrow();
        let devices = records.of(uid).flat_map(|it| it.devices_of(uid, container));
        Ok(devices.flat_map(|it| it.cdi_devices.clone()).collect())
    }

    /// Keeps a pod from turning terminal while it has claims: the controller would then deallocate them.
    pub fn defer_end(&self, pod: &Pod, status: &mut PodStatus, before: Option<&PodStatus>) {
        let uid = pod.uid();
        if is_terminal(status.phase.or_zero())
            && terminal_phase(pod).is_none()
            && self.holds_claims(uid)
        {
            let is_pending = before.and_then(|it| it.phase.as_deref()) == Some("Pending");
            status.phase = Some(if is_pending { "Pending" } else { "Running" }.to_owned());
        }
    }

    pub(super) fn holds_claims(&self, uid: &str) -> bool {
        self.0.claims.borrow().of(uid).next().is_some()
    }

    pub(super) fn count_claims(&self) {
        let records = self.0.claims.borrow();
        let counts = records.counts();
        DRA_CLAIMS.retain(|[driver]| counts.contains_key(driver.as_str()));
        for (driver, count) in counts {
            DRA_CLAIMS.with([driver]).set(count);
        }
    }
}
