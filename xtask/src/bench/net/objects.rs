//! The API objects of a cluster, and their addresses. Pure.

use std::net::{Ipv4Addr, SocketAddrV4};

use pintle_lab::Request;
use serde_json::{Value, json};

use super::site::Role;

/// Answers a connection with one byte and closes it.
pub(super) const ANSWER_PORT: u16 = 8001;
pub(super) const ECHO_PORT: u16 = 8002;
/// Counts UDP datagrams.
pub(super) const SINK_PORT: u16 = 8003;
/// The ports of the [batched](super::batched) server.
pub(super) const BATCH_ANSWER_PORT: u16 = 8004;
pub(super) const BATCH_SINK_PORT: u16 = 8005;
pub(super) const DISCARD_PORT: u16 = 8006;
/// Returns each datagram.
pub(super) const UDP_ECHO_PORT: u16 = 8007;
pub(super) const HTTP_PORT: u16 = 8080;
pub(super) const IPERF_PORT: u16 = 5201;

pub(super) const POD_CIDR: &str = "10.244.0.0/16";
pub(super) const SERVICE_CIDR: &str = "10.96.0.0/16";
pub(super) const DNS_IP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);
/// The Service for long-lived flows, with one endpoint.
pub(super) const FLOWS_IP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 101);
/// The Service whose endpoint is replaced.
pub(super) const CHANGING_IP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 102);
pub(super) const LOCAL_NODE_PORT: u16 = 30001;
pub(super) const REMOTE_NODE_PORT: u16 = 30002;
pub(super) const BATCH_LOCAL_NODE_PORT: u16 = 30003;
pub(super) const BATCH_REMOTE_NODE_PORT: u16 = 30004;
/// Leads to the remote pod's [`SINK_PORT`].
pub(super) const FORWARDED_NODE_PORT: u16 = 30005;
/// The Service of the batched server, with two endpoints.
pub(super) const BATCH_IP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 100);

pub(super) const PODS: &str = "/api/v1/namespaces/default/pods";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
pub(super) const CLUSTER_POLICIES: &str =
    "/apis/policy.networking.k8s.io/v1alpha2/clusternetworkpolicies";

/// A pod behind a Service.
pub(super) type Backend = (Role, Ipv4Addr);

/// The address of one of the numbered Services. Even ones lead to the connection server, odd ones to nginx.
pub(super) fn numbered(index: u16) -> SocketAddrV4 {
    let [high, low] = (index + 256).to_be_bytes();
    let port = [ANSWER_PORT, HTTP_PORT][usize::from(index % 2)];
    SocketAddrV4::new(Ipv4Addr::new(10, 96, high, low), port)
}

pub(super) fn numbered_name(index: u16) -> String {
    format!("service-{index}")
}

/// A pod that only provides a network namespace and a cgroup. It stays while its node's agent is stopped.
pub(super) fn pod(role: Role, annotations: &Value) -> Request {
    let name = role.name();
    let container = json!({
        "name": "sleep", "image": "busybox:1.36", "imagePullPolicy": "Never", "command": ["sleep", "86400"],
        "env": [{"name": "ROLE", "value": name}],
    });
    let spec = json!({
        "nodeName": role.node(), "containers": [container], "tolerations": [{"operator": "Exists"}],
        "automountServiceAccountToken": false, "enableServiceLinks": false,
    });
    let metadata = json!({"name": name, "annotations": annotations});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
    Request::post(PODS, &pod)
}

/// Creates `count` numbered Services with two endpoints each, and eight for special purposes.
pub(super) fn services(count: u16, [server, standby, remote]: [Backend; 3]) -> Vec<Request> {
    let port = |port: u16, protocol: &str| json!({"name": format!("p{port}"), "port": port, "protocol": protocol});
    let answer = [port(ANSWER_PORT, "TCP")];
    let flows = [
        port(ECHO_PORT, "TCP"),
        port(IPERF_PORT, "TCP"),
        port(SINK_PORT, "UDP"),
        port(UDP_ECHO_PORT, "UDP"),
    ];
    let mut requests = Vec::new();
    let mut add = |name: &str, spec: Value, ports: &[Value], backends: &[Backend]| {
        requests.extend(service("default", name, spec, ports, backends));
    };
    let cluster_ip = |ip: Ipv4Addr, ports: &[Value]| json!({"clusterIP": ip, "ports": ports});
    add("flows", cluster_ip(FLOWS_IP, &flows), &flows, &[server]);
    let changing = cluster_ip(CHANGING_IP, &answer);
    add("changing", changing, &answer, &[server]);
    let batched = [
        port(BATCH_ANSWER_PORT, "TCP"),
        port(DISCARD_PORT, "TCP"),
        port(BATCH_SINK_PORT, "UDP"),
    ];
    add(
        "batched",
        cluster_ip(BATCH_IP, &batched),
        &batched,
        &[server, standby],
    );
    for (name, host, node_port, ports, backend) in [
        ("local", 103, LOCAL_NODE_PORT, &answer[..], server),
        ("remote", 104, REMOTE_NODE_PORT, &answer, remote),
        (
            "batched-local",
            105,
            BATCH_LOCAL_NODE_PORT,
            &batched[..1],
            server,
        ),
        (
            "batched-remote",
            106,
            BATCH_REMOTE_NODE_PORT,
            &batched[..1],
            remote,
        ),
        ("forwarded", 107, FORWARDED_NODE_PORT, &flows[2..3], remote),
    ] {
        let mut spec = cluster_ip(Ipv4Addr::new(10, 96, 0, host), ports);
        spec["type"] = json!("NodePort");
        spec["ports"][0]["nodePort"] = json!(node_port);
        add(name, spec, ports, &[backend]);
    }
    for index in 0..count {
        let address = numbered(index);
        let ports = [port(address.port(), "TCP")];
        let spec = cluster_ip(*address.ip(), &ports);
        add(&numbered_name(index), spec, &ports, &[server, standby]);
    }
    requests
}

/// A Service without a selector, and its EndpointSlice.
fn service(
    namespace: &str,
    name: &str,
    spec: Value,
    ports: &[Value],
    backends: &[Backend],
) -> [Request; 2] {
    let mut service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}});
    service["spec"] = spec;
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
        "ports": ports, "endpoints": endpoints(backends),
    });
    let services = format!("/api/v1/namespaces/{namespace}/services");
    let slices = format!("/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices");
    [
        Request::post(&services, &service),
        Request::post(&slices, &slice),
    ]
}

pub(super) fn namespace(name: &str) -> Request {
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
    Request::post("/api/v1/namespaces", &namespace)
}

/// A NodePort for TCP and UDP of the part [`loaded`](super::loaded), which has fewer than 128.
pub(super) fn loaded_service(
    namespace: &str,
    index: u16,
    [node_port, port]: [u16; 2],
    backend: Backend,
) -> [Request; 2] {
    let ports = ["TCP", "UDP"].map(
        |protocol| json!({"name": protocol.to_lowercase(), "port": port, "protocol": protocol}),
    );
    let mut spec = json!({"type": "NodePort", "clusterIP": format!("10.96.0.{}", 128 + index), "ports": ports});
    for at in 0..ports.len() {
        spec["ports"][at]["nodePort"] = json!(node_port);
    }
    let name = format!("loaded-{index}");
    service(namespace, &name, spec, &ports, &[backend])
}

/// Replaces the endpoint of the Service at [`CHANGING_IP`].
pub(super) fn endpoint_change(backend: Backend) -> Request {
    let patch = json!({"endpoints": endpoints(&[backend])});
    Request::patch(&format!("{SLICES}/changing"), &patch)
}

fn endpoints(backends: &[Backend]) -> Value {
    let endpoint = |(role, ip): &Backend| json!({"addresses": [ip], "nodeName": role.node(), "conditions": {"ready": true}});
    backends.iter().map(endpoint).collect()
}

/// A policy that isolates every pod in both directions, and allows one port of an address that no pod has.
pub(super) fn unrelated_policy(index: u16) -> Request {
    let [high, low] = index.to_be_bytes();
    let peer = json!({"ipBlock": {"cidr": format!("172.16.{high}.{low}/32")}});
    policy(&format!("unrelated-{index}"), &peer, &[10_000 + index])
}

/// The policy that allows the measured traffic.
pub(super) fn allowing_policy() -> Request {
    let ports = [ANSWER_PORT, ECHO_PORT, IPERF_PORT];
    policy("allowing", &json!({"podSelector": {}}), &ports)
}

fn policy(name: &str, peer: &Value, ports: &[u16]) -> Request {
    let ports: Vec<_> = ports.iter().map(|port| json!({"port": port})).collect();
    let spec = json!({
        "podSelector": {}, "policyTypes": ["Ingress", "Egress"],
        "ingress": [{"from": [peer], "ports": ports}], "egress": [{"to": [peer], "ports": ports}],
    });
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": name}, "spec": spec,
    });
    Request::post(POLICIES, &policy)
}

/// A Baseline policy that denies traffic between pods, and an Admin policy that accepts the measured traffic.
pub(super) fn cluster_policies() -> [Request; 2] {
    let ports = [ANSWER_PORT, ECHO_PORT, IPERF_PORT]
        .map(|port| json!({"tcp": {"destinationPort": {"number": port}}}));
    [("Baseline", "Deny", Value::Null), ("Admin", "Accept", json!(ports))].map(|(tier, action, protocols)| {
        let rules = |peers: &str| json!([{"action": action, peers: [{"namespaces": {}}], "protocols": protocols}]);
        let policy = json!({
            "apiVersion": "policy.networking.k8s.io/v1alpha2", "kind": "ClusterNetworkPolicy", "metadata": {"name": tier.to_lowercase()},
            "spec": {"tier": tier, "priority": 1, "subject": {"namespaces": {}}, "ingress": rules("from"), "egress": rules("to")},
        });
        Request::post(CLUSTER_POLICIES, &policy)
    })
}
