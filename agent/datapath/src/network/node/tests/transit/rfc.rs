//! The requirements on NAT that netfilter follows. The crate's README lists them.
//!
//! Each is a function, which runs in both families on each path through the programs. As a control, it also runs
//! through kube-proxy's kind of rules on the same node. Only the timeouts have no control, since netfilter's clock
//! cannot be advanced.

mod icmp;
mod tcp;
mod udp;

use std::cell::Cell;

use super::ports::{CLUSTER_IP, VETH};
use super::wire::*;
use super::*;
use crate::service::tables::Tables;

/// A machine outside the cluster, on a link of its own to the near node.
const SERVER: Pair = at(4, 9);
const SIDE: Pair = at(4, 1);
const CONTROL_PORT: u16 = 20_080;
/// Indices of the two ends.
const C: usize = 0;
const S: usize = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Via {
    /// DNAT and masquerading by netfilter.
    Netfilter,
    /// A NodePort whose backend is on another machine.
    Snat,
    /// A NodePort whose backend is a local pod.
    Dnat,
    /// A pod's packets for a ClusterIP.
    ClusterIp,
    /// A pod that is the backend of the ClusterIP that it sends to.
    Hairpin,
}

struct Nat<'a> {
    transit: &'a Transit,
    via: Via,
    /// The client and the server.
    hosts: [&'a Host; 2],
    frontend: SocketAddr,
    last_port: &'a Cell<u16>,
}

/// The source and destination of the packets that the client sends, and of those that the server sends.
type Mapping = [[SocketAddr; 2]; 2];

fn reversed([source, destination]: [SocketAddr; 2]) -> [SocketAddr; 2] {
    [destination, source]
}

impl Nat<'_> {
    /// An unused port of the client, and the frontend.
    fn new_tuple(&self) -> [SocketAddr; 2] {
        self.last_port.update(|it| it + 1);
        let address = self.hosts[C].addresses[usize::from(self.frontend.is_ipv6())];
        [(address, self.last_port.get()).into(), self.frontend]
    }

    /// Sends a flow's first packet.
    #[track_caller]
    fn open(&self, first: &Ip) -> Mapping {
        self.hosts[C].send(first);
        [first.sockets(), reversed(self.hosts[S].receive().sockets())]
    }

    /// Asserts that a packet is the next to arrive, with only its addresses and ports changed, and returns it.
    #[track_caller]
    fn pass(&self, mapping: Mapping, from: usize, build: impl Fn([SocketAddr; 2]) -> Ip) -> Ip {
        self.hosts[from].send(&build(mapping[from]));
        let (arrived, expected) = (
            self.hosts[1 - from].receive(),
            build(reversed(mapping[1 - from])),
        );
        // A checksum of 0 has two forms, and `receive` has verified it.
        let essence = |packet: &Ip| {
            let field = if packet.protocol == TCP { 16 } else { 6 };
            (
                packet.ends,
                [&packet.payload[..field], &packet.payload[field + 2..]].concat(),
            )
        };
        assert_eq!(essence(&arrived), essence(&expected));
        arrived
    }

    #[track_caller]
    fn datagram(&self, mapping: Mapping, from: usize) -> Ip {
        self.pass(mapping, from, |ends| Ip::udp(ends, b"data"))
    }

    /// Opens a UDP flow and answers it.
    #[track_caller]
    fn flow(&self) -> Mapping {
        let mapping = self.open(&Ip::udp(self.new_tuple(), b"first"));
        self.datagram(mapping, S);
        mapping
    }

    /// Whether a packet of the server reaches the client as the frontend's. A later datagram marks the end of the wait.
    fn is_translated(&self, packet: &Ip) -> bool {
        let marker = self.flow();
        self.hosts[S].send(packet);
        self.hosts[S].send(&Ip::udp(marker[S], b"marker"));
        let is_marker = |it: &Ip| it.payload.ends_with(b"marker");
        let next = self.hosts[C].receive_if(|it| match it.protocol {
            TCP | UDP => it.sockets()[0] == self.frontend,
            _ => it.quoted().sockets()[1] == self.frontend,
        });
        if !is_marker(&next) {
            self.hosts[C].receive_if(is_marker);
        }
        // The node may have rejected the packet.
        self.hosts[S].drain();
        !is_marker(&next)
    }

    fn idle(&self, seconds: u32) {
        if self.via != Via::Netfilter {
            Tables::at(&self.transit.sites[NEAR].pins).age(seconds);
        }
    }
}

/// A requirement, and the paths to which it applies.
type Requirement = (&'static str, fn(&Nat<'_>), &'static [Via]);

const ALL: &[Via] = &[Via::Netfilter, Via::Snat, Via::Dnat, Via::ClusterIp];
const TIMED: &[Via] = &[Via::Snat, Via::Dnat, Via::ClusterIp];
const FORWARDED: &[Via] = &[Via::Netfilter, Via::Snat];
const HAIRPIN: &[Via] = &[Via::Hairpin];

fn add_server(transit: &mut Transit) -> Host {
    let (server, Site { host, services, .. }) = (Netns::new().unwrap(), &mut transit.sites[NEAR]);
    server.sysctl("ipv6/conf/default/accept_dad", "0").unwrap();
    connect(
        "side",
        (Kind::Veth, 1_400),
        [(&server, SERVER), (host, SIDE)],
    );
    host.run(|| services.set_uplink(Uplink::of(NODES[NEAR].0.into())));
    host.sysctl("ipv4/icmp_ratemask", "0").unwrap();
    host.sysctl("ipv6/icmp/ratelimit", "0").unwrap();
    for (family, address) in ["ip", "ip6"].into_iter().zip(each(SERVER)) {
        let backend = SocketAddr::new(address, 81);
        let port = "meta l4proto { tcp, udp } th dport";
        let rules = format!(
            "table {family} control {{
               chain pre {{ type nat hook prerouting priority -100; {port} {CONTROL_PORT} dnat to {backend}; }}
               chain post {{ type nat hook postrouting priority 99; {port} 81 masquerade fully-random; }}
             }}"
        );
        nft(host, &rules);
    }
    Host::new(server, SERVER)
}

fn check(name: &str, requirements: &[Requirement]) {
    let Some(mut transit) = Transit::new(name, VETH, VETH) else {
        return;
    };
    // Packets that one CPU sends stay in order.
    let mut cpus = rustix::thread::CpuSet::new();
    cpus.set(rustix::thread::sched_getcpu());
    rustix::thread::sched_setaffinity(None, &cpus).unwrap();
    let (client, server) = (
        Host::new(transit.client.clone(), CLIENT),
        add_server(&mut transit),
    );
    let [(near, near_ips), (far, far_ips)] = [NEAR, FAR].map(|site| {
        let (netns, addresses) = transit.attach(site, PodRequest::default());
        (Host::new(netns, addresses), addresses)
    });
    let last_port = &Cell::new(2_000);
    let mut failed = Vec::new();
    for (via, hosts, backend, frontend, port) in [
        (
            Via::Netfilter,
            [&client, &server],
            SERVER,
            FRONT,
            CONTROL_PORT,
        ),
        (Via::Snat, [&client, &server], SERVER, FRONT, NODE_PORT),
        (Via::Dnat, [&client, &near], near_ips, FRONT, NODE_PORT),
        (Via::ClusterIp, [&near, &far], far_ips, CLUSTER_IP, 80),
        (Via::Hairpin, [&near, &near], near_ips, CLUSTER_IP, 80),
    ] {
        transit.set_backend(backend, "snat");
        for frontend in each(frontend).map(|it| SocketAddr::new(it, port)) {
            let nat = Nat {
                transit: &transit,
                via,
                hosts,
                frontend,
                last_port,
            };
            for (name, test, _) in requirements.iter().filter(|it| it.2.contains(&via)) {
                hosts.into_iter().for_each(Host::drain);
                if std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| test(&nat))).is_err() {
                    eprintln!("{name} failed via {via:?} at {frontend}");
                    failed.push(name);
                }
            }
        }
    }
    assert!(failed.is_empty(), "{failed:?}");
}
