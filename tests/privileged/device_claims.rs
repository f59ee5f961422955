//! Dynamic resource allocation from the template to the container, with a test driver.

use nix::sys::signal::Signal;
use pintle_proto::dra::health::{DeviceHealth, DeviceIdentifier, HealthStatus};
use pintle_proto::podresources::ListPodResourcesRequest;
use pintle_proto::podresources::pod_resources_lister_client::PodResourcesListerClient;
use serde_json::{Value, json};

use crate::devices::{create, shell};
use crate::harness::device_plugin::connect;
use crate::harness::dra_driver::{Driver, reader};
use crate::harness::node::Node;

const DRIVER: &str = "gpu.example.com";

/// A node with the devices `a` and `b`, and a template that requests both.
fn start() -> Option<(Node, Driver)> {
    let mut node = Node::prepare("")?;
    node.configure(&format!("cdiSpecDirs: [{}]", node.path("cdi").display()));
    node.up();
    node.import_busybox();
    let mut driver = Driver::new(DRIVER, node.path("cdi"), reader(node.kubectl_command("")));
    serve(&node, &mut driver);
    let devices = ["a", "b"].map(|it| json!({"name": it, "attributes": {"id": {"string": it}}}));
    let requests = ["a", "b"].map(|it| {
        let expression = format!("device.attributes['{DRIVER}'].id == '{it}'");
        json!({"name": it, "exactly": {"deviceClassName": "gpu", "selectors": [{"cel": {"expression": expression}}]}})
    });
    let pool = json!({"name": "p", "generation": 1, "resourceSliceCount": 1});
    let items = [
        (
            "DeviceClass",
            json!({"extendedResourceName": "nvidia.com/gpu"}),
        ),
        (
            "ResourceSlice",
            json!({"driver": DRIVER, "nodeName": node.name(), "pool": pool, "devices": devices}),
        ),
        (
            "ResourceClaimTemplate",
            json!({"spec": {"devices": {"requests": requests}}}),
        ),
    ];
    let items = items.map(|(kind, spec)| {
        json!({"apiVersion": "resource.k8s.io/v1", "kind": kind, "metadata": {"name": "gpu"}, "spec": spec})
    });
    create(
        &node,
        &json!({"apiVersion": "v1", "kind": "List", "items": items}),
    );
    Some((node, driver))
}

fn serve(node: &Node, driver: &mut Driver) {
    driver
        .start(&node.path("data/kubelet"), "dra.sock")
        .unwrap();
}

/// A pod whose container has only the device `b`, and runs until `/done` exists.
fn pod(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
        "restartPolicy": "OnFailure",
        "resourceClaims": [{"name": "gpu", "resourceClaimTemplateName": "gpu"}],
        "initContainers": [{"name": "init", "image": "busybox:1.36", "resources": {"claims": [{"name": "gpu"}]},
            "command": ["sh", "-uc", "echo $DEVICE_a $DEVICE_b"]}],
        "containers": [{"name": "main", "image": "busybox:1.36", "resources": {"claims": [{"name": "gpu", "request": "b"}]},
            "command": ["sh", "-c", "trap exit TERM; until [ -e /done ]; do sleep 0.1; done"]}],
    }})
}

/// Waits until the pod runs, and returns the UID of its claim.
fn claim_of(node: &Node, name: &str) -> String {
    shell(node, name, "test -z $DEVICE_a; echo $DEVICE_b")
}

fn wait_event(node: &Node, reason: &str, message: &str) {
    let events = format!("events --field-selector=reason={reason}");
    node.wait_field_contains(&events, "{.items[*].message}", message);
}

/// Asserts that the driver prepared and unprepared these claims one after the other, and that the API has none left.
fn assert_history(node: &Node, driver: &Driver, claims: &[&str]) {
    let mut calls = driver.state().calls.clone();
    calls.dedup();
    let expected = claims
        .iter()
        .flat_map(|it| [format!("prepare {it} p/a,p/b"), format!("unprepare {it}")]);
    assert_eq!(calls, expected.collect::<Vec<_>>());
    node.wait("the claims are deleted", |node| {
        node.kubectl("get resourceclaims -o name").is_empty()
    });
}

#[test]
fn a_pod_ends_only_after_its_devices_are_unprepared() {
    let Some((node, driver)) = start() else {
        return;
    };
    create(&node, &pod("first"));
    let first = claim_of(&node, "first");

    let directory = node.path("data/kubelet/pod-resources");
    std::fs::create_dir_all(&directory).unwrap();
    let listed = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut client =
            PodResourcesListerClient::new(connect(&directory.join("kubelet.sock")).await);
        client
            .list(ListPodResourcesRequest {})
            .await
            .unwrap()
            .into_inner()
    });
    let devices = &listed.pod_resources[0].containers[0].dynamic_resources[0].claim_resources;
    assert_eq!((devices.len(), devices[0].device_name.as_str()), (1, "b"));
    let metrics = node.kubectl(&format!(
        "get --raw /api/v1/nodes/{}/proxy/metrics",
        node.name()
    ));
    assert!(metrics.contains("dra_resource_claims_in_use{driver_name=\"gpu.example.com\"} 1"));

    driver.state().hangs = true;
    node.try_kubectl("exec first -c main -- touch /done");
    node.wait_field_contains(
        "pod/first",
        "{.status.containerStatuses[0].state}",
        "Completed",
    );
    let mut plain = pod("plain");
    plain["spec"] = json!({"containers": [{"name": "main", "image": "busybox:1.36", "command": ["true"]}], "restartPolicy": "Never"});
    create(&node, &plain);
    create(&node, &pod("second"));
    node.wait_field_contains("pod/plain", "{.status.phase}", "Succeeded");
    assert_eq!(node.field("pod/first", "{.status.phase}"), "Running");
    assert_eq!(node.field("pod/second", "{.spec.nodeName}"), "");
    driver.state().hangs = false;
    let second = claim_of(&node, "second");
    assert_eq!(node.field("pod/first", "{.status.phase}"), "Succeeded");
    node.kubectl("delete pod second --timeout=60s");
    assert_history(&node, &driver, &[&first, &second]);
}

#[test]
fn a_claim_serves_a_request_for_an_extended_resource() {
    let Some((node, driver)) = start() else {
        return;
    };
    let mut pod = pod("gpu");
    let spec = &mut pod["spec"];
    spec["resourceClaims"].take();
    spec["initContainers"][0]["resources"] = json!({"limits": {"nvidia.com/gpu": 2}});
    spec["containers"][0]["resources"] = json!({"limits": {"nvidia.com/gpu": 1}});
    create(&node, &pod);
    let claim = claim_of(&node, "gpu");
    let device = DeviceHealth {
        device: Some(DeviceIdentifier {
            pool_name: "p".to_owned(),
            device_name: "b".to_owned(),
        }),
        health: HealthStatus::Unhealthy.into(),
        health_check_timeout_seconds: 600,
        message: "XID 79".to_owned(),
    };
    node.wait("the node watches the devices' health", |_| {
        driver.report(device.clone())
    });
    let status = "{.status.containerStatuses[0].allocatedResourcesStatus}";
    node.wait_field_contains(
        "pod/gpu",
        status,
        r#""health":"Unhealthy","message":"XID 79""#,
    );
    node.try_kubectl("exec gpu -c main -- touch /done");
    node.wait_field_contains("pod/gpu", "{.status.phase}", "Succeeded");
    assert_history(&node, &driver, &[&claim]);
}

#[test]
#[ignore = "full: waits for retries, and 30 s for an absent driver"]
fn claims_survive_a_crash_a_reboot_and_a_force_deletion() {
    let Some((mut node, mut driver)) = start() else {
        return;
    };
    driver.state().hangs = true;
    create(&node, &pod("first"));
    node.wait("the driver is called", |_| !driver.state().calls.is_empty());
    node.signal(Signal::SIGKILL);
    driver.state().hangs = false;
    node.up();
    let first = claim_of(&node, "first");

    // The driver starts after the pod, and its CDI specs were in memory.
    driver.kill();
    node.reboot();
    std::fs::remove_dir_all(node.path("cdi")).unwrap();
    node.up();
    wait_event(
        &node,
        "FailedPrepareDynamicResources",
        "DRA driver gpu.example.com is not registered",
    );
    serve(&node, &mut driver);
    assert_eq!(claim_of(&node, "first"), first);

    // The API frees the devices at once, and then only the claim's record is left of the pod.
    let name = node.field("resourceclaims", "{.items[0].metadata.name}");
    driver.state().errors.insert(name, "busy");
    let uid = node.field("pod/first", "{.metadata.uid}");
    node.kubectl("delete pod first --force");
    create(&node, &pod("second"));
    wait_event(&node, "FailedKillPod", "busy");
    wait_event(
        &node,
        "FailedPrepareDynamicResources",
        "to release device gpu.example.com/p/a",
    );
    driver.kill();
    node.reboot();
    std::fs::remove_dir_all(node.path(&format!("data/agent/pods/{uid}"))).unwrap();
    driver.state().errors.clear();
    serve(&node, &mut driver);
    node.up();
    let second = claim_of(&node, "second");

    driver.kill();
    node.kubectl("delete pod second --wait=false");
    node.wait_up_to(
        std::time::Duration::from_secs(90),
        "the slice is deleted",
        |node| node.kubectl("get resourceslices -o name").is_empty(),
    );
    wait_event(&node, "DRADriverGone", DRIVER);
    assert_eq!(node.field("pod/second", "{.status.phase}"), "Running");
    serve(&node, &mut driver);
    node.kubectl("delete pod second --ignore-not-found --timeout=60s");
    assert_history(&node, &driver, &[&first, &second]);
}
