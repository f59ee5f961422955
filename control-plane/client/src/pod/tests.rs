//! The projection against the whole pod, and what the pods of a template share.

use serde_json::{Value, json};

use super::*;

/// A running replica with every field of the projection, and some that it drops.
fn replica(index: u32) -> Value {
    let (time, token) = ("2026-01-01T00:00:00Z", format!("kube-api-access-{index}"));
    let resources = json!({"requests": {"cpu": "1"}, "limits": {"memory": "1Gi"}});
    let container = json!({
        "name": "app", "image": "web:1", "restartPolicy": "Always", "command": ["serve"], "resources": resources,
        "ports": [{"name": "http", "containerPort": 80, "hostPort": 8080}],
        "env": [{"name": "A", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}}],
        "envFrom": [{"configMapRef": {"name": "c"}}],
        "volumeMounts": [{"name": token, "mountPath": "/token"}],
    });
    let status = json!({
        "name": "app", "containerID": format!("pintle://{index}"), "restartCount": 2, "ready": true,
        "state": {"waiting": {"reason": "Backoff"}, "terminated": {"exitCode": 3, "finishedAt": time}},
        "resources": resources, "allocatedResources": {"cpu": "2"},
    });
    let volume = json!({
        "name": token, "persistentVolumeClaim": {"claimName": format!("data-{index}")},
        "ephemeral": {"volumeClaimTemplate": {"spec": {"volumeMode": "Block"}}},
        "configMap": {"name": "c"}, "secret": {"secretName": "s"}, "image": {"reference": "data:1"},
        "projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]},
        "csi": {"driver": "d"}, "iscsi": {"iqn": "q", "lun": 1, "targetPortal": "p"},
    });
    let metadata = json!({
        "name": format!("web-{index}"), "namespace": "shop", "uid": index.to_string(), "resourceVersion": "7",
        "generation": 2, "creationTimestamp": time, "deletionTimestamp": time, "deletionGracePeriodSeconds": 30,
        "labels": {"app": "web"}, "annotations": {"a": "\"\u{e9}\n"}, "finalizers": ["f"],
        "ownerReferences": [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "r"}],
    });
    let spec = json!({
        "nodeName": format!("n{index}"), "hostname": format!("web-{index}"), "subdomain": "web",
        "hostNetwork": true, "restartPolicy": "Never", "activeDeadlineSeconds": 9, "dnsPolicy": "Default",
        "serviceAccountName": "builder", "imagePullSecrets": [{"name": "pull"}],
        "containers": [container], "initContainers": [container], "ephemeralContainers": [container],
        "volumes": [volume], "resources": resources, "overhead": {"cpu": "5m"},
        "resourceClaims": [{"name": "gpu"}], "schedulerName": "other", "schedulingGates": [{"name": "g"}],
        "schedulingGroup": {"podGroupName": "gang"}, "priority": 5, "preemptionPolicy": "Never",
        "nodeSelector": {"disk": "ssd"}, "affinity": {"nodeAffinity": {}}, "tolerations": [{"key": "t"}],
        "topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "z", "whenUnsatisfiable": "DoNotSchedule"}],
    });
    let ip = format!("10.0.0.{index}");
    let status = json!({
        "phase": "Running", "reason": "Evicted", "startTime": time, "nominatedNodeName": "n", "qosClass": "Burstable",
        "podIP": ip, "podIPs": [{"ip": ip}], "resources": resources, "allocatedResources": {"cpu": "3"},
        "conditions": [{"type": "Ready", "status": "True", "reason": "r", "message": "m", "lastTransitionTime": time}],
        "containerStatuses": [status], "initContainerStatuses": [status], "ephemeralContainerStatuses": [status],
        "resourceClaimStatuses": [{"name": "gpu", "resourceClaimName": "c"}],
        "extendedResourceClaimStatus": {"resourceClaimName": "e", "requestMappings": []},
    });
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec, "status": status})
}

fn view(pod: &Value) -> PodView {
    PodView::deserialize(pod).unwrap()
}

/// Removes members, or sets them to null, at random.
fn thin(value: &mut Value, random: &mut fastrand::Rng) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|it| thin(it, random)),
        Value::Object(members) => members.retain(|_, member| {
            thin(member, random);
            if random.u8(..12) == 0 && !member.is_string() {
                *member = Value::Null;
            }
            random.u8(..12) != 0
        }),
        _ => {}
    }
}

/// Each field of `part` has the value that it has in `whole`. Returns how many are unset.
fn compare(part: &Value, whole: &Value, path: &str) -> usize {
    assert_eq!(part.is_null(), whole.is_null(), "{path}");
    match part {
        Value::Object(members) => (members.iter())
            .map(|(name, it)| compare(it, &whole[name], &format!("{path}/{name}")))
            .sum(),
        Value::Array(items) => {
            let others = whole.as_array().unwrap();
            assert_eq!(items.len(), others.len(), "{path}");
            let pairs = items.iter().zip(others);
            pairs.map(|(it, other)| compare(it, other, path)).sum()
        }
        _ => {
            assert_eq!(part, whole, "{path}");
            usize::from(part.is_null())
        }
    }
}

#[test]
fn a_view_agrees_with_the_whole_pod() {
    let unset = |pod: &Value| {
        let (view, whole) = (view(pod), Pod::from_json_value(pod).unwrap());
        assert_eq!(view.whole().unwrap(), whole);
        let part = json!({"metadata": view.metadata, "spec": view.spec, "status": view.status});
        compare(&part, &whole.to_json_value().unwrap(), "")
    };
    assert_eq!(unset(&replica(0)), 0, "the sample must set every field");
    let mut random = fastrand::Rng::with_seed(1);
    for index in 0..100 {
        let mut pod = replica(index);
        thin(&mut pod, &mut random);
        unset(&pod);
    }
}

#[test]
fn replicas_share_all_but_their_own_fields() {
    fn address<T>(field: &Shared<T>) -> usize {
        std::ptr::from_ref(field.as_ref().unwrap()).addr()
    }
    // Another test that decodes the same text at the same moment would register its own copy.
    if !pintle_needs::own_process() {
        return;
    }
    let pods = [1, 2].map(|index| view(&replica(index)));
    let [first, second] = pods.each_ref().map(|pod| {
        let (spec, status) = (pod.spec.as_ref().unwrap(), pod.status.as_ref().unwrap());
        [
            address(&pod.metadata.labels),
            address(&pod.metadata.owner_references),
            address(&spec.tolerations),
            address(&spec.affinity),
            address(&spec.containers[0].resources),
            address(&spec.containers[0].env),
            address(&spec.volumes.as_ref().unwrap()[0].projected),
            address(&status.container_statuses.as_ref().unwrap()[0].resources),
        ]
    });
    assert_eq!(first, second);
    assert!(size_of::<PodView>() <= 768, "{}", size_of::<PodView>());
}
