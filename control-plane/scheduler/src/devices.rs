//! The device plugin: Kubernetes' DynamicResources, with the features that are on by default in v1.36.
//!
//! Watches ResourceClaims, ResourceSlices, DeviceTaintRules and DeviceClasses. Before a pod is bound, one write to each of its claims
//! stores the allocation, `reservedFor` and the finalizer. A claim for extended resources is created before that, and
//! named in the pod's status after it. The node reacts next, and the claim controller deallocates.
//!
//! ```text
//!  slices ─▶ inventory ─┐
//!  classes ─▶ demand ───┴▶ search ─▶ ledger ─▶ writes ─▶ API
//!  claims ──────┴──────────────────────┘
//! ```

use std::sync::Arc;
use std::time::Duration;

use foldhash::HashSet;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::resource::v1::{DeviceClass, DeviceTaintRule, ResourceClaim, ResourceSlice};
use pintle_client::{Client, EventRecorder, InformerEvent, InformerEvents};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::device_claims;
use pintle_util::backoff::Backoff;
use tokio::sync::Semaphore;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{sleep, timeout};

use crate::framework::{BoxFuture, Plugin, PluginState, PreBind, Rejection};
use crate::pod::PodInfo;
use cache::Cache;
pub(crate) use extended::extended_resources;
use ledger::{Write, WriteError};

mod amounts;
mod binding;
mod budget;
mod cache;
mod demand;
mod departures;
mod extended;
mod inventory;
mod ledger;
mod packing;
mod search;
mod solution;
mod survey;
#[cfg(test)]
mod tests;
mod writes;

/// Writes in flight: enough to fill the store's batches.
const SLOTS: usize = 256;
const BACKOFF: Backoff = Backoff::from_millis(20, 5000);
/// How long a driver may take to meet binding conditions: kube-scheduler's default `bindingTimeout`.
const BINDING_TIMEOUT: Duration = Duration::from_mins(10);

/// The result of a task.
enum Done {
    CaughtUp(Result<(), String>),
    Written(Write, Result<(), WriteError>),
    Refill,
}

pub(crate) struct Devices {
    client: Client,
    recorder: EventRecorder,
    cache: Cache,
    claims: InformerEvents<ResourceClaim>,
    slices: InformerEvents<ResourceSlice>,
    rules: InformerEvents<DeviceTaintRule>,
    classes: InformerEvents<DeviceClass>,
    tasks: JoinSet<Done>,
    slots: Arc<Semaphore>,
    /// An error until the claims' informer has all allocations of earlier leaders.
    caught_up: Result<(), String>,
    is_refilling: bool,
}

impl Devices {
    pub(crate) fn new(client: &Client) -> Self {
        Self {
            client: client.clone(),
            recorder: EventRecorder::new(client, crate::DEFAULT_NAME),
            cache: Cache::default(),
            claims: client.informer().subscribe(),
            slices: client.informer().subscribe(),
            rules: client.informer().subscribe(),
            classes: client.informer().subscribe(),
            tasks: JoinSet::new(),
            slots: Arc::new(Semaphore::new(SLOTS)),
            caught_up: Err("the scheduler is starting".to_owned()),
            is_refilling: false,
        }
    }

    fn finish(&mut self, done: Result<Done, JoinError>) {
        match done {
            Ok(Done::CaughtUp(result)) => {
                if let Err(error) = &result {
                    tracing::warn!(error, "pods with resource claims cannot be scheduled");
                    let client = self.client.clone();
                    self.tasks.spawn(async move {
                        sleep(Duration::from_secs(1)).await;
                        Done::CaughtUp(writes::catch_up(&client).await)
                    });
                }
                self.cache.ledger.helped |= result.is_ok();
                self.caught_up = result;
            }
            Ok(Done::Written(write, Err(error))) => self.cache.ledger.failed(&write, &error),
            Ok(Done::Written(_, Ok(()))) => {}
            Ok(Done::Refill) => {
                self.is_refilling = false;
                self.cache.ledger.helped |= self.cache.budgets.refill();
            }
            // The devices of a write stay held.
            Err(error) => tracing::error!(%error, "a write of a ResourceClaim panicked"),
        }
    }

    fn start_tasks(&mut self) {
        for write in self.cache.ledger.take_writes() {
            let (client, slots) = (self.client.clone(), Arc::clone(&self.slots));
            self.tasks.spawn(async move {
                if let Some(retries) = write.failures.checked_sub(1) {
                    sleep(BACKOFF.delay(retries)).await;
                }
                let _slot = slots.acquire().await;
                let result = Box::pin(writes::perform(&client, &write)).await;
                Done::Written(write, result)
            });
        }
        if !self.is_refilling && self.cache.budgets.need_refill() {
            self.is_refilling = true;
            self.tasks.spawn(async {
                sleep(budget::PERIOD).await;
                Done::Refill
            });
        }
    }
}

/// Calls `set` with the event's object and whether it exists.
fn apply<K>(cache: &mut Cache, event: InformerEvent<K>, set: fn(&mut Cache, &Arc<K>, bool)) {
    match event {
        InformerEvent::Added(new) | InformerEvent::Updated { new, .. } => set(cache, &new, true),
        InformerEvent::Deleted(old) => set(cache, &old, false),
        InformerEvent::Synced => {}
    }
}

impl Plugin for Devices {
    fn synced(&mut self) -> BoxFuture<'_, ()> {
        let client = self.client.clone();
        Box::pin(async move {
            client.informer::<ResourceSlice>().synced().await;
            client.informer::<DeviceTaintRule>().synced().await;
            client.informer::<DeviceClass>().synced().await;
            let result = writes::catch_up(&client).await;
            self.finish(Ok(Done::CaughtUp(result)));
        })
    }

    fn wait(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.start_tasks();
            if self.cache.ledger.helped {
                return;
            }
            tokio::select! {
                Some(it) = self.claims.next() => apply(&mut self.cache, it, Cache::set_claim),
                Some(it) = self.slices.next() => apply(&mut self.cache, it, Cache::set_slice),
                Some(it) = self.rules.next() => apply(&mut self.cache, it, Cache::set_rule),
                Some(it) = self.classes.next() => apply(&mut self.cache, it, Cache::set_class),
                Some(done) = self.tasks.join_next() => self.finish(done),
            }
        })
    }

    fn refresh(&mut self) -> bool {
        while let Some(done) = self.tasks.try_join_next() {
            self.finish(done);
        }
        // Events are coalesced by key, so only an empty queue gives a consistent view of the claims.
        while let Some(event) = self.claims.try_next() {
            apply(&mut self.cache, event, Cache::set_claim);
        }
        while let Some(event) = self.slices.try_next() {
            apply(&mut self.cache, event, Cache::set_slice);
        }
        while let Some(event) = self.rules.try_next() {
            apply(&mut self.cache, event, Cache::set_rule);
        }
        while let Some(event) = self.classes.try_next() {
            apply(&mut self.cache, event, Cache::set_class);
        }
        self.start_tasks();
        self.cache.refresh()
    }

    fn pre_filter(&self, pod: &PodInfo) -> Result<Option<PluginState>, String> {
        let Some(plan) = self.cache.plan(pod).transpose() else {
            return Ok(None);
        };
        self.caught_up.clone()?;
        Ok(Some(Box::new(plan?)))
    }

    fn take_resources(&mut self) -> Option<HashSet<String>> {
        self.cache.take_resources()
    }

    fn filter(&self, state: &PluginState, node: &Node) -> Option<Rejection> {
        self.cache.filter(state.downcast_ref()?, node).err()
    }

    fn filter_nominated(
        &self,
        state: &PluginState,
        node: &Node,
        nominated: &[Arc<PodInfo>],
    ) -> Option<Rejection> {
        let crowds_out = self
            .cache
            .crowds_out(state.downcast_ref()?, node, nominated);
        crowds_out.then(|| Rejection {
            reasons: vec!["node(s) keep their free devices for nominated pods".to_owned()],
            resolvable: true,
        })
    }

    fn set_foresight(&mut self, foresight: bool) {
        self.cache.foresight = foresight;
    }

    fn score(&self, state: &PluginState, node: &Node) -> Option<i64> {
        self.cache.score(state.downcast_ref()?, node)
    }

    fn reserve(&mut self, state: &PluginState, pod: &PodInfo, node: &Node) -> Result<(), String> {
        (state.downcast_ref()).map_or(Ok(()), |plan| self.cache.reserve(plan, pod, node))
    }

    fn unreserve(&mut self, pod: &PodInfo) {
        self.cache.ledger.unreserve(pod);
    }

    fn release(&mut self, pod: &PodInfo) -> bool {
        self.cache.ledger.release(pod)
    }

    fn pre_bind(&mut self, state: PluginState, pod: &PodInfo, node: &Node) -> Option<PreBind> {
        let needs = self.cache.needs(state.downcast_ref()?, node);
        let is_delayed = self.cache.has_binding_conditions(pod);
        if is_delayed {
            let node = node.name();
            let message = format!("waiting for binding conditions for device on node {node}");
            (self.recorder).record(
                pod.reference(),
                "Normal",
                "BindingConditionsPending",
                message,
            );
        }
        let reserved = self.cache.ledger.commit(pod);
        let (client, pod) = (self.client.clone(), Arc::clone(&pod.pod));
        Some(Box::pin(async move {
            let needs = needs?;
            if is_delayed {
                let outcome = timeout(BINDING_TIMEOUT, reserved).await;
                outcome.map_err(
                    |_elapsed| "timed out waiting for the binding conditions of devices",
                )??;
            } else {
                reserved.await?;
            }
            let claim = needs.extended.as_ref();
            if claim.is_some() || device_claims::extended(&pod).is_some() {
                Box::pin(writes::record_extended(&client, &pod, claim)).await?;
            }
            Ok(())
        }))
    }

    fn add_pod(&mut self, pod: &PodInfo, _: &str) {
        if pod.may_have_claims() {
            self.cache.arrive(pod);
        }
    }

    fn remove_pod(&mut self, pod: &PodInfo, node: &str) {
        if pod.may_have_claims() {
            self.cache.depart(pod, node);
        }
    }
}
