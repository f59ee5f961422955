//! Which node answers for a LoadBalancer address, as a client on the link sees it.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use nix::sys::signal::Signal;
use pintle_lab::Verdict::Blocked;
use pintle_lab::{Lan, Machine, Nic, Probe};
use serde_json::json;

use crate::harness::http::Steady;
use crate::harness::node::{Node, Start as _, cluster, lan};
use crate::joining::page;

const CONFIG: &str = "bind: 198.18.0.1
podCidr: 10.244.0.0/16,fd00:244::/48
serviceCidr: 10.96.0.0/16,fd00:96::/108
loadBalancerRanges: [198.18.0.240/32, '2001:db8::f0/128']";
const ADDRESSES: [&str; 2] = ["198.18.0.240", "2001:db8::f0"];
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
const ANNOUNCER: &str = r"{.metadata.annotations.pintle\.io/announced-by}";
const SERVICE: &str = "{apiVersion: v1, kind: Service, metadata: {name: front}, spec: \
    {type: LoadBalancer, ipFamilyPolicy: RequireDualStack, selector: {app: web}, ports: [{port: 80}]}}";
const TIMEOUT: Duration = Duration::from_secs(90);

/// Whether `pintle status` says that the node holds the address.
pub(crate) fn holds(node: &Node, address: &str) -> bool {
    node.enter();
    node.status()
        .lines()
        .any(|line| line.contains("holds ") && line.contains(address))
}

fn at(address: &str, port: u16) -> SocketAddr {
    SocketAddr::new(address.parse().unwrap(), port)
}

fn add_backend(server: &Node, node: &str) {
    server.enter();
    let command = [
        "sh",
        "-c",
        "echo web >/tmp/index.html; exec httpd -f -h /tmp",
    ];
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": node, "labels": {"app": "web"}},
        "spec": {"nodeName": node, "containers": [{"name": "main", "image": "busybox:1.36", "command": command}]},
    });
    server.apply(&pod);
}

/// A server that runs the only backend and is excluded from load balancers, and a client.
struct Site {
    server: Node,
    client: Machine,
    lan: Lan,
}

impl Site {
    fn new() -> Option<Self> {
        let lan = lan()?;
        lan.route(&[0, 1]).unwrap();
        let client = Machine::on(&lan, "client", [Nic::dual_stack(0, 9)]).unwrap();
        let [server] = cluster(&lan)
            .servers(1)
            .dual_stack()
            .config(CONFIG)
            .busybox()
            .up();
        server.kubectl(&format!("label node server1 {EXCLUDED}="));
        add_backend(&server, "server1");
        server.apply(&format!("---\n{SERVICE}"));
        Some(Self {
            server,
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
        agent
    }

    fn kubectl(&self, line: &str) {
        self.server.enter();
        self.server.kubectl(line);
    }

    /// Waits until the client reaches both addresses via this node, with its neighbour cache and without.
    fn served_by(&self, node: &Node) {
        let link = node.machine().netns().ip("link show up0").unwrap();
        let mac = link
            .split_whitespace()
            .skip_while(|it| *it != "link/ether")
            .nth(1)
            .unwrap();
        self.client.enter().unwrap();
        let ip = |line: String| self.client.netns().ip(&line).unwrap();
        for address in ADDRESSES {
            let is_served =
                || page(address, 80).is_ok() && ip(format!("neigh show {address}")).contains(mac);
            node.wait_up_to(TIMEOUT, &format!("{address} at {}", node.name()), |_| {
                is_served()
            });
            for _ in 0..3 {
                ip(format!("neigh flush to {address}"));
                assert!(is_served(), "{address}");
            }
        }
    }

    fn names(&self, node: &Node) {
        self.server.enter();
        self.server.wait("the annotation", |it| {
            it.field("service/front", ANNOUNCER) == node.name()
        });
    }
}

#[test]
fn only_a_node_on_the_link_announces_and_only_the_services_ports_are_open() {
    let Some(site) = Site::new() else { return };
    let server = &site.server;
    let _sshd = TcpListener::bind("[::]:2222").unwrap();
    let machine = Machine::on(&site.lan, "node2", [Nic::new(1, 2)]);
    let mut routed = Node::on(machine.unwrap(), "");
    routed.join(server);
    for node in [server, &routed] {
        node.enter();
        node.wait("a warning", |it| {
            it.status().contains("no node announces 198.18.0.240")
        });
    }
    site.kubectl(&format!("label node server1 {EXCLUDED}-"));
    site.served_by(server);
    let probe = |address| Probe::tcp(at(address, 2222));
    server.wait("the host's port", |_| probe("198.18.0.1").passes());
    for address in ADDRESSES {
        assert_eq!(probe(address).controlled_by(probe("198.18.0.1")), Blocked);
    }
    site.names(server);
    assert!(!holds(&routed, ADDRESSES[0]));
}

#[test]
#[ignore = "full: restarts and stops nodes"]
fn a_restart_a_drain_and_a_planned_stop_lose_no_request() {
    let Some(site) = Site::new() else { return };
    let mut first = site.agent(2);
    site.served_by(&first);
    let clients = ADDRESSES.map(|it| Steady::start(at(it, 80)));
    let mut second = site.agent(3);
    first.enter();
    first.signal(Signal::SIGKILL);
    site.served_by(&first);
    first.enter();
    first.start_command(first.agent_command(&[]));

    site.client.enter().unwrap();
    let in_flight = ADDRESSES.map(|it| TcpStream::connect(at(it, 80)).unwrap());
    site.kubectl("drain node2");
    site.served_by(&second);
    for mut stream in in_flight {
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.ends_with("web\n"), "{response}");
    }

    add_backend(&site.server, "node3");
    site.kubectl("wait --for=condition=Ready pod/node3 --timeout=60s");
    second.enter();
    assert!(second.down().status.success());
    assert_eq!(second.machine().netns().ip("neigh show proxy").unwrap(), "");
    site.served_by(&first);
    for report in clients.map(Steady::stop) {
        assert!(
            report.answered > 0 && report.errors.is_empty(),
            "{:?}",
            report.errors
        );
    }
}

#[test]
#[ignore = "full: waits for the grace period of a hung agent"]
fn addresses_fail_over_while_no_server_runs() {
    let Some(mut site) = Site::new() else { return };
    let first = site.agent(2);
    site.served_by(&first);
    let mut second = site.agent(3);
    site.server.signal(Signal::SIGKILL);
    // It has only its checkpoint and the stored key.
    second.signal(Signal::SIGTERM);
    second.launch(second.agent_command(&[]));

    first.machine().pause(true).unwrap();
    site.served_by(&second);
    first.machine().pause(false).unwrap();
    first.wait("the returning node to follow", |it| {
        !holds(it, ADDRESSES[0])
    });
    site.served_by(&second);

    site.lan.plug("node3", false).unwrap();
    site.served_by(&first);
}

#[test]
#[ignore = "full: waits until a node counts as cut off"]
fn a_node_that_loses_the_servers_but_not_the_link_gives_way() {
    let Some(site) = Site::new() else { return };
    let first = site.agent(2);
    site.served_by(&first);
    let second = site.agent(3);
    first
        .machine()
        .netns()
        .ip("route add blackhole 198.18.0.1")
        .unwrap();
    site.served_by(&second);
    site.names(&second);
    first.wait("the address to be given up", |it| !holds(it, ADDRESSES[0]));
}

#[test]
#[ignore = "full: waits for elections"]
fn addresses_return_with_their_link() {
    let Some(site) = Site::new() else { return };
    let node = site.agent(2);
    site.served_by(&node);
    site.lan.plug("node2", false).unwrap();
    node.wait("the address to be released", |it| !holds(it, ADDRESSES[0]));
    site.lan.plug("node2", true).unwrap();
    site.served_by(&node);

    // The kernel forgets routes and multicast groups, perhaps before the agent sees the link down.
    let flap =
        "link set dev up0 down\nlink set dev up0 up\naddress replace 2001:db8::2/64 dev up0 nodad";
    node.machine().netns().ip(flap).unwrap();
    site.served_by(&node);
}

#[test]
#[ignore = "full: waits for ARP probes"]
fn an_address_that_another_machine_has_is_reported() {
    let Some(site) = Site::new() else { return };
    let (server, ip) = (&site.server, |line| site.client.netns().ip(line).unwrap());
    ip("address add 198.18.0.240/24 dev up0\naddress add 198.18.0.100/24 dev up0");
    site.kubectl(&format!("label node server1 {EXCLUDED}-"));
    site.kubectl(
        r#"patch clusterconfig cluster --type=merge -p {"spec":{"apiAddress":"198.18.0.100"}}"#,
    );
    server.wait("both conflicts", |it| {
        it.status().matches("is also in use by").count() == 2
    });
    assert!(!server.status().contains("responds to this server"));
    ip("address delete 198.18.0.240/24 dev up0\naddress delete 198.18.0.100/24 dev up0");
    server.wait("their end", |it| !it.status().contains("also in use"));
}
