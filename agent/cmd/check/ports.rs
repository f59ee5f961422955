//! The ports that a node would listen on, and the processes that have them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrStorage, sockopt};
use pintle_agent::fencing::feeder;
use pintle_agent::fitness::{FENCING_PORT, IMAGE_PORT};
use pintle_agent::host::holders::{self, Process};
use pintle_datapath::fitness::{OVERLAY_PORT, WIREGUARD_PORT};
use pintle_datapath::network::{has_ipv6, overlay_name, wireguard};
use pintle_proto::admin::{Check, Health};
use pintle_util::procfs::{self, Protocol};

use super::plan::{Cluster, Plan};
use crate::config::{Role, Settings};
use crate::node;

pub(super) struct Port {
    /// The setting or feature that needs it.
    purpose: &'static str,
    is_tcp: bool,
    address: SocketAddr,
    /// The health of a machine on which it is taken.
    if_taken: Health,
}

pub(super) fn of(plan: &Plan) -> Vec<Port> {
    let (settings, mut ports) = (&plan.settings, Vec::new());
    let mut add = |purpose, is_tcp, ip: IpAddr, port: u16, if_taken| {
        if port != 0 && if_taken != Health::Ok {
            let address = SocketAddr::new(ip, port);
            ports.push(Port {
                purpose,
                is_tcp,
                address,
                if_taken,
            });
        }
    };
    if settings.role == Role::Server {
        add("port", true, settings.bind, settings.port, Health::Failed);
        if settings.server.datastore.is_none() {
            // A single server opens it when the second one joins.
            let joins =
                plan.cluster == Cluster::Unjoined || settings.control_plane().joins.is_some();
            let if_taken = if joins {
                Health::Failed
            } else {
                Health::Degraded
            };
            add(
                "raftPort",
                true,
                settings.bind,
                settings.control_plane().raft_port,
                if_taken,
            );
        }
        if let Some(at) = settings.etcd_listen.map(|it| it.address) {
            add("etcdListen", true, at.ip(), at.port(), Health::Failed);
        }
    }
    let ipv4 = IpAddr::from(Ipv4Addr::UNSPECIFIED);
    let both = if has_ipv6() {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        ipv4
    };
    for (purpose, port, if_taken) in [
        ("kubeletPort", settings.node.kubelet_port, Health::Failed),
        (
            "defaultKubeletPort",
            (settings.server.cluster.as_ref())
                .filter(|_| settings.node.kubelet_port.is_none())
                .and_then(|it| it.kubelet_port(None)),
            Health::Degraded,
        ),
        (
            "proxyHealthPort",
            settings.node.proxy_health_port(),
            Health::Degraded,
        ),
        (
            "imageSharing",
            Some(IMAGE_PORT),
            plan.if_missing(|it| it.image_sharing),
        ),
    ] {
        add(purpose, true, both, port.unwrap_or(0), if_taken);
    }
    if settings.node.has_own_network() {
        add("VXLAN", false, ipv4, OVERLAY_PORT, Health::Degraded);
        add(
            "wireGuard",
            false,
            ipv4,
            WIREGUARD_PORT,
            plan.if_missing(|it| it.wireguard),
        );
    }
    add("fencing", false, ipv4, FENCING_PORT, plan.without_fencing());
    ports
}

pub(super) fn check(ports: &[Port], settings: &Settings, is_root: bool) -> Check {
    let (mut free, mut own, mut problems) = (Vec::new(), Vec::new(), Vec::new());
    for port in ports {
        let protocol = if port.is_tcp { "TCP" } else { "UDP" };
        let name = format!("{protocol} {}", port.address.port());
        let mut problem = |health, text: &str| {
            problems.push((health, format!("{name} ({}) {text}", port.purpose)));
        };
        match port.bind() {
            Ok(()) => free.push(name),
            Err(Errno::EADDRINUSE) => match port.holders().as_slice() {
                holders if port.is_own(holders, settings) => own.push(name),
                [holder, ..] => problem(port.if_taken, &format!("is in use by {holder}")),
                [] if !is_root && settings.run_dir.try_exists().unwrap_or(true) => {
                    problem(
                        Health::Unspecified,
                        "is in use, and only root sees whether by Pintle",
                    );
                }
                [] => problem(port.if_taken, "is in use"),
            },
            Err(errno) => problem(
                Health::Unspecified,
                &format!("was not tested: {}", errno.desc()),
            ),
        }
    }
    let health = problems.iter().map(|it| it.0).max().unwrap_or(Health::Ok);
    let mut details: Vec<_> = problems.into_iter().map(|it| it.1).collect();
    for (state, names) in [("held by Pintle", own), ("free", free)] {
        if !names.is_empty() {
            details.push(format!("{state}: {}", names.join(", ")));
        }
    }
    let hint = match health {
        Health::Ok | Health::Unspecified => "",
        Health::Degraded | Health::Failed => {
            "stop that program, or change the setting; `ip -d link` shows the UDP ports of tunnels"
        }
    };
    pintle_view::health::check("node", "ports", health, details.join("; "), hint)
}

impl Port {
    /// Whether it is TCP, and its number, if other machines are known to need it.
    pub(super) fn for_peers(&self) -> Option<(bool, u16)> {
        let is_needed = self.if_taken != Health::Unspecified && !self.address.ip().is_loopback();
        is_needed.then_some((self.is_tcp, self.address.port()))
    }

    /// A TCP socket that does not listen accepts no client, and does not keep a starting server from the port.
    fn bind(&self) -> nix::Result<()> {
        let family = if self.address.is_ipv4() {
            AddressFamily::Inet
        } else {
            AddressFamily::Inet6
        };
        let kind = if self.is_tcp {
            SockType::Stream
        } else {
            SockType::Datagram
        };
        let probe = socket::socket(family, kind, SockFlag::SOCK_CLOEXEC, None)?;
        socket::setsockopt(&probe, sockopt::ReuseAddr, &self.is_tcp)?;
        socket::bind(probe.as_raw_fd(), &SockaddrStorage::from(self.address))
    }

    /// The processes with a socket that conflicts with this one.
    fn holders(&self) -> Vec<Process> {
        let protocol = if self.is_tcp {
            Protocol::Tcp
        } else {
            Protocol::Udp
        };
        let sockets = procfs::sockets(Path::new("/proc/self"), protocol).unwrap_or_default();
        let links: Vec<PathBuf> = sockets
            .iter()
            .filter(|socket| self.conflicts_with(socket.local))
            .map(|socket| format!("socket:[{}]", socket.inode).into())
            .collect();
        holders::of(&links)
    }

    fn conflicts_with(&self, other: SocketAddr) -> bool {
        let own_ip = self.address.ip();
        let other_ip = other.ip().to_canonical();
        let overlaps = other_ip == own_ip || other_ip.is_unspecified() || own_ip.is_unspecified();
        overlaps && other.port() == self.address.port()
    }

    /// The feeder and the tunnels, whose sockets are the kernel's, keep their ports while the instance is stopped.
    fn is_own(&self, holders: &[Process], settings: &Settings) -> bool {
        let is_up = |name: String| {
            let mut links = nix::ifaddrs::getifaddrs().into_iter().flatten();
            links.any(|it| it.interface_name == name && it.flags.contains(InterfaceFlags::IFF_UP))
        };
        let pid = node::holder(&settings.run_dir).map(|it| it.pid.as_raw());
        match (holders, self.address.port()) {
            ([], OVERLAY_PORT) => is_up(overlay_name(&settings.instance_id())),
            ([], WIREGUARD_PORT) => is_up(wireguard::device_name(&settings.instance_id())),
            ([], _) => false,
            ([holder], FENCING_PORT) => holder.name.as_bytes() == feeder::NAME.to_bytes(),
            _ => holders.iter().all(|it| Some(it.pid) == pid),
        }
    }
}
