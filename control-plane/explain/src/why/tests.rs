//! Answers on a cluster in memory. `tests/privileged/why.rs` has the same causes on a real node.

mod announcements;
mod connections;
mod devices;
mod disks;
mod filters;
mod first_steps;
mod foreign;
mod ingresses;
mod inside;
mod losses;
mod maintenance;
mod networks;
mod optional;
mod others;
mod pasts;
mod pods;
mod purposes;
mod questions;
mod relapses;
mod repairs;
mod roots;
mod services;
mod surveys;
mod undecodable;
mod workloads;

use futures_util::FutureExt as _;
use pintle_rest::Api;
use pintle_rest::fake::Fake;

use super::{Answer, Code, Verdict, why};

const NOW: &str = "2026-01-01T12:00:00Z";
const A_MOMENT_AGO: &str = "2026-01-01T11:59:58Z";
const A_MINUTE_AGO: &str = "2026-01-01T11:59:00Z";
const YESTERDAY: &str = "2025-12-31T12:00:00Z";

/// A cluster with the ready node `n1` and these objects.
fn cluster(objects: &[&str]) -> Fake {
    let fake = Fake::new(&node("n1", "", "True"));
    for object in objects {
        fake.apply(object);
    }
    fake
}

fn node(name: &str, spec: &str, ready: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Node, metadata: {{name: {name}, labels: {{disk: hdd}}}}, spec: {{{spec}}},
          status: {{allocatable: {{cpu: '2', pods: '10'}}, conditions: [{{type: Ready, status: '{ready}'}}]}}}}"
    )
}

/// A pod with the container `app`. The fields are YAML; those that are not empty end with a comma.
#[derive(Clone, Copy, Default)]
struct Pod<'a> {
    metadata: &'a str,
    spec: &'a str,
    container: &'a str,
}

impl Pod<'_> {
    fn with_status(self, name: &str, status: &str) -> String {
        let Self {
            metadata,
            spec,
            container,
        } = self;
        format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{{metadata} name: {name}, creationTimestamp: '{A_MINUTE_AGO}'}},
              spec: {{{spec} containers: [{{{container} name: app, image: 'web:1'}}]}}, status: {{{status}}}}}"
        )
    }

    /// On node `n1`, with this status of its container.
    fn bound(self, name: &str, ready: bool, container: &str) -> String {
        let condition = if ready { "True" } else { "False" };
        let status = format!(
            "phase: Running, conditions: [{{type: Ready, status: '{condition}'}}],
             containerStatuses: [{{name: app, ready: {ready}, {container}}}]"
        );
        let spec = format!("nodeName: n1, {}", self.spec);
        Pod {
            spec: &spec,
            ..self
        }
        .with_status(name, &status)
    }

    fn ready(self, name: &str) -> String {
        self.bound(name, true, &running(YESTERDAY))
    }

    fn waiting(self, name: &str, reason: &str, message: &str) -> String {
        self.bound(
            name,
            false,
            &format!("state: {{waiting: {{reason: {reason}, message: {message:?}}}}}"),
        )
    }

    fn crashing(self, name: &str, code: i32, reason: &str) -> String {
        let exit = last_exit(code, reason, A_MOMENT_AGO);
        self.bound(
            name,
            false,
            &format!("restartCount: 4, state: {{waiting: {{reason: CrashLoopBackOff}}}}, {exit}"),
        )
    }

    fn unschedulable(self, name: &str, message: &str) -> String {
        let condition = format!(
            "{{type: PodScheduled, status: 'False', reason: Unschedulable, message: {message:?}}}"
        );
        self.with_status(name, &format!("phase: Pending, conditions: [{condition}]"))
    }
}

const POD: Pod<'static> = Pod {
    metadata: "",
    spec: "",
    container: "",
};

fn running(since: &str) -> String {
    format!("state: {{running: {{startedAt: '{since}'}}}}")
}

fn last_exit(code: i32, reason: &str, at: &str) -> String {
    format!(
        "lastState: {{terminated: {{exitCode: {code}, reason: {reason}, startedAt: '{at}', finishedAt: '{at}'}}}}"
    )
}

fn owner(kind: &str, name: &str) -> String {
    let uid = format!("{}-{name}", kind.to_lowercase());
    format!(
        "ownerReferences: [{{apiVersion: v1, kind: {kind}, name: {name}, uid: {uid}, controller: true}}],"
    )
}

/// A current warning about the object with this UID, and about its container `app` if it has one.
fn event(uid: &str, reason: &str, message: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Event, metadata: {{name: '{uid}.{reason}'}}, type: Warning, reason: {reason},
          involvedObject: {{uid: {uid}, fieldPath: 'spec.containers{{app}}'}}, message: {message:?}, lastTimestamp: '{A_MOMENT_AGO}'}}"
    )
}

fn ask(fake: &Fake, object: &str) -> Answer {
    let api: &dyn Api = fake;
    let words = [object.to_owned()];
    let target = api
        .target(&words, "default")
        .now_or_never()
        .unwrap()
        .unwrap();
    why(api, &target, NOW.parse().unwrap())
        .now_or_never()
        .unwrap()
        .unwrap()
}

/// Asserts the verdict, the codes of all causes, and parts of the text.
#[track_caller]
fn expect(fake: &Fake, object: &str, verdict: Verdict, codes: &[Code], parts: &[&str]) -> String {
    let answer = ask(fake, object);
    let text = answer.to_string();
    let found: Vec<Code> = answer.causes.iter().map(|cause| cause.code).collect();
    assert_eq!((answer.verdict, &found[..]), (verdict, codes), "{text}");
    for part in parts {
        assert!(text.contains(part), "no {part:?} in:\n{text}");
    }
    text
}

#[track_caller]
fn problem(fake: &Fake, object: &str, codes: &[Code], parts: &[&str]) -> String {
    expect(fake, object, Verdict::Problem, codes, parts)
}

#[track_caller]
fn noted(fake: &Fake, object: &str, notes: &[Code], parts: &[&str]) {
    expect(fake, object, Verdict::Healthy, notes, parts);
}

#[track_caller]
fn healthy(fake: &Fake, object: &str, notes: &[Code]) {
    expect(fake, object, Verdict::Healthy, notes, &[]);
}

#[test]
fn the_manual_lists_every_code() {
    let (source, manual) = (
        include_str!("answer.rs"),
        include_str!("../../../../docs/why.md"),
    );
    let codes = super::words::between(source, "pub enum Code {", "}").unwrap();
    for code in codes
        .split(',')
        .map(str::trim)
        .filter(|code| !code.is_empty())
    {
        assert!(manual.contains(&format!("`{code}`")), "{code}");
    }
}
