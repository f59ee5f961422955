//! Eviction and node shutdown.

use pintle_view::clock;

use super::*;

fn disrupt(bench: &mut Bench, seconds: u64, disruption: Disruption) {
    bench.actions.clear();
    let grace = Duration::from_secs(seconds);
    bench.event(Event::Disrupt { grace, disruption });
}

fn evicted(is_target: bool) -> Disruption {
    Disruption::Fail {
        reason: "Evicted",
        message: "low on disk".to_owned(),
        is_target,
    }
}

pub(super) fn with_sidecars() -> Bench {
    let sidecars = ["one", "two"].map(|name| {
        json!({"name": name, "image": "i", "restartPolicy": "Always",
            "livenessProbe": {"tcpSocket": {"port": 80}, "terminationGracePeriodSeconds": 900}})
    });
    Bench::running(json!({"initContainers": sidecars, "restartPolicy": "Never"}))
}

/// The containers being stopped, with their seconds of grace.
pub(super) fn stops(bench: &Bench) -> Vec<(&str, u64)> {
    let actions = bench.actions.iter();
    let stops = actions.filter_map(|action| match action {
        Action::StopContainer {
            container, grace, ..
        } => Some((container.as_str(), grace.as_secs())),
        _ => None,
    });
    stops.collect()
}

#[test]
fn an_evicted_pod_fails_within_the_shorter_grace_period() {
    for (given, grace, is_target) in [(1, 1, true), (600, 30, false)] {
        let mut bench = Bench::running(json!({}));
        disrupt(&mut bench, given, evicted(is_target));
        assert_eq!(stops(&bench), [("web", grace)]);
        bench.answer_all();
        let status = bench.status();
        assert_eq!(bench.phase(), "Failed");
        assert_eq!(status.reason.as_deref(), Some("Evicted"));
        assert_eq!(status.message.as_deref(), Some("low on disk"));
        let mut conditions = status.conditions.into_iter().flatten();
        let target = conditions.find(|it| it.type_ == "DisruptionTarget");
        assert_eq!(
            target.and_then(|it| it.reason).as_deref(),
            is_target.then_some("TerminationByKubelet")
        );
    }
}

#[test]
fn eviction_shortens_a_deletion() {
    let mut bench = Bench::running(json!({}));
    bench.event(Event::Spec(deleted(bench.machine.pod(), 3600)));
    disrupt(&mut bench, 1, evicted(true));
    assert_eq!(stops(&bench), [("web", 1)]);
}

#[test]
fn a_suspended_pod_stops_its_sidecar_last_and_only_the_next_agent_restarts_it() {
    let sidecar = json!({"name": "proxy", "image": "p", "restartPolicy": "Always"});
    let mut bench = Bench::running(json!({"initContainers": [sidecar]}));
    disrupt(&mut bench, 20, Disruption::Suspend);
    assert_eq!(stops(&bench), [("web", 20)]);
    assert_eq!(bench.condition("Ready").0, "False");
    bench.actions.clear();
    bench.pass(5);
    bench.exits("web", 0);
    assert_eq!(stops(&bench), [("proxy", 15)]);
    bench.answer_all();
    bench.actions.clear();
    bench.pass(600);
    assert!(bench.actions.is_empty() && bench.machine.next_timer().is_none());
    assert_eq!(bench.phase(), "Running");

    let (pod, facts) = (bench.machine.pod().clone(), bench.machine.facts().clone());
    (bench.machine, bench.actions) = Machine::resume(pod, facts, &Observed::default(), bench.now);
    bench.answer_all();
    assert_eq!(bench.condition("Ready").0, "True");
    assert_eq!(bench.restarts("web"), 1);
}

#[test]
fn sidecars_stop_waiting_when_the_grace_period_ends() {
    for disruption in [evicted(true), Disruption::Suspend] {
        let mut bench = with_sidecars();
        disrupt(&mut bench, 20, disruption);
        bench.event(Event::Spec(deleted(bench.machine.pod(), 600)));
        let due = clock::add(bench.now, Duration::from_secs(20));
        assert_eq!(bench.machine.next_timer(), Some(due));
        bench.pass(20);
        assert_eq!(stops(&bench), [("web", 20), ("one", 0), ("two", 0)]);
        assert_eq!(bench.machine.next_timer(), None);
    }
}

#[test]
fn a_shutdown_shortens_a_liveness_kill_and_allows_no_new_one() {
    let mut bench = with_sidecars();
    let [one, two] = ["one", "two"].map(|name| Event::Probe {
        id: bench.id(name),
        probe: ProbeKind::Liveness,
        healthy: false,
    });
    bench.event(one);
    assert_eq!(stops(&bench), [("one", 900)]);
    disrupt(&mut bench, 20, Disruption::Suspend);
    bench.event(two);
    assert_eq!(stops(&bench), [("one", 20), ("web", 20)]);
    assert!(bench.machine.next_timer().is_some());
}
