//! Objects that do not have the shape of their kind.

use futures_util::FutureExt as _;
use pintle_rest::fake::Fake;
use pintle_rest::{Resource, Target};

use super::{NOW, POD, Pod, ask, cluster, healthy, owner};
use crate::why::{Code, NotChecked, Verdict, survey, verdicts, why};

const SERVICE: &str = "{apiVersion: v1, kind: Service, metadata: {name: web},
    spec: {clusterIP: None, selector: {app: web}}}";
const REPLICA_SET: &str = "{apiVersion: apps/v1, kind: ReplicaSet, metadata: {name: web},
    spec: {replicas: 1, selector: {matchLabels: {app: web}}},
    status: {replicas: 1, readyReplicas: 1, availableReplicas: 1}}";
const SLICE: &str = "{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice,
    metadata: {name: web, labels: {kubernetes.io/service-name: web}}, endpoints: [{addresses: [10.0.0.5]}]}";

/// A ReplicaSet and a Service with one ready pod, which has these further fields in its spec.
fn application(spec: &str) -> Fake {
    let metadata = &format!("labels: {{app: web}}, {}", owner("ReplicaSet", "web"));
    let pod = Pod {
        metadata,
        spec,
        ..POD
    };
    cluster(&[SERVICE, REPLICA_SET, SLICE, &pod.ready("web-1")])
}

#[track_caller]
fn assert_named(not_checked: &[NotChecked], what: &str) {
    let is_named = |check: &NotChecked| {
        check.what == what && check.required && check.reason.contains("failed to decode")
    };
    assert!(
        not_checked.iter().any(is_named),
        "no {what} in {not_checked:?}"
    );
}

#[track_caller]
fn assert_unknown(fake: &Fake, object: &str, what: &str) {
    let answer = ask(fake, object);
    assert_eq!(answer.verdict, Verdict::Unknown, "{answer}");
    assert_named(&answer.not_checked, what);
    assert!(answer.to_string().contains(what), "{answer}");
}

#[test]
fn an_undecodable_subject_is_not_checked() {
    for (api_version, kind, content) in [
        ("v1", "Pod", "spec: {containers: 1}"),
        ("v1", "Service", "spec: {ports: [{port: http}]}"),
        ("v1", "Node", "status: {conditions: ready}"),
        ("v1", "PersistentVolumeClaim", "spec: {accessModes: all}"),
        ("v1", "ResourceQuota", "spec: {hard: []}"),
        ("apps/v1", "Deployment", "spec: {replicas: many}"),
        ("batch/v1", "Job", "status: {failed: none}"),
        ("networking.k8s.io/v1", "Ingress", "spec: {rules: 1}"),
        (
            "networking.k8s.io/v1",
            "NetworkPolicy",
            "spec: {podSelector: 1}",
        ),
        ("policy/v1", "PodDisruptionBudget", "spec: {selector: 1}"),
        ("rbac.authorization.k8s.io/v1", "Role", "rules: all"),
        (
            "apiextensions.k8s.io/v1",
            "CustomResourceDefinition",
            "spec: {versions: 1}",
        ),
        (
            "config.pintle.io/v1alpha1",
            "BGPNeighbor",
            "status: {nodes: all}",
        ),
    ] {
        let object = format!(
            "{{apiVersion: {api_version}, kind: {kind}, metadata: {{name: a}}, {content}}}"
        );
        let name = format!("{}/a", kind.to_lowercase());
        assert_unknown(&cluster(&[&object]), &name, &name);
    }
}

#[test]
fn an_undecodable_dependent_leaves_the_verdict_unknown() {
    let sound = application("");
    let broken = application("priority: high,");
    for object in ["replicaset/web", "service/web"] {
        healthy(&sound, object, &[]);
        assert_unknown(&broken, object, "pod/web-1");
    }
    sound.apply(&SLICE.replace("[10.0.0.5]", "1"));
    assert_unknown(&sound, "service/web", "endpointslice/web");
}

#[test]
fn a_survey_names_an_undecodable_object() {
    let now = NOW.parse().unwrap();
    let report = |fake: &Fake| survey(fake, "", now).now_or_never().unwrap().unwrap();
    let sound = report(&application(""));
    assert_eq!(sound.verdict, Verdict::Healthy, "{sound}");

    let fake = application("priority: high,");
    fake.apply("{apiVersion: batch/v1, kind: Job, metadata: {name: a, namespace: shop}, spec: 1}");
    let broken = report(&fake);
    assert_eq!(broken.verdict, Verdict::Unknown, "{broken}");
    assert_named(&broken.not_checked, "pod/web-1 in namespace default");
    assert_named(&broken.not_checked, "job/a in namespace shop");

    let all = verdicts(&fake, "", now).now_or_never().unwrap();
    for uid in ["pod-web-1", "replicaset-web", "service-web", "job-a"] {
        assert_eq!(all[uid].verdict, Verdict::Unknown, "{uid}");
    }
}

#[test]
fn a_custom_resource_may_have_a_status_of_any_shape() {
    for status in [
        "ready",
        "{observedGeneration: abc, conditions: {ready: true}}",
    ] {
        let object = format!(
            "{{apiVersion: example.com/v1, kind: Widget, metadata: {{name: a}}, status: {status}}}"
        );
        healthy(&cluster(&[&object]), "widget/a", &[]);
    }
}

#[test]
fn an_autoscaler_that_is_named_as_v1_is_read_as_v2() {
    let kind = "HorizontalPodAutoscaler";
    let fake = cluster(&[&format!(
        "{{apiVersion: autoscaling/v2, kind: {kind}, metadata: {{name: a}},
        spec: {{scaleTargetRef: {{kind: Deployment, name: a}}}}}}"
    )]);
    let target = Target {
        resource: Resource::new("autoscaling", "v1", "horizontalpodautoscalers", kind, true),
        namespace: "default".to_owned(),
        name: "a".to_owned(),
    };
    let answer = why(&fake, &target, NOW.parse().unwrap()).now_or_never();
    let answer = answer.unwrap().unwrap();
    assert_eq!(answer.causes[0].code, Code::ReferenceMissing, "{answer}");
}
