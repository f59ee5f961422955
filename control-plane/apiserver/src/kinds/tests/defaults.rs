//! The defaults of each kind.

use pintle_kube_types::{GroupVersionKind, Object};
use serde_json::{Value, json};

use super::*;

fn defaulted(group: &'static str, version: &'static str, value: Value) -> Value {
    let mut object = Object::from_value(value).expect("an object");
    let kind = object.kind().to_owned();
    let gvk = GroupVersionKind::new(group, version, kind);
    apply_defaults(&gvk, &mut object);
    let once = object.clone();
    apply_defaults(&gvk, &mut object);
    assert_eq!(once, object, "defaulting is idempotent");
    object.into_value()
}

#[test]
fn a_pod() {
    let pod = defaulted(
        "",
        "v1",
        json!({"kind": "Pod", "spec": {
            "containers": [{
                "name": "a", "image": "nginx:1.27",
                "ports": [{"containerPort": 80}],
                "resources": {"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "100m"}},
                "livenessProbe": {"httpGet": {"port": 80}},
                "env": [{"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}],
            }, {"name": "b", "image": "busybox"}],
            "volumes": [{"name": "c", "configMap": {"name": "x"}}, {"name": "d"}],
        }}),
    );
    assert_eq!(
        pod["spec"],
        json!({
            "containers": [{
                "name": "a", "image": "nginx:1.27", "imagePullPolicy": "IfNotPresent",
                "ports": [{"containerPort": 80, "protocol": "TCP"}],
                "resources": {"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "100m", "memory": "1Gi"}},
                "livenessProbe": {
                    "httpGet": {"port": 80, "path": "/", "scheme": "HTTP"},
                    "timeoutSeconds": 1, "periodSeconds": 10, "successThreshold": 1, "failureThreshold": 3,
                },
                "env": [{"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP", "apiVersion": "v1"}}}],
                "terminationMessagePath": "/dev/termination-log", "terminationMessagePolicy": "File",
            }, {
                "name": "b", "image": "busybox", "imagePullPolicy": "Always", "resources": {},
                "terminationMessagePath": "/dev/termination-log", "terminationMessagePolicy": "File",
            }],
            "volumes": [{"name": "c", "configMap": {"name": "x", "defaultMode": 420}}, {"name": "d", "emptyDir": {}}],
            "restartPolicy": "Always", "dnsPolicy": "ClusterFirst", "terminationGracePeriodSeconds": 30,
            "schedulerName": "default-scheduler", "securityContext": {}, "enableServiceLinks": true,
        })
    );
}

#[test]
fn a_deployment() {
    let deployment = defaulted(
        "apps",
        "v1",
        json!({"kind": "Deployment", "spec": {"template": {"spec": {"containers": [{"name": "a", "image": "x:1"}]}}}}),
    );
    let spec = &deployment["spec"];
    assert_eq!(spec["replicas"], 1);
    assert_eq!(spec["revisionHistoryLimit"], 10);
    assert_eq!(spec["progressDeadlineSeconds"], 600);
    assert_eq!(
        spec["strategy"],
        json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": "25%", "maxUnavailable": "25%"}})
    );
    assert_eq!(spec["template"]["spec"]["restartPolicy"], "Always");
    assert!(spec["template"]["spec"].get("enableServiceLinks").is_none());
    let recreate = defaulted(
        "apps",
        "v1",
        json!({"kind": "Deployment", "spec": {"replicas": 0, "strategy": {"type": "Recreate"}, "template": {}}}),
    );
    assert_eq!(recreate["spec"]["strategy"], json!({"type": "Recreate"}));
    assert_eq!(recreate["spec"]["replicas"], 0);
}

#[test]
fn a_service() {
    let service = defaulted(
        "",
        "v1",
        json!({"kind": "Service", "spec": {"ports": [{"port": 80}, {"port": 53, "protocol": "UDP", "targetPort": "dns"}]}}),
    );
    assert_eq!(
        service["spec"],
        json!({
            "type": "ClusterIP", "sessionAffinity": "None", "internalTrafficPolicy": "Cluster",
            "ports": [
                {"port": 80, "protocol": "TCP", "targetPort": 80},
                {"port": 53, "protocol": "UDP", "targetPort": "dns"},
            ],
        })
    );
    let balancer = defaulted(
        "",
        "v1",
        json!({"kind": "Service", "spec": {"type": "LoadBalancer", "sessionAffinity": "ClientIP"}}),
    );
    assert_eq!(balancer["spec"]["externalTrafficPolicy"], "Cluster");
    assert_eq!(balancer["spec"]["allocateLoadBalancerNodePorts"], true);
    assert_eq!(
        balancer["spec"]["sessionAffinityConfig"]["clientIP"]["timeoutSeconds"],
        10800
    );
}

#[test]
fn a_network_policy() {
    let policy = |spec: Value| {
        let value = json!({"kind": "NetworkPolicy", "spec": spec});
        defaulted("networking.k8s.io", "v1", value)["spec"].clone()
    };
    assert_eq!(
        policy(json!({"podSelector": {}}))["policyTypes"],
        json!(["Ingress"])
    );
    assert_eq!(
        policy(json!({"egress": [{"ports": [{"port": 53}, {"port": 53, "protocol": "UDP"}]}]})),
        json!({
            "egress": [{"ports": [
                {"port": 53, "protocol": "TCP"}, {"port": 53, "protocol": "UDP"},
            ]}],
            "podSelector": {},
            "policyTypes": ["Ingress", "Egress"],
        })
    );
    assert_eq!(
        policy(json!({"egress": [{}], "policyTypes": ["Egress"]}))["policyTypes"],
        json!(["Egress"])
    );
}

#[test]
fn secrets_and_namespaces() {
    let secret = defaulted(
        "",
        "v1",
        json!({"kind": "Secret", "data": {"a": "eA=="}, "stringData": {"b": "hi"}}),
    );
    assert_eq!(
        secret,
        json!({"kind": "Secret", "type": "Opaque", "data": {"a": "eA==", "b": "aGk="}})
    );
    let namespace = defaulted(
        "",
        "v1",
        json!({"kind": "Namespace", "metadata": {"name": "x"}}),
    );
    assert_eq!(
        namespace["metadata"]["labels"],
        json!({"kubernetes.io/metadata.name": "x"})
    );
}

#[test]
fn replica_sets_take_no_labels_from_the_template() {
    let set = defaulted(
        "apps",
        "v1",
        json!({"kind": "ReplicaSet", "metadata": {"name": "x"}, "spec": {"template": {"metadata": {"labels": {"a": "b"}}}}}),
    );
    assert_eq!(set["spec"]["replicas"], 1);
    assert!(set["metadata"].get("labels").is_none());
}
