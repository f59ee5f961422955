//! NetworkPolicies on real packets: between pods, from the node and from a machine outside.

mod capacity;
mod datagrams;
mod identities;
mod own_node;
mod tiers;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn, sendto, socket,
};
use parking_lot::Mutex;
use pintle_view::PolicyChange;
use serde_json::{Value, json};

use super::uplink::{FAR, NEAR, ip, link};
use super::*;
use crate::network::policy::sync::Synchroniser;

/// A node with pods, each in a namespace of its own and labelled with its name.
struct Bench {
    test: TestNode,
    open: fn(&ServiceConfig) -> Result<DataPath, DataPathError>,
    state: tempfile::TempDir,
    host: Namespace,
    data_path: DataPath,
    node: Arc<Node>,
    policies: Arc<Mutex<Synchroniser>>,
    /// By name.
    told: Vec<(&'static str, Ipv4Addr)>,
}

#[expect(clippy::unnecessary_wraps, reason = "as a change has it")]
fn typed<T: serde::de::DeserializeOwned>(value: Value) -> Option<Arc<T>> {
    Some(Arc::new(serde_json::from_value(value).unwrap()))
}

#[expect(clippy::needless_pass_by_value, reason = "callers write it in place")]
fn policy(spec: Value) -> PolicyChange {
    let object = json!({"metadata": {"name": "p", "namespace": "d"}, "spec": spec});
    PolicyChange::Policy("d/p".to_owned(), typed(object))
}

fn pod(name: &str, address: Ipv4Addr) -> Value {
    json!({
        "metadata": {"name": name, "namespace": "d", "uid": name, "labels": {"name": name}},
        "spec": {"containers": [{"name": "c", "ports": [
            {"name": "http", "containerPort": 80, "protocol": "TCP"}]}]},
        "status": {"podIPs": [{"ip": address.to_string()}]},
    })
}

/// Lets the pod with this uid answer at port 80, and no more.
pub(super) fn isolate(host: &Namespace, data_path: &DataPath, uid: &'static str) {
    let spec = json!({
        "podSelector": {}, "policyTypes": ["Ingress", "Egress"],
        "ingress": [{"ports": [{"port": 80}]}],
    });
    enforce(host, data_path, &[uid], spec);
}

/// Has one policy, in the place of all before, for the pods with these uids.
pub(super) fn enforce(host: &Namespace, data_path: &DataPath, uids: &[&'static str], spec: Value) {
    let mut policies = Synchroniser::new(data_path.clone(), Vec::new());
    let own = |uid: &&str| {
        let own = typed(pod(uid, Ipv4Addr::UNSPECIFIED));
        PolicyChange::Pod(format!("d/{uid}"), own)
    };
    let mut changes: Vec<_> = uids.iter().map(own).collect();
    changes.extend([policy(spec), PolicyChange::Synced]);
    assert_eq!(host.run(move || policies.apply(changes)), None);
}

impl Bench {
    fn new(
        name: &str,
        open: fn(&ServiceConfig) -> Result<DataPath, DataPathError>,
    ) -> Option<Self> {
        if !is_root() {
            return None;
        }
        let test = TestNode::new(name)?;
        let state = tempfile::tempdir().unwrap();
        let host = Namespace::new();
        let config = test.config();
        let data_path = host.run(move || open(&config).unwrap());
        let node = build(&host, state.path(), Some(data_path.clone()));
        let bench = Self {
            policies: Arc::new(Mutex::new(Synchroniser::new(data_path.clone(), Vec::new()))),
            test,
            open,
            state,
            host,
            data_path,
            node,
            told: Vec::new(),
        };
        bench.apply(vec![PolicyChange::Synced]);
        Some(bench)
    }

    /// A pod that answers connections and datagrams at 80 and 81, and is known to all nodes.
    fn start(&mut self, name: &'static str) -> (Namespace, Ipv4Addr) {
        let namespace = Namespace::new();
        let before = pod(name, Ipv4Addr::UNSPECIFIED);
        self.apply(vec![PolicyChange::Pod(format!("d/{name}"), typed(before))]);
        let address = attach(&self.host, &self.node, name, &namespace);
        for port in [80, 81] {
            namespace.serve(port);
            namespace.serve_datagrams(port);
        }
        self.told.push((name, address));
        let peer = typed(pod(name, address));
        self.apply(vec![PolicyChange::Peer(format!("d/{name}"), peer)]);
        (namespace, address)
    }

    fn apply(&self, changes: Vec<PolicyChange>) {
        let policies = self.policies.clone();
        let problem = self.host.run(move || policies.lock().apply(changes));
        assert_eq!(problem, None);
    }

    /// Sorted, because an update reorders the entries of a hash bucket.
    fn isolations(&self) -> Vec<String> {
        let all = self.data_path.isolations().unwrap();
        let mut all: Vec<_> = all.iter().map(|it| format!("{it:?}")).collect();
        all.sort();
        all
    }

    /// As a new agent process, which is told everything again.
    fn restart(&mut self, mut changes: Vec<PolicyChange>) {
        let (config, open) = (self.test.config(), self.open);
        self.data_path = self.host.run(move || open(&config).unwrap());
        self.node = build(&self.host, self.state.path(), Some(self.data_path.clone()));
        *self.policies.lock() = Synchroniser::new(self.data_path.clone(), Vec::new());
        for (name, address) in &self.told {
            let key = format!("d/{name}");
            changes.push(PolicyChange::Peer(key.clone(), typed(pod(name, *address))));
            changes.push(PolicyChange::Pod(key, typed(pod(name, *address))));
        }
        changes.push(PolicyChange::Synced);
        self.apply(changes);
    }

    /// Asserts that the connection is dropped on behalf of the pod at `whose`.
    #[track_caller]
    fn check_dropped(&self, from: &Namespace, to: (Ipv4Addr, u16), whose: Ipv4Addr) {
        self.check_blocked(from.tcp(to), whose);
    }

    #[track_caller]
    fn check_blocked(&self, probe: Probe, whose: Ipv4Addr) {
        assert_eq!(self.data_path.verdict(probe, whose), Blocked);
    }
}

/// A connection that says back what it is told.
pub(super) struct Echo(TcpStream);

impl Echo {
    pub(super) fn open(from: &Namespace, to: &Namespace, address: Ipv4Addr, port: u16) -> Self {
        to.run(move || {
            let listener = TcpListener::bind(("0.0.0.0", port)).unwrap();
            thread::spawn(move || {
                while let Ok((stream, _)) = listener.accept() {
                    let mut back = stream.try_clone().unwrap();
                    thread::spawn(move || drop(io::copy(&mut &stream, &mut back)));
                }
            });
        });
        let echo = Self(from.run(move || TcpStream::connect((address, port)).unwrap()));
        assert!(echo.answers());
        echo
    }

    pub(super) fn probe(&self) -> Probe {
        Probe::echo(&self.0)
    }

    pub(super) fn answers(&self) -> bool {
        self.probe().passes()
    }
}

/// Sends the first packet of an SCTP association, which this kernel need not know.
fn associate(from: &Namespace, to: (Ipv4Addr, u16)) {
    send_raw(from, 132, to);
}

fn send_raw(from: &Namespace, protocol: u8, (address, port): (Ipv4Addr, u16)) {
    let mut packet = vec![0; 20 + 12 + 20];
    packet[0] = 0x45;
    packet[8] = 64;
    packet[9] = protocol;
    packet[16..20].copy_from_slice(&address.octets());
    packet[20..22].copy_from_slice(&9_999_u16.to_be_bytes());
    packet[22..24].copy_from_slice(&port.to_be_bytes());
    packet[32] = 1;
    from.run(move || {
        let (family, kind) = (AddressFamily::Inet, SockType::Raw);
        let socket = socket(family, kind, SockFlag::empty(), SockProtocol::Raw).unwrap();
        let to = SockaddrIn::from(std::net::SocketAddrV4::new(address, 0));
        sendto(socket.as_raw_fd(), &packet, &to, MsgFlags::empty()).unwrap();
    });
}

/// A pod that has just been isolated may lose its first datagrams, which could belong to untracked flows.
pub(super) fn wait_until_udp_passes(
    data_path: &DataPath,
    (pod, own): (&Namespace, Ipv4Addr),
    to: (Ipv4Addr, u16),
) {
    let passes = || data_path.verdict(pod.udp(to), own) == Passed;
    Wait::default().until("a UDP response", passes).unwrap();
}

fn check_ingress(name: &str, open: fn(&ServiceConfig) -> Result<DataPath, DataPathError>) {
    let Some(mut bench) = Bench::new(name, open) else {
        return;
    };
    let outside = Namespace::new();
    link(&bench.host, &outside);
    ip(&outside, "route add 10.244.7.0/24 via 192.0.2.1");
    let (a, a_ip) = bench.start("a");
    let (b, b_ip) = bench.start("b");
    let (c, c_ip) = bench.start("c");
    let to_a = Echo::open(&b, &a, a_ip, 90);
    let from_a = Echo::open(&a, &b, b_ip, 90);
    assert_eq!(outside.ask((a_ip, 80)).unwrap(), FAR.to_string());

    // Nobody may reach a.
    let deny = json!({"podSelector": {"matchLabels": {"name": "a"}}, "policyTypes": ["Ingress"]});
    bench.apply(vec![policy(deny.clone())]);
    for from in [&b, &outside] {
        bench.check_dropped(from, (a_ip, 80), a_ip);
        bench.check_blocked(from.udp((a_ip, 80)), a_ip);
    }
    bench.check_blocked(to_a.probe(), a_ip);
    assert!(from_a.answers(), "one that the pod opened itself");
    assert_eq!(bench.host.ask((a_ip, 80)).unwrap(), "10.244.7.1", "a probe");
    assert_eq!(a.ask((a_ip, 80)).unwrap(), a_ip.to_string(), "itself");
    assert_eq!(a.ask((b_ip, 80)).unwrap(), a_ip.to_string(), "answers pass");
    assert_eq!(
        a.ask((FAR, 22)).unwrap_err().kind(),
        ErrorKind::ConnectionRefused
    );
    wait_until_udp_passes(&bench.data_path, (&a, a_ip), (b_ip, 80));
    assert_eq!(
        c.ask((b_ip, 80)).unwrap(),
        c_ip.to_string(),
        "b is not isolated"
    );

    // b may, at one port, and a range of addresses but for one.
    let mut allow = deny.clone();
    allow["ingress"] = json!([
        {"from": [{"podSelector": {"matchLabels": {"name": "b"}}}],
            "ports": [{"protocol": "TCP", "port": "http"}, {"protocol": "TCP", "port": 90}]},
        {"from": [{"ipBlock": {"cidr": "192.0.2.0/24", "except": ["192.0.2.2/32"]}}]},
    ]);
    bench.apply(vec![policy(allow.clone())]);
    assert_eq!(b.ask((a_ip, 80)).unwrap(), b_ip.to_string());
    assert!(to_a.answers(), "it goes on");
    bench.check_dropped(&b, (a_ip, 81), a_ip);
    bench.check_blocked(b.udp((a_ip, 80)), a_ip);
    bench.check_dropped(&c, (a_ip, 80), a_ip);
    bench.check_dropped(&outside, (a_ip, 80), a_ip);
    allow["ingress"][1]["from"][0]["ipBlock"] = json!({"cidr": "192.0.2.0/24"});
    bench.apply(vec![policy(allow.clone())]);
    assert_eq!(outside.ask((a_ip, 80)).unwrap(), FAR.to_string());
    assert!(outside.udp((a_ip, 81)).passes());

    // It is enforced without an agent, and adopted by the next one.
    let entries = bench.data_path.remotes().unwrap().len();
    bench.restart(vec![policy(allow)]);
    assert_eq!(bench.data_path.remotes().unwrap().len(), entries);
    assert!(to_a.answers() && from_a.answers());
    bench.check_dropped(&c, (a_ip, 80), a_ip);

    // b is not who it was any more.
    bench.apply(vec![PolicyChange::Peer("d/b".to_owned(), None)]);
    bench.check_blocked(to_a.probe(), a_ip);
    bench.apply(vec![PolicyChange::Policy("d/p".to_owned(), None)]);
    assert!(to_a.answers());
    assert_eq!(c.ask((a_ip, 81)).unwrap(), c_ip.to_string());
    assert!(bench.data_path.remotes().unwrap().is_empty());
    assert!(bench.data_path.ports().unwrap().is_empty());
}

#[test]
fn ingress_by_tcx() {
    check_ingress("policy-tcx", DataPath::open);
}

#[test]
fn ingress_by_clsact() {
    check_ingress("policy-clsact", DataPath::open_without_tcx);
}

#[test]
fn egress_and_the_first_packet_of_a_new_pod() {
    let Some(mut bench) = Bench::new("policy-egress", DataPath::open) else {
        return;
    };
    let outside = Namespace::new();
    link(&bench.host, &outside);
    ip(&outside, "route add 10.244.7.0/24 via 192.0.2.1");
    outside.serve(80);
    outside.serve(81);
    bench.host.serve(5300);
    bench.sync_addresses();
    let (b, b_ip) = bench.start("b");
    let (_, c_ip) = bench.start("c");
    let mut spec = json!({
        "podSelector": {"matchLabels": {"name": "a"}},
        "policyTypes": ["Egress"],
        "egress": [
            {"to": [{"podSelector": {"matchLabels": {"name": "b"}}}],
                "ports": [{"protocol": "TCP", "port": "http"}]},
            {"to": [{"ipBlock": {"cidr": "192.0.2.0/24"}}],
                "ports": [{"protocol": "TCP", "port": 80, "endPort": 80},
                    {"protocol": "SCTP", "port": 36}]},
        ],
    });
    bench.apply(vec![policy(spec.clone())]);
    // Only now is there such a pod.
    let (a, a_ip) = bench.start("a");
    bench.check_dropped(&a, (c_ip, 80), a_ip);
    bench.check_dropped(&a, (b_ip, 81), a_ip);
    bench.check_dropped(&a, (FAR, 81), a_ip);
    bench.check_blocked(a.udp((b_ip, 80)), a_ip);
    assert_eq!(a.ask((b_ip, 80)).unwrap(), a_ip.to_string());
    assert_eq!(a.ask((FAR, 80)).unwrap(), NEAR.to_string());
    let gateway = Ipv4Addr::new(10, 244, 7, 1);
    for own in [gateway, Ipv4Addr::new(10, 96, 0, 10), NEAR] {
        assert_eq!(a.ask((own, 5300)).unwrap(), a_ip.to_string(), "its node");
    }
    // Answers to those who may reach it.
    assert_eq!(b.ask((a_ip, 81)).unwrap(), b_ip.to_string());
    assert_eq!(outside.ask((a_ip, 81)).unwrap(), FAR.to_string());
    assert!(outside.udp((a_ip, 81)).passes());

    // One of these passes.
    let before = bench.data_path.drops(a_ip);
    associate(&a, (FAR, 36));
    associate(&a, (FAR, 37));
    while bench.data_path.drops(a_ip) == before {
        thread::yield_now();
    }
    assert_eq!(bench.data_path.drops(a_ip), before + 1);

    // Two of them add up: b may send, and a may get nothing.
    spec["egress"] = json!([{}]);
    bench.apply(vec![policy(spec)]);
    assert_eq!(a.ask((c_ip, 81)).unwrap(), a_ip.to_string());
    let object = json!({"metadata": {"namespace": "d"}, "spec": {"podSelector": {}}});
    let deny = PolicyChange::Policy("d/deny".to_owned(), typed(object));
    bench.apply(vec![deny]);
    bench.check_dropped(&b, (a_ip, 81), a_ip);
    bench.check_dropped(&a, (c_ip, 81), c_ip);
    assert_eq!(a.ask((FAR, 81)).unwrap(), NEAR.to_string());
}

#[test]
fn no_packet_passes_while_an_isolated_pod_is_connected() {
    let Some(mut bench) = Bench::new("policy-gap", DataPath::open) else {
        return;
    };
    let (caller, first) = bench.start("caller");
    bench.apply(vec![policy(json!({
        "podSelector": {"matchExpressions": [{"key": "name", "operator": "NotIn", "values": ["caller"]}]},
        "policyTypes": ["Ingress", "Egress"],
    }))]);
    let bind = |port: u16| move || UdpSocket::bind(("0.0.0.0", port)).unwrap();
    for (name, offset) in [("a", 1), ("b", 2), ("c", 3), ("d", 4), ("e", 5)] {
        let address = Ipv4Addr::from_bits(first.to_bits() + offset);
        let late = Namespace::new();
        let (outer, inner) = (caller.run(bind(90)), late.run(bind(90)));
        let own = typed(pod(name, Ipv4Addr::UNSPECIFIED));
        bench.apply(vec![PolicyChange::Pod(format!("d/{name}"), own)]);
        let is_connected = AtomicBool::new(false);
        let leased = thread::scope(|scope| {
            scope.spawn(|| {
                while !is_connected.load(Ordering::Relaxed) {
                    // Both fail until there is a route.
                    drop(outer.send_to(b"in", (address, 90)));
                    drop(inner.send_to(b"out", (first, 90)));
                }
            });
            let leased = attach(&bench.host, &bench.node, name, &late);
            is_connected.store(true, Ordering::Relaxed);
            leased
        });
        assert_eq!(leased, address);
        for (socket, direction) in [(inner, "ingress"), (outer, "egress")] {
            socket.set_nonblocking(true).unwrap();
            let received = socket.recv(&mut [0; 8]).map_err(|error| error.kind());
            assert_eq!(
                received,
                Err(ErrorKind::WouldBlock),
                "{direction} of {name}"
            );
        }
    }
}
