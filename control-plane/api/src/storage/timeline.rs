//! When each step of a workload, pod or EndpointSlice was committed, to the microsecond.
//!
//! The watch cache derives a revision's timeline from the previous revision's and keeps it in the entry. A timeline
//! therefore belongs to one UID, is freed with its object and is never stored. An entry that was loaded by a list
//! has none, and the times of its past steps are unknown.

mod clock;
mod endpoints;
mod pod;
mod workload;

use std::sync::Arc;

use serde::Deserialize;

pub(crate) use self::clock::{Arrival, CommitClock};
pub use self::endpoints::{ReadyEndpoints, Slice};
pub use self::pod::{Condition, PodSteps};
pub use self::workload::WorkloadSteps;
use super::hub::Entry;
use super::scan;
use super::value::Encoded;

/// The key prefix of pods.
pub const PODS: &str = "/registry/pods/";
/// The key prefix of EndpointSlices.
pub const ENDPOINT_SLICES: &str = "/registry/endpointslices.discovery.k8s.io/";
/// The key prefixes of the kinds that own pods.
pub const WORKLOADS: [&str; 7] = [
    "/registry/cronjobs.batch/",
    "/registry/daemonsets.apps/",
    "/registry/deployments.apps/",
    "/registry/jobs.batch/",
    "/registry/replicasets.apps/",
    "/registry/replicationcontrollers/",
    "/registry/statefulsets.apps/",
];

/// Whether and when something happened. The greatest of several steps says when all of them had happened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// At these microseconds since the Unix epoch.
    At(i64),
    /// At an unknown time.
    Unknown,
    /// Not yet.
    #[default]
    Pending,
}

impl Step {
    /// Keeps the time of the first commit for which `happened` holds.
    fn reach(&mut self, happened: bool, commit: Self) {
        if happened && *self == Self::Pending {
            *self = commit;
        }
    }
}

/// The steps of one object, up to one revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Timeline {
    /// Of a pod.
    Pod(PodSteps),
    /// Of a kind in [`WORKLOADS`].
    Workload(WorkloadSteps),
    /// Of an EndpointSlice.
    Endpoints(ReadyEndpoints),
}

impl Timeline {
    /// The timeline of a cached object; `None` if its kind has none.
    pub fn of(entry: &Entry) -> Option<Arc<Self>> {
        if let Some(recorded) = &entry.timeline {
            return Some(recorded.clone());
        }
        let found = match Kind::of(entry)? {
            Kind::Pod => Self::Pod(PodSteps::found(entry)?),
            Kind::Workload => Self::Workload(WorkloadSteps::found(entry)?),
            Kind::Endpoints => {
                Self::Endpoints(ReadyEndpoints::default().after(entry, Step::Unknown)?)
            }
        };
        Some(Arc::new(found))
    }

    /// The timeline after the commit that replaced `prev` with `entry`, or created it.
    pub(super) fn after(prev: Option<&Entry>, entry: &Entry, commit: Step) -> Option<Arc<Self>> {
        let kind = Kind::of(entry)?;
        let Some(prev) = prev else {
            return Some(Arc::new(match kind {
                Kind::Pod => Self::Pod(PodSteps::created(entry, commit)?),
                Kind::Workload => Self::Workload(WorkloadSteps::created(entry, commit)?),
                Kind::Endpoints => Self::Endpoints(ReadyEndpoints::default().after(entry, commit)?),
            }));
        };
        let before = Self::of(prev)?;
        let after = match &*before {
            Self::Pod(steps) => Self::Pod(steps.after(entry, commit)?),
            Self::Workload(steps) => Self::Workload(steps.after(prev, entry, commit)?),
            Self::Endpoints(ready) => Self::Endpoints(ready.after(entry, commit)?),
        };
        Some(if after == *before {
            before
        } else {
            Arc::new(after)
        })
    }
}

enum Kind {
    Pod,
    Workload,
    Endpoints,
}

impl Kind {
    fn of(entry: &Entry) -> Option<Self> {
        let under = |prefix: &str| entry.store_key().starts_with(prefix.as_bytes());
        if under(PODS) {
            Some(Self::Pod)
        } else if under(ENDPOINT_SLICES) {
            Some(Self::Endpoints)
        } else {
            WORKLOADS.into_iter().any(under).then_some(Self::Workload)
        }
    }
}

/// Decodes the few fields that `T` names, and skips the others without allocating.
pub fn project<'a, T: Deserialize<'a>>(value: &'a Encoded) -> Option<T> {
    let decoded = serde_json::from_str(value.text()?);
    let log = |error: &serde_json::Error| {
        let field = |pointer| scan::string(scan::pick(value.as_json(), &[pointer])?[0]?);
        let (namespace, name) = (field("/metadata/namespace"), field("/metadata/name"));
        tracing::warn!(?namespace, ?name, %error, "failed to decode a stored object");
    };
    decoded.inspect_err(log).ok()
}

/// Appends to a list that keeps only its newest `limit` items.
fn push_bounded<T>(items: &mut Vec<T>, item: T, limit: usize) {
    if items.len() >= limit {
        items.remove(0);
    }
    items.reserve_exact(1);
    items.push(item);
}

#[cfg(test)]
mod tests;
