//! The hosts of one cluster, and sockets on them.
//!
//! ```text
//!   outside 0 ─┬─ router ─┬─ node A ── pod, mesh pod
//!   outside 1 ─┘          └─ node B ── pod, mesh pod
//! ```

use std::cell::RefCell;
use std::collections::HashMap;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use pintle_lab::{Lan, Netns, Nic, cgroup};
use socket2::{Domain, SockAddr, Socket, Type};

use super::addresses::{
    BALANCER_CIDRS, BURST_CIDRS, EPHEMERAL_PORTS, EXTERNAL_CIDRS, SERVICE_CIDRS, SERVICE_PORT,
    node_ips, nth, outside_ips,
};
use super::history::{Family, Host, Node, Port, Protocol, Target};
use super::objects::Scope;

/// Sockets are created so many at a time, because entering a cgroup is slow.
const SPARE_SOCKETS: usize = 48;

/// Each node's `podCIDRs`.
pub(super) type PodCidrs = [[String; 2]; 2];

/// A host's network stack.
pub(super) struct Stack {
    pub(super) netns: Netns,
    pub(super) ips: [IpAddr; 2],
    /// A socket runs the BPF programs of the cgroup in which it was created.
    cgroup: Option<PathBuf>,
    spare: RefCell<HashMap<(Protocol, bool), Vec<Socket>>>,
}

impl Stack {
    pub(super) fn new(netns: Netns, ips: [IpAddr; 2], cgroup: Option<PathBuf>) -> Result<Self> {
        // Rate limits and cached metrics would let one history change the outcome of another.
        for (name, value) in [
            ("ipv4/icmp_ratemask", "0"),
            ("ipv6/icmp/ratemask", "\n"),
            ("ipv4/tcp_invalid_ratelimit", "0"),
            ("ipv4/tcp_no_metrics_save", "1"),
            ("ipv4/ip_local_port_range", EPHEMERAL_PORTS),
            // Some kernels have it off in a new namespace.
            ("mptcp/enabled", "1"),
        ] {
            netns.sysctl(name, value)?;
        }
        Ok(Self {
            netns,
            ips,
            cgroup,
            spare: RefCell::default(),
        })
    }

    /// A new non-blocking socket.
    pub(super) fn socket(&self, scope: Scope) -> Result<Socket> {
        let is_v4 = scope.family == Family::V4;
        let mut spare = self.spare.borrow_mut();
        let spare = spare.entry((scope.protocol, is_v4)).or_default();
        if spare.is_empty() {
            let domain = if is_v4 { Domain::IPV4 } else { Domain::IPV6 };
            let (kind, protocol) = match scope.protocol {
                Protocol::Tcp => (Type::STREAM, None),
                Protocol::Mptcp => (Type::STREAM, Some(socket2::Protocol::MPTCP)),
                Protocol::Udp => (Type::DGRAM, None),
            };
            let create = |_| Socket::new(domain, kind.nonblocking(), protocol);
            let created = self.within(|| (0..SPARE_SOCKETS).map(create).collect());
            *spare = created
                .with_context(|| format!("failed to create a socket for {:?}", scope.protocol))?;
        }
        spare.pop().context("no spare socket")
    }

    fn within<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> Result<T> {
        let Some(inside) = &self.cgroup else {
            return Ok(self.netns.run(work)?);
        };
        let own = cgroup::current()?;
        fs::write(inside.join("cgroup.procs"), "0")?;
        let result = self.netns.run(work);
        fs::write(own.join("cgroup.procs"), "0")?;
        Ok(result?)
    }

    /// Shares sockets with a process on this host, which ends when it is waited for. The agent looks for a host's sockets
    /// among the descriptors of that host's processes.
    pub(super) fn share(&self, sockets: &[&Socket]) -> Result<Child> {
        sockets.iter().try_for_each(|it| it.set_cloexec(false))?;
        let child = self
            .netns
            .run(|| Command::new("cat").stdin(Stdio::piped()).spawn());
        sockets.iter().try_for_each(|it| it.set_cloexec(true))?;
        child.context("failed to start cat")
    }

    /// Sends whole IP packets. A packet that the host refuses is lost like one that the network drops.
    pub(super) fn inject(&self, to: IpAddr, packets: &[Vec<u8>]) -> Result<()> {
        let to = SockAddr::from(SocketAddr::new(to, 0));
        let raw = Some(nix::libc::IPPROTO_RAW.into());
        let socket = self
            .netns
            .run(|| Socket::new(to.domain(), Type::RAW, raw))?;
        for packet in packets {
            let _refused = socket.send_to(packet, &to);
        }
        Ok(())
    }
}

pub(super) struct Site {
    pub(super) hosts: HashMap<Host, Stack>,
    pod_cidrs: PodCidrs,
    _lan: Lan,
}

impl Site {
    /// Adds the outside machines and the router's routes to a LAN that has the nodes.
    pub(super) fn new(lan: &Lan, nodes: [Stack; 2], pod_cidrs: &PodCidrs) -> Result<Self> {
        for node in &nodes {
            for link in ["all", "up0"] {
                node.netns
                    .sysctl(&format!("ipv4/conf/{link}/send_redirects"), "0")?;
            }
        }
        let mut hosts: HashMap<_, _> = Node::BOTH.map(Host::Node).into_iter().zip(nodes).collect();
        for number in 0..2 {
            let netns = Netns::new()?;
            lan.connect(
                &format!("outside{number}"),
                &netns,
                &[Nic::dual_stack(1, number + 1)],
            )?;
            netns.sysctl("ipv6/ip_nonlocal_bind", "1")?;
            hosts.insert(
                Host::Outside(number),
                Stack::new(netns, outside_ips(number), None)?,
            );
        }
        for (at, flag) in ["-4", "-6"].into_iter().enumerate() {
            let [a, b] = Node::BOTH.map(|it| node_ips(it)[at]);
            let (burst, first) = (BURST_CIDRS[at], outside_ips(0)[at]);
            hosts[&Host::Outside(0)]
                .netns
                .ip(&format!("route add local {burst} dev lo"))?;
            // Only packets from outside are routed to the nodes, so that one which a node does not translate cannot loop.
            lan.netns().ip(&format!(
                "{flag} rule add iif br1 lookup 100
                 {flag} route add blackhole default
                 route add {burst} via {first}"
            ))?;
            for (cidr, via) in [
                (SERVICE_CIDRS[at], b),
                (BALANCER_CIDRS[at], b),
                (EXTERNAL_CIDRS[at], a),
                (&pod_cidrs[0][at], a),
                (&pod_cidrs[1][at], b),
            ] {
                lan.netns()
                    .ip(&format!("route add {cidr} via {via} dev br0 table 100"))?;
            }
        }
        Ok(Self {
            hosts,
            pod_cidrs: pod_cidrs.clone(),
            _lan: lan.clone(),
        })
    }

    pub(super) fn address(&self, scope: Scope, target: Target) -> SocketAddr {
        let Scope { slot, family, .. } = scope;
        let on = |host, port| (self.hosts[&host].ips[family.index()], slot.port(port));
        SocketAddr::from(match target {
            Target::ClusterIp(it) => (slot.ip(SERVICE_CIDRS, family, it), SERVICE_PORT),
            Target::LoadBalancer(it) => (slot.ip(BALANCER_CIDRS, family, it), SERVICE_PORT),
            Target::ExternalIp(it) => (slot.ip(EXTERNAL_CIDRS, family, it), SERVICE_PORT),
            Target::NodePort(it, node) => on(Host::Node(node), Port::Node(it)),
            Target::HostPort(node) => on(Host::Node(node), Port::Host),
            Target::Direct(host) => on(host, Port::Backend),
        })
    }

    /// The host that has an address. A node also has its pods' gateway.
    pub(super) fn owner(&self, ip: IpAddr) -> Option<Host> {
        let is_gateway = |node: &Node| {
            self.pod_cidrs[*node as usize]
                .iter()
                .any(|it| nth(it, 1) == ip)
        };
        let host = self.hosts.iter().find(|it| it.1.ips.contains(&ip));
        host.map(|it| *it.0)
            .or_else(|| Node::BOTH.into_iter().find(is_gateway).map(Host::Node))
    }
}

/// An address as a socket of the family takes it.
pub(super) fn for_socket(family: Family, address: impl Into<SocketAddr>) -> SockAddr {
    match address.into() {
        SocketAddr::V4(it) if family == Family::Mapped => {
            SocketAddr::from((it.ip().to_ipv6_mapped(), it.port())).into()
        }
        other => other.into(),
    }
}

/// An address as packets have it.
pub(super) fn on_wire(address: &SockAddr) -> Result<SocketAddr> {
    let address = address
        .as_socket()
        .context("invalid socket address: expected IP")?;
    Ok(SocketAddr::new(address.ip().to_canonical(), address.port()))
}

pub(super) fn wildcard(family: Family) -> IpAddr {
    if family == Family::V4 {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    }
}
