//! Pods, and the contents of their cgroup files as the kubelet's and runc's formulas give them.

use std::sync::Arc;

use pintle_kube_codec::Codec;

use pintle_runtime::cgroup::{Level, settings};

use super::*;
use crate::resources::allocation::Allocation;

const MI: u64 = 1 << 20;
const NODE: NodeResources = NodeResources {
    memory: 1000 * MI,
    allocatable_cpu: 3500,
    allocatable_memory: 900 * MI,
    allocatable_storage: 5000 * MI,
    swap: 0,
    pod_pids_limit: None,
};

fn pod(spec: &str) -> Pod {
    let value = pintle_yaml::from_str(&format!("{{spec: {{{spec}}}}}")).unwrap();
    Pod::from_json_value(&value).unwrap()
}

/// `cpu.weight`, the quota of `cpu.max`, and `memory.max` and `memory.swap.max` in MiB.
fn files(resources: &Resources, level: Level) -> String {
    let all = settings(resources, level);
    let value = |file| {
        all.iter()
            .find(|it| it.file == file)
            .unwrap()
            .value
            .as_str()
    };
    let mib = |file| match value(file).parse::<u64>() {
        Ok(bytes) => (bytes / MI).to_string(),
        Err(_) => value(file).to_owned(),
    };
    let quota = value("cpu.max").strip_suffix(" 100000").unwrap();
    let (memory, swap) = (mib("memory.max"), mib("memory.swap.max"));
    format!("{} {quota} {memory} {swap}", value("cpu.weight"))
}

/// The class with its millicores and the pod's files, then each container's files and OOM score.
fn summary(pod: &Pod, node: &NodeResources) -> String {
    let plan = plan(pod, node);
    let own = files(&plan.cgroup, Level::Group);
    let mut parts = vec![format!("{:?}+{} {own}", plan.qos, plan.burstable_cpu)];
    for it in pod.all_containers().map(|it| plan.container(it)) {
        parts.push(format!(
            "{} {}",
            files(&it.cgroup, Level::Container),
            it.oom_score_adj
        ));
    }
    parts.join(" | ")
}

const APP: &str = "{name: app, resources: {limits: {cpu: '1', memory: 100Mi}}}";

#[test]
fn cgroup_files_and_oom_scores() {
    for (spec, expected) in [
        (
            "containers: [{name: a}]",
            "BestEffort+0 1 max max max | 1 max max 0 1000",
        ),
        (
            "containers: [APP]",
            "Guaranteed+0 39 100000 100 max | 100 100000 100 0 -997",
        ),
        (
            "containers: [APP, {name: b, resources: {limits: {cpu: 500m}}}]",
            "Burstable+1500 59 150000 max max | 100 100000 100 0 900 | 59 50000 max 0 999",
        ),
        // Init containers and sidecars.
        (
            "initContainers: [{name: i}], containers: [APP]",
            "Burstable+1000 39 max max max | 1 max max 0 999 | 100 100000 100 0 900",
        ),
        (
            "initContainers: [{name: s, restartPolicy: Always}], containers: [APP]",
            "Burstable+1000 39 max max max | 1 max max 0 900 | 100 100000 100 0 900",
        ),
        (
            "initContainers: [{name: s, restartPolicy: Always, resources: {limits: {cpu: 100m, memory: 10Mi}}}, \
             {name: i, resources: {limits: {cpu: 500m, memory: 300Mi}}}], containers: [APP]",
            "Guaranteed+0 43 110000 310 max | 17 10000 10 0 -997 | 59 50000 300 0 -997 | 100 100000 100 0 -997",
        ),
        // Zeros and extremes.
        (
            "containers: [APP, {name: z, resources: {limits: {cpu: '0', memory: '0'}}}]",
            "Burstable+1000 39 max max max | 100 100000 100 0 900 | 1 max max 0 999",
        ),
        (
            "containers: [{name: a, resources: {requests: {cpu: '0', memory: '0'}, limits: {cpu: 1m, memory: 8Mi}}}]",
            "Burstable+0 1 1000 8 max | 1 1000 8 0 999",
        ),
        (
            "containers: [{name: a, resources: {requests: {cpu: 1P, memory: 4Ei}}}]",
            "Burstable+1000000000000000000 10000 max max max | 10000 max max 0 3",
        ),
        // Overhead.
        (
            "overhead: {cpu: 250m, memory: 20Mi}, containers: [APP]",
            "Guaranteed+0 49 125000 120 max | 100 100000 100 0 -997",
        ),
        (
            "overhead: {cpu: 250m, memory: 20Mi}, containers: [{name: a}]",
            "BestEffort+0 1 max max max | 1 max max 0 1000",
        ),
        // Pod-level resources.
        (
            "resources: {limits: {cpu: 500m, memory: 128Mi}}, containers: [{name: a}]",
            "Guaranteed+0 20 50000 128 max | 59 50000 128 0 -997",
        ),
        (
            "resources: {requests: {cpu: '2', memory: 300Mi}, limits: {memory: 400Mi}}, \
             containers: [APP, {name: z, resources: {limits: {memory: '0'}}}]",
            "Burstable+2000 79 max 400 max | 100 100000 100 0 800 | 1 max 400 0 900",
        ),
        // Only `system-node-critical` is protected.
        (
            "priority: 2000001000, containers: [{name: a}]",
            "BestEffort+0 1 max max max | 1 max max 0 -997",
        ),
        (
            "priority: 2000000000, containers: [{name: a}]",
            "BestEffort+0 1 max max max | 1 max max 0 1000",
        ),
    ] {
        assert_eq!(
            summary(&pod(&spec.replace("APP", APP)), &NODE),
            expected,
            "{spec}"
        );
    }
}

#[test]
fn limited_swap_goes_to_containers_that_may_exceed_their_request() {
    let node = NodeResources {
        swap: 500 * MI,
        ..NODE
    };
    for (priority, resources, mib) in [
        (0, "requests: {memory: 100Mi}", 50),
        (0, "requests: {memory: 100Mi}, limits: {memory: 200Mi}", 50),
        (0, "limits: {memory: 100Mi}", 0),
        (0, "limits: {cpu: '1', memory: 100Mi}", 0),
        (0, "requests: {cpu: '1'}", 0),
        (0, "requests: {memory: 2Gi}", 0),
        (0, "", 0),
        (CRITICAL_PRIORITY, "requests: {memory: 100Mi}", 0),
    ] {
        let pod = pod(&format!(
            "priority: {priority}, containers: [{{name: a, resources: {{{resources}}}}}]"
        ));
        let container = plan(&pod, &node).container(pod.all_containers().next().unwrap());
        assert_eq!(container.cgroup.swap_max, Some(mib * MI), "{resources}");
    }
}

#[test]
fn a_resize_takes_effect_when_it_is_allocated() {
    let sized = |limits| {
        pod(&format!(
            "resources: {{limits: {{{limits}}}}}, containers: [{{name: a}}]"
        ))
    };
    let (old, new) = (
        sized("cpu: 500m, memory: 64Mi"),
        sized("cpu: '1', memory: 96Mi"),
    );
    let with = |allocated| {
        summary(
            &Allocation::desired(allocated).applied_to(Arc::new(new.clone())),
            &NODE,
        )
    };
    assert_eq!(
        with(&old),
        "Guaranteed+0 20 50000 64 max | 59 50000 64 0 -997"
    );
    assert_eq!(
        with(&new),
        "Guaranteed+0 39 100000 96 max | 100 100000 96 0 -997"
    );
}

#[test]
fn huge_pages_add_up_and_the_pod_level_fills_in() {
    let container = "{name: c, resources: {limits: {hugepages-2Mi: 4Mi}}}";
    let pod = pod(&format!(
        "resources: {{limits: {{hugepages-1Gi: 1Gi}}}}, overhead: {{hugepages-2Mi: 2Mi}}, containers: [{container}, {container}]"
    ));
    let plan = plan(&pod, &NODE);
    let limits = |small| HugePages::from([(2 * MI, small), (1024 * MI, 1024 * MI)]);
    assert_eq!(plan.huge_pages(), limits(10 * MI));
    let first = pod.all_containers().next().unwrap();
    assert_eq!(plan.container(first).huge_pages, limits(4 * MI));
}

#[test]
fn a_memory_volume_gets_the_least_of_three_limits() {
    for (spec, size_limit, mib) in [
        ("containers: [APP]", "10Mi", 10),
        ("containers: [APP]", "1Gi", 100),
        ("containers: [APP]", "0", 100),
        ("initContainers: [{name: i}], containers: [APP]", "1Gi", 900),
    ] {
        let pod = pod(&spec.replace("APP", APP));
        let size = plan(&pod, &NODE).memory_volume(Some(&Quantity(size_limit.into())));
        assert_eq!(size, Some(mib * MI), "{spec} {size_limit}");
    }
}

#[test]
fn the_downward_api_falls_back_to_the_pod_and_then_to_the_allocatable() {
    let pod_level = "limits: {cpu: 1500m, memory: 64Mi, hugepages-2Mi: 2Mi}";
    for (pod_level, own, field, divisor, expected) in [
        ("", "", "limits.cpu", "0", Some(4)),
        ("", "", "limits.cpu", "1m", Some(3500)),
        (
            "",
            "limits: {memory: '0'}",
            "limits.memory",
            "1Mi",
            Some(900),
        ),
        ("", "", "limits.ephemeral-storage", "1Mi", Some(5000)),
        (
            "",
            "limits: {memory: 1Ei}",
            "limits.memory",
            "0",
            Some(1 << 60),
        ),
        (pod_level, "", "limits.cpu", "1", Some(2)),
        (pod_level, "", "limits.memory", "1Mi", Some(64)),
        (
            pod_level,
            "limits: {memory: 1025Ki}",
            "limits.memory",
            "1Mi",
            Some(2),
        ),
        (pod_level, "", "requests.memory", "1", Some(0)),
        (pod_level, "", "limits.hugepages-2Mi", "1", Some(0)),
        ("", "", "limits.gpu", "1", None),
    ] {
        let pod = pod(&format!(
            "resources: {{{pod_level}}}, containers: [{{name: a, resources: {{{own}}}}}]"
        ));
        let container = pod.all_containers().next().unwrap();
        let value = plan(&pod, &NODE).downward(container, field, Some(&Quantity(divisor.into())));
        assert_eq!(value, expected, "{field} of {own:?} in {pod_level:?}");
    }
}
