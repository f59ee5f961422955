//! The cases that inject no fault and need no setting share one node.
//!
//! They run in turn in the namespace `default`, whose workloads and Events are deleted after each.

use std::thread;

use crate::harness::node::{Node, fields};
use crate::{bad_input, exact_bytes, gangs, images, journey, life_cycle, node_conventions};

macro_rules! named {
    ($($case:path,)*) => { [$((stringify!($case), $case as fn(&Node))),*] };
}

#[test]
fn cases_without_faults_pass_on_one_node() {
    let Some(node) = Node::start() else { return };
    let cases = named![
        bad_input::bad_input_gets_kubernetes_answers_and_changes_nothing,
        bad_input::anonymous_requests_are_refused,
        // This one needs a node without busybox.
        images::images_come_from_standard_input_and_failures_exit_1,
        bad_input::large_headers_and_long_urls_are_served,
        bad_input::a_pod_that_fits_nowhere_says_why_and_wakes_when_it_fits,
        gangs::a_gang_of_v1beta1_waits_shrinks_and_runs,
        journey::a_service_without_endpoints_refuses_at_once,
        life_cycle::status_and_images_speak_of_what_runs,
        life_cycle::a_second_instance_on_the_same_folders_is_refused,
        node_conventions::attach_ends_with_its_input_unless_that_ends_the_containers,
        node_conventions::a_container_that_runc_could_not_start_fails_its_job,
        exact_bytes::a_binary_secret_reaches_its_variables_or_the_container_is_refused,
        the_harness_reads_fields_as_kubectl_does,
    ];
    let mut failed = Vec::new();
    for (name, case) in cases {
        let run = || {
            case(&node);
            assert_eq!(node.false_alarms(), [""; 0]);
            node.kubectl("delete deploy,jobs,rs,pods,events --all --grace-period=1 --timeout=3m");
        };
        // A panic's message names its thread.
        let thread = thread::Builder::new().name(name.to_owned());
        if thread::scope(|scope| thread.spawn_scoped(scope, run).unwrap().join()).is_err() {
            failed.push(name);
        }
    }
    assert!(failed.is_empty(), "these cases failed: {failed:#?}");
}

fn the_harness_reads_fields_as_kubectl_does(node: &Node) {
    let read = |objects, template| fields::read(&node.path("kubeconfig"), objects, template);
    for (objects, template) in [
        (
            "node/node1",
            r#"{.status.conditions[?(@.type=="Ready")].status}"#,
        ),
        ("nodes", "{.items[*].status.addresses[*].address}"),
        (
            "services -l component=apiserver",
            "{.items[*].spec.ports[0].port}",
        ),
        ("service/kubernetes", "{.spec.missing}"),
        (
            "node/node1",
            "{.kind}/{.spec.missing[0].name}/{.metadata.name}",
        ),
        (
            "nodes --field-selector metadata.name=node1",
            "{.items[*].metadata.uid}",
        ),
        ("pod/missing", "{.metadata.name}"),
    ] {
        let printed = node.kubectl(&format!(
            "get {objects} --ignore-not-found -o jsonpath={template}"
        ));
        assert_eq!(
            read(objects, template),
            Some(printed),
            "{objects} {template}"
        );
    }
    for template in ["{..name}", r"{.a\.b}", "{.spec}"] {
        assert_eq!(read("node/node1", template), None, "{template}");
    }
}
