//! `ResourceQuota`: charges a write to its namespace's quotas, in the transaction of the write itself.
//!
//! The transaction raises `status.used` on condition that each charged quota is unchanged, and that no
//! quota spec is newer than the watch cache. So no interleaving of writers or servers exceeds a quota, and
//! a failed write is never charged. The quota controller releases usage, but later: so a write that the status has no
//! room for is refused only after a recount.

mod turns;
mod usage;

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::slice::from_ref;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use pintle_api::admission::{Operation, Plugin, Review};
use pintle_api::clock::SharedClock;
use pintle_api::storage::key;
use pintle_api::storage::lister::Lister;
use pintle_api::storage::persist::Current;
use pintle_api::storage::value::Encoded;
use pintle_client::UserInfo;
use pintle_kube_types::access::containers_in;
use pintle_kube_types::lookup::{at, text};
use pintle_kube_types::resource_list::{self, ResourceList};
use pintle_kube_types::{Object, Quantity, Status, quota};
use pintle_macros::async_trait;
use pintle_reason as reason;
use pintle_store::{Compare, CompareOp, CompareTarget, Op, Revision};
use pintle_util::sort::Order as _;
use tokio::sync::Mutex;

use turns::Turns;
use usage::Usage;

const QUOTAS: &str = "resourcequotas";
const DEVICES: &str = "resource.k8s.io";

pub(crate) struct ResourceQuota {
    lister: Lister,
    clock: SharedClock,
    usage: Usage,
    /// By the hash of the namespace.
    stripes: [Stripe; 256],
    hasher: RandomState,
}

#[derive(Default)]
struct Stripe {
    /// Without it, all but one of a server's concurrent charges would be retried.
    lock: Arc<Mutex<()>>,
    /// See [`Turns::wait`].
    passed: AtomicU64,
}

#[async_trait]
impl Plugin for ResourceQuota {
    fn handles(&self, review: &Review<'_>) -> bool {
        let attributes = review.attributes;
        match (review.operation, attributes.target()) {
            _ if changes_quota(review) => turns::is_starving(review),
            (_, ("" | "events.k8s.io", "events", _)) => false,
            // A server cannot start without the `kubernetes` Service.
            (_, ("", "services", _)) if attributes.user.name == "system:apiserver" => false,
            // A claim's status holds the allocated size and the VolumeAttributesClasses in effect.
            (_, ("", "persistentvolumeclaims", Some("status")) | ("", "pods", Some("resize"))) => {
                true
            }
            (Operation::Create, _)
            | (Operation::Update, ("", "persistentvolumeclaims" | "pods" | "services", _)) => {
                attributes.resource.namespaced && matches!(attributes.action(), Ok(None))
            }
            _ => false,
        }
    }

    async fn validate(&self, review: &mut Review<'_>, new: Option<&Object>) -> Result<(), Status> {
        if let Some(quota) = review.old.filter(|_| changes_quota(review)) {
            // This attempt has read the quota already. The next one meets no charge.
            let turns = Turns::of(&self.lister, &quota.key());
            return turns.take(review).await.map(drop);
        }
        let Some(new) = new else { return Ok(()) };
        let namespace = new.namespace().unwrap_or_default();
        if review.dry_run {
            self.lister.catch_up().await?;
        }
        let (mut charged, mut revision) = self.charged(review, new)?;
        if !charged.is_empty() {
            let stripe = usize::from(self.hasher.hash_one(namespace).to_le_bytes()[0]);
            let stripe = &self.stripes[stripe];
            if review.lock.is_none() && !converts_by_webhook(review) {
                review.lock = Some(stripe.lock.clone().lock_owned().await);
            }
            for name in &charged {
                let turns = Turns::of(&self.lister, &format!("{namespace}/{name}"));
                turns.wait(review, &stripe.passed).await?;
            }
            let is_newer = |name: &String| {
                let spec = key::quota_spec(&format!("{namespace}/{name}"));
                let spec = self.lister.record(&spec);
                spec.is_ok_and(|it| it.is_some_and(|it| it.mod_revision > revision))
            };
            // A turn that began during the wait would fail the condition below.
            if charged.iter().any(is_newer) {
                (charged, revision) = self.charged(review, new)?;
            }
        }
        let specs = key::quota_spec(&format!("{namespace}/"));
        review.effects.compares.push(Compare {
            end: pintle_store::prefix_end(&specs),
            key: specs,
            target: CompareTarget::ModRevision(revision + 1),
            op: CompareOp::Less,
        });
        for name in &charged {
            if let Some(current) = self.lister.current("", QUOTAS, Some(namespace), name)? {
                self.charge(review, current, new).await?;
            }
        }
        Ok(())
    }
}

impl ResourceQuota {
    pub(crate) fn new(lister: Lister, clock: SharedClock) -> Self {
        Self {
            usage: Usage::new(lister.clone()),
            lister,
            clock,
            stripes: std::array::from_fn(|_| Stripe::default()),
            hasher: RandomState::new(),
        }
    }

    /// The names of the quotas that a write concerns, and the revision of the watch cache that has them.
    fn charged(
        &self,
        review: &Review<'_>,
        new: &Object,
    ) -> Result<(Vec<String>, Revision), Status> {
        let namespace = new.namespace().unwrap_or_default();
        let cached = self.lister.snapshot("", QUOTAS, Some(namespace));
        let mut names = Vec::new();
        for entry in cached.entries {
            let quota = entry.object_with_version()?;
            let demand = self.demand(review, &quota, new);
            if !demand.is_ok_and(|demand| demand.is_empty()) {
                names.extend(quota.name().map(str::to_owned));
            }
        }
        Ok((names, cached.revision))
    }

    /// The amounts by which a write increases the usage of a quota.
    fn demand(
        &self,
        review: &Review<'_>,
        quota: &Object,
        new: &Object,
    ) -> Result<ResourceList, Status> {
        let resource = review.attributes.resource.group_resource().to_string();
        let now = self.clock.now();
        let mut demand = quota::used(quota, &resource, from_ref(new), now);
        match review
            .old
            .filter(|old| quota::in_scope(quota, &resource, old))
        {
            Some(old) => {
                let before = quota::used(quota, &resource, from_ref(old), now);
                for (amount, before) in demand.values_mut().zip(before.values()) {
                    *amount = amount.sub(before);
                }
            }
            None if resource == "pods" && quota::in_scope(quota, &resource, new) => {
                let missing: Vec<_> = demand
                    .keys()
                    .filter_map(|name| unspecified(name, new))
                    .collect();
                if !missing.is_empty() {
                    let name = quota.name().unwrap_or_default();
                    let why = reason::QUOTA_UNSPECIFIED.with([&name, &missing.join("; ")]);
                    return Err(review.refuse(new, &why));
                }
            }
            None => {}
        }
        if resource == quota::DEVICE_CLAIMS && quota::limits_extended(quota) {
            let owner = quota::extended_owner(new);
            let owner = owner.map(|name| self.lister.get("", "pods", new.namespace(), name));
            // kube-scheduler generates the claim's name, and records it in the pod afterwards.
            let is_scheduler = review.attributes.user.name == UserInfo::scheduler().name;
            let payer = (owner.transpose()?.flatten())
                .filter(|pod| is_scheduler || quota::is_paid_by(new, pod));
            let classes = self.lister.list_decoded(DEVICES, "deviceclasses", None)?;
            demand.extend(quota::claimed(quota, new, &classes, payer.as_ref(), now));
        }
        demand.retain(|_, amount| *amount > Quantity::ZERO);
        Ok(demand)
    }

    /// The usage that a write of `demand` adds to: that of the status, or a new count.
    async fn used(
        &self,
        review: &Review<'_>,
        (quota, revision): (&Object, Revision),
        demand: &ResourceList,
        hard: &ResourceList,
    ) -> Result<ResourceList, Status> {
        let mut used = resource_list::parse(at(quota, "/status/used"));
        let resource = review.attributes.resource.group_resource().to_string();
        let mut resources = BTreeSet::new();
        let fits = |(name, amount): (&String, &Quantity)| {
            used.get(name)
                .is_some_and(|it| it.add(amount) <= hard[name])
        };
        // The status may lack a first count, or include objects that are gone.
        if !demand.iter().all(fits) {
            resources.insert(resource.as_str());
        }
        // The controller's recount conflicts with every charge, so under steady churn it never completes.
        if !review.dry_run && self.usage.is_due(quota) {
            let registry = review.context.registry();
            let is_stored_here = |name: &&str| {
                let (plural, group) = name.split_once('.').unwrap_or((name, ""));
                let mut served = registry.resources();
                served.any(|it| it.group == group && it.plural == plural)
            };
            let counted = hard.keys().filter(|name| used.contains_key(*name));
            let counted = counted.filter_map(|name| quota::consumer(name));
            resources.extend(counted.filter(is_stored_here));
        }
        if !resources.is_empty() {
            // The cache then has every object that the status has been charged for.
            let storage = review.context.storage();
            let latest = revision.max(storage.store().revision());
            storage.wait_for(latest).await?;
            used.extend(self.usage.count(quota, resources, self.clock.now()).await?);
        }
        Ok(used)
    }

    async fn charge(
        &self,
        review: &mut Review<'_>,
        current: Current,
        new: &Object,
    ) -> Result<(), Status> {
        let mut quota = current.object()?;
        let demand = self.demand(review, &quota, new)?;
        let hard = resource_list::parse(at(&quota, "/spec/hard"));
        let stored = (&quota, current.revision);
        let used = self.used(review, stored, &demand, &hard).await?;
        let mut total = used.clone();
        resource_list::add(&mut total, &demand);
        let exceeded: Vec<_> = demand
            .keys()
            .filter(|name| total[*name] > hard[*name])
            .collect();
        if !exceeded.is_empty() {
            let [requested, used, limited] = [&demand, &used, &hard].map(|list| {
                let pairs = exceeded
                    .iter()
                    .map(|name| format!("{name}={}", list[*name]));
                pairs.collect::<Vec<_>>().join(",")
            });
            let name = quota.name().unwrap_or_default();
            let why = reason::QUOTA_EXCEEDED.with([&name, &requested, &used, &limited]);
            return Err(review.refuse(new, &why));
        }
        quota.set_path(&["status", "used"], resource_list::to_value(&total));
        let effects = &mut review.effects;
        effects
            .compares
            .push(Compare::mod_revision(current.key.clone(), current.revision));
        effects.ops.push(Op::Put {
            key: current.key,
            value: Encoded::encode(&quota).stored(),
            lease: 0,
        });
        Ok(())
    }
}

/// Whether the write updates or deletes a quota, and so races with its charges.
fn changes_quota(review: &Review<'_>) -> bool {
    review.old.is_some() && matches!(review.attributes.target(), ("", QUOTAS, _))
}

/// Whether the write may call a conversion webhook, which must not hold up the namespace's other writes. Without
/// the lock, a conflicting charge is retried.
fn converts_by_webhook(review: &Review<'_>) -> bool {
    let resource = &review.attributes.resource;
    let evolution = resource.evolution();
    evolution.is_some_and(|it| it.moved_schema(&resource.api_version()).is_some())
}

/// A quota on CPU or memory requires every container to state it, unless the pod as a whole does.
fn unspecified(name: &str, pod: &Object) -> Option<String> {
    let (field, resource) = name.split_once('.').unwrap_or(("requests", name));
    let spec = at(pod, "/spec");
    let has_pod_level = |field: &str| !resource_list::pod_level(spec, field).is_empty();
    if !matches!(resource, "cpu" | "memory") || has_pod_level("requests") || has_pod_level("limits")
    {
        return None;
    }
    let mut containers: Vec<_> = containers_in(spec)
        .filter(|container| container["resources"][field][resource].is_null())
        .map(|container| text(&container["name"]))
        .collect();
    containers.order();
    (!containers.is_empty()).then(|| format!("{name} for: {}", containers.join(",")))
}
