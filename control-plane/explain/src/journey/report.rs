//! A journey as it is shown. Its JSON is the output of `pintle journey -o json`, and stays compatible.
//!
//! Fields that end in `_ms` count milliseconds from [`Journey::started`], unless they say otherwise.

use std::collections::BTreeMap;

use serde::Serialize;

/// The current rollout of a workload, step by step.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Journey {
    /// The workload.
    pub object: ObjectRef,
    /// Whether it has arrived.
    pub state: State,
    /// The time of the write that started the rollout, in RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started: Option<String>,
    /// If complete, the time of the last step. If in progress, the time of this report.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub elapsed_ms: Option<f64>,
    /// All steps in order; [`StepName::Completed`] only if pods run to completion.
    pub steps: Vec<Step>,
    /// What the nodes did, in the order in which they began it.
    pub phases: Vec<Phase>,
    /// Some of the rollout's pods: the unfinished ones, then the slowest.
    pub pods: Vec<PodJourney>,
    /// What has to happen next, unless the journey is complete.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<Next>,
    /// What a reader needs to know beside the steps.
    pub notes: Vec<String>,
}

/// The identity of an object.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
#[expect(missing_docs, reason = "the fields of Kubernetes' ObjectReference")]
pub struct ObjectRef {
    pub api_version: String,
    pub kind: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    pub name: String,
    pub uid: String,
}

/// The state of a whole journey.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum State {
    /// A step is still to come.
    InProgress,
    /// No step that can be observed is still to come.
    Complete,
    /// The workload has failed, has exceeded its progress deadline, or is being deleted.
    Failed,
}

/// The steps, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum StepName {
    /// The write is committed.
    Stored,
    /// A Deployment has a ReplicaSet with its template.
    ReplicaSet,
    /// The pods exist.
    Pods,
    /// They are assigned to nodes.
    Bound,
    /// Their containers have started.
    Running,
    /// Their Ready condition is true.
    Ready,
    /// The nodes have them in their Service maps.
    Reachable,
    /// They have succeeded.
    Completed,
}

impl StepName {
    /// The name in text.
    pub fn title(self) -> &'static str {
        match self {
            Self::Stored => "STORED",
            Self::ReplicaSet => "ReplicaSet",
            Self::Pods => "Pods",
            Self::Bound => "BOUND",
            Self::Running => "RUNNING",
            Self::Ready => "Ready",
            Self::Reachable => "REACHABLE",
            Self::Completed => "Completed",
        }
    }
}

/// The state of one step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum StepState {
    /// All pods have passed it.
    Done,
    /// Its owner has to act.
    Waiting,
    /// An earlier step has to happen first.
    Pending,
    /// The journey has failed here.
    Failed,
    /// It does not apply.
    Skipped,
    /// Whether it has happened cannot be told.
    Unknown,
}

/// One step, over all pods.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Step {
    /// Which step.
    pub name: StepName,
    /// How far it is.
    pub state: StepState,
    /// The component that acts.
    pub owner: String,
    /// What happened, what is in the way, or why it does not apply.
    pub cause: String,
    /// The pods that have passed it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub done: Option<usize>,
    /// The pods that have to, if that is known yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub total: Option<usize>,
    /// When the first pod passed it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_ms: Option<f64>,
    /// When the median pod did.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub median_ms: Option<f64>,
    /// When the last pod so far did.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_ms: Option<f64>,
    /// Why its state, or the time of some or all pods, is not known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unknown: Option<String>,
}

/// One phase of the nodes' work, over all pods.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Phase {
    /// Such as `volumes`, `network`, `pull` or `start`.
    pub name: String,
    /// How often it began: once per pod, or once per container.
    pub count: usize,
    /// How many of those have not ended.
    pub unfinished: usize,
    /// Failed attempts.
    pub failures: usize,
    /// Pulls that found the image on the node.
    pub cached: usize,
    /// When the first began.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_ms: Option<f64>,
    /// When the last ended, if all have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end_ms: Option<f64>,
    /// The median duration of those that have ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub median_ms: Option<f64>,
    /// The longest duration.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_ms: Option<f64>,
    /// The last failure of one that has not ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// One pod's own times.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PodJourney {
    /// The pod's name.
    pub name: String,
    /// Its node, once it is bound.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The step that it has not passed yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waiting_for: Option<StepName>,
    /// When it passed each step, as far as that is known.
    pub times: BTreeMap<StepName, f64>,
    /// What its node did.
    pub phases: Vec<PodPhase>,
}

/// One phase of one pod.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PodPhase {
    /// As [`Phase::name`].
    pub name: String,
    /// The container, unless the phase is of the whole pod.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container: Option<String>,
    /// When its first attempt began.
    pub start_ms: f64,
    /// When it succeeded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end_ms: Option<f64>,
}

/// The step that holds a journey up.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Next {
    /// Which step.
    pub step: StepName,
    /// The component that has to act, or `user`.
    pub owner: String,
    /// What it is doing, or what is in its way.
    pub cause: String,
}

impl Next {
    pub(super) fn new(step: StepName, owner: &str, cause: impl Into<String>) -> Self {
        Self {
            step,
            owner: owner.to_owned(),
            cause: cause.into(),
        }
    }
}
