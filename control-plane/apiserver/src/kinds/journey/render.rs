//! A Journey as JSON and as a table row.

use jiff::Timestamp;
use pintle_api::storage::timeline::{PodSteps, Step, Timeline, WorkloadSteps};
use pintle_api::table::format::{NONE, UNKNOWN, age, name, object_text, or};
use pintle_api::table::{AGE, NAME, Printer, column, no_conditions, wide};
use pintle_kube_types::Object;
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::time::{format_micro_time, format_time, parse_time};
use serde_json::{Value, json};

use super::nodes::Progress;
use super::reachability::Reachability;
use super::schema::API_VERSION;
use super::subject::Subject;

pub(super) fn journey(
    subject: &Subject,
    node: Option<Progress<'_>>,
    services: &[Reachability<'_>],
    now: Timestamp,
) -> Option<Object> {
    let mut journey = match &*subject.timeline {
        Timeline::Workload(steps) => workload(steps),
        Timeline::Pod(steps) => {
            let mut journey = pod(subject, steps);
            journey["node"] = node.map(progress).into();
            journey["services"] = services.iter().map(service).collect();
            journey
        }
        Timeline::Endpoints(_) => return None,
    };
    let metadata = &subject.metadata;
    journey["apiVersion"] = API_VERSION.into();
    journey["kind"] = "Journey".into();
    journey["metadata"] = json!({
        "name": metadata.uid, "namespace": metadata.namespace,
        "creationTimestamp": metadata.creation_timestamp.map(format_time),
        "labels": Some(&metadata.labels).filter(|labels| !labels.is_empty()),
    });
    journey["object"] = json!({
        "apiVersion": subject.api_version, "kind": subject.kind, "name": metadata.name, "uid": metadata.uid,
    });
    journey["owner"] = json!(subject.owner().map(|owner| json!({"apiVersion": owner.api_version, "kind": owner.kind, "name": owner.name, "uid": owner.uid})));
    journey["root"] = subject.root.as_str().into();
    journey["observed"] = format_micro_time(now).into();
    omit_empty(&mut journey);
    Object::from_value(journey)
}

fn workload(steps: &WorkloadSteps) -> Value {
    let generations = steps.generations.iter().map(|it| {
        json!({
            "generation": it.number, "time": time(it.micros), "manager": it.manager,
            "changed": it.changed, "replicas": it.replicas,
        })
    });
    let mut journey = json!({
        "created": step(steps.created), "deleting": step(steps.deleting),
        "generation": steps.generation, "generations": generations.collect::<Value>(),
    });
    journey["created"]["manager"] = steps.creator.as_deref().into();
    journey
}

fn pod(subject: &Subject, steps: &PodSteps) -> Value {
    let readiness = steps.readiness.iter().map(|(ready, at)| {
        let mut change = step(*at);
        change["ready"] = (*ready).into();
        change
    });
    json!({
        "nodeName": Some(&subject.node).filter(|node| !node.is_empty()), "phase": subject.phase,
        "created": step(steps.created), "bound": step(steps.bound), "running": step(steps.running),
        "ready": step(steps.ready), "finished": step(steps.finished), "deleting": step(steps.deleting),
        "isReady": steps.is_ready, "readiness": readiness.collect::<Value>(),
    })
}

fn progress(progress: Progress<'_>) -> Value {
    let (pod, clock) = match progress {
        Ok(found) => found,
        Err(why) => return json!({"unknown": why}),
    };
    let phases = pod.phases.iter().filter_map(|it| {
        let start = time(clock.convert(it.start_us))?;
        Some(json!({
            "name": it.name, "container": it.container, "image": it.image, "cached": it.cached,
            "start": start, "end": it.end_us.and_then(|end| time(clock.convert(end))),
            "attempts": it.attempts, "failures": it.failures, "error": it.error,
        }))
    });
    json!({
        "clockErrorMicros": clock.error,
        "received": step(clock.step(pod.received_us)),
        "ready": pod.ready_us.map(|ready| step(clock.step(Some(ready)))),
        "phases": phases.collect::<Value>(),
    })
}

fn service(it: &Reachability<'_>) -> Value {
    json!({
        "name": it.service, "endpoint": step(it.endpoint), "reachable": step(it.reachable),
        "nodes": it.nodes, "headless": it.headless.then_some(true),
    })
}

fn step(step: Step) -> Value {
    match step {
        Step::At(micros) => json!({"time": time(micros)}),
        Step::Unknown => json!({}),
        Step::Pending => Value::Null,
    }
}

fn time(micros: i64) -> Option<String> {
    let time = Timestamp::from_microsecond(micros).ok();
    time.filter(|_| micros >= 0).map(format_micro_time)
}

/// Removes nulls and empty lists. An empty object stays: it is a step at an unknown time.
fn omit_empty(value: &mut Value) {
    match value {
        Value::Object(fields) => fields.retain(|_, field| {
            omit_empty(field);
            !field.is_null() && !field.as_array().is_some_and(Vec::is_empty)
        }),
        Value::Array(items) => items.iter_mut().for_each(omit_empty),
        _ => {}
    }
}

pub(super) static TABLE: Printer = Printer {
    columns: &[
        NAME.column,
        column("Object", "string", "The workload or pod."),
        column("Bound", "string", "Time from creation to binding."),
        column("Running", "string", "Time from creation to Running."),
        column("Ready", "string", "Time from creation to Ready."),
        column(
            "Reachable",
            "string",
            "Time from creation until the nodes had the pod in all its Services.",
        ),
        AGE.column,
        wide("Node", "string", "The pod's node."),
    ],
    cells: |journey, now| {
        let [kind, object] = ["/object/kind", "/object/name"].map(|it| object_text(journey, it));
        let created = at(journey, "/created");
        let after = |pointer: &str| elapsed(created, &[at(journey, pointer)]);
        let services = items(at(journey, "/services")).iter();
        let programmed = services.filter(|it| it["headless"].is_null());
        let reachable: Vec<_> = programmed.map(|it| &it["reachable"]).collect();
        vec![
            name(journey),
            format!("{}/{object}", kind.to_lowercase()).into(),
            after("/bound"),
            after("/running"),
            after("/ready"),
            elapsed(created, &reachable),
            age(journey, now),
            or(object_text(journey, "/nodeName"), NONE).into(),
        ]
    },
    conditions: no_conditions,
};

/// The time from `start` to the last of `steps`.
fn elapsed(start: &Value, steps: &[&Value]) -> Value {
    if steps.is_empty() || steps.iter().any(|step| step.is_null()) {
        return NONE.into();
    }
    let time = |step: &Value| parse_time(text(&step["time"]));
    let times: Option<Vec<_>> = steps.iter().copied().map(time).collect();
    match time(start).zip(times.and_then(|times| times.into_iter().max())) {
        Some((start, end)) => format!("{}ms", end.duration_since(start).as_millis()).into(),
        None => UNKNOWN.into(),
    }
}
