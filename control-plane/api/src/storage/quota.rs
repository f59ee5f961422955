//! The store's quota: which writes this server still proposes when the objects fill it.
//!
//! The decision precedes the transaction, so replicas cannot diverge over it, and it holds for an external etcd too.
//! Past the quota, the writes that keep a cluster running share a reserve, each [`Class`] up to its own mark: one
//! that runs away stops before it can starve the next. Beyond its mark, a write needs one of the [`Shares`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use pintle_kube_types::status::{Reason, Status};
use pintle_util::store_quota::Warning;
use pintle_util::text::bytes;
use serde::{Deserialize, Serialize};

use super::hub::{Hub, Size, Usage};

mod class;
mod shares;
mod workloads;

use class::Class;
pub(super) use class::Write;
use shares::{Scale, Shares};

/// The quota, in the unit of a [`Report::level`].
const FULL: u64 = 1000;
/// Where the warning begins.
const WARNING: u64 = 800;

/// What the store may hold, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// Of [`Size::memory`].
    pub memory: u64,
    /// Of current values on disk; `None` for an external etcd, which has its own quota.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<u64>,
}

/// How full the store is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// Below the warning.
    #[default]
    Normal,
    /// At 80 % of the quota or more.
    NearlyFull,
    /// Growth is refused.
    Exceeded,
}

/// The use of the quota at one moment.
#[derive(Debug, Clone, Copy)]
pub struct Report {
    /// The quota.
    pub limits: Limits,
    /// The use of [`Limits::memory`].
    pub memory: u64,
    /// The use of [`Limits::disk`].
    pub disk: u64,
}

impl Report {
    fn levels(&self) -> (u64, u64) {
        let level = |used: u64, limit: u64| used.saturating_mul(FULL) / limit.max(1);
        let disk = self.limits.disk.map_or(0, |it| level(self.disk, it));
        (level(self.memory, self.limits.memory), disk)
    }

    /// Thousandths of the limit that is nearer.
    fn level(&self) -> u64 {
        let (memory, disk) = self.levels();
        memory.max(disk)
    }

    /// Whether the disk's limit is nearer than the memory's.
    pub fn is_disk_bound(&self) -> bool {
        let (memory, disk) = self.levels();
        disk > memory
    }

    /// How full the store is.
    pub fn stage(&self) -> Stage {
        match self.level() {
            FULL.. => Stage::Exceeded,
            WARNING.. => Stage::NearlyFull,
            _ => Stage::Normal,
        }
    }
}

impl std::fmt::Display for Report {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (used, limit) = (bytes(self.memory), bytes(self.limits.memory));
        write!(f, "{used} of {limit} in memory")?;
        match self.limits.disk {
            Some(limit) => write!(f, ", {} of {} on disk", bytes(self.disk), bytes(limit)),
            None => Ok(()),
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct State {
    limits: Option<Limits>,
    /// The size of the keys that were written through the etcd API.
    etcd_api: u64,
    /// The level at which the reserve begins. A store that was larger before it got its quota has a reserve too.
    baseline: u64,
}

impl State {
    fn report(&self, live: Size) -> Option<Report> {
        Some(Report {
            limits: self.limits?,
            memory: live.memory,
            disk: live.disk() + self.etcd_api,
        })
    }
}

/// Kept from when the store fills up until it is below the warning.
#[derive(Debug)]
struct Filled {
    shares: Arc<Shares>,
    /// Whether the store has been below its quota since.
    is_outdated: bool,
}

/// The quota of one server. Until it is [set](Self::set) nothing is refused, so that a server can always start.
#[derive(Debug)]
pub struct Quota {
    hub: Arc<Hub>,
    state: RwLock<State>,
    filled: Mutex<Option<Filled>>,
    rejections: AtomicU64,
}

impl Quota {
    pub(super) fn new(hub: Arc<Hub>) -> Self {
        Self {
            hub,
            state: RwLock::default(),
            filled: Mutex::default(),
            rejections: AtomicU64::new(0),
        }
    }

    /// Sets the limits, and the size of the keys that were written through the etcd API.
    pub fn set(&self, limits: Limits, etcd_api: u64) {
        let live = self.usage().live;
        let mut state = self.state.write();
        let is_new = state.limits.replace(limits) != Some(limits);
        // Those keys are measured after they were written, so they must not use up the reserve.
        let has_grown = std::mem::replace(&mut state.etcd_api, etcd_api) < etcd_api;
        let level = state.report(live).map_or(0, |it| it.level()).max(FULL);
        if is_new || has_grown || level < state.baseline {
            state.baseline = level;
        }
        let stage = state.report(live).map(|it| it.stage());
        drop(state);
        match stage.unwrap_or_default() {
            Stage::Normal => *self.filled.lock() = None,
            Stage::NearlyFull => {
                if let Some(filled) = &mut *self.filled.lock() {
                    filled.is_outdated = true;
                }
            }
            Stage::Exceeded => drop(self.shares()),
        }
    }

    /// The store must be full.
    fn shares(&self) -> Arc<Shares> {
        let mut filled = self.filled.lock();
        let outdated = filled.take_if(|it| it.is_outdated).map(|it| it.shares);
        let filled = filled.get_or_insert_with(|| Filled {
            shares: Arc::new(Shares::take(&self.hub, outdated.as_deref())),
            is_outdated: false,
        });
        filled.shares.clone()
    }

    fn scale(&self, report: &Report) -> Scale {
        match report.limits.disk.filter(|_| report.is_disk_bound()) {
            Some(limit) => Scale {
                limit,
                cost: Size::disk,
                etcd_api: self.state.read().etcd_api,
            },
            None => Scale {
                limit: report.limits.memory,
                cost: |size| size.memory,
                etcd_api: 0,
            },
        }
    }

    /// The use of [`Limits::memory`].
    pub fn memory(&self) -> u64 {
        self.usage().live.memory
    }

    /// The watch cache, which does the counting.
    pub fn hub(&self) -> &Hub {
        &self.hub
    }

    /// The cost of everything in the store.
    pub fn usage(&self) -> Usage {
        self.hub.usage()
    }

    /// `None` without a quota.
    pub fn report(&self) -> Option<Report> {
        let state = *self.state.read();
        state.report(self.usage().live)
    }

    /// `None` below 80 % of the quota.
    pub fn warning(&self) -> Option<Warning> {
        let report = self.report().filter(|it| it.stage() > Stage::Normal)?;
        Some(Warning {
            exceeded: report.stage() == Stage::Exceeded,
            usage: report.to_string(),
            largest: self.largest(&report),
        })
    }

    /// The number of writes that were refused.
    pub(crate) fn rejections(&self) -> u64 {
        self.rejections.load(Ordering::Relaxed)
    }

    /// Names the kind and the namespace that hold most of the nearer limit.
    pub fn largest(&self, report: &Report) -> String {
        let Scale { cost, etcd_api, .. } = self.scale(report);
        let Some(most) = self.hub.largest(cost).filter(|it| cost(it.size) > etcd_api) else {
            return format!("keys of the etcd API hold most ({})", bytes(etcd_api));
        };
        let share = most
            .namespace
            .map(|(name, size)| format!(", {} of that in namespace {name}", bytes(cost(size))));
        format!(
            "kind {} holds most ({} in {} {}{})",
            most.kind,
            bytes(cost(most.size)),
            most.size.objects,
            most.resource,
            share.unwrap_or_default()
        )
    }

    /// Refuses a write that the store has no capacity for.
    pub(super) fn admit(&self, write: &Write<'_>) -> Result<(), Status> {
        let state = *self.state.read();
        let report = state.report(self.usage().live);
        let Some(report) = report.filter(|it| it.stage() == Stage::Exceeded) else {
            return Ok(());
        };
        let class = write.class();
        let until = match class {
            Class::Growth => FULL,
            Class::Update => state.baseline + FULL / 8,
            Class::System => state.baseline + FULL * 3 / 16,
            Class::Established => state.baseline + FULL / 4,
            Class::Bounded => return Ok(()),
        };
        if report.level() < until {
            return Ok(());
        }
        let (shares, scale) = (self.shares(), self.scale(&report));
        let pools = shares.pools(&self.hub, scale);
        // The pools come on top of the reserve, and must not use it up.
        let drawn = pools.used().saturating_mul(FULL) / scale.limit.max(1);
        if (class != Class::Growth && report.level() < until + drawn)
            || shares.admit(&self.hub, &pools, write, class)
        {
            return Ok(());
        }
        self.rejections.fetch_add(1, Ordering::Relaxed);
        // As for a ResourceQuota. But agents and controllers must repeat the other writes, and drop them after a 403.
        let reason = match class {
            Class::Growth => Reason::Forbidden,
            _ => Reason::ServiceUnavailable,
        };
        let message = format!(
            "exceeded the store's quota: {report}; {}; delete objects, or raise storeQuota on the server that `pintle status` names",
            self.largest(&report)
        );
        Err(Status::new(reason, message))
    }
}
