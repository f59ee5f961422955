//! What tenants and nodes write and others depend on; see `tests/advisories/inputs.yaml`.

use pintle_kube_types::ANNOUNCED_BY;
use pintle_kube_types::announce::ELECTED;
use pintle_kube_types::device_claims::FINALIZER;

use super::*;

const SERVICES: &str = "/api/v1/namespaces/default/services";
const STRIP: &str = "metadata: {finalizers: null}";

/// The API as the administrator and as a tenant of `default`.
async fn start() -> (Api, Api) {
    let api = Api::start().await;
    let binding = "roleRef: {kind: ClusterRole, name: 'system:aggregate-to-edit'}, subjects: [{kind: User, name: jane}]";
    let bindings = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";
    api.create(bindings, named("jane", binding)).await;
    let tenant = api.as_user("jane");
    (api, tenant)
}

fn balancer() -> Value {
    named("lb", "spec: {type: LoadBalancer, ports: [{port: 80}]}")
}

#[tokio::test]
async fn a_tenant_cannot_delete_a_device_claim_under_its_pod() {
    const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
    let (api, tenant) = start().await;
    let spec = "spec: {devices: {requests: [{name: r, exactly: {deviceClassName: gpu}}]}}";
    let mut claim = named("a", spec);
    claim["metadata"]["finalizers"] = json!([FINALIZER]);
    tenant.create(CLAIMS, claim).await;
    let status = "status: {reservedFor: [{resource: pods, name: p, uid: u}],
        allocation: {devices: {results: [{request: r, driver: a.b, pool: p, device: d}]}}}";
    warnings(&merge(&api, CLAIMS, "a/status", status).await);
    for fields in [STRIP, "metadata: {finalizers: [a.b/other]}"] {
        let answer = merge(&tenant, CLAIMS, "a", fields).await;
        refused(&answer, 403, "stays while the claim is allocated");
    }
    warnings(&merge(&tenant, CLAIMS, "a", "metadata: {labels: {a: b}}").await);

    warnings(&merge(&api, CLAIMS, "a", STRIP).await);
    let path = format!("{CLAIMS}/a");
    for path in [path.as_str(), CLAIMS] {
        refused(&tenant.delete(path).await, 403, "reserved for pods");
    }
    warnings(&merge(&api, CLAIMS, "a/status", "status: {reservedFor: null}").await);
    warnings(&tenant.delete(&path).await);
}

#[tokio::test]
async fn a_tenant_cannot_delete_a_volume_claim_under_its_pod() {
    const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
    let (api, tenant) = start().await;
    let spec = "spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}";
    tenant.create(CLAIMS, named("a", spec)).await;
    let spec = "nodeName: n1, volumes: [{name: v, persistentVolumeClaim: {claimName: a}}]";
    tenant.create(PODS, pod_with("p", spec)).await;
    let path = format!("{CLAIMS}/a");
    warnings(&tenant.delete(&path).await);
    let answer = merge(&tenant, CLAIMS, "a", STRIP).await;
    refused(&answer, 403, "while pod p uses the claim");
    warnings(&merge(&api, PODS, "p/status", "status: {phase: Succeeded}").await);
    warnings(&merge(&tenant, CLAIMS, "a", STRIP).await);
    assert_eq!(api.get(&path).await.code, 404);
}

#[tokio::test]
async fn a_tenant_does_not_choose_the_announcer_of_its_service() {
    let (api, tenant) = start().await;
    let mut service = balancer();
    service["metadata"]["annotations"] = json!({ANNOUNCED_BY: "n2", ELECTED: "192.0.2.1@n2"});
    let answer = tenant.post(SERVICES, service).await;
    assert_eq!(warnings(&answer).len(), 2);
    let annotations = &answer.body["metadata"]["annotations"];
    assert!(annotations[ANNOUNCED_BY].is_null() && annotations[ELECTED].is_null());
    for (user, value) in [(&api, "n1"), (&tenant, "n2"), (&tenant, "null")] {
        let fields = format!("metadata: {{annotations: {{{ANNOUNCED_BY}: {value}}}}}");
        let answer = merge(user, SERVICES, "lb", &fields).await;
        assert_eq!(answer.body["metadata"]["annotations"][ANNOUNCED_BY], "n1");
    }
}

#[tokio::test]
async fn a_node_cannot_report_an_announced_address_as_its_own() {
    const NODES: &str = "/api/v1/nodes";
    let api = Api::start().await;
    let spec = "spec: {apiAddress: 192.0.2.50, loadBalancerRanges: [192.0.2.64/30]}";
    let configs = "/apis/config.pintle.io/v1alpha1/clusterconfigs";
    api.create(configs, named("cluster", spec)).await;
    api.create(SERVICES, balancer()).await;
    let status = "status: {loadBalancer: {ingress: [{ip: 192.0.2.65}, {ip: 192.0.2.7}]}}";
    warnings(&merge(&api, SERVICES, "lb/status", status).await);
    let report = |address: &str| {
        format!("status: {{addresses: [{{type: InternalIP, address: '{address}'}}]}}")
    };
    let (node, new) = (api.as_user("node:n1"), api.as_user("node:n2"));
    node.create(NODES, named("n1", &report("192.0.2.7"))).await;
    for (address, why) in [
        ("192.0.2.50", "apiAddress"),
        ("::ffff:192.0.2.50", "apiAddress"),
    ] {
        let report = report(address);
        refused(&merge(&node, NODES, "n1/status", &report).await, 403, why);
        refused(&new.post(NODES, named("n2", &report)).await, 403, why);
    }
    warnings(&merge(&node, NODES, "n1/status", &report("192.0.2.66")).await);

    // A Service keeps no machine from reporting its other status, or from joining.
    let status =
        "status: {addresses: [{type: InternalIP, address: 192.0.2.65}], capacity: {cpu: '7'}}";
    let answer = merge(&node, NODES, "n1/status", status).await;
    assert!(warnings(&answer)[0].contains("LoadBalancer"));
    assert_eq!(
        answer.body["status"]["addresses"][0]["address"],
        "192.0.2.66"
    );
    assert_eq!(answer.body["status"]["capacity"]["cpu"], "7");
    new.create(NODES, named("n2", &report("192.0.2.65"))).await;
    let answer = merge(&new, NODES, "n2/status", status).await;
    assert_eq!(
        answer.body["status"]["addresses"][0]["address"],
        "192.0.2.65"
    );

    // A stored address does not block the node's status.
    warnings(&merge(&api, NODES, "n1/status", &report("192.0.2.65")).await);
    warnings(&merge(&node, NODES, "n1/status", "status: {capacity: {cpu: '1'}}").await);
}

#[tokio::test]
async fn the_later_report_of_an_address_is_marked_until_the_first_is_withdrawn() {
    const NODES: &str = "/api/v1/nodes";
    const KEY: &str = "pintle.io/contested-addresses";
    let api = Api::start().await;
    let status = |last: u8| {
        format!(
            "status: {{addresses: [{{type: InternalIP, address: 192.0.2.{last}}}, {{type: ExternalIP, address: 203.0.113.1}}]}}"
        )
    };
    let (one, two) = (api.as_user("node:n1"), api.as_user("node:n2"));
    one.create(NODES, named("n1", &status(1))).await;
    let created = two.create(NODES, named("n2", &status(2))).await;
    assert!(created["metadata"]["annotations"][KEY].is_null());
    let erase = format!("metadata: {{annotations: {{{KEY}: null}}}}");
    // Admission reads the other Nodes from the shared informer.
    let admin = pintle_client::UserInfo::new("admin", &["system:masters"]);
    let client = api.server.client(admin);
    let nodes = client.informer::<k8s_openapi::api::core::v1::Node>();
    let is_current = async |node: &Value| {
        let (name, version) = (
            &node["metadata"]["name"],
            &node["metadata"]["resourceVersion"],
        );
        let known = || nodes.get(name.as_str()?)?.metadata.resource_version.clone();
        pintle_wait::until(|| known().as_deref() == version.as_str()).await;
    };
    is_current(&created).await;
    for (node, target, fields, expected) in [
        (&one, "n1/status", status(2), Some("192.0.2.2")),
        (&one, "n1/status", erase.clone(), Some("192.0.2.2")),
        (
            &one,
            "n1",
            format!("{erase}, {}", status(9)),
            Some("192.0.2.2"),
        ),
        (&two, "n2/status", status(2), None),
        // The two machines have swapped their addresses.
        (&two, "n2/status", status(1), None),
        (&one, "n1/status", status(2), None),
    ] {
        let answer = merge(node, NODES, target, &fields).await;
        warnings(&answer);
        let marked = answer.body["metadata"]["annotations"][KEY].as_str();
        assert_eq!(marked, expected, "{target} {fields}");
        is_current(&answer.body).await;
    }
}

#[tokio::test]
async fn a_node_name_takes_no_pod_past_its_queue() {
    let (api, tenant) = start().await;
    let queues = "/apis/scheduling.pintle.io/v1alpha1/queues";
    for (name, spec) in [
        ("free", "spec: {}"),
        ("capped", "spec: {capability: {cpu: '1'}}"),
        ("closed", "spec: {state: Closed}"),
    ] {
        api.create(queues, named(name, spec)).await;
    }
    let groups = "/apis/scheduling.k8s.io/v1beta1/namespaces/default/podgroups";
    let labels = |queue: &str| json!({"scheduling.pintle.io/queue": queue});
    for (name, queue) in [("queued", "free"), ("plain", "")] {
        let mut group = named(name, "spec: {schedulingPolicy: {gang: {minCount: 2}}}");
        group["metadata"]["labels"] = labels(queue);
        api.create(groups, group).await;
    }
    let path = format!("{PODS}?dryRun=All");
    for (queue, group, why) in [
        ("free", None, None),
        ("", Some("plain"), None),
        ("capped", None, Some("has a capability")),
        ("closed", None, Some("is closed")),
        ("", Some("queued"), Some("must wait in Queue free")),
        ("", Some("later"), Some("does not exist yet")),
    ] {
        let mut pod = pod("p");
        pod["metadata"]["labels"] = labels(queue);
        if let Some(group) = group {
            pod["spec"]["schedulingGroup"] = json!({"podGroupName": group});
        }
        tenant.create(&path, pod.clone()).await;
        pod["spec"]["nodeName"] = "n1".into();
        api.create(&path, pod.clone()).await;
        let answer = tenant.post(&path, pod).await;
        match why {
            Some(why) => refused(&answer, 403, why),
            None => assert_eq!(answer.code, 201, "{}", answer.body),
        }
    }
}

#[tokio::test]
async fn an_event_stays_in_the_namespace_of_its_object() {
    let api = Api::start().await;
    for object in [
        "kind: Node, name: n1",
        "kind: Pod, namespace: default, name: p",
    ] {
        let event = named("e", &format!("involvedObject: {{{object}}}"));
        let answer = api
            .post("/api/v1/namespaces/kube-public/events", event)
            .await;
        refused(&answer, 422, "does not match event.namespace");
    }
}
