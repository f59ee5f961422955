//! Enforces memory limits on a host without the memory controller.
//!
//! Watches the pod table, and samples the [anonymous memory](crate::host::anonymous) of each pod that has a limit. Kills
//! a container that is certainly over its limit, or records an Event if it may not. Reacts next: the pod's worker, for
//! which the container ends as `OOMKilled`.
//!
//! Each such pod has a thread, because a reading can wait for one of the pod's processes.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Container, Pod};
use pintle_kube_types::access::prelude::*;
use pintle_util::error::chain;
use pintle_view::resources::{self, NodeResources};
use pintle_view::{Announcement, EventSink, Rollback};
use tokio::sync::broadcast::error::RecvError;

use crate::cgroup::{CgroupTree, RecordedLimit};
use crate::eviction::threshold::Resource;
use crate::host::anonymous::Processes;
use crate::host::controllers;
use crate::pod::PodTable;
use crate::runtime::{ContainerStatus, Runtime};
use crate::sys::process::thread_cpu_time;

const MIN_INTERVAL: Duration = Duration::from_millis(5);
const MAX_INTERVAL: Duration = Duration::from_secs(1);
/// The longest interval for a pod whose samples are expensive.
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// How long after a start a pod is sampled more often, since programs allocate most of their memory then.
const STARTUP: Duration = Duration::from_secs(20);
/// The bytes that a container can fill in a microsecond.
const FILL_RATE: u64 = 4 << 10;
/// How often an Event repeats while a container stays over its limit.
const REPORT_INTERVAL: Duration = Duration::from_mins(5);

/// The watcher of all pods.
#[derive(Clone)]
pub(crate) struct MemoryLimits {
    pub(crate) runtime: Runtime,
    pub(crate) table: PodTable,
    pub(crate) events: EventSink,
    pub(crate) node: NodeResources,
    /// The setting `userspaceOOMKill`.
    pub(crate) may_kill: bool,
    pub(crate) rollback: Rollback,
}

/// What happens to a container that is over its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Kill,
    TurnedOff,
    /// The setting cannot be used until the upgrade is finalized.
    Unfinalized,
    /// An earlier release started the container.
    Adopted,
}

impl MemoryLimits {
    /// Runs until it is dropped, which also ends its threads.
    pub(crate) async fn run(self) {
        let (mut changes, mut starts) = (self.table.watch(), self.runtime.starts());
        let mut pods = HashMap::<String, (SyncSender<()>, JoinHandle<()>)>::new();
        loop {
            pods.retain(|_, (_, thread)| !thread.is_finished());
            let new = (self.table)
                .select(|it| !it.is_released && !pods.contains_key(it.uid()) && has_limit(&it.pod));
            for entry in new {
                let (uid, (wake, woken)) = (entry.uid().to_owned(), sync_channel(1));
                let sampler = Sampler {
                    limits: self.clone(),
                    uid: uid.clone(),
                    reported: HashMap::new(),
                };
                let thread = thread::Builder::new().name("memory-limit".to_owned());
                match thread.spawn(move || sampler.run(&woken)) {
                    Ok(thread) => drop(pods.insert(uid, (wake, thread))),
                    Err(error) => tracing::warn!(uid, %error, "failed to watch a pod's memory"),
                }
            }
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return },
                start = starts.recv() => match start {
                    Ok(uid) => if let Some((wake, _)) = pods.get(&uid) {
                        let _woken_already = wake.try_send(());
                    },
                    Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => return,
                },
            }
        }
    }

    fn verdict(&self, is_enforced: bool) -> Verdict {
        if !self.may_kill {
            Verdict::TurnedOff
        } else if !is_enforced {
            Verdict::Adopted
        } else if self.rollback.is_possible() {
            Verdict::Unfinalized
        } else {
            Verdict::Kill
        }
    }
}

fn has_limit(pod: &Pod) -> bool {
    let shared = pod.spec.as_ref().and_then(|it| it.resources.as_ref());
    pod.all_containers()
        .any(|it| resources::effective_limit(shared, it.resources.as_ref(), "memory").is_some())
}

/// The higher of the limit in a pod's spec and that of its cgroup, which differ during a resize and after a rollback.
fn higher(wanted: Option<u64>, recorded: Option<RecordedLimit>) -> Option<u64> {
    Some(wanted?.max(recorded.map_or(Some(0), |it| it.bytes)?))
}

/// The time to the next sample. `age` is the time since a container started, and `cost` the CPU time of the last sample.
fn interval(headroom: u64, age: Duration, cost: Duration) -> Duration {
    let filled = Duration::from_micros(headroom / FILL_RATE);
    let wanted = filled.max(MAX_INTERVAL.mul_f64(age.div_duration_f64(STARTUP)));
    let affordable = cost * if age < STARTUP { 10 } else { 100 };
    (wanted.clamp(MIN_INTERVAL, MAX_INTERVAL)).max(affordable.min(MAX_BACKOFF))
}

/// A running container.
struct Run {
    name: String,
    cgroup: PathBuf,
    /// With the swap that it may use.
    limit: Option<u64>,
    swap: u64,
    is_enforced: bool,
    processes: Processes,
}

/// A limit that is exceeded.
struct Excess {
    used: u64,
    limit: u64,
    is_of_pod: bool,
}

/// The watcher of one pod.
struct Sampler {
    limits: MemoryLimits,
    uid: String,
    /// The time of the last Event about each cgroup.
    reported: HashMap<PathBuf, Instant>,
}

impl Sampler {
    fn run(mut self, starts: &Receiver<()>) {
        let (uid, mut started) = (self.uid.clone(), Instant::now());
        while let Some(entry) = self.limits.table.get(&uid).filter(|it| !it.is_released) {
            let before = thread_cpu_time();
            let headroom = pintle_supervisor::contain_sync(&uid, || self.sample(&entry.pod));
            let cost = thread_cpu_time().saturating_sub(before);
            let headroom = headroom.ok().flatten().unwrap_or(u64::MAX);
            match starts.recv_timeout(interval(headroom, started.elapsed(), cost)) {
                Ok(()) => started = Instant::now(),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// Returns the bytes to the nearest limit, if a container runs.
    fn sample(&mut self, pod: &Pod) -> Option<u64> {
        let state = self.limits.runtime.sandbox(&self.uid)?;
        let (pod_cgroup, plan) = (
            state.sandbox?.cgroup,
            resources::plan(pod, &self.limits.node),
        );
        self.reported.retain(|_, at| at.elapsed() < REPORT_INTERVAL);
        let (mut runs, mut headroom) = (Vec::new(), u64::MAX);
        let running = state.containers.into_iter();
        for container in running.filter(|it| it.state == ContainerStatus::Running) {
            let cgroup = pod_cgroup.join(&container.id);
            if CgroupTree::is_oom_killed(&cgroup) {
                // It is exiting, unless the agent crashed before the signal.
                kill(&cgroup);
                continue;
            }
            // An ephemeral container has only the pod's limit.
            let spec = pod.all_containers().find(|it| it.name == container.name);
            let own = spec.map_or_default(|it| plan.container(it).cgroup);
            let (recorded, swap) = (
                CgroupTree::recorded_limit(&cgroup),
                own.swap_max.unwrap_or(0),
            );
            let run = Run {
                name: container.name,
                limit: higher(own.memory_max, recorded).map(|it| it.saturating_add(swap)),
                swap,
                is_enforced: recorded.is_some(),
                processes: Processes::of(&cgroup),
                cgroup,
            };
            if let Some(limit) = run.limit {
                headroom = headroom.min(limit.saturating_sub(run.processes.upper_bound()));
                if self.check(pod, &[&run], limit, false) {
                    continue;
                }
            }
            runs.push(run);
        }
        let limit = higher(
            plan.cgroup.memory_max,
            CgroupTree::recorded_limit(&pod_cgroup),
        );
        let limit = limit.map(|it| runs.iter().map(|it| it.swap).fold(it, u64::saturating_add));
        let own_limits = (runs.iter()).try_fold(0_u64, |sum, it| sum.checked_add(it.limit?));
        if let Some(limit) = limit.filter(|limit| own_limits.is_none_or(|sum| sum > *limit)) {
            let all: Vec<&Run> = runs.iter().collect();
            let bound = all.iter().map(|it| it.processes.upper_bound()).sum();
            headroom = headroom.min(limit.saturating_sub(bound));
            // No container is killed for the memory of one that is only reported.
            let enforced: Vec<&Run> = runs.iter().filter(|it| it.is_enforced).collect();
            if !self.check(pod, &enforced, limit, true) && enforced.len() < all.len() {
                self.check(pod, &all, limit, true);
            }
        }
        Some(headroom)
    }

    /// Kills or reports the largest of `runs` if together they are over `limit`. Returns whether it killed.
    fn check(&mut self, pod: &Pod, runs: &[&Run], limit: u64, is_of_pod: bool) -> bool {
        let mut all = Processes::default();
        for run in runs {
            all.add(&run.processes);
        }
        if all.upper_bound() <= limit {
            return false;
        }
        let verdict = self.limits.verdict(runs.iter().all(|it| it.is_enforced));
        let is_reported = runs.iter().any(|it| self.reported.contains_key(&it.cgroup));
        if verdict != Verdict::Kill && is_reported {
            return false;
        }
        let Some(used) = all.above(limit) else {
            return false;
        };
        let largest = match runs {
            [only] => Some(only),
            _ => runs.iter().max_by_key(|it| it.processes.above(0)),
        };
        let Some(run) = largest else { return false };
        if verdict == Verdict::Kill {
            kill(&run.cgroup);
        }
        self.reported.insert(run.cgroup.clone(), Instant::now());
        let excess = Excess {
            used,
            limit,
            is_of_pod,
        };
        (self.limits.events).pod(pod, announcement(pod, &run.name, &excess, verdict));
        verdict == Verdict::Kill
    }
}

fn kill(cgroup: &std::path::Path) {
    if let Err(error) = CgroupTree::oom_kill(cgroup) {
        let error = chain(&error);
        tracing::warn!(
            error,
            "failed to kill a container that is over its memory limit"
        );
    }
}

fn announcement(pod: &Pod, name: &str, excess: &Excess, verdict: Verdict) -> Announcement {
    let [used, limit] = [excess.used, excess.limit].map(|it| Resource::Memory.quantity(it));
    let fact = if excess.is_of_pod {
        format!(
            "Container {name} is the largest in a pod that uses at least {used} of memory, above the pod's limit of {limit}"
        )
    } else {
        format!("Container {name} uses at least {used} of memory, above its limit of {limit}")
    };
    let (reason, outcome) = match verdict {
        Verdict::Kill => ("OOMKilling", "The node killed it"),
        Verdict::TurnedOff => (
            "MemoryLimitExceeded",
            "It keeps running, because of userspaceOOMKill: false",
        ),
        Verdict::Unfinalized => (
            "MemoryLimitExceeded",
            "The node will kill it once the upgrade is finalized",
        ),
        Verdict::Adopted => (
            "MemoryLimitExceeded",
            "The node will enforce the limit from the container's next start",
        ),
    };
    let off = match verdict {
        Verdict::TurnedOff => "",
        _ => {
            ". To stop the node from killing containers, set userspaceOOMKill: false in its config file and restart Pintle"
        }
    };
    let remedy = controllers::remedy(&["memory"]);
    let is_in = |list: &[Container]| list.iter().any(|it| it.name == name);
    let list = match &pod.spec {
        Some(spec) if is_in(&spec.containers) => "containers",
        Some(spec) if spec.init_containers.as_deref().is_some_and(is_in) => "initContainers",
        _ => "ephemeralContainers",
    };
    Announcement {
        warning: true,
        reason,
        message: format!(
            "{fact}. {outcome}. The kernel has no memory controller on cgroup v2; {remedy}{off}"
        ),
        field_path: Some(format!("spec.{list}{{{name}}}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_sampled_often_only_while_it_is_young_near_its_limit_and_cheap() {
        let ms = Duration::from_millis;
        for (headroom, age, cost, expected) in [
            (0, 0, 0, 5),
            (32 << 20, 0, 0, 8),
            (8 << 30, 0, 0, 1000),
            (0, 10_000, 0, 500),
            (0, 3_600_000, 0, 1000),
            (0, 0, 30, 300),
            (0, 3_600_000, 30, 3000),
            (0, 3_600_000, 900, 30_000),
            (u64::MAX, 0, 0, 1000),
        ] {
            assert_eq!(interval(headroom, ms(age), ms(cost)).as_millis(), expected);
        }
    }

    #[test]
    fn during_a_resize_the_higher_limit_applies() {
        let recorded = |bytes| Some(RecordedLimit { bytes });
        assert_eq!(higher(Some(1), recorded(Some(2))), Some(2));
        assert_eq!(higher(Some(3), recorded(Some(2))), Some(3));
        assert_eq!(higher(Some(1), recorded(None)), None);
        assert_eq!(higher(None, recorded(Some(2))), None);
        assert_eq!(higher(Some(1), None), Some(1));
    }
}
