//! What the API server has recorded about an object and its descendants: the Journeys of
//! `journey.pintle.io`, as far as they are needed here. All times are on that server's clock.

use std::collections::HashMap;

use jiff::Timestamp;
use serde::Deserialize;

use pintle_rest::{Api, ApiError, Meta, Resource};

const JOURNEYS: Resource =
    Resource::new("journey.pintle.io", "v1alpha1", "journeys", "Journey", true);

/// Why an event has no time although its object has a record.
pub(super) const NOT_RECORDED: &str =
    "it happened before this API server started, or while the server was catching up";

/// A time, or why it is not known.
pub(super) type Time = Result<Timestamp, String>;

/// The records by UID, or why there are none.
pub(super) struct Records(Result<HashMap<String, Record>, String>);

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Record {
    object: Identity,
    pub(super) observed: Option<Timestamp>,
    pub(super) created: Event,
    /// The last writes of a workload's spec, oldest first.
    pub(super) generations: Vec<Generation>,
    pub(super) bound: Event,
    pub(super) running: Option<Event>,
    pub(super) ready: Event,
    /// The last changes of readiness after `ready`.
    pub(super) readiness: Vec<Event>,
    pub(super) finished: Event,
    pub(super) node: NodeRecord,
    /// The Services of which the pod is a ready endpoint.
    pub(super) services: Vec<ServiceRecord>,
}

#[derive(Default, Deserialize)]
struct Identity {
    uid: String,
}

#[derive(Default, Deserialize)]
pub(super) struct Event {
    pub(super) time: Option<Timestamp>,
    pub(super) manager: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct Generation {
    #[serde(rename = "generation")]
    pub(super) number: i64,
    pub(super) time: Timestamp,
    pub(super) manager: Option<String>,
    /// The fields of the spec that differ from the generation before.
    #[serde(default)]
    pub(super) changed: Vec<String>,
    pub(super) replicas: Option<i64>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct NodeRecord {
    pub(super) clock_error_micros: u64,
    pub(super) unknown: Option<String>,
    pub(super) received: Option<Event>,
    pub(super) phases: Vec<NodePhase>,
}

#[derive(Deserialize)]
pub(super) struct NodePhase {
    pub(super) name: String,
    pub(super) container: Option<String>,
    pub(super) cached: Option<bool>,
    pub(super) start: Timestamp,
    pub(super) end: Option<Timestamp>,
    #[serde(default)]
    pub(super) failures: usize,
    pub(super) error: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ServiceRecord {
    pub(super) name: String,
    pub(super) endpoint: Event,
    pub(super) reachable: Option<Event>,
    pub(super) nodes: NodeCounts,
    pub(super) headless: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct NodeCounts {
    pub(super) total: usize,
    pub(super) asked: usize,
    pub(super) programmed: usize,
    pub(super) pending: usize,
    pub(super) skipped: usize,
    pub(super) unknown: usize,
}

impl Event {
    pub(super) fn at(&self) -> Time {
        self.time.ok_or_else(|| NOT_RECORDED.to_owned())
    }
}

impl Records {
    /// Gets the records of an object and of everything that it controls. A server that refuses them is
    /// not an error, unless another attempt may succeed: the times are then unknown.
    pub(super) async fn get(api: &dyn Api, root: &Meta) -> Result<Self, ApiError> {
        #[derive(Deserialize)]
        struct List {
            items: Vec<Record>,
        }
        let path = JOURNEYS.collection(&root.namespace);
        let path = path.field("root", &root.uid);
        Ok(Self(match api.json::<List>(&path).await {
            Ok(List { items }) => {
                let by_uid = items.into_iter().map(|it| (it.object.uid.clone(), it));
                Ok(by_uid.collect())
            }
            Err(error) if error.is_not_found() => {
                Err("the server records no journeys: it is an older Pintle, or not Pintle".into())
            }
            Err(
                error @ ApiError::Status {
                    code: 429 | 500.., ..
                },
            ) => return Err(error),
            Err(error @ (ApiError::Status { .. } | ApiError::Decode { .. })) => {
                Err(error.to_string())
            }
            Err(error) => return Err(error),
        }))
    }

    /// No records, because of this error.
    pub(super) fn unavailable(error: &ApiError) -> Self {
        Self(Err(error.to_string()))
    }

    /// The record of the object with this UID, or why there is none.
    pub(super) fn of(&self, uid: &str) -> Result<&Record, String> {
        let record = self.0.as_ref().map_err(String::clone)?.get(uid);
        record.ok_or_else(|| "the API server has no record of the object".to_owned())
    }

    /// When the server answered.
    pub(super) fn observed(&self) -> Option<Timestamp> {
        self.0.as_ref().ok()?.values().find_map(|it| it.observed)
    }
}

/// The milliseconds from one time to another, to the microsecond.
pub(super) fn millis(from: Timestamp, to: Timestamp) -> f64 {
    (to.duration_since(from).as_secs_f64() * 1e6).round() / 1e3
}
