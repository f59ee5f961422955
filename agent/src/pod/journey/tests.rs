//! Timelines of a real state machine under scripted events.

use serde_json::{Value, json};

use super::*;
use crate::pod::machine::{ImageFailure, ProbeKind};
use crate::status::pod_status;

fn pod(uid: &str) -> Arc<Pod> {
    let pod = json!({
        "metadata": {"name": "p", "namespace": "ns", "uid": uid},
        "spec": {
            "initContainers": [{"name": "setup", "image": "setup:1"}],
            "containers": [{"name": "web", "image": "web:1", "readinessProbe": {"exec": {}}}],
        },
    });
    Arc::new(serde_json::from_value(pod).unwrap())
}

fn second(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

/// Does what a worker does.
struct Script {
    journeys: Journeys,
    journey: Journey,
    machine: Machine,
}

impl Script {
    /// A pod that arrives at second 1, and has its sandbox at 2, its network at 3 and its volumes at 4.
    fn prepared(received: Option<Timestamp>) -> Self {
        let (journeys, pod) = (Journeys::default(), pod("u"));
        let mut script = Self {
            journey: journeys.receive(&pod, || received),
            journeys,
            machine: Machine::new(pod, second(1)),
        };
        script.at(1, Event::Tick);
        script.at(2, Event::SandboxStarted { shim_pid: 1 });
        let ips = vec![[10, 244, 0, 2].into()];
        script.at(3, Event::NetworkReady { ips });
        script.at(4, Event::VolumesReady);
        script
    }

    fn at(&mut self, time: i64, event: Event) {
        let now = second(time);
        self.journey.event(&event, &self.machine, now);
        let actions = self.machine.apply(now, event);
        let status = pod_status(&self.machine, &[], now);
        self.journey.status(&status, now);
        for action in &actions {
            self.journey.action(action, &self.machine, now);
        }
    }

    fn pulled(&mut self, time: i64, container: &str) {
        let (container, image_id) = (container.to_owned(), "id".to_owned());
        let event = Event::ImageReady {
            container,
            image_id,
        };
        self.at(time, event);
    }

    fn started(&mut self, time: i64, container: &str, attempt: u32) {
        let event = Event::ContainerStarted {
            container: container.to_owned(),
            id: self.machine.run_id(container, attempt),
            started_at: second(time),
        };
        self.at(time, event);
    }

    fn exited(&mut self, time: i64, container: &str, attempt: u32, exit_code: i32) {
        let id = self.machine.run_id(container, attempt);
        let exit = Termination {
            id: id.clone(),
            exit_code,
            signal: None,
            reason: "Error".to_owned(),
            message: None,
            started_at: None,
            finished_at: second(time),
        };
        self.at(time, Event::ContainerExited { id, exit });
    }

    /// From the first pull at second 5 to readiness at 10.
    fn run_until_ready(&mut self) {
        self.pulled(5, "setup");
        self.started(6, "setup", 0);
        self.exited(7, "setup", 0, 0);
        self.pulled(8, "web");
        self.started(9, "web", 0);
        let event = Event::Probe {
            id: self.machine.run_id("web", 0),
            probe: ProbeKind::Readiness,
            healthy: true,
        };
        self.at(10, event);
    }

    fn page(&self) -> Value {
        json!(self.journeys.select("ns", |_| true)[0])
    }

    /// `phase container start..end attempts/failures`, in seconds.
    fn phases(&self) -> Vec<String> {
        let line = |span: &Span| {
            let end = span.end_us.map(|end| (end / 1_000_000).to_string());
            let (start, end) = (span.start_us / 1_000_000, end.unwrap_or_default());
            let counts = format!("{}/{}", span.attempts, span.failures);
            format!("{:?} {} {start}..{end} {counts}", span.name, span.container)
        };
        self.journey.0.lock().phases.iter().map(line).collect()
    }
}

#[test]
fn the_first_start_is_recorded_and_restarts_are_not() {
    let mut script = Script::prepared(Some(second(1)));
    script.run_until_ready();
    let expected = [
        "Volumes  1..4 1/0",
        "Sandbox  1..2 1/0",
        "Pull setup 1..5 1/0",
        "Network  2..3 1/0",
        "Start setup 5..6 1/0",
        "Init setup 6..7 1/0",
        "Pull web 7..8 1/0",
        "Start web 8..9 1/0",
        "Readiness  9..10 1/0",
    ];
    assert_eq!(script.phases(), expected);
    let page = script.page();
    assert_eq!(page["receivedUs"], 1_000_000);
    assert_eq!(page["readyUs"], 10_000_000);
    script.exited(11, "web", 0, 1);
    script.pulled(12, "web");
    script.started(13, "web", 1);
    assert_eq!(script.page(), page);
}

#[test]
fn a_retried_phase_keeps_its_start_and_has_no_end_until_it_succeeds() {
    let mut script = Script::prepared(Some(second(1)));
    let failure = Event::ImageFailed {
        container: "setup".to_owned(),
        reason: ImageFailure::Pull,
        message: "€".repeat(100),
    };
    script.at(5, failure);
    let expected = json!({"name": "pull", "container": "setup", "image": "setup:1",
        "startUs": 1_000_000, "attempts": 1, "failures": 1, "error": "€".repeat(85)});
    assert_eq!(script.page()["phases"][2], expected);
    script.at(60, Event::Tick);
    script.pulled(61, "setup");
    assert_eq!(script.phases()[2], "Pull setup 1..61 2/1");
    assert_eq!(script.page()["phases"][2].get("error"), None);
}

#[test]
fn an_exit_counts_once_even_if_it_overtakes_the_start() {
    let mut script = Script::prepared(Some(second(1)));
    script.pulled(5, "setup");
    script.exited(6, "setup", 0, 3);
    script.started(7, "setup", 0);
    script.exited(7, "setup", 0, 3);
    let expected = ["Start setup 5..6 1/0", "Init setup 6.. 1/1"];
    assert_eq!(script.phases()[4..], expected);
    let error = "container setup exited with code 3 (Error)";
    assert_eq!(script.page()["phases"][5]["error"], error);
    script.at(60, Event::Tick);
    script.pulled(61, "setup");
    script.started(62, "setup", 1);
    script.exited(63, "setup", 1, 0);
    let expected = ["Start setup 5..6 1/0", "Init setup 6..63 2/1"];
    assert_eq!(script.phases()[4..6], expected);
}

#[test]
fn a_pod_of_an_earlier_agent_has_no_times() {
    let mut script = Script::prepared(None);
    script.run_until_ready();
    let expected = json!({"uid": "u", "name": "p", "phases": []});
    assert_eq!(script.page(), expected);
}

#[test]
fn a_journey_lasts_as_long_as_its_pod() {
    let journeys = Journeys::default();
    let received = |namespace| -> Vec<_> {
        let all = journeys.select(namespace, |_| true).into_iter();
        all.filter_map(|it| it.received_us).collect()
    };
    journeys.receive(&pod("old"), || Some(second(1)));
    journeys.receive(&pod("old"), || Some(second(2)));
    assert_eq!(received("ns"), [1_000_000]);
    journeys.receive(&pod("new"), || Some(second(3)));
    assert_eq!(received("ns"), [3_000_000]);
    assert!(journeys.of(&pod("old")).is_none());
    assert!(received("n").is_empty());
    journeys.remove("ns/p");
    assert!(received("ns").is_empty());
}
