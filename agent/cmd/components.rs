//! The supervised components of this process, as the admin socket reports them.

use std::sync::LazyLock;

use pintle_proto::admin::{Check, Component, Health};
use pintle_supervisor::{Health as State, Registry, Report};
use pintle_util::sort::Order as _;

/// Shared by the control plane, the agent and the admin socket.
pub(crate) static REGISTRY: LazyLock<Registry> = LazyLock::new(Registry::default);

/// How many components a check names.
const SHOWN: usize = 3;

/// The line of `pintle status`. An upgrade is judged by it too.
pub(crate) fn check(reports: &[Report]) -> Check {
    let mut troubled: Vec<_> = reports
        .iter()
        .filter(|it| it.health != State::Running)
        .collect();
    troubled.order_by_key(|it| it.health.is_working());
    let shown = troubled.iter().take(SHOWN);
    let mut details: Vec<_> = shown
        .map(|it| format!("{} is {}", it.id, it.health))
        .collect();
    if troubled.len() > SHOWN {
        details.push(format!(
            "{} more in `pintle status -o json`",
            troubled.len() - SHOWN
        ));
    }
    let (health, hint) = match troubled.first().map(|it| &it.health) {
        None => {
            details.push(format!("{} running", reports.len()));
            (Health::Ok, "")
        }
        Some(State::Stalled(_)) => (
            Health::Failed,
            "fix any other failed check first; if it stays stalled, restart Pintle, which keeps the pods",
        ),
        Some(state) => (
            if state.is_working() {
                Health::Degraded
            } else {
                Health::Failed
            },
            "search the log for the component's ID; a panic is a bug, so please report it",
        ),
    };
    Check {
        component: "process".to_owned(),
        name: "components".to_owned(),
        health: health.into(),
        detail: details.join("; "),
        hint: hint.to_owned(),
    }
}

/// A line of `pintle status` while background work keeps failing. It is never `failed`, because an upgrade from a release
/// that did not report the same fault would be rolled back.
pub(crate) fn repairs_check() -> Option<Check> {
    let mut failing = pintle_supervisor::failing_repairs();
    let more = failing.len().saturating_sub(SHOWN);
    failing.truncate(SHOWN);
    failing.extend((more > 0).then(|| format!("{more} more in the log")));
    (!failing.is_empty()).then(|| Check {
        component: "process".to_owned(),
        name: "repairs".to_owned(),
        health: Health::Degraded.into(),
        detail: failing.join("; "),
        hint: "remove the cause; Pintle keeps retrying".to_owned(),
    })
}

pub(crate) fn message(report: Report) -> Component {
    Component {
        id: report.id,
        policy: report.policy.name().to_owned(),
        state: report.health.name().to_owned(),
        detail: report.health.to_string(),
        failures: report.failures,
    }
}

#[cfg(test)]
mod tests {
    use pintle_supervisor::{Policy, STALL_TIMEOUT};

    use super::*;

    fn check_of(states: &[State]) -> (Health, String) {
        let reports = states.iter().zip('a'..).map(|(health, id)| Report {
            id: id.into(),
            policy: Policy::Restart,
            health: health.clone(),
            failures: 0,
            object_panics: 0,
        });
        let check = check(&reports.collect::<Vec<_>>());
        (check.health(), check.detail)
    }

    #[test]
    fn the_worst_component_decides_and_comes_first() {
        let (running, degraded) = (State::Running, State::Degraded("x".into()));
        let mut states = vec![running.clone(), running];
        assert_eq!(check_of(&states), (Health::Ok, "2 running".into()));
        states.push(degraded.clone());
        assert_eq!(
            check_of(&states),
            (Health::Degraded, "c is degraded: x".into())
        );
        states.extend([degraded.clone(), degraded, State::Stalled(STALL_TIMEOUT)]);
        let detail = "f is stalled: no progress for 5 min; c is degraded: x; d is degraded: x; 1 more in `pintle status -o json`";
        assert_eq!(check_of(&states), (Health::Failed, detail.into()));
    }
}
