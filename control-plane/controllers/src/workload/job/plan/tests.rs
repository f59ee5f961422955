//! Plans applied to a simulated cluster whose controller can crash between any two writes.

use pintle_kube_codec::Codec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};

use super::*;
use crate::workload::job::finished;

#[derive(Default)]
struct World {
    job: Job,
    spec: JobSpec,
    pods: Vec<Arc<PodView>>,
    backoff: Backoff,
    now: Timestamp,
    created: i32,
}

impl World {
    fn new(mut spec: Value) -> Self {
        spec["template"] = json!({"spec": {"restartPolicy": "OnFailure", "containers": []}});
        let job = Job::from_json_value(&json!({"metadata": {"name": "j"}, "spec": spec})).unwrap();
        Self {
            spec: job.spec.clone().unwrap(),
            job,
            ..Self::default()
        }
    }

    fn pod(&mut self, pod: &PodView) -> &mut PodView {
        Arc::make_mut(
            self.pods
                .iter_mut()
                .find(|other| other.metadata.uid == pod.metadata.uid)
                .unwrap(),
        )
    }

    /// Writes the status and at most `writes` pods. Returns when the next sync is due.
    fn sync(&mut self, writes: usize) -> Option<i64> {
        if finished(&self.job).is_some() {
            return None;
        }
        let plan = plan(&self.job, &self.spec, &self.pods, self.backoff, self.now);
        (self.job.status, self.backoff) = (Some(plan.status), plan.backoff);
        let mut budget = 0..writes;
        for (pod, _) in plan.release.iter().zip(&mut budget) {
            self.pod(pod).metadata.finalizers = pintle_client::Shared::default();
        }
        for (pod, _) in plan.delete.iter().zip(&mut budget) {
            self.delete(pod);
        }
        for (mut pod, _) in plan.create.into_iter().zip(budget) {
            self.created += 1;
            pod.metadata.uid = Some(self.created.to_string());
            self.pods.push(Arc::new(PodView::of(&pod).unwrap()));
        }
        self.pods
            .retain(|pod| finalizer::is_set(pod) || !pod.has_ended());
        plan.wake
    }

    fn settle(&mut self) -> Option<i64> {
        for _ in 0..4 {
            self.sync(usize::MAX);
        }
        self.sync(usize::MAX)
    }

    fn delete(&mut self, pod: &PodView) {
        self.pod(pod).metadata.deletion_timestamp = Some(Time(self.now));
    }

    fn exit(&mut self, position: usize, code: i32) {
        let state = json!({"terminated": {"exitCode": code, "finishedAt": self.now.to_string()}});
        let phase = if code == 0 { "Succeeded" } else { "Failed" };
        self.report(
            position,
            &json!({"phase": phase, "containerStatuses": [{"name": "c", "state": state}]}),
        );
    }

    fn report(&mut self, position: usize, status: &Value) {
        Arc::make_mut(&mut self.pods[position]).status =
            serde_json::from_str(&status.to_string()).unwrap();
    }

    fn advance(&mut self, seconds: i64) {
        self.now += jiff::SignedDuration::from_secs(seconds);
    }

    fn status(&self) -> &JobStatus {
        self.job.status.as_ref().unwrap()
    }

    fn reason(&self, type_: &str) -> Option<&str> {
        self.status().true_condition(type_)?.reason.as_deref()
    }
}

#[test]
fn failures_back_off_up_to_the_limit() {
    for (spec, reason) in [
        (json!({"backoffLimit": 7}), "BackoffLimitExceeded"),
        (
            json!({"completionMode": "Indexed", "completions": 1, "backoffLimitPerIndex": 7}),
            "FailedIndexes",
        ),
    ] {
        let mut world = World::new(spec);
        world.settle();
        for delay in [10, 20, 40, 80, 160, 320, 600] {
            world.exit(0, 1);
            assert_eq!(world.settle(), Some(world.now.as_second() + delay));
            assert_eq!(world.status().active, None);
            world.advance(delay);
            world.settle();
        }
        world.exit(0, 1);
        world.settle();
        assert_eq!(
            (world.reason("Failed"), world.status().failed),
            (Some(reason), Some(8))
        );
    }
}

#[test]
fn restarts_fail_the_job_once_its_pod_has_ended() {
    let mut world = World::new(json!({"backoffLimit": 2}));
    world.settle();
    for (restarts, reason) in [(1, None), (2, Some("BackoffLimitExceeded"))] {
        world.report(
            0,
            &json!({"initContainerStatuses": [{"restartCount": restarts}]}),
        );
        world.settle();
        assert_eq!(
            (world.reason(FAILING), world.reason("Failed")),
            (reason, None)
        );
    }
    world.exit(0, 137);
    world.settle();
    assert!(world.reason("Failed").is_some());
    assert_eq!(world.status().failed, Some(1));
}

#[test]
fn suspension_restarts_the_deadline() {
    let mut world = World::new(json!({"activeDeadlineSeconds": 30}));
    assert_eq!(world.settle(), Some(30));
    world.spec.suspend = Some(true);
    world.advance(100);
    assert_eq!(world.settle(), None);
    world.spec.suspend = None;
    assert_eq!((world.settle(), world.status().failed), (Some(130), None));
}

#[test]
fn the_replacement_policy_decides_on_terminating_pods() {
    for (policy, replaced) in [("TerminatingOrFailed", Some(1)), ("Failed", None)] {
        let mut world = World::new(json!({"podReplacementPolicy": policy}));
        world.settle();
        world.delete(&world.pods[0].clone());
        world.advance(10);
        world.settle();
        let status = world.status();
        assert_eq!(
            (status.active, status.failed, status.terminating),
            (replaced, replaced, Some(1))
        );
    }
}

#[test]
fn a_work_queue_drains_after_the_first_success() {
    let mut world = World::new(json!({"parallelism": 2}));
    world.settle();
    for (code, reason) in [(0, None), (1, Some("CompletionsReached"))] {
        world.exit(0, code);
        world.settle();
        assert_eq!((world.created, world.reason("Complete")), (2, reason));
    }
}

#[test]
fn scaling_down_drops_the_highest_indexes() {
    let mut world =
        World::new(json!({"completionMode": "Indexed", "completions": 4, "parallelism": 4}));
    world.settle();
    world.exit(0, 0);
    world.exit(3, 0);
    world.settle();
    (world.spec.completions, world.spec.parallelism) = (Some(2), Some(2));
    world.settle();
    assert_eq!(world.status().completed_indexes.as_deref(), Some("0"));
    assert!(pods::is_active(&world.pods[0]) && world.pods[1].is_deleting());
}

#[test]
fn a_large_job_is_counted_in_bursts() {
    let mut world = World::new(json!({"completions": 600, "parallelism": 600}));
    world.settle();
    for position in 0..600 {
        world.exit(position, 0);
    }
    world.sync(usize::MAX);
    assert_eq!(world.pods.len(), 600 - BURST);
    world.settle();
    assert_eq!((world.created, world.status().succeeded), (600, Some(600)));
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn every_pod_counts_once_despite_crashes(
        (completions, parallelism, mode) in (1..8_i32, 1..5_i32, 0..3_u8),
        steps in prop::collection::vec((0..4_usize, 0..5_usize, 0..4_i32), 0..60),
    ) {
        let ignore = json!({"action": "Ignore", "onExitCodes": {"operator": "In", "values": [2]}});
        let mut world = World::new(json!({
            "completions": completions, "parallelism": parallelism, "podReplacementPolicy": "Failed",
            "completionMode": (mode > 0).then_some("Indexed"), "backoffLimitPerIndex": (mode > 1).then_some(1),
            "podFailurePolicy": {"rules": [ignore]},
        }));
        let mut exits = Vec::new();
        for (writes, position, code) in steps.into_iter().chain([(usize::MAX, 0, 0); 30]) {
            world.sync(writes);
            world.advance(600);
            prop_assert!(count(world.pods.iter().filter(|pod| !pod.has_ended())) <= parallelism);
            match world.pods.get(position).filter(|pod| !pod.has_ended()).cloned() {
                Some(pod) if code == 3 => world.delete(&pod),
                Some(pod) => {
                    exits.push((indexed::index(&world.spec, &pod), code));
                    world.exit(position, code);
                }
                None => {}
            }
        }
        prop_assert!(finished(&world.job).is_some() && world.pods.is_empty());
        let total = |code: i32| nonzero(count(exits.iter().filter(|exit| exit.1 == code)));
        prop_assert_eq!((world.status().succeeded, world.status().failed), (total(0), total(1)));
        let failures = |index: i32| count(exits.iter().filter(|exit| **exit == (Some(index), 1)));
        let failed: IndexSet = (0..completions).filter(|index| mode > 1 && failures(*index) > 1).collect();
        prop_assert!(failed.indexes().all(|index| failures(index) == 2));
        prop_assert_eq!(world.status().failed_indexes.clone().unwrap_or_default(), failed.to_string());
        prop_assert_eq!(total(0), nonzero(completions - failed.count()));
    }
}

#[test]
fn a_preempted_pod_is_a_failure_only_outside_queues() {
    use crate::workload::job::policy::{Action, on_failure};
    let condition =
        json!({"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler"});
    let action = |labels: Value| {
        let pod = json!({"metadata": {"labels": labels}, "status": {"conditions": [condition]}});
        let pod: PodView = serde_json::from_value(pod).unwrap();
        on_failure(&k8s_openapi::api::batch::v1::JobSpec::default(), &pod)
    };
    assert!(matches!(action(json!({})), Action::Count));
    assert!(matches!(
        action(json!({"scheduling.pintle.io/queue": "q"})),
        Action::Ignore
    ));
}
