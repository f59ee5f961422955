//! The nodes that the scheduler's filters reject.

use super::*;

const NO_CPU: &str = "0/1 nodes are available: 1 Insufficient cpu.";
const PORT: &str = "ports: [{containerPort: 80, hostPort: 80}],";

#[test]
fn the_host_port_of_an_init_container_counts_only_for_a_sidecar() {
    let holder = Pod {
        container: PORT,
        ..POD
    }
    .ready("holder");
    for (policy, expected) in [
        ("", "insufficient cpu for a request of 3: n1 (has 2 in all)"),
        (
            "restartPolicy: Always,",
            "host port 80 taken: n1 (by pod default/holder)",
        ),
    ] {
        let pod = Pod {
            spec: &format!("initContainers: [{{{policy} {PORT} name: setup}}],"),
            container: "resources: {requests: {cpu: '3'}},",
            ..POD
        };
        let fake = cluster(&[&holder, &pod.unschedulable("p", NO_CPU)]);
        let text = problem(&fake, "pod/p", &[Code::Unschedulable], &[expected]);
        assert_eq!(text.contains("hostPort"), !policy.is_empty(), "{text}");
    }
}

#[test]
fn affinity_is_evaluated_only_with_the_list_of_all_pods() {
    let message = "0/2 nodes are available: 1 node(s) didn't match pod anti-affinity rules, \
        1 node(s) exceed max volume count.";
    let pod = Pod {
        spec: "affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution:
            [{topologyKey: disk, labelSelector: {}}]}},",
        ..POD
    };
    for may_list in [true, false] {
        let elsewhere = node("n2", "", "True").replace("hdd", "ssd");
        let fake = cluster(&[
            &elsewhere,
            &POD.ready("peer"),
            &pod.unschedulable("p", message),
        ]);
        let parts = if may_list {
            [
                "anti-affinity rules: n1 (topologyKey disk)\n",
                "exceed max volume count: n2\n",
            ]
        } else {
            fake.refuse("/api/v1/pods", 403);
            ["other reasons: n1, n2\n", "Not checked"]
        };
        problem(&fake, "pod/p", &[Code::Unschedulable], &parts);
    }
}

#[test]
fn a_pod_that_cannot_be_decoded_is_reported_and_no_usage_is_claimed() {
    let broken = Pod {
        spec: "priority: high,",
        ..POD
    };
    let fake = cluster(&[&broken.ready("broken"), &POD.unschedulable("p", NO_CPU)]);
    let text = problem(
        &fake,
        "pod/p",
        &[Code::Unschedulable],
        &["Not checked", "pod/broken"],
    );
    assert!(!text.contains("passing these filters"), "{text}");
}

#[test]
fn an_extended_resource_with_a_device_class_is_not_blamed() {
    let message = "0/1 nodes are available: 1 node(s) didn't match pod affinity rules.";
    let class = "{apiVersion: resource.k8s.io/v1, kind: DeviceClass, metadata: {name: gpu},
        spec: {extendedResourceName: example.com/gpu}}";
    let pod = Pod {
        spec: "affinity: {podAffinity: {requiredDuringSchedulingIgnoredDuringExecution:
            [{topologyKey: disk, labelSelector: {matchLabels: {app: absent}}}]}},",
        container: "resources: {requests: {example.com/gpu: '1'}},",
        ..POD
    };
    let fake = cluster(&[class, &pod.unschedulable("p", message)]);
    let expected = "pod affinity rules: n1 (topologyKey disk)";
    let text = problem(&fake, "pod/p", &[Code::Unschedulable], &[expected]);
    assert!(!text.contains("insufficient"), "{text}");
}
