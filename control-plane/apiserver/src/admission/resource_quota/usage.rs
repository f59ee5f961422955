//! Counts a quota's usage from the watch cache, and decodes only the objects that have changed since the last count.

use std::collections::{BTreeSet, HashMap};
use std::slice::from_ref;
use std::sync::{Arc, Weak};
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;
use pintle_api::storage::hub::Entry;
use pintle_api::storage::lister::Lister;
use pintle_kube_types::lookup::at;
use pintle_kube_types::resource_list::{self, ResourceList};
use pintle_kube_types::{Object, Quantity, Status, quota};
use serde_json::Value;
use tokio::time::Instant;

use super::DEVICES;

/// A quota is recounted after this many charges, if its last count is older than [`REFRESH_INTERVAL`].
const REFRESH_CHARGES: u32 = 16;
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// What is kept of a quota is dropped after so long without a charge or a count.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// Objects that are decoded before other tasks get a turn.
const BATCH: usize = 64;

/// What this server has counted, by the quota's key.
pub(super) struct Usage {
    lister: Lister,
    state: Mutex<State>,
}

struct State {
    quotas: HashMap<String, Counted>,
    swept: Instant,
}

struct Counted {
    charges: u32,
    refreshed: Instant,
    touched: Instant,
    /// By API resource.
    tallies: HashMap<String, Tally>,
}

/// What each object of one resource consumes.
#[derive(Default)]
struct Tally {
    /// The spec of the quota that the rows are for.
    spec: Value,
    /// By the address of the cache's entry, which is another one for each revision.
    rows: HashMap<usize, Row>,
}

struct Row {
    /// Keeps the address from being reused.
    _entry: Weak<Entry>,
    /// In the order of [`quota::limits`].
    amounts: Box<[Quantity]>,
    /// When the amounts change without a write.
    expiry: Option<Timestamp>,
}

impl Usage {
    pub(super) fn new(lister: Lister) -> Self {
        let state = Mutex::new(State {
            quotas: HashMap::new(),
            swept: Instant::now(),
        });
        Self { lister, state }
    }

    fn with<T>(&self, quota: &Object, action: impl FnOnce(&mut Counted) -> T) -> T {
        let (mut state, now) = (self.state.lock(), Instant::now());
        if now - state.swept > IDLE_TIMEOUT {
            state.quotas.retain(|_, it| now - it.touched < IDLE_TIMEOUT);
            state.swept = now;
        }
        let counted = state.quotas.entry(quota.key()).or_insert_with(|| Counted {
            charges: 0,
            refreshed: now,
            touched: now,
            tallies: HashMap::new(),
        });
        counted.touched = now;
        action(counted)
    }

    /// Records a charge, and returns whether it should recount all of the quota's resources.
    pub(super) fn is_due(&self, quota: &Object) -> bool {
        self.with(quota, |counted| {
            counted.charges = counted.charges.saturating_add(1);
            let is_due = counted.charges >= REFRESH_CHARGES
                && counted.refreshed.elapsed() >= REFRESH_INTERVAL;
            if is_due {
                (counted.charges, counted.refreshed) = (0, Instant::now());
            }
            is_due
        })
    }

    /// The usage of those limits of a quota that `resources` consume.
    pub(super) async fn count(
        &self,
        quota: &Object,
        mut resources: BTreeSet<&str>,
        now: Timestamp,
    ) -> Result<ResourceList, Status> {
        let has_claims = quota::limits_extended(quota)
            && (resources.contains("pods") || resources.contains(quota::DEVICE_CLAIMS));
        if has_claims {
            resources.insert("pods");
        }
        let mut used = ResourceList::new();
        for resource in resources {
            let (plural, group) = resource.split_once('.').unwrap_or((resource, ""));
            let entries = self.lister.list(group, plural, quota.namespace());
            let tally = self.with(quota, |it| it.tallies.remove(resource));
            let mut tally = tally.unwrap_or_default();
            used.extend(tally.update(quota, resource, &entries, now).await?);
            self.with(quota, |it| it.tallies.insert(resource.to_owned(), tally));
        }
        if has_claims {
            resource_list::add(&mut used, &self.claimed(quota, now)?);
        }
        Ok(used)
    }

    /// The extended resources of ResourceClaims. A pod that has ended since the pods were counted counts twice, which is safe.
    fn claimed(&self, quota: &Object, now: Timestamp) -> Result<ResourceList, Status> {
        let (lister, namespace) = (&self.lister, quota.namespace());
        let claims = lister.list_decoded(DEVICES, "resourceclaims", namespace)?;
        let classes = lister.list_decoded(DEVICES, "deviceclasses", None)?;
        let mut owners = Vec::new();
        for name in claims.iter().filter_map(quota::extended_owner) {
            owners.extend(lister.get("", "pods", namespace, name)?);
        }
        Ok(quota::all_claimed(quota, &claims, &classes, &owners, now))
    }
}

impl Tally {
    /// Replaces the rows by those of `entries`, and returns their total.
    async fn update(
        &mut self,
        quota: &Object,
        resource: &str,
        entries: &[Arc<Entry>],
        now: Timestamp,
    ) -> Result<ResourceList, Status> {
        let mut total = quota::used(quota, resource, &[], now);
        if total.is_empty() {
            return Ok(total);
        }
        let mut known = std::mem::replace(&mut self.rows, HashMap::with_capacity(entries.len()));
        if self.spec != *at(quota, "/spec") {
            self.spec = at(quota, "/spec").clone();
            known.clear();
        }
        let mut decoded = 0;
        for entry in entries {
            let address = Arc::as_ptr(entry).addr();
            let row = known.remove(&address);
            let row = if let Some(row) = row.filter(|it| it.expiry.is_none_or(|end| now < end)) {
                row
            } else {
                decoded += 1;
                if decoded % BATCH == 0 {
                    tokio::task::yield_now().await;
                }
                Row::of(quota, resource, entry, now)?
            };
            for (sum, amount) in total.values_mut().zip(&row.amounts) {
                *sum = sum.add(amount);
            }
            self.rows.insert(address, row);
        }
        Ok(total)
    }
}

impl Row {
    fn of(
        quota: &Object,
        resource: &str,
        entry: &Arc<Entry>,
        now: Timestamp,
    ) -> Result<Self, Status> {
        // Usage does not depend on the data of a ConfigMap or Secret.
        let object = Object::from_slice(&entry.resident_json()).map_err(Status::internal_error)?;
        let used = quota::used(quota, resource, from_ref(&object), now);
        Ok(Self {
            _entry: Arc::downgrade(entry),
            amounts: used.into_values().collect(),
            expiry: quota::expiry(&object).filter(|end| now < *end),
        })
    }
}
