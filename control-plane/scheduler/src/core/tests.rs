//! Decisions and their explanations.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    Affinity, Node, NodeAffinity, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod,
    PodAffinity, PodAffinityTerm, PodAntiAffinity, PreferredSchedulingTerm, Service, ServiceSpec,
    TopologySpreadConstraint, WeightedPodAffinityTerm,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::*;
use crate::Scoring;
use crate::test_objects::{node, pod, view};

/// A cache with short forms of its methods.
struct Cache(Cluster);

impl Cache {
    fn set_node(&mut self, node: Arc<Node>) {
        let name = node.metadata.name.clone().unwrap();
        self.0.set_node(&name, Some(node));
    }

    fn place(&mut self, pod: Arc<PodInfo>, node: &str) {
        let node = self.0.intern_node(node);
        self.0.add_pod(pod, node);
    }
}

fn cluster(nodes: Vec<Node>) -> Cache {
    let mut cache = Cache(Cluster::default());
    for node in nodes {
        cache.set_node(Arc::new(node));
    }
    cache
}

fn info(pod: Pod) -> Arc<PodInfo> {
    Arc::new(PodInfo::new(view(pod)))
}

fn place(Cache(cluster): &mut Cache, pod: Pod) -> String {
    match prepare(cluster, &info(pod)).and_then(|prepared| select(cluster, &prepared, 0)) {
        Ok(node) => cluster.node(node).name.clone(),
        Err(failure) => failure.message,
    }
}

fn app(name: &str) -> LabelSelector {
    LabelSelector {
        match_labels: Some([("app".to_owned(), name.to_owned())].into()),
        ..LabelSelector::default()
    }
}

#[test]
fn explanations_are_in_kubernetes_words() {
    assert_eq!(
        place(&mut cluster(vec![]), pod("a").build()),
        "no nodes available to schedule pods"
    );
    let mut one = cluster(vec![node("n1").build()]);
    assert_eq!(
        place(&mut one, pod("a").cpu("5").build()),
        "0/1 nodes are available: 1 Insufficient cpu."
    );
    let mut mixed = cluster(vec![
        node("n1").cordoned().build(),
        node("n2")
            .taint("node.kubernetes.io/not-ready", "NoSchedule")
            .build(),
        node("n3")
            .allocatable("pods", "0")
            .allocatable("memory", "1Mi")
            .build(),
    ]);
    assert_eq!(
        place(&mut mixed, pod("a").request("memory", "2Mi").build()),
        "0/3 nodes are available: 1 Insufficient memory, 1 Too many pods, 1 node(s) had \
         untolerated taint(s), 1 node(s) were unschedulable."
    );
}

#[test]
fn extended_resources_and_host_ports() {
    let mut one = cluster(vec![node("n1").allocatable("example.com/gpu", "1").build()]);
    let gpu = |name: &str| pod(name).request("example.com/gpu", "1");
    assert_eq!(place(&mut one, gpu("a").build()), "n1");
    one.place(info(gpu("a").build()), "n1");
    assert!(place(&mut one, gpu("b").build()).contains("1 Insufficient example.com/gpu"));
    assert_eq!(place(&mut one, pod("c").host_port(80).build()), "n1");
    one.place(info(pod("c").host_port(80).build()), "n1");
    assert!(
        place(&mut one, pod("d").host_port(80).build())
            .contains("1 node(s) didn't have free ports for the requested pod ports")
    );
    assert_eq!(place(&mut one, pod("d").host_port(81).build()), "n1");
}

#[test]
fn selectors_and_affinity_choose_nodes() {
    let mut two = cluster(vec![
        node("n1").label("disk", "hdd").build(),
        node("n2").label("disk", "ssd").build(),
    ]);
    let selecting = |value: &str| {
        let selector = [("disk".to_owned(), value.to_owned())].into();
        pod("a")
            .with(|spec| spec.node_selector = Some(selector))
            .build()
    };
    assert_eq!(place(&mut two, selecting("ssd")), "n2");
    assert!(
        place(&mut two, selecting("tape"))
            .contains("2 node(s) didn't match Pod's node affinity/selector")
    );
    let requirement = |key: &str, value: &str| NodeSelectorRequirement {
        key: key.into(),
        operator: "In".into(),
        values: Some(vec![value.into()]),
    };
    let affine = |affinity: NodeAffinity| {
        pod("a")
            .with(|spec| {
                spec.affinity = Some(Affinity {
                    node_affinity: Some(affinity),
                    ..Affinity::default()
                });
            })
            .build()
    };
    let by_name = affine(NodeAffinity {
        required_during_scheduling_ignored_during_execution: Some(NodeSelector {
            node_selector_terms: vec![NodeSelectorTerm {
                match_fields: Some(vec![requirement("metadata.name", "n2")]),
                ..NodeSelectorTerm::default()
            }],
        }),
        ..NodeAffinity::default()
    });
    assert_eq!(place(&mut two, by_name), "n2");
    let wish = affine(NodeAffinity {
        preferred_during_scheduling_ignored_during_execution: Some(vec![PreferredSchedulingTerm {
            weight: 10,
            preference: NodeSelectorTerm {
                match_expressions: Some(vec![requirement("disk", "ssd")]),
                ..NodeSelectorTerm::default()
            },
        }]),
        ..NodeAffinity::default()
    });
    assert_eq!(place(&mut two, wish), "n2");
}

#[test]
fn siblings_spread_and_the_emptier_node_is_preferred() {
    let mut three = cluster(vec![
        node("n1").build(),
        node("n2").build(),
        node("n3").build(),
    ]);
    three.place(info(pod("other").cpu("1").build()), "n3");
    (three.0.workloads).set_controller("rs".into(), Some(app("web")));
    let mut used = BTreeSet::new();
    for name in ["a", "b", "c"] {
        let next = pod(name).label("app", "web").owner("rs").build();
        let target = place(&mut three, next.clone());
        three.place(info(next), &target);
        used.insert(target);
    }
    assert_eq!(used.len(), 3);
    let mut two = cluster(vec![node("n1").build(), node("n2").build()]);
    two.place(info(pod("big").cpu("3").build()), "n1");
    assert_eq!(place(&mut two, pod("a").cpu("100m").build()), "n2");
    let mut soft = cluster(vec![
        node("n1").taint("soft", "PreferNoSchedule").build(),
        node("n2").build(),
    ]);
    assert_eq!(place(&mut soft, pod("a").build()), "n2");
}

#[test]
fn hard_spreading_limits_the_skew() {
    let mut zones = cluster(vec![
        node("n1").label("zone", "a").build(),
        node("n2").label("zone", "b").build(),
        node("n3").build(),
    ]);
    let spread = |name: &str| {
        pod(name)
            .label("app", "web")
            .with(|spec| {
                spec.topology_spread_constraints = Some(vec![TopologySpreadConstraint {
                    max_skew: 1,
                    topology_key: "zone".into(),
                    when_unsatisfiable: "DoNotSchedule".into(),
                    label_selector: Some(app("web")),
                    ..TopologySpreadConstraint::default()
                }]);
            })
            .build()
    };
    zones.place(info(spread("a")), "n1");
    assert_eq!(place(&mut zones, spread("b")), "n2");
    zones.set_node(Arc::new(node("n2").label("zone", "b").cordoned().build()));
    let message = place(&mut zones, spread("b"));
    assert!(
        message.contains("1 node(s) didn't match pod topology spread constraints,"),
        "{message}"
    );
    assert!(
        message.contains("constraints (missing required label)"),
        "{message}"
    );
}

#[test]
fn pods_attract_and_repel() {
    let mut two = cluster(vec![node("n1").build(), node("n2").build()]);
    let term = |name: &str| PodAffinityTerm {
        label_selector: Some(app(name)),
        topology_key: "kubernetes.io/hostname".into(),
        ..PodAffinityTerm::default()
    };
    let near = |name: &str, wanted: &str| {
        pod(name).label("app", "web").with(|spec| {
            spec.affinity = Some(Affinity {
                pod_affinity: Some(PodAffinity {
                    required_during_scheduling_ignored_during_execution: Some(vec![term(wanted)]),
                    ..PodAffinity::default()
                }),
                ..Affinity::default()
            });
        })
    };
    let alone = |name: &str| {
        pod(name).label("app", "db").with(|spec| {
            spec.affinity = Some(Affinity {
                pod_anti_affinity: Some(PodAntiAffinity {
                    required_during_scheduling_ignored_during_execution: Some(vec![
                        term("db"),
                        term("web"),
                    ]),
                    ..PodAntiAffinity::default()
                }),
                ..Affinity::default()
            });
        })
    };
    assert!(
        place(&mut two, near("a", "db").build())
            .contains("2 node(s) didn't match pod affinity rules")
    );
    assert!(
        place(&mut two, near("a", "web").build()).starts_with('n'),
        "the first of its group"
    );
    two.place(info(alone("db1").build()), "n1");
    assert_eq!(place(&mut two, alone("db2").build()), "n2");
    assert!(
        place(&mut two, near("a", "db").build())
            .contains("1 node(s) didn't satisfy existing pods anti-affinity rules")
    );
    two.place(info(alone("db2").build()), "n2");
    assert!(
        place(&mut two, alone("db3").build())
            .contains("2 node(s) didn't match pod anti-affinity rules")
    );
}

#[test]
fn the_pods_of_a_service_are_spread() {
    let mut two = cluster(vec![node("n1").build(), node("n2").build()]);
    let web = |name: &str| pod(name).label("app", "web").build();
    two.place(info(web("a")), "n1");
    two.place(info(pod("other").cpu("1").build()), "n2");
    assert_eq!(place(&mut two, web("b")), "n1");
    let mut service = Service {
        spec: Some(ServiceSpec {
            selector: app("web").match_labels,
            ..ServiceSpec::default()
        }),
        ..Service::default()
    };
    service.metadata.namespace = Some("default".into());
    let service = Arc::new(service);
    (two.0.workloads).replace_service(None, Some(Arc::clone(&service)));
    assert_eq!(place(&mut two, web("b")), "n2");
    two.0.workloads.replace_service(Some(&service), None);
    assert_eq!(place(&mut two, web("b")), "n1");
}

#[test]
fn the_preferences_of_existing_pods_count() {
    let mut two = cluster(vec![node("n1").build(), node("n2").build()]);
    let preferred = WeightedPodAffinityTerm {
        weight: 1,
        pod_affinity_term: PodAffinityTerm {
            label_selector: Some(app("web")),
            topology_key: "kubernetes.io/hostname".into(),
            ..PodAffinityTerm::default()
        },
    };
    let cache = pod("cache").cpu("1").with(|spec| {
        spec.affinity.get_or_insert_default().pod_affinity = Some(PodAffinity {
            preferred_during_scheduling_ignored_during_execution: Some(vec![preferred]),
            ..PodAffinity::default()
        });
    });
    two.place(info(cache.build()), "n2");
    assert_eq!(place(&mut two, pod("a").build()), "n1");
    assert_eq!(place(&mut two, pod("a").label("app", "web").build()), "n2");
}

#[test]
fn bin_packing_fills_the_fuller_node() {
    let gpus = |name| node(name).allocatable("example.com/gpu", "8").build();
    let using = |name, count| pod(name).request("example.com/gpu", count).build();
    let mut three = cluster(vec![gpus("n1"), gpus("n2"), gpus("n3")]);
    three.0.scoring = Scoring::MostAllocated;
    three.place(info(pod("cpu").cpu("1").build()), "n2");
    three.place(info(using("gpu", "6")), "n3");
    assert_eq!(place(&mut three, pod("a").build()), "n2");
    assert_eq!(place(&mut three, using("b", "1")), "n3");
}

#[test]
fn absurd_requests_fit_nowhere_and_leave_the_sums_intact() {
    let mut one = cluster(vec![node("n1").allocatable("memory", "7Ei").build()]);
    let huge = |name| pod(name).request("memory", "7Ei").build();
    assert!(place(&mut one, huge("a")).contains("Insufficient memory"));
    for name in ["a", "b", "c"] {
        one.place(info(huge(name)), "n1");
    }
    for name in ["uid-a", "uid-b", "uid-c"] {
        one.0.remove_pod(name);
    }
    assert!(one.0.node(0).requested.is_zero());
}
