//! What others may know about the pods: `pintle status`, logs, exec.
//!
//! Changed by the workers only; read by the streams and the administration.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use parking_lot::{Mutex, RwLock};
use pintle_kube_types::access::prelude::*;
use pintle_proto::admin::PodSummary;
use pintle_util::sort::Order as _;
use tokio::sync::watch;

use crate::pod::journey::Journeys;
use crate::pod::machine::{ContainerFacts, Life, Machine, ProbeKind, Step, Teardown};

/// One container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerEntry {
    /// Its name.
    pub name: String,
    /// Id of its run, while it runs.
    pub running: Option<String>,
    /// Number of the newest run that has started, with its log.
    pub attempt: Option<u32>,
    /// Why it waits.
    pub waiting: Option<String>,
    /// It has a terminal.
    pub tty: bool,
}

impl ContainerEntry {
    /// The run that its status shows as `lastState`, whose log `kubectl logs --previous` reads.
    pub(crate) fn previous_attempt(&self) -> Option<u32> {
        match self.waiting {
            Some(_) => self.attempt,
            None => self.attempt?.checked_sub(1),
        }
    }
}

/// One pod.
#[derive(Clone, Debug, Default)]
pub struct PodEntry {
    /// For `pintle status`.
    pub summary: PodSummary,
    /// Its containers.
    pub containers: Vec<ContainerEntry>,
    /// Directory of its logs.
    pub log_dir: PathBuf,
    /// The results of its probes.
    pub probes: ProbeCounts,
    /// The object.
    pub pod: Arc<Pod>,
    /// A container runs or is being started.
    pub is_alive: bool,
    /// It is being stopped, or has ended.
    pub is_ending: bool,
    /// Its processes, writable layers and volumes are gone.
    pub is_released: bool,
}

impl PodEntry {
    /// The pod's UID.
    pub fn uid(&self) -> &str {
        self.pod.uid()
    }
}

/// All pods by uid. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct PodTable(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    pods: RwLock<BTreeMap<String, PodEntry>>,
    changes: watch::Sender<u64>,
    journeys: Journeys,
}

impl PodTable {
    /// Counts changes, for those who wait for one.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.0.changes.subscribe()
    }

    /// The times of the pods' first starts, including those of pods that have no worker yet.
    pub(crate) fn journeys(&self) -> &Journeys {
        &self.0.journeys
    }

    fn changed(&self) {
        self.0.changes.send_modify(|count| *count += 1);
    }

    /// One pod.
    pub fn get(&self, uid: &str) -> Option<PodEntry> {
        self.0.pods.read().get(uid).cloned()
    }

    /// The probe results of one pod.
    pub fn probes(&self, uid: &str) -> Option<ProbeCounts> {
        Some(self.0.pods.read().get(uid)?.probes.clone())
    }

    /// The pods that match.
    pub fn select(&self, matches: impl Fn(&PodEntry) -> bool) -> Vec<PodEntry> {
        let pods = self.0.pods.read();
        pods.values().filter(|it| matches(it)).cloned().collect()
    }

    /// The pod with this name, when its uid is not known.
    pub fn find(&self, namespace: &str, name: &str) -> Option<(String, PodEntry)> {
        self.0
            .pods
            .read()
            .iter()
            .find(|(_, entry)| entry.summary.namespace == namespace && entry.summary.name == name)
            .map(|(uid, entry)| (uid.clone(), entry.clone()))
    }

    /// All pods, by namespace and name.
    pub fn summaries(&self) -> Vec<PodSummary> {
        let mut list: Vec<PodSummary> = self
            .0
            .pods
            .read()
            .values()
            .map(|entry| entry.summary.clone())
            .collect();
        list.order_by(|one, other| {
            (&one.namespace, &one.name).cmp(&(&other.namespace, &other.name))
        });
        list
    }

    /// Replaces what is known of a finished pod by a copy, which has no spare capacity.
    pub(crate) fn reallocate(&self, key: &str, uid: &str) {
        let mut pods = self.0.pods.write();
        if let Some(entry) = pods.remove(uid) {
            let probes = ProbeCounts(Arc::new(Mutex::new(entry.probes.all())));
            pods.insert(
                uid.to_owned(),
                PodEntry {
                    probes,
                    ..entry.clone()
                },
            );
        }
        drop(pods);
        self.0.journeys.reallocate(key);
    }

    pub(crate) fn remove(&self, uid: &str) {
        self.0.pods.write().remove(uid);
        self.changed();
    }

    pub(crate) fn update(
        &self,
        uid: &str,
        machine: &Machine,
        status: &PodStatus,
        log_dir: PathBuf,
    ) {
        let pod = machine.pod();
        let statuses = status
            .init_container_statuses
            .iter()
            .flatten()
            .chain(status.container_statuses.iter().flatten())
            .chain(status.ephemeral_container_statuses.iter().flatten());
        let waiting = |name: &str| {
            statuses
                .clone()
                .find(|status| status.name == name)
                .and_then(|status| status.state.as_ref())
                .and_then(|state| state.waiting.as_ref())
                .and_then(|waiting| waiting.reason.clone())
        };
        let containers: Vec<ContainerEntry> = machine
            .containers()
            .map(|(spec, facts)| ContainerEntry {
                name: facts.name.clone(),
                running: facts.running().map(|running| running.id.clone()),
                attempt: match facts.life {
                    Life::Running(_) | Life::Exited { .. } => Some(facts.attempt),
                    Life::Waiting | Life::Creating => facts.attempt.checked_sub(1),
                },
                waiting: waiting(&facts.name),
                tty: spec.tty.unwrap_or(false),
            })
            .collect();
        let message = containers
            .iter()
            .find_map(|container| {
                let reason = container.waiting.as_ref()?;
                Some(format!("{}: {reason}", container.name))
            })
            .or_else(|| status.message.clone())
            .or_else(|| pending_restart(machine))
            .unwrap_or_default();
        let restarts = status
            .container_statuses
            .iter()
            .flatten()
            .map(|status| u32::try_from(status.restart_count).unwrap_or_default())
            .sum();
        let summary = PodSummary {
            namespace: pod.namespace().to_owned(),
            name: pod.name().to_owned(),
            phase: if pod.is_deleting() {
                "Terminating".to_owned()
            } else {
                status.phase.clone().unwrap_or_default()
            },
            ip: status.pod_ip.clone().unwrap_or_default(),
            shim_pid: u32::try_from(machine.facts().sandbox.shim_pid).unwrap_or_default(),
            restarts,
            message,
        };
        let entry = PodEntry {
            summary,
            containers,
            log_dir,
            probes: self.probes(uid).unwrap_or_default(),
            pod: pod.clone(),
            is_alive: machine
                .facts()
                .containers
                .iter()
                .any(ContainerFacts::is_alive),
            is_ending: machine.must_end(),
            is_released: machine.facts().teardown == Teardown::Done,
        };
        self.0.pods.write().insert(uid.to_owned(), entry);
        self.changed();
    }
}

/// Names a container that is between two runs. The API gives it no waiting reason, and its pod stays Running.
fn pending_restart(machine: &Machine) -> Option<String> {
    let facts = machine.facts();
    let mut containers = facts.containers.iter();
    let container = containers.find(|it| matches!(it.life, Life::Waiting))?;
    let cause = if facts.volumes == Step::Ready {
        "waiting to restart"
    } else {
        "waiting for the pod's volumes"
    };
    (!machine.must_end()).then(|| format!("{}: {cause}", container.name))
}

/// Container, probe type and result.
type Key = (String, &'static str, &'static str);

/// The attempts of one pod's probes. Cheap to clone; clones count together.
#[derive(Clone, Debug, Default)]
pub struct ProbeCounts(Arc<Mutex<BTreeMap<Key, u64>>>);

impl ProbeCounts {
    pub(crate) fn all(&self) -> BTreeMap<Key, u64> {
        self.0.lock().clone()
    }

    /// Counts an attempt; `healthy` is `None` if it could not be made.
    pub fn record(&self, container: &str, kind: ProbeKind, healthy: Option<bool>) {
        let result = match healthy {
            Some(true) => "successful",
            Some(false) => "failed",
            None => "unknown",
        };
        let key = (container.to_owned(), kind.title(), result);
        *self.0.lock().entry(key).or_default() += 1;
    }
}
