//! The pure core: proposals, stabilization and rate limits.

use jiff::Timestamp;
use pintle_kube_codec::Codec;
use pintle_kube_types::Object;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::behavior::Limit;
use super::metrics::{ReadError, Sample};
use super::replicas::{Failure, Proposal};
use super::*;

const NOW: i64 = 100_000;

fn time(ago: i64) -> Timestamp {
    Timestamp::from_second(NOW - ago).unwrap()
}

fn spec(mut spec: Value) -> HorizontalPodAutoscalerSpec {
    let fields = spec.as_object_mut().unwrap();
    fields.entry("maxReplicas").or_insert(100.into());
    Hpa::from_json_value(&json!({"spec": spec})).unwrap().spec
}

/// A pod that requests one CPU, started `started` seconds ago, and whose readiness changed `changed` seconds ago.
fn pod(ready: &str, started: i64, changed: i64) -> Value {
    json!({
        "spec": {"containers": [{"name": "app", "resources": {"requests": {"cpu": "1"}}}]},
        "status": {
            "phase": "Running",
            "startTime": time(started),
            "conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": time(changed)}],
        },
    })
}

fn ready() -> Value {
    pod("True", 1000, 990)
}

fn with(mut pod: Value, part: &str, field: &str, value: Value) -> Value {
    pod[part][field] = value;
    pod
}

fn cpu(percentage: i32) -> Value {
    json!({"resource": {"name": "cpu", "target": {"averageUtilization": percentage}}})
}

/// The proposal of the spec's first metric. Each pod comes with its sample, if it has one.
fn propose_for(
    spec: &HorizontalPodAutoscalerSpec,
    replicas: i32,
    pods: &[(Value, Option<i64>)],
) -> Result<Proposal, Failure> {
    let (mut typed, mut samples) = (Vec::new(), Vec::new());
    for (index, (pod, value)) in pods.iter().enumerate() {
        let name = format!("p{index}");
        let pod = with(pod.clone(), "metadata", "name", json!(name));
        typed.push(Arc::new(serde_json::from_value::<PodView>(pod).unwrap()));
        let since = time(15);
        samples.extend(value.map(|value| Sample { name, value, since }));
    }
    let workload = Workload {
        namespace: "default",
        pods: &typed,
        replicas,
        status_replicas: replicas,
        tolerance: Tolerance::of(spec),
        now: time(0),
    };
    let source = Source::of(&spec.metrics.as_ref().unwrap()[0]).unwrap();
    workload.propose(&source, Ok(samples))
}

fn propose(metric: &Value, pods: &[(Value, Option<i64>)]) -> Result<Proposal, Failure> {
    let replicas = i32::try_from(pods.len()).unwrap();
    propose_for(&spec(json!({"metrics": [metric]})), replicas, pods)
}

fn all_ready(values: &[Option<i64>]) -> Vec<(Value, Option<i64>)> {
    values.iter().map(|value| (ready(), *value)).collect()
}

#[test]
fn utilization_is_the_share_of_the_requests() {
    let pods = all_ready(&[Some(300), Some(500), Some(700)]);
    let proposal = propose(&cpu(30), &pods).unwrap();
    assert_eq!(proposal.replicas, 5);
    let current = proposal.status.resource.unwrap().current;
    assert_eq!(current.average_utilization, Some(50));
    assert_eq!(current.average_value.unwrap().0, "500m");
}

#[test]
fn each_direction_has_its_tolerance() {
    let replicas = |behavior: Value, usage: i64| {
        let spec = spec(json!({"metrics": [cpu(100)], "behavior": behavior}));
        let pods = all_ready(&[Some(usage); 20]);
        propose_for(&spec, 20, &pods).unwrap().replicas
    };
    let usual = [880, 900, 1100, 1120].map(|it| replicas(Value::Null, it));
    assert_eq!(usual, [18, 20, 20, 23]);
    let own = json!({"scaleUp": {"tolerance": "0"}, "scaleDown": {"tolerance": "500m"}});
    let own = [400, 500, 1000, 1010].map(|it| replicas(own.clone(), it));
    assert_eq!(own, [8, 20, 20, 21]);
}

#[test]
fn pods_without_samples_damp_the_change() {
    let replicas = |target, values: &[Option<i64>]| {
        propose(&cpu(target), &all_ready(values)).unwrap().replicas
    };
    // Down, they use their request, or the target if that is higher; up, nothing.
    assert_eq!(replicas(50, &[Some(100), Some(100), Some(100), None]), 3);
    assert_eq!(replicas(200, &[Some(100), Some(100), None, None]), 3);
    assert_eq!(replicas(20, &[Some(600), Some(600), None]), 6);
    // Never so far that the direction changes.
    assert_eq!(replicas(50, &[Some(700), None, None]), 3);
    assert_eq!(replicas(20, &[Some(100), None, None]), 3);
    let surge = all_ready(&[Some(350), Some(350), Some(350), None]);
    let spec = spec(json!({"metrics": [cpu(60)]}));
    assert_eq!(propose_for(&spec, 3, &surge).unwrap().replicas, 3);
}

#[test]
fn cpu_of_starting_and_ending_pods_does_not_count() {
    let deleted = with(ready(), "metadata", "deletionTimestamp", json!(time(0)));
    for (other, expected) in [
        // It counts: 1.0 and 3.0 CPUs at a target of 0.25.
        (pod("True", 60, 20), 16),
        (pod("True", 16, 16), 16),
        (pod("True", 1000, 15), 16),
        (pod("False", 1000, 100), 16),
        // It counts as idle. The sample began 15 s ago, perhaps before readiness in the same second.
        (pod("True", 15, 15), 4),
        (pod("True", 60, 10), 4),
        (pod("False", 60, 60), 4),
        (pod("False", 1000, 990), 4),
        (with(ready(), "status", "phase", "Pending".into()), 4),
        // It is left out.
        (with(ready(), "status", "phase", "Failed".into()), 4),
        (deleted, 4),
    ] {
        let pods = [(ready(), Some(1000)), (other.clone(), Some(3000))];
        let proposal = propose(&cpu(25), &pods).unwrap();
        assert_eq!(proposal.replicas, expected, "{other}");
    }
    let starting = [(pod("False", 60, 60), Some(3 << 30))];
    assert_eq!(
        propose(&cpu(25), &starting).unwrap_err().message,
        "failed to get cpu utilization: did not receive metrics for targeted pods (pods might be unready)"
    );
    let memory = json!({"resource": {"name": "memory", "target": {"averageValue": "1Mi"}}});
    let starting = [(pod("False", 60, 60), Some(3000 << 20))];
    let proposal = propose(&memory, &starting).unwrap();
    let average = proposal.status.resource.unwrap().current.average_value;
    assert_eq!((proposal.replicas, &*average.unwrap().0), (3, "3Mi"));
}

#[test]
fn requests_are_the_pods_own_or_those_of_containers_and_sidecars() {
    let requests = |cpu: &str| json!({"requests": {"cpu": cpu}});
    let init = json!([
        {"name": "setup"},
        {"name": "proxy", "restartPolicy": "Always", "resources": requests("250m")},
    ]);
    let sidecar = with(ready(), "spec", "initContainers", init);
    let pod_level = with(sidecar.clone(), "spec", "resources", requests("2"));
    let of = |name: &str| {
        let target = json!({"averageUtilization": 10});
        json!({"containerResource": {"name": "cpu", "container": name, "target": target}})
    };
    let outcome = |metric: Value, pod: &Value| {
        let proposal = propose(&metric, &[(pod.clone(), Some(1000))]);
        proposal.map(|it| it.replicas).map_err(|it| it.message)
    };
    assert_eq!(outcome(cpu(10), &sidecar), Ok(8));
    assert_eq!(outcome(cpu(10), &pod_level), Ok(5));
    assert_eq!(outcome(of("proxy"), &pod_level), Ok(40));
    assert_eq!(
        outcome(of("setup"), &sidecar).unwrap_err(),
        "failed to get cpu utilization: container setup not found in Pod p0"
    );
    let bare = with(ready(), "spec", "containers", json!([{"name": "app"}]));
    assert_eq!(
        outcome(cpu(10), &bare).unwrap_err(),
        "failed to get cpu utilization: missing request for cpu in container app of Pod p0"
    );
}

#[test]
fn totals_scale_the_ready_pods_or_are_divided_by_the_target() {
    let external =
        |target: Value| json!({"external": {"metric": {"name": "queue"}, "target": target}});
    let pods = [
        (ready(), Some(20_000)),
        (ready(), Some(10_000)),
        (pod("False", 60, 60), None),
    ];
    let value = propose(&external(json!({"value": "10"})), &pods).unwrap();
    assert_eq!(value.replicas, 6);
    assert_eq!(value.metric, "external metric queue(nil)");
    let average = propose(&external(json!({"averageValue": "4"})), &pods).unwrap();
    let current = average.status.external.unwrap().current.average_value;
    assert_eq!((average.replicas, &*current.unwrap().0), (8, "10"));
    let huge = all_ready(&[Some(i64::MAX), Some(i64::MAX)]);
    for metric in [external(json!({"value": "1m"})), cpu(1)] {
        assert_eq!(propose(&metric, &huge).unwrap().replicas, i32::MAX);
    }
}

#[test]
fn a_pods_usage_needs_every_container() {
    let pod = json!({
        "metadata": {"name": "p"}, "timestamp": time(0), "window": "1m0.5s",
        "containers": [
            {"name": "a", "usage": {"cpu": "1500000n", "memory": "1Ki"}},
            {"name": "b", "usage": {"cpu": "1"}},
        ],
    });
    let pod = Object::from_value(pod).unwrap();
    let sample = metrics::usage(&pod, "cpu", None).unwrap();
    assert_eq!(sample.value, 1002);
    assert_eq!(time(0).duration_since(sample.since).as_millis(), 60_500);
    let value = |container| metrics::usage(&pod, "memory", container).map(|it| it.value);
    let values = [None, Some("a"), Some("c")].map(value);
    assert_eq!(values, [None, Some(1_024_000), None]);
}

/// Follows one recommendation every 15 s, and returns the sizes.
fn follow(spec: &HorizontalPodAutoscalerSpec, mut size: i32, recommendations: &[i32]) -> Vec<i32> {
    let (mut history, mut now) = (History::default(), Instant::now());
    history.begin(size, now);
    let step = |recommended: &i32| {
        let stabilized = history.stabilize(spec, size, *recommended, now);
        let (next, _) = history.limit(spec, size, stabilized, now);
        history.scaled(next - size, now);
        now += Duration::from_secs(15);
        size = next;
        size
    };
    recommendations.iter().map(step).collect()
}

fn behavior(up: &Value, down: &Value) -> HorizontalPodAutoscalerSpec {
    spec(json!({"behavior": {"scaleUp": up, "scaleDown": down}}))
}

fn rules(window: i32, select: &str, policies: &[(&str, i32, i32)]) -> Value {
    let policies: Vec<Value> = policies
        .iter()
        .map(|(type_, value, period)| json!({"type": type_, "value": value, "periodSeconds": period}))
        .collect();
    json!({"stabilizationWindowSeconds": window, "selectPolicy": select, "policies": policies})
}

#[test]
fn without_a_behavior_the_size_doubles_and_shrinks_after_five_minutes() {
    let spec = spec(json!({"minReplicas": 2, "maxReplicas": 20}));
    assert_eq!(follow(&spec, 2, &[50; 4]), [4, 8, 16, 20]);
    let sizes = follow(&spec, 10, &[0; 21]);
    assert_eq!(sizes[19..], [10, 2]);
    let limit =
        |current, desired| History::default().limit(&spec, current, desired, Instant::now());
    assert_eq!(limit(2, 50), (4, Some(Limit::ScaleUpRate)));
    assert_eq!(limit(10, 50), (20, Some(Limit::TooManyReplicas)));
    assert_eq!(limit(10, 1), (2, Some(Limit::TooFewReplicas)));
}

#[test]
fn a_behavior_may_lack_either_direction() {
    let one = rules(0, "Max", &[("Pods", 1, 15)]);
    assert_eq!(follow(&behavior(&Value::Null, &one), 4, &[50, 1]), [8, 7]);
    assert_eq!(follow(&behavior(&one, &Value::Null), 4, &[50, 1]), [5, 5]);
}

#[test]
fn policies_limit_the_change_in_each_period() {
    let both = [("Pods", 4, 30), ("Percent", 10, 30)];
    let [max, min, off] = ["Max", "Min", "Disabled"].map(|it| rules(0, it, &both));
    assert_eq!(
        follow(&behavior(&max, &max), 80, &[10; 5]),
        [72, 72, 64, 64, 57]
    );
    assert_eq!(follow(&behavior(&max, &min), 80, &[10; 3]), [76, 76, 72]);
    assert_eq!(follow(&behavior(&max, &off), 80, &[10, 90]), [80, 88]);
    assert_eq!(follow(&behavior(&min, &max), 5, &[99; 3]), [6, 6, 7]);
    // A period starts at the size before the changes in both directions.
    assert_eq!(follow(&behavior(&max, &max), 10, &[6, 99]), [6, 14]);
}

#[test]
fn windows_hold_the_size_until_all_recent_recommendations_agree() {
    let free = [("Pods", 100, 1)];
    let spec = behavior(&rules(30, "Max", &free), &rules(45, "Max", &free));
    let sizes = follow(&spec, 5, &[9, 8, 9, 9, 2, 3, 2, 2, 2]);
    assert_eq!(sizes, [5, 5, 8, 9, 9, 9, 3, 3, 2]);
}

#[test]
fn a_failing_metric_allows_growth_only() {
    let spec = spec(
        json!({"metrics": [cpu(50)], "behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}}}),
    );
    let sync = |usage: i64| {
        let workload = Workload {
            namespace: "default",
            pods: &[],
            replicas: 2,
            status_replicas: 2,
            tolerance: Tolerance::of(&spec),
            now: time(0),
        };
        let source = Source::of(&spec.metrics.as_ref().unwrap()[0]).unwrap();
        let proposals = vec![
            workload.propose(&source, Err(ReadError::Empty("resource"))),
            propose_for(&spec, 2, &all_ready(&[Some(usage); 2])),
        ];
        let mut report = Report::new(HorizontalPodAutoscalerStatus::default(), time(0));
        let mut history = History::default();
        let rescale = report.recommend(&spec, 2, proposals, &mut history, Instant::now());
        (rescale.map(|it| it.replicas), report)
    };
    assert_eq!(sync(1000).0, Some(4));
    let (rescale, report) = sync(100);
    assert_eq!(rescale, None);
    assert_eq!(
        report.events[1].2,
        "invalid metrics (1 invalid out of 2), first error is: failed to get cpu resource metric value: failed to get \
         cpu utilization: unable to get metrics for resource cpu: no metrics returned from resource metrics API"
    );
    let statuses = report.status.current_metrics.unwrap();
    assert_eq!([&statuses[0].type_, &statuses[1].type_], ["", "Resource"]);
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::with_cases(200)
    })]

    #[test]
    fn the_size_stays_in_bounds_and_never_passes_the_recommendation(
        size in 1..=100,
        recommendations in prop::collection::vec(prop_oneof![0..120, Just(i32::MAX)], 1..40),
        windows in [0..90, 0..90],
        values in [prop_oneof![1..300, Just(i32::MAX)], prop_oneof![1..300, Just(i32::MAX)]],
        select in prop::sample::select(vec!["Max", "Min", "Disabled"]),
    ) {
        let policies = [("Pods", values[0], 45), ("Percent", values[1], 20)];
        let [up, down] = windows.map(|window| rules(window, select, &policies));
        let mut before = size;
        for (after, wanted) in follow(&behavior(&up, &down), size, &recommendations).into_iter().zip(recommendations) {
            prop_assert!((1..=100).contains(&after));
            prop_assert!((before.min(wanted)..=before.max(wanted)).contains(&after));
            before = after;
        }
    }
}
