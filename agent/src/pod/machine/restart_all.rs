//! The `RestartAllContainers` rule (KEP-5532): kill every container, then start over with the
//! first init container, in the same sandbox and on the same volumes.
//!
//! Needs no fact of its own: it is in progress while the exit that matched the rule is a fact.

use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use pintle_view::clock;

use super::{Action, Machine, Role, matching_rule};
use crate::pod::backoff;

const ACTION: &str = "RestartAllContainers";
/// The rule has no back-off. The kubelet notices an exit within this time, which keeps a loop from spinning.
const PAUSE: Duration = Duration::from_secs(1);
/// Reason of the last state of the containers, and of their waiting state.
pub(crate) const RESTARTING_ALL: &str = "RestartingAllContainers";

impl Machine {
    /// Whether a container has such a rule.
    pub fn may_restart_all(&self) -> bool {
        let rules = self
            .specs
            .iter()
            .flat_map(|spec| &spec.restart_policy_rules);
        rules.flatten().any(|rule| rule.action == ACTION)
    }

    /// The container whose exit restarts all, until they are reset.
    pub fn restart_all_trigger(&self) -> Option<usize> {
        self.containers().position(|(spec, container)| {
            let code = container.exited().map(|exit| exit.exit_code);
            code.and_then(|code| matching_rule(spec, code)) == Some(ACTION)
        })
    }

    /// Ephemeral containers are left alone.
    fn restarted_together(&self) -> Vec<usize> {
        (0..self.facts.containers.len())
            .filter(|index| self.facts.containers[*index].role != Role::Ephemeral)
            .collect()
    }

    /// Whether a container still has to end before all are reset.
    pub(super) fn awaits_kill(&self) -> bool {
        let mut all = self.restarted_together().into_iter();
        all.any(|index| self.facts.containers[index].is_alive())
    }

    /// When the containers may be reset: at once only after the trigger's first run.
    pub(super) fn restart_all_due(&self, trigger: usize) -> Option<Timestamp> {
        let container = &self.facts.containers[trigger];
        let pause = container.last.as_ref().map_or_default(|_| PAUSE);
        Some(clock::add(container.exited()?.finished_at, pause))
    }

    /// Advances the restart; true when the containers are reset and may start.
    pub(super) fn restart_all(
        &mut self,
        trigger: usize,
        now: Timestamp,
        out: &mut Vec<Action>,
    ) -> bool {
        for index in self.restarted_together() {
            let running = self.facts.containers[index].running();
            if running.is_some_and(|running| running.stopping != Some(Duration::ZERO)) {
                self.kill(index, Duration::ZERO, "killing".to_owned(), out);
            }
        }
        let is_early = |due| !backoff::is_due(due, now);
        if self.awaits_kill() || self.restart_all_due(trigger).is_some_and(is_early) {
            return false;
        }
        self.last_init = None;
        self.facts.initialized = false;
        for index in self.restarted_together() {
            if self.facts.containers[index].exited().is_none() {
                continue;
            }
            self.next_run(index, out);
            if let Some(last) = &mut self.facts.containers[index].last {
                last.exit_code = 137;
                RESTARTING_ALL.clone_into(&mut last.reason);
                let message = "The container is removed because RestartAllContainers in place";
                last.message = Some(message.to_owned());
            }
        }
        true
    }
}
