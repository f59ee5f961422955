//! When the pod must end: stop, tear down, finalise.

use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use pintle_kube_types::access::prelude::*;
use pintle_view::clock;
use pintle_view::static_pod::is_static;

use super::{Action, Finalize, Life, Machine, Role, Teardown};
use crate::pod::backoff;

/// The shortest grace period of a pod (`calculateEffectiveGracePeriod`).
const MIN_GRACE: Duration = Duration::from_secs(1);

impl Machine {
    /// Only a deletion with a grace period of 0 removes a running pod from the API. A static pod keeps its own.
    pub(super) fn gone(&mut self, now: Timestamp) {
        if is_static(&self.pod) {
            self.vanished(now);
        } else if !std::mem::replace(&mut self.facts.gone, true) {
            self.stop_within(now, MIN_GRACE);
        }
    }

    /// As in the kubelet, a pod whose deletion was not seen gets its own grace period.
    pub(super) fn vanished(&mut self, now: Timestamp) {
        self.facts.gone = true;
        self.stop_within(now, self.spec_grace());
    }

    pub(super) fn step_stop(&mut self, now: Timestamp, out: &mut Vec<Action>) {
        if self.facts.stop.is_none() && !self.facts.has_ended() {
            self.facts.completed_at.get_or_insert(now);
        }
        self.stop_containers(now, out);
        let busy = self
            .facts
            .containers
            .iter()
            .any(super::ContainerFacts::is_alive)
            || self.facts.sandbox.step.is_working()
            || self.facts.network.is_working()
            || self.facts.volumes.is_working();
        if busy {
            return;
        }
        let due = match &self.facts.teardown {
            Teardown::Pending => true,
            Teardown::Failed { retry_at } => backoff::is_due(*retry_at, now),
            Teardown::Working | Teardown::Done => false,
        };
        if due {
            self.facts.teardown = Teardown::Working;
            out.push(Action::TearDown);
        }
        if self.facts.teardown == Teardown::Done {
            self.facts.terminal = true;
            self.finalize(now, out);
        }
    }

    /// Ordinary containers at once; sidecars after them, the last one first, or all together
    /// when the grace period ends (`waitForTurn`).
    pub(super) fn stop_containers(&mut self, now: Timestamp, out: &mut Vec<Action>) {
        let Some((since, until)) = self.grace_period() else {
            return;
        };
        let (total, grace) = (clock::elapsed(since, until), clock::elapsed(now, until));
        let ordinary_alive = self
            .facts
            .containers
            .iter()
            .any(|it| matches!(it.role, Role::Init | Role::Main) && it.is_alive());
        let last_sidecar = self
            .facts
            .containers
            .iter()
            .rposition(|container| container.role == Role::Sidecar && container.is_alive());
        for index in 0..self.facts.containers.len() {
            let container = &self.facts.containers[index];
            let Some(running) = container.running() else {
                continue;
            };
            let waits = container.role == Role::Sidecar
                && (ordinary_alive || Some(index) != last_sidecar)
                && now < until;
            match running.stopping {
                // Only the signal waits for its turn (KEP-753).
                None if waits => {
                    if self.has_pre_stop(index) && !container.pre_stop_begun {
                        out.push(Action::RunPreStop {
                            container: container.name.clone(),
                            id: running.id.clone(),
                        });
                        self.facts.containers[index].pre_stop_begun = true;
                    }
                    continue;
                }
                None => {
                    let message = format!("Stopping container {}", container.name);
                    // A hook is run even if the grace period ended while no agent ran.
                    let needs_hook = self.has_pre_stop(index) && !container.pre_stop_begun;
                    let grace = if needs_hook {
                        grace.max(MIN_GRACE)
                    } else {
                        grace
                    };
                    self.kill(index, grace, message, out);
                }
                Some(given) if total < given => out.push(Action::StopContainer {
                    container: container.name.clone(),
                    id: running.id.clone(),
                    grace,
                    pre_stop: self.has_pre_stop(index),
                }),
                Some(_) => continue,
            }
            if let Life::Running(running) = &mut self.facts.containers[index].life {
                running.stopping = Some(total);
            }
        }
    }

    /// Start and end of the one grace period that all containers share. A further reason to stop
    /// can only shorten it (`calculateEffectiveGracePeriod`).
    fn grace_period(&self) -> Option<(Timestamp, Timestamp)> {
        let stops = self.facts.stop.iter().chain(&self.suspension);
        stops
            .map(|stop| (stop.since, stop.grace))
            .chain(self.facts.completed_at.map(|at| (at, self.spec_grace())))
            .map(|(since, grace)| (since, clock::add(since, grace)))
            .reduce(|a, b| (a.0.min(b.0), a.1.min(b.1)))
    }

    fn finalize(&mut self, now: Timestamp, out: &mut Vec<Action>) {
        if self.facts.gone {
            if !matches!(
                self.facts.finalize,
                Finalize::Removing | Finalize::Removed | Finalize::Working
            ) {
                self.facts.finalize = Finalize::Removing;
                out.push(Action::RemoveData);
            }
            return;
        }
        if !self.pod.is_deleting() {
            return;
        }
        let due = match &self.facts.finalize {
            Finalize::Pending => true,
            Finalize::Failed { retry_at } => backoff::is_due(*retry_at, now),
            Finalize::Working | Finalize::Done | Finalize::Removing | Finalize::Removed => false,
        };
        if due {
            self.facts.finalize = Finalize::Working;
            out.push(Action::Finalize);
        }
    }

    pub(super) fn stop_timer(&self) -> Option<Timestamp> {
        let mut containers = self.facts.containers.iter();
        if containers.any(|it| it.running().is_some_and(|run| run.stopping.is_none())) {
            return self.grace_period().map(|(_, until)| until);
        }
        match (&self.facts.teardown, &self.facts.finalize) {
            (Teardown::Failed { retry_at }, _) => Some(*retry_at),
            (Teardown::Done, Finalize::Failed { retry_at }) if !self.facts.gone => Some(*retry_at),
            _ => None,
        }
    }
}
