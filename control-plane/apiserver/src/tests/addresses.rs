//! Address ownership and the limits of Services.

use pintle_api::storage::value::Encoded;
use pintle_kube_types::Object;
use pintle_kube_types::external::{API_ADDRESS, SERVER_ENDPOINTS};
use pintle_store::{Op, Txn};

use super::*;

const OURS: &str = "/api/v1/namespaces/default/services";
const THEIRS: &str = "/api/v1/namespaces/kube-public/services";
const SYSTEM: &str = "/api/v1/namespaces/kube-system/services";
const OUR_PODS: &str = "/api/v1/namespaces/default/pods";
const MERGE: &str = "merge-patch+json";

async fn start(adjust: fn(&mut ApiConfig)) -> Api {
    let mut api = Api::start().await;
    let mut config = api.server.config().clone();
    adjust(&mut config);
    api.server = ApiServer::build(config).await.unwrap();
    let listeners = ["192.0.2.1:6443", "192.0.2.2:30001", "[2001:db8::1]:6443"];
    let listeners = listeners.map(|at| at.parse().unwrap()).into();
    let client = api.server.client(UserInfo::apiserver());
    api.server
        .reserve(&client, &listeners, None, true)
        .await
        .unwrap();
    api
}

fn with_port(name: &str, port: u16, mut spec: Value) -> Value {
    spec["ports"] = json!([{"port": port}]);
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
}

fn external(name: &str, address: &str, port: u16) -> Value {
    with_port(name, port, json!({"externalIPs": [address]}))
}

fn balancer(name: &str, port: u16) -> Value {
    with_port(name, port, json!({"type": "LoadBalancer"}))
}

fn ports(count: u32) -> Value {
    (1..=count)
        .map(|port| json!({"name": format!("p{port}"), "port": port}))
        .collect()
}

fn ips(count: u32) -> impl Iterator<Item = std::net::Ipv4Addr> {
    (0..count).map(|number| (0xc613_0001 + number).into())
}

fn wide(name: &str, port_count: u32, addresses: u32) -> Value {
    let mut service = with_port(
        name,
        1,
        json!({"externalIPs": ips(addresses).collect::<Vec<_>>()}),
    );
    service["spec"]["ports"] = ports(port_count);
    service
}

fn host_port(address: &str, port: u16) -> Value {
    let ports = json!([{"containerPort": 80, "hostIP": address, "hostPort": port}]);
    json!({"metadata": {"generateName": "p"}, "spec": {"containers": [{"name": "c", "image": "i", "ports": ports}]}})
}

async fn assign(api: &Api, services: &str, name: &str, ingress: Value) -> Answer {
    let status = json!({"status": {"loadBalancer": {"ingress": [ingress]}}});
    api.patch(&format!("{services}/{name}/status"), MERGE, status)
        .await
}

/// Writes a Service as a release without these rules would.
async fn store(api: &Api, mut service: Value) -> String {
    service["metadata"]["namespace"] = json!("default");
    let service = Object::from_value(service).unwrap();
    let key = format!("/registry/services/{}", service.key());
    let txn = Txn {
        success: vec![Op::put(key, Encoded::encode(&service).stored())],
        ..Txn::default()
    };
    api.store.txn(txn).await.unwrap();
    format!("{OURS}/{}", service.name().unwrap())
}

#[track_caller]
fn refused(answer: &Answer, why: &str) {
    let message = answer.body["message"].as_str().unwrap_or_default();
    assert!(message.contains(why), "{} {message}", answer.code);
}

#[track_caller]
fn accepted(answer: &Answer) {
    assert_eq!(answer.code, 200, "{}", answer.body);
}

#[tokio::test]
async fn reserved_addresses_are_refused_in_every_field() {
    let api = start(|_| {}).await;
    api.create(OURS, balancer("lb", 6443)).await;
    for address in [
        "192.0.2.1",
        "2001:DB8:0::1",
        "10.96.0.1",
        "10.96.0.10",
        "10.96.9.9",
        "10.244.3.4",
    ] {
        let asks = json!({"spec": {"loadBalancerIP": address}});
        for answer in [
            api.post(OURS, external("s", address, 6443)).await,
            assign(&api, OURS, "lb", json!({"ip": address})).await,
            api.patch(&format!("{OURS}/lb"), MERGE, asks).await,
            api.post(OUR_PODS, host_port(address, 6443)).await,
        ] {
            refused(&answer, "is reserved");
        }
    }
    refused(
        &api.post(OUR_PODS, host_port("::ffff:192.0.2.1", 6443))
            .await,
        "is reserved",
    );
    // The node is not known yet, and the port is free on an agent.
    let anywhere = api.post(OUR_PODS, host_port("", 6443)).await;
    assert_eq!(anywhere.code, 201);
    assert!(
        anywhere.headers["warning"]
            .to_str()
            .unwrap()
            .contains("hostPort 6443")
    );

    api.create(OURS, external("other-address", "192.0.2.9", 6443))
        .await;
    api.create(OURS, external("s", "192.0.2.1", 443)).await;
    let moved = json!({"spec": {"ports": [{"port": 6443}]}});
    refused(
        &api.patch(&format!("{OURS}/s"), MERGE, moved).await,
        "is reserved",
    );
    for path in ["kubernetes", "kubernetes/status"] {
        let filled = json!({"metadata": {"annotations": {"a": "b".repeat(255 << 10)}}});
        refused(
            &api.patch(&format!("{OURS}/{path}"), MERGE, filled).await,
            "at most 65536 bytes",
        );
        for annotations in [
            json!({SERVER_ENDPOINTS: null}),
            json!({pintle_kube_types::wireguard::ENABLED: "false"}),
            json!({API_ADDRESS: "192.0.2.9:6443"}),
        ] {
            let patch = json!({"metadata": {"annotations": annotations}});
            refused(
                &api.patch(&format!("{OURS}/{path}"), MERGE, patch).await,
                "only the servers",
            );
        }
    }
}

#[tokio::test]
async fn the_allocator_skips_reserved_cluster_ips_and_node_ports() {
    let api = start(|config| {
        config.service_cidr = "10.96.0.0/28".to_owned();
        config.node_ports = (30000, 30001);
    })
    .await;
    let node_port = |name| with_port(name, 80, json!({"type": "NodePort"}));
    api.create(OURS, node_port("first")).await;
    let mut second = node_port("second");
    refused(&api.post(OURS, second.clone()).await, "range is full");
    second["spec"]["ports"][0]["nodePort"] = json!(30001);
    refused(&api.post(OURS, second).await, "already allocated");

    api.delete(&format!("{OURS}/kubernetes")).await;
    for number in 0..11 {
        api.create(OURS, with_port(&format!("s{number}"), 80, json!({})))
            .await;
    }
    refused(
        &api.post(OURS, with_port("s", 80, json!({}))).await,
        "range is full",
    );
    let at = |address| with_port("dns", 53, json!({"clusterIP": address}));
    for address in ["10.96.0.1", "10.96.0.10"] {
        refused(
            &api.post(OURS, at(address)).await,
            "provided IP is already allocated",
        );
    }
    api.create(SYSTEM, at("10.96.0.10")).await;
}

#[tokio::test]
async fn a_load_balancer_address_belongs_to_one_namespace() {
    const VIP: &str = "198.51.100.1";
    const WHY: &str = "a load balancer of another namespace";
    let api = start(|_| {}).await;
    // An earlier `externalIPs` entry does not block the assignment.
    api.create(OURS, external("early", VIP, 80)).await;
    api.create(THEIRS, balancer("lb", 80)).await;
    for mode in ["Proxy", "VIP"] {
        accepted(&assign(&api, THEIRS, "lb", json!({"ip": VIP, "ipMode": mode})).await);
        for port in [80, 81] {
            refused(&api.post(OURS, external("s", VIP, port)).await, WHY);
            refused(&api.post(OUR_PODS, host_port(VIP, port)).await, WHY);
        }
    }
    api.create(THEIRS, external("sibling", VIP, 82)).await;

    // A controller may share an address, but not a port.
    api.create(SYSTEM, balancer("same", 80)).await;
    refused(&assign(&api, SYSTEM, "same", json!({"ip": VIP})).await, WHY);
    api.create(SYSTEM, balancer("other", 83)).await;
    accepted(&assign(&api, SYSTEM, "other", json!({"ip": VIP})).await);

    api.delete(&format!("{THEIRS}/lb")).await;
    api.delete(&format!("{SYSTEM}/other")).await;
    api.create(OURS, external("s", VIP, 80)).await;
}

#[tokio::test]
async fn a_load_balancer_at_a_nodes_address_owns_only_its_ports() {
    const NODE_IP: &str = "192.0.2.7";
    let api = start(|_| {}).await;
    let status = json!({"addresses": [{"type": "InternalIP", "address": NODE_IP}]});
    api.create(
        "/api/v1/nodes",
        json!({"metadata": {"name": "n"}, "status": status}),
    )
    .await;
    api.create(THEIRS, balancer("lb", 80)).await;
    accepted(&assign(&api, THEIRS, "lb", json!({"ip": NODE_IP})).await);
    refused(
        &api.post(OURS, external("s", NODE_IP, 80)).await,
        "is reserved",
    );
    api.create(OURS, external("s", NODE_IP, 81)).await;
}

#[tokio::test]
async fn new_external_ips_can_be_denied() {
    const WHY: &str = "is forbidden: Use of external IPs is denied by admission control";
    let api = start(|config| config.file_protections.deny_external_ips = true).await;
    refused(&api.post(OURS, wide("s", 1, 1)).await, WHY);
    let path = store(&api, wide("s", 1, 2)).await;
    accepted(&api.patch(&path, MERGE, wide("s", 2, 1)).await);
    refused(&api.patch(&path, MERGE, wide("s", 2, 2)).await, WHY);
}

#[tokio::test]
async fn a_stored_service_that_breaks_the_rules_stays_updatable() {
    let api = start(|_| {}).await;
    let dns = with_port("dns", 53, json!({"clusterIP": "10.96.0.10"}));
    for service in [external("api", "192.0.2.1", 6443), dns, wide("s", 300, 300)] {
        let path = store(&api, service).await;
        let label = json!({"metadata": {"labels": {"a": "b"}}});
        accepted(&api.patch(&path, MERGE, label).await);
    }
    let path = format!("{OURS}/s");
    refused(
        &api.patch(&path, MERGE, wide("s", 301, 300)).await,
        "the limit is 8192",
    );
    accepted(&api.patch(&path, MERGE, wide("s", 200, 300)).await);
    accepted(&api.delete(&path).await);
}

#[tokio::test]
async fn frontends_and_source_ranges_are_limited() {
    let api = start(|_| {}).await;
    refused(
        &api.post(OURS, wide("s", 300, 300)).await,
        "Service needs 180300 frontends",
    );
    refused(
        &api.post(OURS, wide("s", 8193, 0)).await,
        "at least 8193 frontends",
    );
    let mut guarded = balancer("s", 80);
    guarded["spec"]["ports"] = ports(100);
    guarded["spec"]["loadBalancerSourceRanges"] = ips(100).map(|ip| format!("{ip}/32")).collect();
    refused(&api.post(OURS, guarded).await, "10000 source ranges");

    let mut requests = tokio::task::JoinSet::new();
    for number in 0..8 {
        let (api, service) = (api.as_user("admin"), wide(&format!("s{number}"), 80, 50));
        requests.spawn(async move { api.post(OURS, service).await });
    }
    let mut answers = requests.join_all().await;
    answers.sort_by_key(|answer| answer.code);
    for answer in &answers[4..] {
        refused(answer, "namespace needs 40401 frontends");
    }
    api.create(THEIRS, wide("s", 80, 50)).await;
    let name = answers[3].body["metadata"]["name"].as_str().unwrap();
    api.delete(&format!("{OURS}/{name}")).await;
    api.create(OURS, wide("s", 80, 50)).await;
}

#[tokio::test]
async fn endpoints_that_clients_write_are_limited() {
    const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
    let api = start(|_| {}).await;
    let slice = |name: &str, service: &str| {
        let endpoints: Value = ips(250).map(|ip| json!({"addresses": [ip]})).collect();
        json!({
            "metadata": {"name": name, "labels": {"kubernetes.io/service-name": service}},
            "addressType": "IPv4", "ports": ports(200), "endpoints": endpoints,
        })
    };
    api.create(SLICES, slice("first", "a")).await;
    refused(
        &api.post(SLICES, slice("second", "a")).await,
        "Service needs 100000 backends",
    );
    api.create(SLICES, slice("second", "b")).await;
    let moved = api
        .patch(&format!("{SLICES}/second"), MERGE, slice("second", "a"))
        .await;
    refused(&moved, "Service needs 100000 backends");
    refused(
        &api.post(SLICES, slice("third", "c")).await,
        "namespace needs 150001 backends",
    );
    let addresses: Value = ips(300).map(|ip| json!({"ip": ip})).collect();
    let endpoints = json!({"metadata": {"name": "d"}, "subsets": [{"addresses": addresses, "ports": ports(300)}]});
    let answer = api
        .post("/api/v1/namespaces/default/endpoints", endpoints)
        .await;
    refused(&answer, "Service needs 90000 backends");
}

#[tokio::test]
async fn the_fencing_port_is_refused_only_at_a_node_while_fencing_is_on() {
    let api = start(|_| {}).await;
    let status = json!({"addresses": [{"type": "InternalIP", "address": "192.0.2.7"}]});
    api.create(
        "/api/v1/nodes",
        json!({"metadata": {"name": "n"}, "status": status}),
    )
    .await;
    let udp = |mut service: Value| {
        service["spec"]["ports"][0]["protocol"] = "UDP".into();
        service
    };
    api.create(OURS, udp(external("before", "192.0.2.7", 8474)))
        .await;
    let settings = json!({"metadata": {"name": "cluster"}, "spec": {"fencing": true}});
    api.create("/apis/config.pintle.io/v1alpha1/clusterconfigs", settings)
        .await;
    let at_node = api
        .post(OURS, udp(external("after", "192.0.2.7", 8474)))
        .await;
    refused(&at_node, "servers and nodes");
    api.create(OURS, udp(balancer("media", 8474))).await;
    for (address, code) in [("192.0.2.7", 403), ("192.0.2.240", 200)] {
        assert_eq!(
            assign(&api, OURS, "media", json!({"ip": address}))
                .await
                .code,
            code
        );
    }
}
