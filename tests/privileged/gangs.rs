//! A gang as a client of Kubernetes v1.37 creates it.

use serde_json::json;

use crate::harness::node::Node;

const OBJECTS: &str = "
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: training}
value: 7
---
apiVersion: scheduling.k8s.io/v1beta1
kind: Workload
metadata: {name: training}
spec:
  podGroupTemplates:
  - {name: workers, schedulingPolicy: {gang: {minCount: 3}}, disruptionMode: {all: {}}, priorityClassName: training}
---
apiVersion: scheduling.k8s.io/v1beta1
kind: PodGroup
metadata: {name: workers}
spec:
  workloadRef: {workloadName: training, templateName: workers}
  schedulingPolicy: {gang: {minCount: 3}}
  disruptionMode: {all: {}}
  priorityClassName: training
";

pub(crate) fn a_gang_of_v1beta1_waits_shrinks_and_runs(node: &Node) {
    node.kubectl_with("apply -f -", OBJECTS);
    let add = |name: &str, class: &str| {
        let container =
            json!({"name": "main", "image": "busybox:1.36", "command": ["sleep", "3600"]});
        node.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
            "schedulingGroup": {"podGroupName": "workers"}, "priorityClassName": class, "containers": [container],
        }}));
    };
    let waits = |words: &str| {
        node.wait(words, |node| node.kubectl("get podgroups").contains(words));
        assert_eq!(node.field("pods", "{.items[*].spec.nodeName}"), "");
    };
    add("a", "training");
    add("b", "training");
    add("stranger", "");
    waits("the same priority as the pod group's priority, got 0 and 7");
    node.kubectl("delete pod stranger");
    waits("only 2 of 3 pods exist");

    // kubectl waits for a condition of the new generation.
    for min_count in [2, 1] {
        let patch = json!({"spec": {"schedulingPolicy": {"gang": {"minCount": min_count}}}});
        node.kubectl(&format!("patch podgroup workers -p {patch}"));
        node.kubectl(
            "wait --for=condition=PodGroupInitiallyScheduled podgroup/workers --timeout=60s",
        );
    }
    node.wait_ready("pod/a pod/b");
    let fields = "{.spec.priority},{.status.conditions[*].type}";
    assert_eq!(
        node.kubectl(&format!("get podgroup/workers -o jsonpath={fields}")),
        "7,PodGroupScheduled PodGroupInitiallyScheduled"
    );
    node.kubectl_with("delete -f -", OBJECTS);
}
