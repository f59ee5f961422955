//! The framework without an API: queueing, preemption, what-ifs and plugins.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodSchedulingGate};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use proptest::prelude::*;

use super::*;
use crate::core::oracle::Naive;
use crate::test_objects::{PodBuilder, node, pod, view};
use crate::test_random::{Dice, NAMESPACES, NODES};

fn framework(nodes: &[&str]) -> Framework {
    let mut framework = Framework::new(Cluster::default(), 1, Instant::now());
    for name in nodes {
        framework.apply(Input::Node(Arc::new(node(name).build())), None);
    }
    framework
}

fn sized(name: &str, cpu: &str, priority: i32) -> PodBuilder {
    (pod(name).cpu(cpu)).with(|spec| spec.priority = Some(priority))
}

impl Framework {
    fn add(&mut self, pod: PodBuilder) {
        self.apply(Input::Pod(view(pod.build())), None);
    }

    fn add_on(&mut self, node: &str, pod: PodBuilder) {
        self.add(pod.with(|spec| spec.node_name = Some(node.into())));
    }

    fn delete(&mut self, name: &str) {
        self.apply(Input::PodDeleted(view(pod(name).build())), None);
    }

    /// Lets every backoff pass, schedules until idle, and describes the actions.
    fn run(&mut self) -> Vec<String> {
        self.now += Duration::from_secs(10);
        while self.step(None) {}
        self.take_actions().iter().map(describe).collect()
    }
}

fn describe(action: &Action) -> String {
    match action {
        Action::Bind(set) => {
            let pods = set
                .iter()
                .map(|it| format!("{} {}", it.pod.name(), it.node));
            format!("bind {}", pods.collect::<Vec<_>>().join(", "))
        }
        Action::Abort { uid } => format!("abort {uid}"),
        Action::Evict { victim, .. } => format!("evict {}", victim.name()),
        Action::Report {
            pod,
            nominated: Some(node),
            ..
        } => format!("nominate {} {node}", pod.name()),
        Action::Report { pod, message, .. } => {
            let last = message.rsplit(": ").next().unwrap();
            format!("{}: {last}", pod.name())
        }
    }
}

#[test]
fn pods_go_by_priority_and_age_and_only_ours() {
    let mut it = framework(&["n1"]);
    let gated = pod("gated").with(|spec| {
        spec.scheduling_gates = Some(vec![PodSchedulingGate { name: "g".into() }]);
    });
    it.add(gated);
    it.add(pod("theirs").with(|spec| spec.scheduler_name = Some("other".into())));
    it.add(sized("b", "1", 0));
    it.add(sized("a", "1", 0));
    it.add(sized("c", "1", 1));
    assert_eq!(it.run(), ["bind c n1", "bind b n1", "bind a n1"]);
    it.add(pod("gated"));
    assert_eq!(it.run(), ["bind gated n1"]);
}

#[test]
fn after_a_restart_the_pod_that_caused_a_panic_delays_no_other() {
    let quarantine = Quarantine::default();
    let start = || {
        let mut it = framework(&["n1"]);
        it.cluster
            .plugins
            .push(Box::new(Pinning(Arc::default(), Arc::default())));
        it.quarantine = quarantine.clone();
        it.add(pod("poison"));
        it.add(pod("web"));
        it.run()
    };
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(start)).unwrap_err();
    let skipped = "poison: the scheduler panicked on this pod and skips it; see the leader's log";
    assert_eq!(start(), [skipped, "bind web n1"]);
}

#[test]
fn a_change_wakes_only_the_waiting_pods_that_it_helps() {
    let mut it = framework(&["n1"]);
    it.add_on("n1", sized("big", "3", 0));
    it.add_on("n1", sized("tiny", "100m", 0));
    for index in 0..100 {
        it.add(sized(&format!("p{index}"), "2", 0).label("index", &index.to_string()));
    }
    assert_eq!(it.run().len(), 100);
    it.delete("tiny");
    it.add_on("n1", pod("unrelated"));
    assert_eq!(it.run(), [""; 0]);
    it.delete("big");
    let no_victims = "p2: 1 No preemption victims found for incoming pod.";
    assert_eq!(it.run(), ["bind p0 n1", "bind p1 n1", no_victims]);
    it.now += Duration::from_mins(5);
    assert_eq!(it.run().len(), 98);
}

#[test]
fn a_pod_joins_its_waiting_class_without_an_attempt() {
    let mut it = framework(&["n1"]);
    it.add_on("n1", sized("big", "3", 0));
    it.add(sized("a", "2", 0));
    it.run();
    // Every attempt draws a tie-breaker.
    let seed = it.seed;
    it.add_on("n1", pod("unrelated"));
    it.add(sized("b", "2", 0));
    let no_victims = "b: 1 No preemption victims found for incoming pod.";
    assert_eq!(it.run(), [no_victims]);
    assert_eq!(it.seed, seed);
    it.delete("big");
    assert_eq!(it.run(), ["bind a n1", "bind b n1"]);
}

#[test]
fn a_failed_binding_frees_the_node_and_is_retried_after_a_backoff() {
    let mut it = framework(&["n1"]);
    it.add(sized("a", "4", 0));
    assert_eq!(it.run(), ["bind a n1"]);
    let (pod, error) = (view(sized("a", "4", 0).build()), "no".to_owned());
    it.apply(Input::BindFailed { pod, error }, None);
    assert_eq!(it.cluster.node(0).pod_count, 0);
    assert!(!it.step(None));
    assert_eq!(it.run(), ["abort uid-a", "a: no", "bind a n1"]);
}

#[test]
fn preemption_evicts_the_least_and_keeps_the_room() {
    let mut it = framework(&["n1", "n2"]);
    it.add_on("n1", sized("medium", "4", 5));
    it.add_on("n2", sized("kept", "2", 2));
    it.add_on("n2", sized("low1", "1", 1));
    it.add_on("n2", sized("low2", "1", 1));
    it.add(sized("high", "2", 9));
    assert_eq!(it.run(), ["evict low1", "evict low2", "nominate high n2"]);
    it.delete("low1");
    it.add(sized("replacement", "1", 1));
    let no_victims = "replacement: 2 No preemption victims found for incoming pod.";
    assert_eq!(it.run(), ["nominate high n2", no_victims]);
    it.delete("low2");
    assert_eq!(it.run(), ["bind high n2"]);
}

#[test]
fn preemption_explains_why_it_does_not_help() {
    let mut it = framework(&["n1"]);
    it.add_on("n1", sized("high", "3", 9));
    it.add_on("n1", sized("low", "1", 1));
    it.add(sized("huge", "5", 5));
    it.add(sized("large", "2", 5));
    it.add(sized("polite", "1", 5).with(|spec| spec.preemption_policy = Some("Never".into())));
    it.add(sized("equal", "1", 1));
    let expected = [
        "huge: 1 Preemption is not helpful for scheduling.",
        "large: 1 Insufficient cpu.",
        "polite: not eligible due to preemptionPolicy=Never.",
        "equal: 1 No preemption victims found for incoming pod.",
    ];
    assert_eq!(it.run(), expected);
}

#[test]
fn preemption_spares_a_disruption_budget_if_it_can() {
    let mut it = framework(&["n1", "n2"]);
    let mut budget = PodDisruptionBudget::default();
    budget.metadata.namespace = Some("default".into());
    budget.spec.get_or_insert_default().selector = Some(LabelSelector {
        match_labels: Some([("app".to_owned(), "db".to_owned())].into()),
        match_expressions: None,
    });
    let (budget, exists) = (Arc::new(budget), true);
    it.apply(Input::Budget { budget, exists }, None);
    it.add_on("n1", sized("db", "4", 1).label("app", "db"));
    it.add_on("n2", sized("web", "4", 5));
    it.add(sized("a", "4", 9));
    assert_eq!(it.run(), ["evict web", "nominate a n2"]);
    it.add(sized("b", "4", 9));
    assert_eq!(it.run(), ["evict db", "nominate b n1"]);
}

#[test]
fn a_failed_eviction_is_repeated_and_a_nomination_survives_a_new_leader() {
    let mut it = framework(&["n1"]);
    it.add_on("n1", sized("low", "4", 1));
    it.add(sized("high", "4", 9));
    assert_eq!(it.run(), ["evict low", "nominate high n1"]);
    let uid = "uid-low".to_owned();
    it.apply(Input::EvictionFailed { uid }, None);
    assert_eq!(it.run(), ["evict low", "nominate high n1"]);

    let mut it = framework(&["n1", "n2"]);
    it.add_on("n2", sized("other", "1", 1));
    let mut high = sized("high", "1", 9).build();
    high.status.get_or_insert_default().nominated_node_name = Some("n2".into());
    it.apply(Input::Pod(view(high)), None);
    assert_eq!(it.run(), ["bind high n2"]);
}

#[test]
fn a_what_if_is_rolled_back_or_bound_as_a_set() {
    let mut it = framework(&["n1"]);
    it.add_on("n1", sized("old", "2", 0));
    let info = |name| Arc::new(PodInfo::new(view(sized(name, "1", 1).build())));
    let mut trial = it.what_if();
    assert_eq!(trial.place(&info("a")), Ok(0));
    assert!(trial.place_on(&info("b"), 0));
    let savepoint = trial.savepoint();
    assert!(trial.place(&info("c")).is_err());
    let candidate = trial.preempt(&info("c"), &|it| it.priority < 1).unwrap();
    assert_eq!(trial.remove(candidate.victims[0].uid()), Some(0));
    assert_eq!(trial.place(&info("c")), Ok(0));
    trial.roll_back(savepoint);
    trial.commit();
    assert_eq!(it.run(), ["bind a n1, b n1"]);
    assert_eq!(it.cluster.node(0).requested.milli_cpu, 4000);
}

/// Admits a pod only on the nodes whose names begin with its label `node`; an empty one prefers `n7`. Logs its
/// reservations and counts the calls of its filter.
struct Pinning(Arc<Mutex<Vec<String>>>, Arc<Mutex<usize>>);

impl Plugin for Pinning {
    fn synced(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    fn wait(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    fn refresh(&mut self) -> bool {
        false
    }

    fn pre_filter(&self, pod: &PodInfo) -> Result<Option<PluginState>, String> {
        assert_ne!(pod.name(), "poison");
        let node = pod.labels().and_then(|labels| labels.get("node"));
        Ok(node.map(|node| Box::new(node.clone()) as PluginState))
    }

    fn filter(&self, state: &PluginState, node: &Node) -> Option<Rejection> {
        *self.1.lock().unwrap() += 1;
        let prefix = state.downcast_ref::<String>()?;
        (!node.metadata.name.as_ref()?.starts_with(prefix)).then(|| Rejection {
            reasons: vec!["wrong node".into()],
            resolvable: false,
        })
    }

    fn score(&self, state: &PluginState, node: &Node) -> Option<i64> {
        let is_preferred = node.metadata.name.as_deref() == Some("n7");
        state
            .downcast_ref::<String>()?
            .is_empty()
            .then_some(is_preferred.into())
    }

    fn reserve(&mut self, _: &PluginState, pod: &PodInfo, _: &Node) -> Result<(), String> {
        self.0.lock().unwrap().push(format!("+{}", pod.name()));
        Ok(())
    }

    fn unreserve(&mut self, pod: &PodInfo) {
        self.0.lock().unwrap().push(format!("-{}", pod.name()));
    }

    fn pre_bind(&mut self, _: PluginState, _: &PodInfo, _: &Node) -> Option<PreBind> {
        None
    }

    fn add_pod(&mut self, _: &PodInfo, _: &str) {}

    fn remove_pod(&mut self, _: &PodInfo, _: &str) {}
}

#[test]
fn a_plugin_decides_for_each_pod_of_a_template() {
    let mut it = framework(&["n1", "n2"]);
    let log = Arc::default();
    it.cluster
        .plugins
        .push(Box::new(Pinning(Arc::clone(&log), Arc::default())));
    for (name, node) in [("a", "n3"), ("b", "n2"), ("c", "n2")] {
        it.add(pod(name).label("node", node));
    }
    let rejected = "a: 2 Preemption is not helpful for scheduling.";
    assert_eq!(it.run(), [rejected, "bind b n2", "bind c n2"]);
    it.delete("b");
    assert_eq!(it.run(), ["abort uid-b"]);
    it.apply(Input::Plugin, None);
    assert_eq!(it.run(), [rejected]);
    assert_eq!(*log.lock().unwrap(), ["+b", "+c", "-b"]);
}

#[test]
fn in_a_large_cluster_a_plugin_sees_other_nodes_only_if_it_rejects_or_scores_the_best() {
    let names: Vec<_> = (0..100).map(|it| format!("n{it}")).collect();
    let mut it = framework(&names.iter().map(String::as_str).collect::<Vec<_>>());
    for name in &names[1..] {
        it.add_on(name, sized(name, "1", 0));
    }
    let calls = Arc::default();
    it.cluster
        .plugins
        .push(Box::new(Pinning(Arc::default(), Arc::clone(&calls))));
    for (name, prefix, node, expected) in [
        ("a", "n42", "n42", 101),
        ("b", "", "n7", 101),
        ("c", "n", "n0", 1),
    ] {
        it.add(pod(name).label("node", prefix));
        assert_eq!(it.run(), [format!("bind {name} {node}")]);
        assert_eq!(std::mem::take(&mut *calls.lock().unwrap()), expected);
    }
}

/// Plays the API for a random history, and returns all actions.
fn simulate(seed: u64) -> Vec<String> {
    let mut dice = Dice::new(seed);
    let (mut it, mut naive) = (framework(&[]), Naive::default());
    let mut pending: BTreeMap<String, Arc<PodInfo>> = BTreeMap::new();
    let mut log = Vec::new();
    let templates: Vec<Pod> = (0..6).map(|_| dice.pod("")).collect();
    for step in 0..45 {
        let name = dice.pick(&NODES[..4]);
        let existing = naive.pods.values().nth(dice.below(8)).cloned();
        let input = match (if step < 3 { 0 } else { dice.below(14) }, existing) {
            (0, _) => {
                let node = Arc::new(dice.node(name));
                naive.nodes.insert(name.into(), Arc::clone(&node));
                Input::Node(node)
            }
            (1, _) => {
                let (name, labels) = (dice.pick(&NAMESPACES).to_owned(), dice.labels());
                naive.namespaces.insert(name.clone(), labels.clone());
                let labels = Some(labels);
                Input::Namespace { name, labels }
            }
            (2..=5, Some((pod, _))) => {
                naive.pods.remove(pod.uid());
                Input::PodDeleted(Arc::clone(&pod.pod))
            }
            _ => {
                let mut pod = templates[dice.below(templates.len())].clone();
                pod.metadata.uid = Some(step.to_string());
                pod.metadata.name = Some(step.to_string());
                let pod = view(pod);
                pending.insert(step.to_string(), Arc::new(PodInfo::new(Arc::clone(&pod))));
                Input::Pod(pod)
            }
        };
        it.apply(input, None);
        settle(&mut it, &mut naive, &mut pending, &mut log);
        for pod in pending.values() {
            for node in naive.nodes.keys() {
                assert!(
                    naive.check(pod, node).is_some(),
                    "not woken: {pod:?} {log:?}"
                );
            }
        }
    }
    log
}

/// Carries out actions until there are none, and checks each.
fn settle(
    it: &mut Framework,
    naive: &mut Naive,
    pending: &mut BTreeMap<String, Arc<PodInfo>>,
    log: &mut Vec<String>,
) {
    let mut victims = Vec::new();
    loop {
        if !it.step(None) {
            if let Some(victim) = victims.pop() {
                let victim: Arc<PodInfo> = victim;
                naive.pods.remove(victim.uid());
                it.apply(Input::PodDeleted(Arc::clone(&victim.pod)), None);
                continue;
            }
            // Only backoffs pass: the periodic retry would hide a lost wake-up.
            let soon = it.now + Duration::from_secs(2);
            match it.next_deadline().filter(|due| *due <= soon) {
                Some(due) => it.now = due,
                None => return,
            }
        }
        for action in it.take_actions() {
            log.push(describe(&action));
            match action {
                Action::Bind(set) => {
                    let Binding { pod, node, .. } = &set[0];
                    assert_eq!(naive.check(pod, node), None);
                    let placed = (pending.remove(pod.uid()).unwrap(), node.clone());
                    naive.pods.insert(pod.uid().into(), placed);
                }
                Action::Evict { victim, .. } => {
                    assert!(pending.values().any(|pod| pod.priority > victim.priority));
                    victims.push(victim);
                }
                Action::Abort { .. } | Action::Report { .. } => {}
            }
        }
        naive.nominated.clear();
        for (node, pods) in it.cluster.nominated() {
            for pod in pods {
                let placed = (Arc::clone(pod), it.cluster.node(*node).name.clone());
                naive.nominated.insert(pod.uid().into(), placed);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: ProptestConfig::default().cases / 16,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        max_shrink_iters: 0,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn no_pod_that_fits_keeps_waiting_and_a_replay_is_identical(seed in any::<u64>()) {
        prop_assert_eq!(simulate(seed), simulate(seed));
    }
}
