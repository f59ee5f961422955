//! The frontends that only one node has, and a node that is stopped: neither changes the verdict between two pods.

use std::net::TcpListener;

use nix::sys::signal::Signal;
use pintle_ebpf_abi::Reason;
use pintle_lab::{Machine, Nic, Verdict, Wait};
use serde_json::{Value, json};

use super::*;

const CONFIG: &str = "podCidr: 10.244.0.0/16,fd00:244::/48
serviceCidr: 10.96.0.0/16,fd00:96::/108";
const HOST_PORT: u16 = 8_080;
/// It has the worker's secondary address as its `hostIP`.
const BOUND_PORT: u16 = 8_081;
const NODE_PORT: u16 = 30_080;
const BALANCER_PORT: u16 = 8_443;

fn at(address: &str, port: u16) -> SocketAddr {
    SocketAddr::new(address.parse().unwrap(), port)
}

/// One entry for TCP and one for UDP.
fn ports(port: &Value) -> [Value; 2] {
    ["TCP", "UDP"].map(|protocol| {
        let mut port = port.clone();
        port["protocol"] = protocol.into();
        if port.get("port").is_some() {
            port["name"] = protocol.to_lowercase().into();
        }
        port
    })
}

fn create_pod(server: &Node, (name, app): (&str, &str), node: &Node, ports: &[Value]) {
    let container = json!({"name": "main", "image": "busybox:1.36", "command": ["sleep", "9999"], "ports": ports});
    server.create(&json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "labels": {"name": name, "app": app}},
        "spec": {"nodeName": node.name(), "terminationGracePeriodSeconds": 0, "containers": [container]},
    }));
}

fn create_service(server: &Node, (name, pod): (&str, &str), kind: &str, port: &Value) {
    server.create(&json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name},
        "spec": {"type": kind, "ipFamilyPolicy": "RequireDualStack", "selector": {"name": pod}, "ports": ports(port)},
    }));
}

/// Waits for a pod, and serves its port 80.
fn enter(server: &Node, name: &str, node: &Node) -> Netns {
    let pod = format!("pod/{name}");
    server.wait_ready(&pod);
    let netns = node.pod_netns(&server.field(&pod, "{.metadata.uid}"));
    let listener = netns.run(|| TcpListener::bind(("::", 80)).unwrap());
    std::thread::spawn(move || listener.incoming().for_each(drop));
    let socket = netns.run(|| UdpSocket::bind(("::", 80)).unwrap());
    std::thread::spawn(move || {
        let mut byte = [0];
        while let Ok((_, client)) = socket.recv_from(&mut byte) {
            drop(socket.send_to(&byte, client));
        }
    });
    netns
}

/// Waits until TCP and UDP from a pod get this verdict at each address.
fn expect(from: &Netns, all: &[SocketAddr], verdict: Verdict, drops: &dyn Fn() -> u64) {
    for (to, probe) in all
        .iter()
        .flat_map(|to| [(*to, Probe::tcp as fn(_) -> _), (*to, Probe::udp)])
    {
        let holds = || from.run(|| probe(to)).counted_by(drops) == verdict;
        let what = format!("{verdict:?} at {to}");
        Wait::default().until(&what, holds).unwrap();
    }
}

/// Only an ingress rule denies the pod `unwanted`, and only an egress rule denies the pod `confined`.
fn deny(server: &Node) {
    let pods = |app: &str| json!({"pods": {"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": app}}}});
    for (direction, subject, peers, peer) in [
        ("ingress", "vault", "from", "unwanted"),
        ("egress", "confined", "to", "vault"),
    ] {
        let rule = json!({"action": "Deny", peers: [pods(peer)]});
        server.create(&json!({
            "apiVersion": "policy.networking.k8s.io/v1alpha2",
            "kind": "ClusterNetworkPolicy",
            "metadata": {"name": direction},
            "spec": {"tier": "Admin", "priority": 1, "subject": pods(subject), direction: [rule]},
        }));
    }
}

#[test]
fn neither_a_host_port_nor_an_unlisted_address_nor_a_stopped_node_passes_a_deny() {
    check(0, "");
}

#[test]
#[ignore = "full: the same over VXLAN, with DSR and masquerading in eBPF"]
fn neither_do_they_behind_a_router() {
    check(1, "masquerade: ebpf");
}

/// The server is on link 0, and the worker on this one.
fn check(link: u8, node_config: &str) {
    let Some(lan) = lan() else { return };
    lan.route(&[0, 1]).unwrap();
    let machine = Machine::on(&lan, "node2", [Nic::dual_stack(link, 2)]).unwrap();
    let builder = cluster(&lan).servers(1).worker_on(machine).dual_stack();
    let forwarding = if link == 0 { "snat" } else { "dsr" };
    let builder = builder
        .config(node_config)
        .server_config(&format!("forwarding: {forwarding}"));
    let [server, mut worker]: [Node; 2] = builder.server_config(CONFIG).busybox().up();
    server.enter();
    // The worker's Node lists only the first two.
    let addresses = [2, 102].map(|host| {
        [
            format!("198.18.{link}.{host}"),
            format!("2001:db8:{link}::{host}"),
        ]
    });
    let [[internal, _], [second, second_6]] = &addresses;
    let lines = format!("address add {second}/24 dev up0\naddress add {second_6}/64 dev up0 nodad");
    worker.machine().netns().ip(&lines).unwrap();
    server.kubectl(r#"patch clusterconfig cluster --type=merge -p {"spec":{"loadBalancerNodeAddresses":true}}"#);
    let host_ports = [
        ports(&json!({"containerPort": 80, "hostPort": HOST_PORT})),
        ports(&json!({"containerPort": 80, "hostPort": BOUND_PORT, "hostIP": second})),
    ];
    create_pod(&server, ("far", "vault"), &worker, &host_ports.concat());
    create_pod(&server, ("near", "vault"), &server, &[]);
    let clients = ["friend", "unwanted", "confined"];
    for app in clients {
        create_pod(&server, (app, app), &server, &[]);
        create_pod(&server, (&format!("{app}-2"), app), &worker, &[]);
    }
    let port = json!({"port": BALANCER_PORT, "targetPort": 80, "nodePort": NODE_PORT});
    create_service(&server, ("near", "near"), "LoadBalancer", &port);
    deny(&server);
    enter(&server, "far", &worker);
    enter(&server, "near", &server);
    let [friend, unwanted, confined] = clients.map(|app| enter(&server, app, &server));
    let of_worker = clients.map(|app| enter(&server, &format!("{app}-2"), &worker));
    let drops = |reasons| maps::drops(&[&server, &worker], reasons);
    let (any, ingress) = (drops(maps::POLICY), drops(&[Reason::PolicyIngress]));
    let (egress, untranslated) = (
        drops(&[Reason::PolicyEgress]),
        drops(&[Reason::Untranslated]),
    );

    let at_worker = |port| -> Vec<_> {
        let all = addresses.iter().flatten();
        all.map(|address| at(address, port)).collect()
    };
    let mut all = [HOST_PORT, NODE_PORT, BALANCER_PORT]
        .map(at_worker)
        .concat();
    all.push(at(second, BOUND_PORT));
    let expect_verdicts = || {
        expect(&friend, &all, Passed, &any);
        expect(&unwanted, &all, Blocked, &ingress);
        expect(&confined, &all, Blocked, &egress);
    };
    // A probe that is neither answered nor counted would take its whole timeout.
    server.wait("the worker's report", |server| {
        let report = server.field(
            "node/node2",
            r"{.metadata.annotations.pintle\.io/frontends}",
        );
        report.matches('=').count() >= 14
    });
    expect_verdicts();

    // The Service's status drops the node, whose data path still serves it.
    worker.signal(Signal::SIGKILL);
    server.wait("a status without the worker", |server| {
        server.set_ready("/api/v1/nodes/node2", "Unknown", "NodeStatusUnknown");
        let listed = server.fields("service/near", "{.status.loadBalancer.ingress[*].ip}");
        !listed.iter().any(|it| it == internal)
    });
    expect_verdicts();

    // The worker learns of no new frontend, and the server translates none that is gone.
    let port = json!({"containerPort": 80, "hostPort": 8_082});
    create_pod(&server, ("new", "vault"), &server, &ports(&port));
    let port = json!({"containerPort": 80, "hostPort": 8_083});
    create_pod(&server, ("open", "open"), &server, &ports(&port));
    server.kubectl("delete service near");
    enter(&server, "new", &server);
    enter(&server, "open", &server);
    let at_server = |port| ["198.18.0.1", "2001:db8::1"].map(|address| at(address, port));
    expect(&friend, &at_server(8_082), Passed, &any);
    expect(&of_worker[0], &at_server(8_083), Passed, &any);
    for denied in &of_worker[1..] {
        expect(denied, &at_server(8_082), Blocked, &untranslated);
    }
    for denied in [&unwanted, &confined] {
        expect(denied, &at_worker(NODE_PORT), Blocked, &untranslated);
    }
    worker.start_again();
    expect(&of_worker[0], &at_server(8_082), Passed, &any);
}
