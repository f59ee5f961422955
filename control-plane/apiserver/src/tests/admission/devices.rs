//! The kinds of `resource.k8s.io`.

use super::*;

const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
const SLICES: &str = "/apis/resource.k8s.io/v1/resourceslices";

fn claim(name: &str, fields: &str) -> Value {
    let request = format!("{{name: r, exactly: {{deviceClassName: gpu, {fields}}}}}");
    named(
        name,
        &format!("spec: {{devices: {{requests: [{request}]}}}}"),
    )
}

#[tokio::test]
async fn a_device_claim_is_validated_and_charged() {
    let api = Api::start().await;
    let hard = "spec: {hard: {gpu.deviceclass.resource.k8s.io/devices: 3}}";
    api.create(QUOTAS, named("q", hard)).await;
    for (fields, code, message) in [
        ("count: -1", 422, "count: Invalid value: -1"),
        ("selectors: [{cel: {expression: a}}]", 422, "compilation"),
        ("selectors: [{cel: {expression: '1'}}]", 422, "not int"),
        ("adminAccess: true", 422, "admin-access: true` label"),
        ("count: 4", 403, "devices=4"),
        ("allocationMode: All", 403, "devices=32"),
    ] {
        refused(&api.post(CLAIMS, claim("a", fields)).await, code, message);
    }
    let label = "metadata: {labels: {resource.kubernetes.io/admin-access: 'true'}}";
    merge(&api, "/api/v1/namespaces", "default", label).await;
    let selector = r#"{cel: {expression: 'device.attributes["a.b"].model == "c"'}}"#;
    let untyped = "{cel: {expression: device.allowMultipleAllocations}}";
    let fields = format!("adminAccess: true, selectors: [{selector}, {untyped}]");
    let answer = api.post(CLAIMS, claim("a", &fields)).await;
    assert!(warnings(&answer)[0].contains("does not start"));
    let request = &answer.body["spec"]["devices"]["requests"][0];
    assert_eq!(request["exactly"]["count"], 1);
}

#[tokio::test]
async fn an_allocation_is_set_once_and_removed_with_its_device_status() {
    let api = Api::start().await;
    api.create(CLAIMS, claim("a", "count: 1")).await;
    let device = "driver: a.b, pool: p, device: d";
    let allocation = |request: &str, more: &str| {
        let result = format!("{{request: {request}, {device}{more}}}");
        format!("allocation: {{devices: {{results: [{result}]}}}}")
    };
    let reserved = "reservedFor: [{resource: pods, name: p, uid: u}]".to_owned();
    for (status, refusal) in [
        (reserved.clone(), "may not be specified"),
        (allocation("other", ""), "must be the name of a request"),
        (allocation("r", ", adminAccess: true"), "admin access"),
        (allocation("r", ""), ""),
        (allocation("r", ", adminAccess: true"), "immutable"),
        (reserved, ""),
        (format!("devices: [{{{device}}}]"), ""),
        ("allocation: null, reservedFor: null".to_owned(), ""),
    ] {
        let answer = merge(&api, CLAIMS, "a/status", &format!("status: {{{status}}}")).await;
        let code = if refusal.is_empty() { 200 } else { 422 };
        refused(&answer, code, refusal);
    }
    let claim = api.get(&format!("{CLAIMS}/a")).await.body;
    assert_eq!(claim["status"], json!({}));
}

#[tokio::test]
async fn slices_are_selected_by_node_and_driver() {
    let api = Api::start().await;
    for (name, driver, place) in [
        ("a", "one", "nodeName: first"),
        ("b", "two", "nodeName: first"),
        ("c", "two", "allNodes: true"),
    ] {
        let pool = "pool: {name: p, resourceSliceCount: 1}";
        let spec = format!("spec: {{driver: {driver}, {place}, {pool}}}");
        api.create(SLICES, named(name, &spec)).await;
    }
    for (selector, expected) in [
        ("spec.nodeName=first", "ab"),
        ("spec.driver=two", "bc"),
        ("spec.nodeName=", "c"),
    ] {
        let list = api.get(&format!("{SLICES}?fieldSelector={selector}")).await;
        let slices = list.body["items"].as_array().unwrap().iter();
        let names = slices.map(|it| it["metadata"]["name"].as_str().unwrap());
        assert_eq!(names.collect::<String>(), expected);
    }
}
