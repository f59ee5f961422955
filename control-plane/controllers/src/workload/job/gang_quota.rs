//! Creates the pods of a gang only if its ResourceQuotas allow all of them. Pending pods use up quota, so gangs that
//! each had some would wait for each other forever.
//!
//! Admission can change what a pod costs, so the cost is that of a pod that it has accepted. A gang without one
//! creates pods until it is refused, and the next sync deletes them.

use std::slice::from_ref;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{LimitRange, ResourceQuota};
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use pintle_client::{Client, Informer, ListParams, PodView, to_object};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::lookup::at;
use pintle_kube_types::resource_list::{self, ResourceList};
use pintle_kube_types::scheduling::{finished_members, gang_size, group_name};
use pintle_kube_types::{Object, Status, quota};
use pintle_reason as reason;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::finalizer;
use super::plan::Plan;
use crate::runtime::pod_control::BURST;
use crate::runtime::{objects, pods};

/// Pods by the key of their PodGroup.
const BY_GROUP: &str = "gang-quota-group";
/// A mutating webhook or policy may have lowered the cost.
const SAMPLE_TTL: Duration = Duration::from_mins(5);

/// A pod of the gang, as admitted.
pub(super) struct Sample {
    pod: Arc<PodView>,
    expires: Instant,
    /// The Job's generation and the revisions of the LimitRanges.
    inputs: (Option<i64>, Vec<u64>),
}

pub(super) enum Decision<'a> {
    /// The pods are to be created before the guard is dropped.
    Proceed(Option<MutexGuard<'a, ()>>),
    /// With the refusal, in admission's format.
    Wait(String),
}

pub(super) struct GangQuota {
    client: Client,
    quotas: Informer<ResourceQuota>,
    limits: Informer<LimitRange>,
    groups: Informer<PodGroup>,
    /// Keeps two gangs from counting on the same quota.
    creating: Mutex<()>,
}

impl GangQuota {
    pub(super) fn new(client: &Client) -> Self {
        Self {
            client: client.clone(),
            quotas: client.informer(),
            limits: client.informer(),
            groups: client.informer(),
            creating: Mutex::default(),
        }
    }

    /// If the gang cannot be completed, changes the plan to delete its pods. `own` are the Job's pods.
    pub(super) async fn check(
        &self,
        job: &Job,
        own: &[Arc<PodView>],
        plan: &mut Plan,
        sample: &mut Option<Sample>,
    ) -> Result<Decision<'_>, Status> {
        let namespace = job.namespace();
        if plan.create.is_empty() || self.quotas.list_namespace(namespace).is_empty() {
            return Ok(Decision::Proceed(None));
        }
        let active: Vec<_> = own
            .iter()
            .filter(|it| pods::is_active(it))
            .cloned()
            .collect();
        let Some(missing) = self.missing(job, &active, plan) else {
            return Ok(Decision::Proceed(None));
        };
        let limits = self.limits.list_namespace(namespace);
        let limits = limits.iter().map(|it| objects::revision(&it.metadata));
        let (inputs, now) = ((job.metadata.generation, limits.collect()), Instant::now());
        if let Some(pod) = active.first().cloned() {
            let expires = now + SAMPLE_TTL;
            *sample = Some(Sample {
                pod,
                expires,
                inputs,
            });
        } else {
            sample.take_if(|it| it.expires <= now || it.inputs != inputs);
        }
        let guard = self.creating.lock().await;
        let Some(sample) = sample else {
            return Ok(Decision::Proceed(Some(guard)));
        };
        let pod = Object::from_slice(&sample.pod.json()).map_err(Status::internal_error)?;
        let all = ListParams::default();
        let (quotas, _) = self
            .client
            .list::<ResourceQuota>(Some(namespace), &all)
            .await?;
        for quota in &quotas {
            let quota = to_object(quota)?;
            let cost = quota::used(&quota, "pods", from_ref(&pod), self.client.now());
            if let Some(refusal) = refusal(&quota, &cost, missing) {
                plan.create.clear();
                plan.delete.extend(active.into_iter().take(BURST));
                // Without the finalizer they do not count as failed.
                let tracked = plan.delete.iter().filter(|it| finalizer::is_set(it));
                plan.release.extend(tracked.cloned());
                return Ok(Decision::Wait(refusal));
            }
        }
        // A leader can stop between releasing a pod and deleting it. That pod would run, and never be counted.
        let released = active.into_iter().filter(|it| !finalizer::is_set(it));
        plan.delete.extend(released);
        Ok(Decision::Proceed(Some(guard)))
    }

    /// How many more pods the gang needs; `None` if it has one on a node, or this Job cannot complete it.
    fn missing(&self, job: &Job, active: &[Arc<PodView>], plan: &Plan) -> Option<usize> {
        let name = group_name(plan.create.first()?)?;
        let (size, members) = if let Some(size) = gang_size(job) {
            (size, active.to_vec())
        } else {
            let group = self.groups.get(&objects::sibling(&job.metadata, name))?;
            let cache = self.client.informer::<PodView>();
            cache.add_index(BY_GROUP, |pod| {
                Vec::from_iter(group_name(pod).map(|name| objects::sibling(&pod.metadata, name)))
            });
            let mut members = cache.by_index(BY_GROUP, &objects::sibling(&job.metadata, name));
            members.retain(|pod| pods::is_active(pod));
            (
                group.spec.scheduling_policy.gang.as_ref()?.min_count,
                members,
            )
        };
        let present = members.len() + finished_members(&plan.status);
        let missing = usize::try_from(size).ok()?.checked_sub(present)?;
        let is_bound = members.iter().any(|pod| pods::node_name(pod).is_some());
        (missing > 0 && !is_bound && plan.create.len() >= missing.min(BURST)).then_some(missing)
    }
}

/// Why `count` pods of this cost exceed a quota.
fn refusal(quota: &Object, cost: &ResourceList, count: usize) -> Option<String> {
    let used = resource_list::parse(at(quota, "/status/used"));
    let limits = quota::limits(quota, "pods");
    limits.iter().find_map(|(name, hard)| {
        let (cost, used) = (cost.get(name).filter(|it| !it.is_zero())?, used.get(name)?);
        // Doubles and adds, since `count` can be 2^31.
        let requested = (0..count.ilog2()).rev().fold(*cost, |sum, bit| {
            let twice = sum.add(&sum);
            if (count >> bit) & 1 == 1 {
                twice.add(cost)
            } else {
                twice
            }
        });
        let quota = quota.name().unwrap_or_default();
        (used.add(&requested) > *hard).then(|| {
            let [requested, used, hard] = [&requested, used, hard].map(|it| format!("{name}={it}"));
            reason::QUOTA_EXCEEDED.with([&quota, &requested, &used, &hard])
        })
    })
}
