//! Nodes announce their addresses to BIRD and FRR. The client is behind the router, so only BGP gets it there.

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use nix::sys::signal::Signal;
use pintle_lab::{Daemon, Lan, Machine, Nic, Router, RouterConfig, Wait};
use serde_json::{Value, json};

use crate::harness::node::{Node, Start as _, cluster, lan, target_dir};

const CONFIG: &str = "bind: 198.18.0.1
podCidr: 10.244.0.0/16,fd00:244::/48
serviceCidr: 10.96.0.0/16,fd00:96::/108
loadBalancerRanges: [198.19.0.1/32, '2001:db8:f::1/128']";
const PREFIXES: [&str; 2] = ["198.19.0.1/32", "2001:db8:f::1/128"];
const SERVICE: &str = "---
{apiVersion: v1, kind: Service, metadata: {name: front}, spec: \
    {type: LoadBalancer, ipFamilyPolicy: RequireDualStack, selector: {app: web}, ports: [{port: 80}]}}";
const ROUTER_ASN: u32 = 64512;
const NODE_ASN: u32 = 4_200_000_001;
const PASSWORD: &str = "sesame";
const CLIENT: u8 = 9;
/// Per family. So many miss one of three nodes less than once in a million runs.
const CONNECTIONS: usize = 40;

/// A host on the nodes' link, in the family of `like`.
fn host(like: &str, number: u8) -> IpAddr {
    let network = if like.contains(':') {
        "2001:db8::"
    } else {
        "198.18.0."
    };
    format!("{network}{number}").parse().unwrap()
}

struct Site {
    server: Node,
    router: Router,
    gateway: Machine,
    config: RouterConfig,
    client: Machine,
    lan: Lan,
}

impl Site {
    /// A server that peers in the family of `like`, and a Service without backends.
    fn new(daemon: Daemon, like: &str, asn: u32, announce: &Value) -> Option<Self> {
        let lan = lan().filter(|_| pintle_needs::installed("BIRD and FRR", "tools/routers"))?;
        let nics = [0, 1].map(|link| Nic {
            gateways: Vec::new(),
            ..Nic::dual_stack(link, 254)
        });
        let gateway = Machine::on(&lan, "router", nics).unwrap();
        let config = RouterConfig {
            asn: ROUTER_ASN,
            peer_asn: asn,
            peers: (1..=3).map(|it| host(like, it)).collect(),
            password: Some(PASSWORD.to_owned()),
        };
        let router = Router::start(&gateway, daemon, &target_dir().join("tools"), &config).unwrap();
        let client = Machine::on(&lan, "client", [Nic::dual_stack(1, CLIENT)]).unwrap();
        let [server] = cluster(&lan)
            .server("node1", 1)
            .dual_stack()
            .config(CONFIG)
            .up();
        let neighbor = json!({
            "apiVersion": "config.pintle.io/v1alpha1", "kind": "BGPNeighbor", "metadata": {"name": "tor"},
            "spec": {
                "address": host(like, 254), "peerASN": ROUTER_ASN, "localASN": asn, "passwordSecret": "bgp",
                "announce": announce,
            },
        });
        server.apply(&format!(
            "{SERVICE}\n---\n{}\n---\n{neighbor}",
            secret(PASSWORD)
        ));
        Some(Self {
            server,
            router,
            gateway,
            config,
            client,
            lan,
        })
    }

    fn agent(&self, number: u8) -> Node {
        let name = format!("node{number}");
        let machine = Machine::on(&self.lan, &name, [Nic::dual_stack(0, number)]);
        let mut agent = Node::on(machine.unwrap(), "");
        agent.join(&self.server);
        agent.import_busybox();
        self.server.enter();
        agent
    }

    /// Starts a pod, in whose network this process answers each byte with the client's address.
    fn add_backend(&self, node: &Node) {
        let name = node.name();
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": "web"}},
            "spec": {
                "nodeName": name, "terminationGracePeriodSeconds": 1,
                "containers": [{"name": "main", "image": "busybox:1.36", "command": ["sleep", "infinity"]}],
            },
        });
        self.server.apply(&pod);
        self.server.wait_ready(&format!("pod/{name}"));
        let netns = node.pod_netns(&self.server.field(&format!("pod/{name}"), "{.metadata.uid}"));
        let listener = netns.run(|| TcpListener::bind("[::]:80")).unwrap();
        thread::spawn(move || {
            while let Ok((mut stream, peer)) = listener.accept() {
                let line = format!("{}\n", peer.ip().to_canonical());
                thread::spawn(move || {
                    while stream.read_exact(&mut [0]).is_ok()
                        && stream.write_all(line.as_bytes()).is_ok()
                    {}
                });
            }
        });
    }

    #[track_caller]
    fn routes(&self, prefixes: &[&str], nodes: &[u8]) {
        for prefix in prefixes {
            let hops: Vec<_> = nodes.iter().map(|it| host(prefix, *it)).collect();
            self.router.wait_next_hops(prefix, &hops).unwrap();
        }
    }

    /// Connections to the Service in both families.
    fn connect(&self) -> io::Result<Vec<TcpStream>> {
        let connect = |prefix: &str| {
            let address = SocketAddr::new(prefix.split_once('/').unwrap().0.parse().unwrap(), 80);
            let stream = TcpStream::connect_timeout(&address, Duration::from_secs(5))?;
            stream.set_read_timeout(Some(Wait::TIMEOUT))?;
            Ok(stream)
        };
        self.client.netns().run(|| {
            // In a node's cgroup, its socket hooks would translate the address.
            self.client.enter().unwrap();
            PREFIXES
                .repeat(CONNECTIONS)
                .into_iter()
                .map(connect)
                .collect()
        })
    }

    /// Repeats [`Self::connect`] until the backends see exactly these hosts in both families.
    #[track_caller]
    fn connect_as(&self, hosts: &[u8]) -> Vec<TcpStream> {
        let nics = hosts
            .iter()
            .map(|it| Nic::dual_stack((*it == CLIENT).into(), *it));
        let addresses = nics.flat_map(|it| it.addresses);
        let expected: BTreeSet<IpAddr> = addresses
            .map(|it| it.split_once('/').unwrap().0.parse().unwrap())
            .collect();
        let attempt = || {
            let streams = self.connect()?;
            let seen = exchange(&streams)?;
            anyhow::ensure!(seen == expected, "{seen:?}");
            Ok(streams)
        };
        Wait::default()
            .retry(&format!("connections from {expected:?}"), attempt)
            .unwrap()
    }

    fn patch(&self, object: &str, spec: &Value) {
        self.server.kubectl(&format!(
            "patch {object} --type=merge -p {}",
            json!({"spec": spec})
        ));
    }
}

fn secret(password: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "bgp", "namespace": "kube-system"},
        "stringData": {"password": password},
    })
}

fn send(streams: &[TcpStream]) -> io::Result<()> {
    streams.iter().try_for_each(|mut it| it.write_all(b"?"))
}

/// The source addresses that the backends see.
fn receive(streams: &[TcpStream]) -> io::Result<BTreeSet<IpAddr>> {
    let read = |stream| {
        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line)?;
        line.trim().parse().map_err(io::Error::other)
    };
    streams.iter().map(read).collect()
}

fn exchange(streams: &[TcpStream]) -> io::Result<BTreeSet<IpAddr>> {
    send(streams)?;
    receive(streams)
}

#[test]
fn a_node_announces_its_addresses_until_it_goes_down() {
    let announce = json!([
        {"type": "LoadBalancer", "communities": ["64513:7", "4200000001:1:2"]}, {"type": "PodCIDR"}, {"type": "APIAddress"},
    ]);
    let Some(mut site) = Site::new(Daemon::Bird, PREFIXES[0], NODE_ASN, &announce) else {
        return;
    };
    site.routes(&PREFIXES, &[1]);
    site.server.wait_status("Established with 198.18.0.254");
    let routes = site.router.query("show route all").unwrap();
    assert!(
        routes.contains("(64513,7)") && routes.contains("(4200000001, 1, 2)"),
        "{routes}"
    );

    site.patch(
        "clusterconfig/cluster",
        &json!({"apiAddress": "198.19.1.1"}),
    );
    let pod_cidrs = site.server.fields("node/node1", "{.spec.podCIDRs[*]}");
    let all = [
        PREFIXES[0],
        PREFIXES[1],
        "198.19.1.1/32",
        &pod_cidrs[0],
        &pod_cidrs[1],
    ];
    site.routes(&all, &[1]);
    site.client.enter().unwrap();
    site.server
        .kubectl("get --raw /readyz --server https://198.19.1.1:6443 --request-timeout=30s");

    assert!(site.server.down().status.success());
    site.routes(&all, &[]);
}

fn spreads_connections_and_keeps_them(daemon: Daemon) {
    let Some(site) = Site::new(daemon, PREFIXES[0], NODE_ASN, &json!([])) else {
        return;
    };
    let (mut second, mut third) = (site.agent(2), site.agent(3));
    site.server.import_busybox();
    site.add_backend(&site.server);
    site.routes(&PREFIXES, &[1, 2, 3]);
    // With SNAT the backend sees which node forwards, and any change of the next hops resets connections.
    let streams = site.connect_as(&[CLIENT, 2, 3]);
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        thread::scope(|scope| {
            let restart = scope.spawn(|| {
                second.signal(signal);
                assert_eq!(exchange(&site.connect().unwrap()).unwrap().len(), 6);
                second.start_command(second.agent_command(&[]));
                second.wait_status("Established with");
            });
            while !restart.is_finished() {
                exchange(&streams).unwrap_or_else(|error| {
                    panic!("{signal}: {error}\n{}", site.router.describe())
                });
                thread::sleep(Duration::from_millis(10));
            }
        });
    }
    site.server
        .wait_field("bgpneighbor/tor", "{.status.established}", "3");
    exchange(&streams).unwrap();
    drop(streams);

    // With two backends, a node that takes over a connection must select the same one.
    site.add_backend(&second);
    site.server
        .kubectl("annotate service front pintle.io/forwarding=dsr");
    let streams = site.connect_as(&[CLIENT]);
    for (command, nodes) in [("drain node3", &[1, 2][..]), ("uncordon node3", &[1, 2, 3])] {
        site.server.kubectl(command);
        site.routes(&PREFIXES, nodes);
        exchange(&streams).unwrap();
    }
    for (policy, nodes) in [("Local", &[1, 2][..]), ("Cluster", &[1, 2, 3])] {
        site.patch("service/front", &json!({"externalTrafficPolicy": policy}));
        site.routes(&PREFIXES, nodes);
    }

    // These are new to the other nodes. The wait is shorter than the restart time, so the hold timer ends it.
    let streams = site.connect_as(&[CLIENT]);
    third.machine_mut().shut_down().unwrap();
    send(&streams).unwrap();
    site.routes(&PREFIXES, &[1, 2]);
    receive(&streams).unwrap();
    exchange(&streams).unwrap();

    // End-of-RIB removes a route that became stale while the agent was down.
    second.signal(Signal::SIGKILL);
    site.server.kubectl("cordon node2");
    second.start_command(second.agent_command(&[]));
    site.routes(&PREFIXES, &[1]);

    site.patch("service/front", &json!({"externalTrafficPolicy": "Local"}));
    site.server.kubectl("delete pods --all --wait=false");
    site.routes(&PREFIXES, &[]);
}

#[test]
#[ignore = "full: restarts agents and waits for a hold timer"]
fn bird_spreads_connections_that_survive_restarts_a_drain_and_a_power_loss() {
    spreads_connections_and_keeps_them(Daemon::Bird);
}

#[test]
#[ignore = "full: restarts agents and waits for a hold timer"]
fn frr_spreads_connections_that_survive_restarts_a_drain_and_a_power_loss() {
    spreads_connections_and_keeps_them(Daemon::Frr);
}

fn recovers_from_errors(daemon: Daemon) {
    let announce = json!([{"type": "LoadBalancer"}]);
    let Some(mut site) = Site::new(daemon, PREFIXES[1], ROUTER_ASN, &announce) else {
        return;
    };
    site.routes(&PREFIXES, &[1]);
    site.server.apply(&secret("wrong").to_string());
    site.server.wait_status("the same MD5 password");
    // So a password can be changed on one side after the other.
    site.routes(&PREFIXES, &[1]);
    site.server.apply(&secret(PASSWORD).to_string());
    site.server.wait_status("Established with");

    site.patch("bgpneighbor/tor", &json!({"localASN": NODE_ASN}));
    site.routes(&PREFIXES, &[]);
    site.server.wait_status("expects this node in another AS");
    drop(site.router);
    site.config.peer_asn = NODE_ASN;
    site.router = Router::start(
        &site.gateway,
        daemon,
        &target_dir().join("tools"),
        &site.config,
    )
    .unwrap();
    site.routes(&PREFIXES, &[1]);
    site.server.kubectl("delete bgpneighbor tor");
    site.routes(&PREFIXES, &[]);
}

#[test]
#[ignore = "full: waits for timeouts"]
fn bird_peers_over_ipv6_and_a_wrong_password_or_as_is_reported() {
    recovers_from_errors(Daemon::Bird);
}

#[test]
#[ignore = "full: waits for timeouts"]
fn frr_peers_over_ipv6_and_a_wrong_password_or_as_is_reported() {
    recovers_from_errors(Daemon::Frr);
}
