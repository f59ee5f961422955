//! The answers on which earlier copies of a question differed, each as Kubernetes gives it.

use k8s_openapi::Resource;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{Node, Pod, PodTemplate, ReplicationController};
use k8s_openapi::api::discovery::v1::Endpoint;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::prelude::*;
use super::{HostPort, Usability, Workload, controller_in, template_pointer};
use crate::Object;

/// An object through its type, and as JSON.
fn both<T: DeserializeOwned>(json: Value) -> (T, Object) {
    let typed = T::deserialize(&json).unwrap();
    (typed, Object::from_value(json).unwrap())
}

#[test]
fn a_missing_field_is_its_zero_value() {
    let pod = Pod::default();
    assert_eq!([pod.name(), pod.node_name(), pod.phase()], [""; 3]);
    assert!(pod.labels().is_empty() && pod.controller().is_none());
    assert!(!pod.is_ready() && !pod.has_ended() && !pod.is_deleting());
    assert_eq!(pod.all_containers().count(), 0);
    assert!(pod.spec.or_zero().volumes.or_zero().is_empty());
}

#[test]
fn the_first_condition_decides_readiness_and_any_ends_a_job() {
    let twice = |type_: &str| {
        json!({"status": {"conditions": [
            {"type": type_, "status": "False"}, {"type": type_, "status": "True"},
        ]}})
    };
    let (pod, object) = both::<Pod>(twice("Ready"));
    assert!(!pod.is_ready() && !object.is_ready());
    let (job, object) = both::<Job>(twice("Complete"));
    assert!(job.has_condition("Complete") && object.has_condition("Complete"));
}

#[test]
fn a_pod_that_has_ended_holds_no_address() {
    for (phase, held) in [
        ("Running", 1),
        ("Unknown", 1),
        ("Succeeded", 0),
        ("Failed", 0),
    ] {
        let status = json!({"phase": phase, "podIPs": [{"ip": "10.244.0.2"}]});
        let (pod, _) = both::<Pod>(json!({"status": status}));
        assert_eq!(pod.held_ips().count(), held, "{phase}");
    }
}

#[test]
fn an_init_container_takes_a_host_port_only_as_a_sidecar() {
    let (pod, _) = both::<Pod>(json!({"spec": {
        "initContainers": [
            {"ports": [{"hostPort": 1}]},
            {"ports": [{"hostPort": 2, "hostIP": "192.0.2.1"}], "restartPolicy": "Always"},
        ],
        "containers": [{"ports": [{"hostPort": 0}, {"hostPort": 2, "hostIP": "0.0.0.0"}]}],
    }}));
    let ports: Vec<HostPort> = pod.host_ports().collect();
    let [everywhere, at_one] = &ports[..] else {
        panic!("{ports:?}");
    };
    assert_eq!(at_one.address.as_deref(), Some("192.0.2.1"));
    assert!(everywhere.conflicts_with(at_one));
    let at_another = HostPort {
        address: Some("192.0.2.2".to_owned()),
        ..at_one.clone()
    };
    assert!(!at_another.conflicts_with(at_one));
}

#[test]
fn the_controller_need_not_be_the_first_owner() {
    let owners = json!([{"name": "a"}, {"name": "b", "controller": false}, {"name": "c", "controller": true}]);
    let (pod, object) = both::<Pod>(json!({"metadata": {"ownerReferences": owners}}));
    assert_eq!(pod.controller().unwrap().name, "c");
    assert_eq!(controller_in(&object.0["metadata"]).unwrap()["name"], "c");
}

#[test]
fn internal_ips_are_valid_and_canonical() {
    let (node, object) = both::<Node>(json!({"status": {"addresses": [
        {"type": "ExternalIP", "address": "198.51.100.1"},
        {"type": "InternalIP", "address": "node1"},
        {"type": "InternalIP", "address": "::ffff:192.0.2.1"},
        {"type": "InternalIP", "address": "2001:db8::1"},
    ]}}));
    let found: Vec<_> = node.internal_ips().collect();
    assert_eq!(format!("{found:?}"), "[192.0.2.1, 2001:db8::1]");
    assert!(object.internal_ips().eq(found));
}

#[test]
fn a_template_is_where_its_pointer_says() {
    fn check<T: Resource + Workload + DeserializeOwned>() {
        let pointer = template_pointer(T::GROUP, T::KIND).unwrap();
        let keys = pointer.rsplit('/').filter(|key| !key.is_empty());
        let template = json!({"spec": {"hostname": "found"}});
        let (typed, _) = both::<T>(keys.fold(template, |value, key| json!({key: value})));
        assert_eq!(typed.pod_spec().hostname.or_zero(), "found", "{}", T::KIND);
    }
    check::<CronJob>();
    check::<DaemonSet>();
    check::<Deployment>();
    check::<Job>();
    check::<PodTemplate>();
    check::<ReplicaSet>();
    check::<ReplicationController>();
    check::<StatefulSet>();
    assert_eq!(template_pointer("example.com", "Deployment"), None);
}

/// As in kube-proxy's `endpointslicecache.go`: a missing `serving` is true, and does not follow `ready`.
#[test]
fn a_missing_condition_of_an_endpoint_has_its_default() {
    for (conditions, expected) in [
        (json!(null), Usability::Ready),
        (json!({"terminating": true}), Usability::Ready),
        (json!({"ready": false}), Usability::No),
        (
            json!({"ready": false, "terminating": true}),
            Usability::Draining,
        ),
        (
            json!({"ready": false, "serving": false, "terminating": true}),
            Usability::No,
        ),
    ] {
        let (endpoint, _) = both::<Endpoint>(json!({"conditions": conditions}));
        assert_eq!(endpoint.usability(), expected, "{conditions}");
    }
}
