//! Timelines of sequences of revisions.

use pintle_kube_types::Object;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use uuid::Uuid;

use super::pod::READINESS_CHANGES;
use super::workload::GENERATIONS;
use super::*;
use crate::storage::value::Encoded;

/// An entry as a list loads it.
fn listed(prefix: &str, object: Value) -> Entry {
    let value = Encoded::encode(&Object::from_value(object).unwrap());
    Entry::new(format!("{prefix}a/b").into(), prefix.len(), value, 1)
}

fn commit(prev: Option<&Entry>, prefix: &str, object: Value, at: Step) -> Entry {
    let mut entry = listed(prefix, object);
    entry.timeline = Timeline::after(prev, &entry, at);
    entry
}

fn pod(node: bool, phase: &str, ready: bool) -> Value {
    let ready = if ready { "True" } else { "False" };
    let conditions =
        json!([{"type": "Re\"ady", "status": "True"}, {"type": "Ready", "status": ready}]);
    let mut pod = json!({"spec": {}, "status": {"phase": phase, "conditions": conditions}});
    if node {
        pod["spec"]["nodeName"] = "n1".into();
    }
    pod
}

fn pod_steps(entry: &Entry) -> PodSteps {
    match &*Timeline::of(entry).unwrap() {
        Timeline::Pod(steps) => steps.clone(),
        other => panic!("{other:?}"),
    }
}

fn workload_steps(entry: &Entry) -> WorkloadSteps {
    match &*Timeline::of(entry).unwrap() {
        Timeline::Workload(steps) => steps.clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_pods_times_are_true_or_unknown_wherever_the_server_starts() {
    for seed in 0..100 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (bound, running) = (rng.random_range(0..4_i64), rng.random_range(4..8_i64));
        let ready: Vec<_> = (0..30)
            .map(|time| time >= running && rng.random_bool(0.4))
            .collect();
        let is_ready = |time: i64| ready[usize::try_from(time).unwrap()];
        let state = |time| {
            let phase = if time < running { "Pending" } else { "Running" };
            pod(time >= bound, phase, is_ready(time))
        };
        // The server lists the pod as it is at `start`, or sees it created.
        let start = rng.random_range(-1..12_i64);
        let mut entry = (start >= 0).then(|| listed(PODS, state(start)));
        for time in start + 1..30 {
            entry = Some(commit(entry.as_ref(), PODS, state(time), Step::At(time)));
        }
        let steps = pod_steps(&entry.unwrap());
        let seen = |time, known| if known { Step::At(time) } else { Step::Unknown };
        let first = (0..30).find(|time| is_ready(*time)).unwrap();
        assert_eq!(
            [steps.created, steps.bound, steps.running, steps.ready],
            [
                seen(0, start < 0),
                seen(bound, start < bound),
                seen(running, start < running),
                seen(first, start < running)
            ],
            "seed {seed}"
        );
        let changes = (first + 1..30).filter(|time| is_ready(*time) != is_ready(time - 1));
        let changes = changes.map(|time| (is_ready(time), Step::At(time)));
        let changes: Vec<_> = changes.collect();
        assert!(steps.readiness.len() <= READINESS_CHANGES);
        if start < running {
            let kept = changes.len().saturating_sub(READINESS_CHANGES);
            assert_eq!(steps.readiness, changes[kept..], "seed {seed}");
        }
    }
}

#[test]
fn a_label_is_not_taken_for_a_binding() {
    let mut labelled = pod(false, "Pending", false);
    labelled["metadata"] = json!({"labels": {"nodeName": "n1", "deletionTimestamp": "1"}});
    let steps = pod_steps(&commit(None, PODS, labelled, Step::At(1)));
    assert_eq!([steps.bound, steps.deleting], [Step::Pending; 2]);
}

#[test]
fn a_timeline_has_a_fixed_size_and_is_shared_until_a_step_changes() {
    assert!(size_of::<Timeline>() <= 144);
    let first = commit(None, PODS, pod(true, "Pending", false), Step::At(1));
    let second = commit(Some(&first), PODS, pod(true, "Pending", false), Step::At(2));
    let [first, second] = [first, second].map(|entry| entry.timeline.unwrap());
    assert!(Arc::ptr_eq(&first, &second));
    let secret = commit(None, "/registry/secrets/", json!({}), Step::At(1));
    assert!(Timeline::of(&secret).is_none());
}

#[test]
fn only_the_newest_generations_with_a_known_time_are_kept() {
    let mut entry = None;
    for generation in 1..=40 {
        let object =
            json!({"metadata": {"generation": generation}, "spec": {"replicas": generation}});
        let at = match generation {
            40 => Step::Unknown,
            _ => Step::At(generation),
        };
        entry = Some(commit(entry.as_ref(), WORKLOADS[2], object, at));
    }
    let steps = workload_steps(&entry.unwrap());
    let kept: Vec<_> = steps.generations.iter().map(|it| it.micros).collect();
    assert_eq!((kept.len(), kept.last()), (GENERATIONS, Some(&39)));
    assert_eq!((steps.created, steps.generation), (Step::At(1), 40));
}

#[test]
fn a_manager_is_named_only_if_managed_fields_prove_it() {
    let object = |generation: i64, spec: Value| {
        let owner = |name: &str, field: &str| json!({"manager": name, "time": "t", "fieldsV1": {"f:spec": {field: {}}}});
        let managers = [owner("scaler", "f:replicas"), owner("other", "f:paused")];
        json!({"metadata": {"generation": generation, "managedFields": managers}, "spec": spec})
    };
    let old = object(1, json!({"replicas": 1, "paused": true}));
    let old = listed(WORKLOADS[2], old);
    for (spec, manager) in [
        (json!({"replicas": 2, "paused": true}), Some("scaler")),
        (json!({"replicas": 1}), None),
        (json!({"replicas": 2, "paused": false}), None),
    ] {
        let new = commit(Some(&old), WORKLOADS[2], object(2, spec), Step::At(2));
        let steps = workload_steps(&new);
        assert_eq!(steps.generations[0].manager.as_deref(), manager);
    }
}

#[test]
fn an_endpoint_keeps_its_time_until_it_is_not_ready() {
    let slice = |ready: [Option<bool>; 2]| {
        let endpoints = (1..).zip(ready).map(|(uid, ready)| {
            let target = json!({"uid": Uuid::from_u128(uid).to_string()});
            json!({"addresses": ["10.0.0.1"], "conditions": {"ready": ready}, "targetRef": target})
        });
        json!({"endpoints": endpoints.collect::<Value>()})
    };
    let mut entry = listed(ENDPOINT_SLICES, slice([Some(true), Some(false)]));
    for (time, ready, expected) in [
        (1, [Some(true), None], [Step::Unknown, Step::At(1)]),
        (2, [Some(false), None], [Step::Pending, Step::At(1)]),
        (3, [Some(true), None], [Step::At(3), Step::At(1)]),
    ] {
        entry = commit(Some(&entry), ENDPOINT_SLICES, slice(ready), Step::At(time));
        let Timeline::Endpoints(ready) = &*Timeline::of(&entry).unwrap() else {
            panic!("expected endpoints");
        };
        let since = [1, 2].map(|uid| ready.since(Uuid::from_u128(uid)));
        assert_eq!(since, expected);
    }
}
