//! What a delete does with an object: grace periods and finalizers.

use std::sync::Arc;

use jiff::Timestamp;
use pintle_api::pipeline::delete::{Step, decide};
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::Plain;
use pintle_api::request::options::DeleteOptions;
use pintle_client::PropagationPolicy;
use pintle_kube_types::Object;
use serde_json::{Value, json};

fn object(value: Value) -> Object {
    Object::from_value(value).expect("an object")
}

fn core(plural: &str) -> Arc<Resource> {
    crate::kinds::registry().lookup("", "v1", plural).unwrap()
}

fn now() -> Timestamp {
    "2030-01-01T00:00:00Z".parse().expect("a time")
}

fn marked(step: Step) -> Object {
    match step {
        Step::Mark(object) => *object,
        other => panic!("expected a marked object, got {other:?}"),
    }
}

#[test]
fn a_running_pod_gets_its_grace_period_which_may_be_shortened() {
    let pod = object(json!({
        "metadata": {"name": "web"},
        "spec": {"nodeName": "n1", "terminationGracePeriodSeconds": 30},
    }));
    let options = DeleteOptions::default();
    let ending = marked(decide(&*core("pods").strategy, &pod, &options, now()));
    assert_eq!(ending.deletion_timestamp(), Some("2030-01-01T00:00:30Z"));
    assert_eq!(ending.deletion_grace_period_seconds(), Some(30));
    assert_eq!(
        decide(&*core("pods").strategy, &ending, &options, now()),
        Step::Wait
    );

    let sooner = DeleteOptions {
        grace_period_seconds: Some(10),
        ..DeleteOptions::default()
    };
    let ending = marked(decide(&*core("pods").strategy, &ending, &sooner, now()));
    assert_eq!(ending.deletion_timestamp(), Some("2030-01-01T00:00:10Z"));

    let at_once = DeleteOptions {
        grace_period_seconds: Some(0),
        ..DeleteOptions::default()
    };
    assert_eq!(
        decide(&*core("pods").strategy, &ending, &at_once, now()),
        Step::Remove
    );
}

#[test]
fn an_unscheduled_pod_goes_at_once() {
    let pod = object(json!({"metadata": {"name": "web"}, "spec": {}}));
    let step = decide(
        &*core("pods").strategy,
        &pod,
        &DeleteOptions::default(),
        now(),
    );
    assert_eq!(step, Step::Remove);
}

#[test]
fn propagation_becomes_a_finalizer() {
    let set = object(json!({"metadata": {"name": "web", "generation": 1}}));
    for (policy, finalizer) in [
        (PropagationPolicy::Foreground, "foregroundDeletion"),
        (PropagationPolicy::Orphan, "orphan"),
    ] {
        let options = DeleteOptions {
            propagation_policy: Some(policy),
            ..DeleteOptions::default()
        };
        let ending = marked(decide(&Plain, &set, &options, now()));
        assert_eq!(ending.finalizers(), [finalizer]);
        assert_eq!(ending.deletion_grace_period_seconds(), Some(0));
        assert_eq!(ending.generation(), 2);
        assert_eq!(decide(&Plain, &ending, &options, now()), Step::Wait);
    }
    let background = DeleteOptions::default();
    assert_eq!(decide(&Plain, &set, &background, now()), Step::Remove);
}

#[test]
fn a_namespace_ends_when_nothing_holds_it() {
    let namespace = object(json!({
        "metadata": {"name": "x"}, "spec": {"finalizers": ["kubernetes"]},
        "status": {"phase": "Active"},
    }));
    let options = DeleteOptions::default();
    let mut ending = marked(decide(
        &*core("namespaces").strategy,
        &namespace,
        &options,
        now(),
    ));
    assert_eq!(ending.str_at(&["status", "phase"]), Some("Terminating"));
    assert_eq!(
        decide(&*core("namespaces").strategy, &ending, &options, now()),
        Step::Wait
    );
    ending.set_path(&["spec", "finalizers"], json!([]));
    assert_eq!(
        decide(&*core("namespaces").strategy, &ending, &options, now()),
        Step::Remove
    );
}
