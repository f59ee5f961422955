//! Open connections across `pintle upgrade` from the last release and its rollback, and across a manual upgrade.

use std::net::{SocketAddr, UdpSocket};

use nix::sys::signal::Signal;
use pintle_lab::Verdict::Blocked;
use pintle_lab::{Netns, Probe};
use serde_json::json;

use super::Release;
use super::rolling::Builds;
use crate::connections::{Connections, PORT, Pod, connects};
use crate::harness::maps;
use crate::harness::node::{Node, PATIENCE, Start as _, cluster, lan};
use crate::survival::start_pod;
use crate::traffic::{Traffic, in_vain};

/// The release's maps have the same sizes on every machine.
const CONFIG: &str = "dataPathMemory: 64Mi";

/// The isolated pods may open no other connections, so their replies pass only as those of a tracked one.
const OBJECTS: &str = r"
apiVersion: v1
kind: Service
metadata: {name: open}
spec: {type: NodePort, selector: {app: open}, ports: [{port: 7000, nodePort: 30070}]}
---
apiVersion: v1
kind: Service
metadata: {name: guarded}
spec: {type: NodePort, selector: {app: guarded}, ports: [{port: 7000, nodePort: 30071}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: guarded}
spec:
  podSelector: {matchLabels: {app: guarded}}
  policyTypes: [Ingress, Egress]
  ingress:
    - from: [{podSelector: {matchLabels: {app: confined}}}, {ipBlock: {cidr: 198.18.0.9/32}}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: confined}
spec:
  podSelector: {matchLabels: {app: confined}}
  policyTypes: [Ingress, Egress]
  egress: [{to: [{podSelector: {matchLabels: {app: guarded}}}]}]
";

#[test]
#[ignore = "full: needs the released binary"]
fn an_upgrade_and_its_rollback_keep_4000_open_connections() {
    connections_survive(Release::Last, Step::Rolling);
}

/// The machines of the last release still have the pinned maps, connections and pods of the one before it.
#[test]
#[ignore = "full: needs the released binaries"]
fn an_upgrade_and_its_rollback_keep_the_connections_of_the_fifth_release() {
    connections_survive(Release::Fifth, Step::Rolling);
}

#[test]
#[ignore = "full: needs the released binary"]
fn open_connections_of_the_fifth_release_are_adopted() {
    connections_survive(Release::Fifth, Step::Manual);
}

/// How the machines get to this build.
#[derive(Clone, Copy, PartialEq)]
enum Step {
    /// Straight from the release, by a restart.
    Manual,
    /// From the last release, by `pintle upgrade`.
    Rolling,
}

/// A pod's masqueraded UDP flow to the external machine.
struct EgressFlow {
    client: UdpSocket,
    server: UdpSocket,
    /// The source after masquerading.
    source: SocketAddr,
}

fn bind(netns: &Netns, port: u16) -> UdpSocket {
    let socket = netns.run(|| UdpSocket::bind(("0.0.0.0", port))).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket
}

impl EgressFlow {
    fn open(pod: &Netns, external: &Netns) -> Self {
        let (client, server) = (bind(pod, 0), bind(external, PORT));
        client.send_to(&[0], ("198.18.0.9", PORT)).unwrap();
        let (_, source) = server.recv_from(&mut [0]).unwrap();
        Self {
            client,
            server,
            source,
        }
    }

    /// Gives the flow's port to another pod, which then receives only the datagrams of other clients.
    fn assert_survives_a_host_port(&self, server: &Node, node: &Node, external: &Netns) {
        let port =
            json!({"containerPort": PORT, "hostPort": self.source.port(), "protocol": "UDP"});
        let container = json!({"name": "main", "image": "busybox:1.36", "command": ["sleep", "3600"], "ports": [port]});
        server.enter();
        start_pod(server, "rival", node.name(), &container);
        server.wait_ready("pod/rival");
        let rival = node.pod_netns(&server.field("pod/rival", "{.metadata.uid}"));
        let rival = bind(&rival, PORT);
        rival.set_nonblocking(true).unwrap();
        node.enter();
        node.wait("the hostPort is served", |_| {
            bind(external, 0).send_to(&[0], self.source).unwrap();
            rival.recv(&mut [0]).is_ok()
        });
        self.server.send_to(&[0], self.source).unwrap();
        assert_eq!(self.client.recv(&mut [0]).unwrap(), 1);
    }
}

/// `release` starts the pods and opens the first connections.
fn connections_survive(release: Release, step: Step) {
    let Some(lan) = lan() else { return };
    let builds = Builds::after(&Release::Last.binary());
    let first = match release {
        Release::Last => builds.path("old"),
        earlier => earlier.binary(),
    };
    let external = Node::prepare_on(&lan, "client", 9, "");
    let external = external.machine().netns();
    let nodes = cluster(&lan).servers(1).workers(1).config(CONFIG).busybox();
    let mut nodes = nodes.installed(&first).up();
    let [server, agent] = &nodes;
    server.apply(OBJECTS);
    let [open, guarded] = ["open", "guarded"].map(|name| Pod::start(server, server, name));
    let [plain, confined] = ["plain", "confined"].map(|name| Pod::start(server, agent, name));
    let at = |ip: &str, port| SocketAddr::new(ip.parse().unwrap(), port);
    let [open_ip, guarded_ip] = ["service/open", "service/guarded"]
        .map(|service| at(&server.field(service, "{.spec.clusterIP}"), PORT));
    let outside = Pod::listen(external.clone());
    let paths = [
        ("external client", external, at("198.18.0.1", 30_070), &open),
        ("external client", external, at("198.18.0.2", 30_070), &open),
        (
            "external client",
            external,
            at("198.18.0.1", 30_071),
            &guarded,
        ),
        ("pod", &plain.netns, open_ip, &open),
        ("isolated pod", &confined.netns, guarded_ip, &guarded),
        ("egress", &plain.netns, at("198.18.0.9", PORT), &outside),
    ];
    // Sockets use the Services of the node whose cgroup the test is in.
    let assert_paths_work = |[server, agent]: &[Node; 2]| {
        agent.enter();
        for (name, client, target, _) in paths {
            agent.wait(name, |_| connects(client, target));
        }
        for (client, target) in [(&plain.netns, guarded_ip), (&confined.netns, open_ip)] {
            agent.wait("a policy denies the pod", |_| {
                let drops = maps::drops(&[server, agent], maps::POLICY);
                client.run(|| Probe::tcp(target)).counted_by(drops) == Blocked
            });
        }
    };
    let open_on_each_path = |count| {
        paths.map(|(name, client, target, pod)| Connections::open(name, client, target, pod, count))
    };
    let assert_alive = |groups: &[&[Connections]], when: &str| {
        for connections in groups.iter().copied().flatten() {
            connections.assert_alive(when);
        }
    };

    assert_paths_work(&nodes);
    let used = open_on_each_path(400);
    // The new build sees no packet of these.
    let quiet = open_on_each_path(400);

    if step == Step::Manual {
        for node in &mut nodes {
            node.install();
            node.restart(Signal::SIGTERM);
        }
        return assert_alive(&[&used, &quiet], "after the manual upgrade");
    }
    if release != Release::Last {
        for node in &mut nodes {
            node.install_from(&builds.path("old"));
            node.restart(Signal::SIGTERM);
        }
        assert_paths_work(&nodes);
    }
    let [server, agent] = &nodes;
    let host = agent.machine().netns();
    host.sysctl("netfilter/nf_conntrack_udp_timeout", "600")
        .unwrap();
    let flow = EgressFlow::open(&plain.netns, external);
    let mut denied = Traffic::default();
    agent.enter();
    denied.add("pod", &plain.netns, in_vain, guarded_ip);
    denied.add("isolated pod", &confined.netns, in_vain, open_ip);
    builds.succeeds(server, "new --timeout 3m");
    builds.assert_all(&nodes, "new", "old");
    assert_paths_work(&nodes);
    // The installed command is still the release's, and reads maps that only the release has.
    let flows = agent.pintle(&["net", "flows"]).output().unwrap();
    assert!(flows.status.success(), "{flows:?}");
    flow.assert_survives_a_host_port(server, agent, external);
    let (later_used, later_quiet) = (open_on_each_path(100), open_on_each_path(100));
    assert_alive(&[&used, &later_used], "after the upgrade");

    builds.succeeds(server, "--rollback --timeout 3m");
    builds.assert_all(&nodes, "old", "old");
    assert_paths_work(&nodes);
    let all = [&used, &quiet, &later_used, &later_quiet].map(|it| &it[..]);
    assert_alive(&all, "after the rollback");

    // Whatever the first upgrade left in the kernel is stale now.
    let last = open_on_each_path(100);
    builds.succeeds(server, "new --timeout 3m");
    builds.assert_all(&nodes, "new", "old");
    assert_alive(&all, "after the second upgrade");
    assert_alive(&[&last], "after the second upgrade");

    builds.succeeds(server, "--finalize --timeout 3m");
    for pin in ["lasting/FLOWS-1", "lasting/POD_FLOWS-1"] {
        agent.wait("a map that only the release has is unpinned", |agent| {
            !agent.pins().join(pin).exists()
        });
    }
    assert_paths_work(&nodes);
    denied.goes_on();
    assert_alive(&all, "after the upgrade was finalized");
    denied.end();
}
