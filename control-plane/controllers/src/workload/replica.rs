//! What the StatefulSet and DaemonSet controllers share: the state of a pod as their planners see it,
//! and how they report counts.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use pintle_client::{Client, Kind, PodView};
use pintle_kube_types::Status;
use pintle_kube_types::access::prelude::*;

use super::deployment::rolling;
use super::history;
use crate::runtime::pods;

/// Where a pod is in its life.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Unready,
    /// Ready for less than `minReadySeconds`.
    Ready,
    Available,
    /// Succeeded or failed, and not yet deleted.
    Finished,
    Terminating,
}

/// One pod of a workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Replica {
    pub(super) state: State,
    /// Whether it has the newest revision.
    pub(super) updated: bool,
}

impl Replica {
    pub(super) fn of(pod: &PodView, newest: &str, min_ready: i32, now: Timestamp) -> Self {
        let state = if pod.is_deleting() {
            State::Terminating
        } else if pod.has_ended() {
            State::Finished
        } else if pods::until_available(pod, min_ready, now) == Some(Duration::ZERO) {
            State::Available
        } else if pod.is_ready() {
            State::Ready
        } else {
            State::Unready
        };
        Self {
            state,
            updated: history::is_at(pod, newest),
        }
    }

    pub(super) fn is_active(self) -> bool {
        !matches!(self.state, State::Finished | State::Terminating)
    }

    pub(super) fn is_ready(self) -> bool {
        matches!(self.state, State::Ready | State::Available)
    }

    pub(super) fn is_available(self) -> bool {
        self.state == State::Available
    }
}

/// A count or a percentage of `total`.
pub(super) fn scaled(value: Option<&IntOrString>, total: i32, round_up: bool) -> usize {
    usize::try_from(rolling::scaled(value, total, round_up)).unwrap_or(0)
}

/// The number of items, as a status field.
pub(super) fn count(items: impl Iterator) -> i32 {
    i32::try_from(items.count()).unwrap_or(i32::MAX)
}

/// The API omits most counts that are zero.
pub(super) fn nonzero(count: i32) -> Option<i32> {
    (count != 0).then_some(count)
}

/// Writes a status. If the object has changed or is gone, that event brings another sync.
pub(super) async fn write_status<K: Kind>(client: &Client, object: &K) -> Result<(), Status> {
    match client.update_status(object).await {
        Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
pub(super) mod testing {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::{Replica, State};

    pub(in crate::workload) const OLD: Replica = Replica {
        state: State::Available,
        updated: false,
    };
    pub(in crate::workload) const STARTING: Replica = Replica {
        state: State::Unready,
        updated: true,
    };

    pub(in crate::workload) fn seeded() -> ProptestConfig {
        ProptestConfig {
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::with_cases(512)
        }
    }

    pub(in crate::workload) fn any_replica() -> impl Strategy<Value = Replica> {
        let others = [
            State::Unready,
            State::Ready,
            State::Finished,
            State::Terminating,
        ];
        (0..10_usize, any::<bool>()).prop_map(move |(index, updated)| Replica {
            state: others.get(index).copied().unwrap_or(State::Available),
            updated,
        })
    }

    /// Moves a pod one step on, as a healthy node would. False once it is gone.
    pub(in crate::workload) fn advance(replica: &mut Replica) -> bool {
        replica.state = match replica.state {
            State::Unready => State::Ready,
            State::Ready => State::Available,
            state => state,
        };
        replica.state != State::Terminating
    }
}
