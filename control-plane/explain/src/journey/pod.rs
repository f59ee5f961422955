//! One pod's progress: which steps it has passed and when, and what it is waiting for.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use pintle_kube_types::access::Meta as _;
use pintle_rest::Meta;
use serde::Deserialize;

use super::record::{Event, Record, Records, ServiceRecord, Time};
use super::snapshot::{Kind, Snapshot};
use super::{Next, StepName, counted, later};

pub(super) const SCHEDULER: &str = "scheduler";
pub(super) const NODE_AGENT: &str = "node agent";
pub(super) const CONTAINERS: &str = "containers";
const ENDPOINTS: &str = "EndpointSlice controller";

/// How long a new endpoint waits for a first node to report its maps. An older agent never does.
const REPORT_TIMEOUT: SignedDuration = SignedDuration::from_secs(30);
/// The most nodes that the server asks.
const SAMPLED_NODES: usize = 32;

/// The few fields of a pod that tell its progress. There may be thousands of pods.
#[derive(Deserialize)]
pub(super) struct Pod {
    #[serde(rename = "metadata")]
    pub(super) meta: Meta,
    #[serde(default)]
    spec: Spec,
    #[serde(default)]
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    node_name: String,
    scheduler_name: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    phase: String,
    reason: String,
    conditions: Vec<Condition>,
    init_container_statuses: Vec<Container>,
    container_statuses: Vec<Container>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Condition {
    r#type: String,
    status: String,
    reason: String,
    message: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Container {
    name: String,
    state: ContainerState,
}

#[derive(Default, Deserialize)]
struct ContainerState {
    waiting: Option<Detail>,
    terminated: Option<Detail>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Detail {
    reason: String,
    exit_code: i32,
}

impl Pod {
    pub(super) fn node(&self) -> Option<&str> {
        Some(self.spec.node_name.as_str()).filter(|name| !name.is_empty())
    }

    /// Whether it is not being deleted.
    pub(super) fn is_active(&self) -> bool {
        self.meta.deletion_timestamp.is_none()
    }

    pub(super) fn has_succeeded(&self) -> bool {
        self.status.phase == "Succeeded"
    }

    pub(super) fn is_finished(&self) -> bool {
        self.has_succeeded() || self.status.phase == "Failed"
    }

    pub(super) fn runs_to_completion(&self) -> bool {
        self.is_finished() || self.meta.controller().is_some_and(|it| it.kind == "Job")
    }

    /// Why it has failed, if it has.
    pub(super) fn failure(&self) -> Option<String> {
        (self.status.phase == "Failed").then(|| match self.container_trouble() {
            _ if !self.status.reason.is_empty() => self.status.reason.clone(),
            Some(trouble) => trouble,
            None => "the pod has failed".to_owned(),
        })
    }

    fn condition(&self, kind: &str) -> Option<&Condition> {
        self.status.conditions.iter().find(|it| it.r#type == kind)
    }

    fn is_ready(&self) -> bool {
        self.condition("Ready")
            .is_some_and(|it| it.status == "True")
    }

    fn has_run(&self) -> bool {
        let mut containers = self.status.container_statuses.iter();
        matches!(self.status.phase.as_str(), "Running" | "Succeeded")
            || (self.is_finished() && containers.any(|it| it.state.terminated.is_some()))
    }

    fn container_trouble(&self) -> Option<String> {
        let status = &self.status;
        let mut containers =
            (status.init_container_statuses.iter()).chain(&status.container_statuses);
        containers.find_map(|Container { name, state }| {
            if let Some(Detail { reason, .. }) = &state.waiting {
                let is_normal = matches!(&**reason, "" | "ContainerCreating" | "PodInitializing");
                return (!is_normal).then(|| format!("container {name}: {reason}"));
            }
            let code = state.terminated.as_ref()?.exit_code;
            (code != 0).then(|| format!("container {name} exited with code {code}"))
        })
    }
}

/// Where one pod stands at one step.
#[derive(Clone)]
pub(super) enum Mark {
    Passed(Time),
    /// It passed, or was created, before the journey's origin, so its time is not part of the journey.
    PassedEarlier,
    Waiting(Next),
    Pending,
    Skipped(&'static str),
    /// Whether it has passed is not known, for this reason.
    Undecided(String),
}

/// The Services that select pods.
pub(super) struct Services<'a> {
    selectors: Vec<(&'a Meta, &'a serde_json::Map<String, serde_json::Value>)>,
    unknown: Option<&'a str>,
}

impl<'a> Services<'a> {
    pub(super) fn of(snapshot: &'a Snapshot) -> Self {
        let selectors = (snapshot.items.values())
            .filter(|it| it.kind == Kind::Service && it.json["spec"]["type"] != "ExternalName")
            .filter_map(|it| Some((&it.meta, it.json["spec"]["selector"].as_object()?)))
            .filter(|(_, selector)| !selector.is_empty());
        Self {
            selectors: selectors.collect(),
            unknown: snapshot.services_unknown.as_deref(),
        }
    }

    fn named(&self, name: &str) -> Option<&'a Meta> {
        let mut services = self.selectors.iter().map(|(meta, _)| *meta);
        services.find(|meta| meta.name == name)
    }

    /// The names of those that select a pod with these labels, or why they are not known.
    pub(super) fn selecting<'l>(
        &self,
        namespace: &str,
        label: impl Fn(&str) -> Option<&'l str>,
    ) -> Result<Vec<&'a str>, &'a str> {
        if let Some(reason) = self.unknown {
            return Err(reason);
        }
        let selecting = self.selectors.iter().filter(|(service, selector)| {
            service.namespace == namespace
                && (selector.iter()).all(|(key, value)| label(key) == value.as_str())
        });
        Ok(selecting.map(|(meta, _)| meta.name.as_str()).collect())
    }
}

/// Why a step does not apply to a pod that Services select or not; `None` if it does apply.
pub(super) fn exemption(
    step: StepName,
    runs_to_completion: bool,
    selecting: &Result<Vec<&str>, &str>,
) -> Option<&'static str> {
    match step {
        StepName::Ready | StepName::Reachable if runs_to_completion => {
            Some("the pods run to completion")
        }
        StepName::Reachable if selecting.as_ref().is_ok_and(Vec::is_empty) => {
            Some("no Service selects the pods")
        }
        StepName::Completed if !runs_to_completion => Some("the pods keep running"),
        _ => None,
    }
}

/// The steps that each pod passes on its own.
pub(super) const POD_STEPS: [StepName; 6] = [
    StepName::Pods,
    StepName::Bound,
    StepName::Running,
    StepName::Ready,
    StepName::Reachable,
    StepName::Completed,
];

/// One pod's marks.
pub(super) struct Progress<'a> {
    pub(super) pod: &'a Pod,
    pub(super) record: Result<&'a Record, String>,
    /// Whether it was created before the journey's origin.
    pub(super) is_earlier: bool,
    /// Whether it was created after the rollout's end.
    pub(super) is_later: bool,
    pub(super) marks: BTreeMap<StepName, Mark>,
}

impl<'a> Progress<'a> {
    pub(super) fn new(
        pod: &'a Pod,
        runs_to_completion: bool,
        services: &Services<'_>,
        records: &'a Records,
        start: Option<Timestamp>,
    ) -> Self {
        let mut progress = Self {
            pod,
            record: records.of(&pod.meta),
            is_earlier: false,
            is_later: false,
            marks: BTreeMap::new(),
        };
        progress.is_earlier = start.is_some_and(|start| progress.was_created_before(start));
        let label = |key: &str| pod.meta.labels.get(key).map(String::as_str);
        let selecting = services.selecting(&pod.meta.namespace, label);
        let mut is_waiting = false;
        for step in POD_STEPS {
            let mark = match exemption(step, runs_to_completion, &selecting) {
                Some(reason) => Mark::Skipped(reason),
                None if is_waiting => Mark::Pending,
                None => match progress.mark(step, services, &selecting) {
                    Mark::Passed(_) if progress.is_earlier => Mark::PassedEarlier,
                    mark => mark,
                },
            };
            is_waiting |= matches!(mark, Mark::Waiting(_));
            progress.marks.insert(step, mark);
        }
        progress
    }

    /// Whether the rollout created it.
    pub(super) fn is_timed(&self) -> bool {
        !self.is_earlier && !self.is_later
    }

    pub(super) fn waiting(&self) -> Option<&Next> {
        self.marks.values().find_map(|mark| match mark {
            Mark::Waiting(next) => Some(next),
            _ => None,
        })
    }

    fn was_created_before(&self, start: Timestamp) -> bool {
        if let Ok(created) = self.time(|record| &record.created) {
            return created < start;
        }
        // A creationTimestamp is no time to show, but it can prove the order.
        let created = self.pod.meta.creation_timestamp;
        created.is_some_and(|second| start.duration_since(second) >= SignedDuration::from_secs(1))
    }

    fn time(&self, event: impl Fn(&Record) -> &Event) -> Time {
        event(self.record.clone()?).at()
    }

    fn mark(
        &self,
        step: StepName,
        services: &Services<'_>,
        selecting: &Result<Vec<&str>, &str>,
    ) -> Mark {
        let pod = self.pod;
        let waiting = |owner: &str, cause: Option<String>, otherwise: &str| {
            let cause = pod.failure().or(cause);
            Mark::Waiting(Next::new(
                step,
                owner,
                cause.as_deref().unwrap_or(otherwise),
            ))
        };
        let message = |kind: &str| {
            let Condition {
                reason, message, ..
            } = pod.condition(kind)?;
            let text = [message, reason].into_iter().find(|it| !it.is_empty());
            text.cloned()
        };
        match step {
            StepName::Stored | StepName::ReplicaSet | StepName::Pods => {
                Mark::Passed(self.time(|record| &record.created))
            }
            StepName::Bound if pod.node().is_some() => {
                Mark::Passed(self.time(|record| &record.bound))
            }
            StepName::Bound => {
                let scheduled = pod.condition("PodScheduled");
                let is_gated = scheduled.is_some_and(|it| it.reason == "SchedulingGated");
                let owner = match pod.spec.scheduler_name.as_str() {
                    _ if is_gated => "scheduling gate's owner".to_owned(),
                    "" | "default-scheduler" => SCHEDULER.to_owned(),
                    name => format!("{SCHEDULER} {name}"),
                };
                waiting(&owner, message("PodScheduled"), "not scheduled yet")
            }
            StepName::Running if pod.has_run() => Mark::Passed(self.running_time()),
            StepName::Running => {
                let cause = pod.container_trouble().or_else(|| self.node_activity());
                waiting(NODE_AGENT, cause, "the containers have not started yet")
            }
            StepName::Ready if pod.is_ready() => Mark::Passed(self.time(|record| &record.ready)),
            StepName::Ready => {
                let cause = pod.container_trouble().or_else(|| message("Ready"));
                waiting(CONTAINERS, cause, "the pod is not ready")
            }
            StepName::Reachable => self.reachable(services, selecting),
            StepName::Completed if pod.has_succeeded() => {
                Mark::Passed(self.time(|record| &record.finished))
            }
            StepName::Completed => waiting(CONTAINERS, pod.container_trouble(), "still running"),
        }
    }

    /// A short-lived pod may never be reported as Running. Its node knows when it started.
    fn running_time(&self) -> Time {
        let record = self.record.clone()?;
        if let Some(running) = &record.running {
            return running.at();
        }
        let starts = record.node.phases.iter().filter(|it| it.name == "start");
        let started = starts.filter_map(|it| it.end).max();
        started.ok_or_else(|| "the pod finished before it was reported as Running".to_owned())
    }

    fn node_activity(&self) -> Option<String> {
        let node = &self.record.as_ref().ok()?.node;
        let unfinished = node.phases.iter().filter(|it| it.end.is_none());
        match unfinished.max_by_key(|it| it.error.is_some()) {
            Some(phase) => Some(match &phase.error {
                Some(error) => format!("phase {}: {error}", phase.name),
                None => format!("in phase {}", phase.name),
            }),
            None => node.unknown.clone(),
        }
    }

    fn reachable(&self, services: &Services<'_>, selecting: &Result<Vec<&str>, &str>) -> Mark {
        let record = match &self.record {
            Ok(record) => record,
            Err(reason) => return Mark::Undecided(reason.clone()),
        };
        let names: Vec<&str> = match selecting {
            Ok(names) => names.clone(),
            Err(reason) if record.services.is_empty() => {
                return Mark::Undecided((*reason).to_owned());
            }
            Err(_) => record.services.iter().map(|it| it.name.as_str()).collect(),
        };
        let waiting = |owner, cause| Mark::Waiting(Next::new(StepName::Reachable, owner, cause));
        let (mut latest, mut undecided) = (Ok(Timestamp::MIN), None);
        for name in names {
            let Some(service) = record.services.iter().find(|it| it.name == name) else {
                return waiting(ENDPOINTS, format!("not yet an endpoint of Service {name}"));
            };
            let event = match &service.reachable {
                _ if service.headless => &service.endpoint,
                Some(event) => event,
                None => match unreached(service, record.observed) {
                    mark @ Mark::Waiting(_) => return mark,
                    mark => {
                        undecided = Some(mark);
                        continue;
                    }
                },
            };
            if let Some(reason) = later::endpoint(record, service, services.named(name)) {
                latest = Err(reason);
            }
            latest = latest.and_then(|latest: Timestamp| {
                let reason = "a server or agent has restarted since, or the address was reused";
                Ok(latest.max(event.time.ok_or_else(|| reason.to_owned())?))
            });
        }
        undecided.unwrap_or(Mark::Passed(latest))
    }
}

/// The mark of an endpoint that the server does not report as reachable.
fn unreached(service: &ServiceRecord, now: Option<Timestamp>) -> Mark {
    let ServiceRecord { name, nodes, .. } = service;
    let waiting = |owner: &str, cause: &str| {
        let cause = format!("Service {name}: {cause}");
        Mark::Waiting(Next::new(StepName::Reachable, owner, cause))
    };
    if nodes.pending > 0 {
        let nodes = counted(nodes.pending, "node");
        return waiting(NODE_AGENT, &format!("not yet in the maps of {nodes}"));
    }
    if nodes.skipped > 0 && nodes.unknown == 0 {
        // With internalTrafficPolicy Local, the one node that uses it may be outside the sample.
        if nodes.asked >= SAMPLED_NODES && nodes.total > nodes.asked {
            return Mark::Undecided(format!(
                "no node of the sample uses the endpoint of Service {name}"
            ));
        }
        return waiting(
            "user",
            "no node uses the endpoint; check targetPort and the traffic policy",
        );
    }
    let age = now.zip(service.endpoint.time);
    let is_new = age.is_some_and(|(now, added)| now.duration_since(added) < REPORT_TIMEOUT);
    if nodes.unknown > 0 && is_new {
        let nodes = counted(nodes.unknown, "node");
        return waiting(NODE_AGENT, &format!("no report yet from {nodes}"));
    }
    Mark::Undecided(format!("no node reported its maps for Service {name}"))
}
