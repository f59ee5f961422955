//! Writes a pod's allocated resources to its cgroups, in an order in which the containers' limits never add up to
//! more than the pod's: the pod grows first and shrinks last, and containers shrink before others grow.

use pintle_util::error::chain;
use pintle_util::sort::Order as _;
use pintle_view::resources;

use super::Worker;
use crate::pod::machine::Event;
use crate::pod::seams::{Cgroup, Sandboxes};
use crate::runtime::{ContainerStatus, Resources, RuntimeError};

/// Why the cgroups are not up to date.
#[derive(Debug, thiserror::Error)]
enum ResizeError {
    /// The kernel would kill the container.
    #[error("cannot decrease memory limits: {0}")]
    BelowUsage(String),
    #[error("failed to update the cgroup of {owner}")]
    Cgroup { owner: String, source: RuntimeError },
}

/// A cgroup and its new limits.
struct Target {
    /// `pod`, or `container "NAME"`.
    owner: String,
    /// The id of the container's run.
    run: Option<String>,
    resources: Resources,
}

impl Worker {
    /// The pod's cgroup, and those of its running containers.
    fn targets(&self) -> (Target, Vec<Target>) {
        let plan = resources::plan(self.machine.pod(), &self.handles.settings.resources);
        let containers = self.machine.containers().filter_map(|(spec, facts)| {
            let (run, own) = (facts.running()?.id.clone(), plan.container(spec));
            Some(Target {
                owner: format!("container {:?}", spec.name),
                run: Some(run),
                resources: own.cgroup,
            })
        });
        let containers = containers.collect();
        let pod = Target {
            owner: "pod".to_owned(),
            run: None,
            resources: plan.cgroup,
        };
        (pod, containers)
    }

    /// Gives an adopted pod the values that this release and the node's current settings call for. A resize in progress
    /// writes them itself.
    pub(super) async fn correct_limits(&mut self) {
        let (sandboxes, uid) = (&*self.handles.backends.sandboxes, &self.uid);
        let shim = sandboxes.sandbox(uid).and_then(|state| state.sandbox);
        if shim.is_none() || self.machine.is_resizing() {
            return;
        }
        let (pod, containers) = self.targets();
        for target in [pod].into_iter().chain(containers) {
            if let Err(error) = (Cgroups { sandboxes, uid }).correct(target).await {
                let message = chain(&error);
                (self.handles.cluster.events).pod_warning(
                    self.machine.pod(),
                    "FailedUpdateLimits",
                    message,
                );
            }
        }
    }

    pub(super) fn resize(&mut self) {
        let (pod, containers) = self.targets();
        let (sandboxes, uid) = (self.handles.backends.sandboxes.clone(), self.uid.clone());
        self.task(async move {
            let cgroups = Cgroups {
                sandboxes: &*sandboxes,
                uid: &uid,
            };
            let failure = cgroups.resize(&pod, &containers).await.err();
            Event::Resized {
                failure: failure.map(|error| chain(&error)),
            }
        });
    }
}

struct Cgroups<'a> {
    sandboxes: &'a dyn Sandboxes,
    uid: &'a str,
}

impl Cgroups<'_> {
    async fn resize(&self, pod: &Target, containers: &[Target]) -> Result<(), ResizeError> {
        let whole = self.read(pod)?;
        let mut parts = Vec::new();
        for target in containers {
            parts.push((target, self.read(target)?));
        }
        let all = [(pod, whole)].into_iter().chain(parts.iter().copied());
        let faults: Vec<String> = all.filter_map(|(it, now)| below_usage(it, now)).collect();
        match faults.as_slice() {
            [] => {}
            [one] => return Err(ResizeError::BelowUsage(one.clone())),
            all => return Err(ResizeError::BelowUsage(format!("[{}]", all.join(", ")))),
        }
        let mut widest = pod.resources.clone();
        widest.memory_max = wider(widest.memory_max, whole.memory_max);
        widest.cpu_quota = wider(widest.cpu_quota, whole.cpu_quota);
        self.write(pod, &widest).await?;
        parts.order_by_key(|(target, now)| {
            let new = &target.resources;
            (
                wider(new.memory_max, now.memory_max) != now.memory_max,
                wider(new.cpu_quota, now.cpu_quota) != now.cpu_quota,
            )
        });
        for (target, _) in parts {
            self.write(target, &target.resources).await?;
        }
        if widest != pod.resources {
            self.write(pod, &pod.resources).await?;
        }
        Ok(())
    }

    /// Writes all values, except for a memory limit that would kill the container.
    async fn correct(&self, mut target: Target) -> Result<(), ResizeError> {
        let now = self.read(&target)?;
        let fault = below_usage(&target, now);
        if fault.is_some() {
            target.resources.memory_max = now.memory_max;
        }
        self.write(&target, &target.resources).await?;
        fault.map_or(Ok(()), |it| Err(ResizeError::BelowUsage(it)))
    }

    fn read(&self, target: &Target) -> Result<Cgroup, ResizeError> {
        let result = self.sandboxes.cgroup(self.uid, target.run.as_deref());
        self.unless_exited(target, result)
    }

    async fn write(&self, target: &Target, resources: &Resources) -> Result<(), ResizeError> {
        let run = target.run.as_deref();
        let result = self.sandboxes.update(self.uid, run, resources).await;
        self.unless_exited(target, result)
    }

    /// A container that has exited meanwhile is no failure: its next run has the new limits.
    fn unless_exited<T: Default>(
        &self,
        target: &Target,
        result: Result<T, RuntimeError>,
    ) -> Result<T, ResizeError> {
        result.or_else(|source| {
            let sandbox = self.sandboxes.sandbox(self.uid);
            let mut all = sandbox.iter().flat_map(|it| &it.containers);
            let has_exited = (target.run.as_ref()).is_some_and(|id| {
                !all.any(|it| it.id == *id && it.state == ContainerStatus::Running)
            });
            let owner = target.owner.clone();
            (has_exited.then(T::default)).ok_or(ResizeError::Cgroup { owner, source })
        })
    }
}

/// The higher of two limits; `None` is no limit.
fn wider<T: Ord>(one: Option<T>, other: Option<T>) -> Option<T> {
    Some(one?.max(other?))
}

fn below_usage(target: &Target, now: Cgroup) -> Option<String> {
    let (limit, usage) = (target.resources.memory_max?, now.memory_usage?);
    let shrinks = now.memory_max.is_none_or(|old| limit < old);
    (shrinks && usage >= limit).then(|| {
        let owner = &target.owner;
        format!("attempting to set {owner} memory limit ({limit}) below current usage ({usage})")
    })
}
