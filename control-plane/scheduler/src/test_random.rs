//! Seeded random pods and nodes. They draw on few names and labels, so that they interact.

use k8s_openapi::api::core::v1::{
    ContainerImage, Node, NodeAffinity, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm,
    Pod, PodAffinity, PodAffinityTerm, PodAntiAffinity, PodSpec, PreferredSchedulingTerm,
    Toleration, TopologySpreadConstraint, WeightedPodAffinityTerm,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::pod::Labels;
use crate::test_objects::{node, pod};

pub(crate) const NAMESPACES: [&str; 2] = ["default", "other"];
pub(crate) const NODES: [&str; 6] = ["n0", "n1", "n2", "n3", "n4", "n5"];
const APPS: [&str; 3] = ["a", "b", "c"];
const ZONE: &str = "topology.kubernetes.io/zone";
const KEYS: [&str; 3] = ["kubernetes.io/hostname", ZONE, "disk"];
const IMAGES: [&str; 2] = ["nginx:1", "example.com/big:1"];

pub(crate) struct Dice(StdRng);

impl Dice {
    pub(crate) fn new(seed: u64) -> Self {
        Self(StdRng::seed_from_u64(seed))
    }

    pub(crate) fn below(&mut self, limit: usize) -> usize {
        self.0.random_range(0..limit)
    }

    pub(crate) fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    pub(crate) fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }

    fn maybe<T>(&mut self, one_in: usize, make: impl FnOnce(&mut Self) -> T) -> Option<T> {
        self.one_in(one_in).then(|| make(self))
    }

    fn some<T>(&mut self, one_in: usize, make: impl Fn(&mut Self) -> T) -> Option<Vec<T>> {
        self.maybe(one_in, |dice| {
            (0..dice.pick(&[1, 1, 2])).map(|_| make(dice)).collect()
        })
    }

    pub(crate) fn labels(&mut self) -> Labels {
        [("app".to_owned(), self.pick(&APPS).to_owned())].into()
    }

    pub(crate) fn selector(&mut self) -> LabelSelector {
        let operator = self.pick(&["", "", "", "In", "NotIn", "Exists", "everything"]);
        let expression = LabelSelectorRequirement {
            key: "app".into(),
            operator: operator.into(),
            values: (operator != "Exists").then(|| vec!["a".into(), self.pick(&APPS).into()]),
        };
        LabelSelector {
            match_labels: operator.is_empty().then(|| self.labels()),
            match_expressions: (!matches!(operator, "" | "everything")).then(|| vec![expression]),
        }
    }

    pub(crate) fn node(&mut self, name: &str) -> Node {
        let mut node = node(name)
            .allocatable("cpu", self.pick(&["2", "4"]))
            .allocatable("pods", self.pick(&["3", "110", "110"]))
            .allocatable("example.com/gpu", self.pick(&["0", "2"]));
        if !self.one_in(6) {
            node = node.label(ZONE, self.pick(&["x", "y", "z"]));
        }
        if !self.one_in(4) {
            node = node.label("disk", self.pick(&["ssd", "hdd"]));
        }
        if self.one_in(4) {
            node = node.taint("t", self.pick(&["NoSchedule", "PreferNoSchedule"]));
        }
        if self.one_in(12) {
            node = node.cordoned();
        }
        let mut node = node.build();
        node.status.get_or_insert_default().images = self.maybe(2, |dice| {
            vec![ContainerImage {
                names: Some(vec![dice.pick(&IMAGES).into()]),
                size_bytes: Some(dice.pick(&[300 << 20, 900 << 20])),
            }]
        });
        node
    }

    fn term(&mut self) -> PodAffinityTerm {
        PodAffinityTerm {
            label_selector: (!self.one_in(12)).then(|| self.selector()),
            topology_key: self.pick(&KEYS).into(),
            namespaces: self.some(5, |dice| dice.pick(&NAMESPACES).into()),
            namespace_selector: self.maybe(5, Self::selector),
            ..PodAffinityTerm::default()
        }
    }

    fn weighted(&mut self) -> WeightedPodAffinityTerm {
        WeightedPodAffinityTerm {
            weight: self.pick(&[1, 30, 100]),
            pod_affinity_term: self.term(),
        }
    }

    fn node_term(&mut self) -> NodeSelectorTerm {
        let requirement = |key: &str, value: &str| {
            Some(vec![NodeSelectorRequirement {
                key: key.into(),
                operator: "In".into(),
                values: Some(vec![value.into()]),
            }])
        };
        let mut term = NodeSelectorTerm::default();
        if self.one_in(3) {
            term.match_fields = requirement("metadata.name", self.pick(&NODES));
        } else {
            term.match_expressions = requirement("disk", self.pick(&["ssd", "hdd"]));
        }
        term
    }

    fn constrain(&mut self, spec: &mut PodSpec) {
        let affinity = spec.affinity.get_or_insert_default();
        affinity.pod_affinity = Some(PodAffinity {
            required_during_scheduling_ignored_during_execution: self.some(7, Self::term),
            preferred_during_scheduling_ignored_during_execution: self.some(5, Self::weighted),
        });
        affinity.pod_anti_affinity = Some(PodAntiAffinity {
            required_during_scheduling_ignored_during_execution: self.some(7, Self::term),
            preferred_during_scheduling_ignored_during_execution: self.some(5, Self::weighted),
        });
        affinity.node_affinity = self.maybe(3, |dice| NodeAffinity {
            required_during_scheduling_ignored_during_execution: (dice.some(2, Self::node_term))
                .map(|node_selector_terms| NodeSelector {
                    node_selector_terms,
                }),
            preferred_during_scheduling_ignored_during_execution: dice.some(2, |dice| {
                PreferredSchedulingTerm {
                    weight: dice.pick(&[1, 50]),
                    preference: dice.node_term(),
                }
            }),
        });
        spec.topology_spread_constraints = self.some(2, |dice| TopologySpreadConstraint {
            max_skew: dice.pick(&[1, 1, 2]),
            min_domains: dice.maybe(5, |_| 3),
            topology_key: dice.pick(&KEYS).into(),
            when_unsatisfiable: dice.pick(&["DoNotSchedule", "ScheduleAnyway"]).into(),
            label_selector: Some(dice.selector()),
            node_affinity_policy: dice.maybe(3, |_| "Ignore".into()),
            node_taints_policy: dice.maybe(3, |_| "Honor".into()),
            match_label_keys: dice.maybe(6, |_| vec!["app".into()]),
        });
    }

    pub(crate) fn pod(&mut self, name: &str) -> Pod {
        let mut pod = pod(name)
            .cpu(self.pick(&["0", "500m", "500m", "1500m"]))
            .owner(self.pick(&["rs", "none"]));
        match self.below(8) {
            0 => pod = pod.host_port(80),
            1 => pod = pod.request("example.com/gpu", "1"),
            2 => pod = pod.request("memory", "3Gi"),
            _ => {}
        }
        let mut pod = pod.build();
        pod.metadata.labels = Some(self.labels());
        pod.metadata.namespace = Some(self.pick(&["default", "default", "other"]).into());
        let spec = pod.spec.get_or_insert_default();
        spec.priority = Some(self.pick(&[0, 0, 0, 5, 9]));
        spec.containers[0].image = Some(self.pick(&IMAGES).into());
        spec.tolerations = self.maybe(4, |_| {
            vec![Toleration {
                operator: Some("Exists".into()),
                ..Toleration::default()
            }]
        });
        if !self.one_in(3) {
            self.constrain(spec);
        }
        pod
    }
}
