//! `pintle journey`: how far a workload has come from its write to the Service maps, and how long each
//! step took.
//!
//! ```text
//!   objects (list or watch) ──► Snapshot ──► Rollout ─┐
//!                                                     ├─► assemble ──► Journey ──► render
//!   journey.pintle.io (poll) ──► Records ─────────────┘
//! ```
//!
//! The objects say which steps have happened, on any Kubernetes. The server's records say when, and
//! whether the nodes have an endpoint in their maps. No time comes from an object: its timestamps count
//! whole seconds.

mod assemble;
mod follow;
mod item;
mod later;
mod origin;
mod phases;
mod pod;
mod record;
mod render;
mod report;
mod rollout;
mod snapshot;
#[cfg(test)]
mod tests;

use futures_util::future::join_all;
use pintle_rest::{Api, ApiError, Change, Target};

pub use self::follow::follow;
use self::record::Records;
pub use self::render::{render, render_progress};
pub use self::report::{
    Journey, Next, ObjectRef, Phase, PodJourney, PodPhase, State, Step, StepName, StepState,
};
use self::snapshot::Snapshot;

/// Why there is no journey to show.
#[derive(Clone, Debug, thiserror::Error)]
pub enum JourneyError {
    /// Objects of this kind have no pods.
    #[error("invalid kind {kind}: expected a pod, a workload, or a custom resource that owns them")]
    NotAWorkload {
        /// The kind.
        kind: String,
    },
    /// The object was deleted while it was followed.
    #[error("{target} was deleted")]
    Deleted {
        /// The object, as `kind/name`.
        target: String,
    },
    /// The object, its pods or what is between them could not be read.
    #[error(transparent)]
    Api(#[from] ApiError),
}

impl JourneyError {
    /// Whether another attempt may succeed.
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Api(
                ApiError::Unreachable { .. }
                    | ApiError::Status {
                        code: 429 | 500..,
                        ..
                    }
            )
        )
    }
}

/// The journey of an object as it is now.
pub async fn get(api: &dyn Api, target: &Target) -> Result<Journey, JourneyError> {
    let mut snapshot = Snapshot::start(api, target).await?;
    let sources = snapshot.sources();
    let lists = join_all(sources.iter().map(|(_, path)| api.list(path))).await;
    for ((source, _), list) in sources.iter().zip(lists) {
        snapshot.apply(*source, list.map(|list| Change::Reset(list.items)))?;
    }
    match report(api, &snapshot).await {
        // There is no second attempt, and the objects alone say which steps have happened.
        Err(JourneyError::Api(error @ ApiError::Status { .. })) => {
            Ok(assemble::assemble(&snapshot, &Records::unavailable(&error)))
        }
        result => result,
    }
}

/// The records are read after the objects, so that they cover every step that the objects show.
async fn report(api: &dyn Api, snapshot: &Snapshot) -> Result<Journey, JourneyError> {
    let records = Records::get(api, &snapshot.root.meta).await?;
    Ok(assemble::assemble(snapshot, &records))
}
