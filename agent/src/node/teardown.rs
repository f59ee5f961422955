//! The teardown of a shutdown, `pintle down` and `pintle reset`: stops the pods level by level, and unmounts a level's
//! volumes before the next level stops.
//!
//! Each pod proceeds on its own, so one that hangs keeps no other's volumes mounted. It is reported when its level ends,
//! and its work continues during the later levels.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use pintle_util::text::count;
use tokio::time::{Instant, timeout};

use super::shutdown::{Group, KILL_TIMEOUT, Member, ShutdownPolicy};

/// The least and the most time for [`Host::detach`].
const DETACH_RESERVE: Duration = Duration::from_secs(1);
const DETACH_TIMEOUT: Duration = Duration::from_secs(10);

/// The operations of a teardown. Any of the futures may hang.
pub(crate) trait Host: Sync {
    /// Stops a pod's containers.
    fn stop<'a>(&'a self, pod: &'a Member, grace: Duration) -> BoxFuture<'a, ()>;
    /// Removes a pod's sandbox, unmounts its volumes, and unstages those that no other pod uses.
    fn release<'a>(&'a self, pod: &'a Member) -> BoxFuture<'a, Result<(), String>>;
    /// Unmounts the volumes of these pods without their drivers, so that they are flushed while their servers still run.
    fn detach(&self, uids: Vec<String>) -> BoxFuture<'_, ()>;
    /// Reports a step.
    fn progress(&self, step: String);
    /// Reports a pod or volume that the teardown passes.
    fn warn(&self, problem: String);
}

enum Phase {
    Stopping,
    Releasing,
    Failed(String),
}

struct Teardown<'a> {
    host: &'a dyn Host,
    members: &'a [Member],
    /// The pods that have begun to stop and are not released, by index.
    unfinished: BTreeMap<usize, Phase>,
    /// Each yields a pod's index and its next phase, if it has one.
    work: FuturesUnordered<BoxFuture<'a, (usize, Option<Phase>)>>,
}

/// Takes at most [`ShutdownPolicy::timeout`]. Returns whether every pod has stopped and every volume is unmounted.
pub(crate) async fn run(policy: &ShutdownPolicy, members: &[Member], host: &dyn Host) -> bool {
    let mut teardown = Teardown {
        host,
        members,
        unfinished: BTreeMap::new(),
        work: FuturesUnordered::new(),
    };
    for (group, levels) in policy.plan(members) {
        let start = Instant::now();
        for (index, level) in levels.iter().enumerate() {
            let end = group.end(index, levels.len());
            let time = end.saturating_sub(start.elapsed());
            teardown.level(level, group, time).await;
        }
    }
    teardown.unfinished.is_empty()
}

impl Teardown<'_> {
    async fn level(&mut self, level: &[usize], group: Group, time: Duration) {
        let start = Instant::now();
        self.begin(level, group.grace_within(time));
        let limit = time.saturating_sub(DETACH_RESERVE.min(time / 10));
        let _reported_below = timeout(limit, self.wait(level, group)).await;
        if self.report(level) {
            let limit = DETACH_TIMEOUT.min(time.saturating_sub(start.elapsed()));
            let detached = self.host.detach(self.stopped_but_mounted());
            let _reported_above = timeout(limit, detached).await;
        }
    }

    fn begin(&mut self, level: &[usize], grace: Duration) {
        let (host, members) = (self.host, self.members);
        let pods = level.iter().map(|&index| &members[index]);
        let pods: Vec<_> = pods.filter(|it| !it.uid.is_empty()).collect();
        if let Some(priority) = pods.iter().map(|it| it.priority).max() {
            let pods = count(pods.len(), "pod");
            host.progress(format!("stopping {pods} up to priority {priority}"));
        }
        let users = pods.iter().filter(|it| !it.volumes.is_empty()).count();
        if users > 0 {
            host.progress(format!("unmounting the volumes of {}", count(users, "pod")));
        }
        for &index in level {
            self.unfinished.insert(index, Phase::Stopping);
            let stopped = host.stop(&members[index], grace);
            self.work.push(Box::pin(async move {
                let limit = grace.saturating_add(KILL_TIMEOUT);
                let _killed_with_its_sandbox = pintle_progress::timeout(limit, stopped).await;
                (index, Some(Phase::Releasing))
            }));
        }
    }

    /// Returns when the level's pods are released or have failed, or when their unmounts have stalled.
    async fn wait(&mut self, level: &[usize], group: Group) {
        let (host, members) = (self.host, self.members);
        while self.has(level, |it| !matches!(it, Phase::Failed(_))) {
            let next = pintle_progress::timeout(group.unmount_timeout, self.work.next()).await;
            match next {
                Ok(Some((index, Some(phase)))) => {
                    if matches!(phase, Phase::Releasing) {
                        let released = host.release(&members[index]);
                        let next = async move { (index, released.await.err().map(Phase::Failed)) };
                        self.work.push(Box::pin(next));
                    }
                    self.unfinished.insert(index, phase);
                }
                Ok(Some((index, None))) => {
                    self.unfinished.remove(&index);
                }
                Err(_) if self.has(level, |it| matches!(it, Phase::Stopping)) => {}
                Ok(None) | Err(_) => return,
            }
        }
    }

    fn has(&self, level: &[usize], matches: fn(&Phase) -> bool) -> bool {
        let mut phases = level.iter().filter_map(|it| self.unfinished.get(it));
        phases.any(matches)
    }

    /// Reports the level's unfinished pods, and returns whether there are any.
    fn report(&self, level: &[usize]) -> bool {
        for (&index, phase) in self.unfinished.iter().filter(|it| level.contains(it.0)) {
            let Member { name, volumes, .. } = &self.members[index];
            let step = if volumes.is_empty() || matches!(phase, Phase::Stopping) {
                "stop".to_owned()
            } else {
                format!("unmount {} of", volumes.join(", "))
            };
            let cause = match phase {
                Phase::Failed(error) => error.as_str(),
                Phase::Stopping | Phase::Releasing => "timed out",
            };
            let problem = format!("failed to {step} pod {name}: {cause}; continuing");
            self.host.warn(problem);
        }
        self.has(level, |_| true)
    }

    /// Includes the pods of earlier levels, which may share a volume with this one.
    fn stopped_but_mounted(&self) -> Vec<String> {
        let pods = self.unfinished.iter();
        let stopped = pods.filter(|(_, phase)| !matches!(phase, Phase::Stopping));
        stopped.map(|it| self.members[*it.0].uid.clone()).collect()
    }
}
