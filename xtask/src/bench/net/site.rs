//! The machines and pods of one contender. All contenders of a cluster use the same addresses.
//!
//! ```text
//!   external ── near node ── a link, switch or router ── far node
//!               ├ client                                 └ remote
//!               ├ server
//!               └ standby
//! ```

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::Path;

use anyhow::Result;

use super::lab::{CONGESTION_CONTROL, Host, Lab};
use super::load::{self, Probe};
use super::objects::{ANSWER_PORT, HTTP_PORT, IPERF_PORT};
use super::{batched, big_tcp};
use crate::command::quiet;

pub(super) const NEAR_IP: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
pub(super) const FAR_IP: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 2);
/// The near node's address on a switch.
pub(super) const NEAR_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
/// The nodes' default gateway: the router or switch if there is one.
pub(super) const GATEWAY: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 254);
pub(super) const EXTERNAL_IP: Ipv4Addr = Ipv4Addr::new(198, 18, 1, 2);
/// The near node's address on the link to the external client.
const EXTERNAL_GATEWAY: Ipv4Addr = Ipv4Addr::new(198, 18, 1, 1);

/// What connects the nodes.
#[derive(Clone, Copy, Default)]
pub(super) struct Underlay {
    /// A router instead of a link, so that pod traffic needs VXLAN.
    pub(super) routed: bool,
    /// A switch instead of a link, with which the near node can exchange XDP frames.
    pub(super) switched: bool,
    pub(super) big_tcp: bool,
}

pub(super) struct Machines {
    pub(super) near: Host,
    pub(super) far: Host,
    pub(super) external: Host,
    pub(super) switch: Option<Host>,
}

impl Machines {
    pub(super) fn new(lab: &Lab, name: &str, underlay: Underlay) -> Result<Self> {
        let host = |role: &str| lab.host(&format!("{name}-{role}"));
        let (near, far, external) = (host("near")?, host("far")?, host("external")?);
        let nodes = [(&near, NEAR_IP, "near"), (&far, FAR_IP, "far")];
        let router = underlay.routed.then(|| host("router")).transpose()?;
        let switch = underlay.switched.then(|| host("switch")).transpose()?;
        if let Some(router) = &router {
            router.netns().sysctl("ipv4/ip_forward", "1")?;
            for (node, ip, port) in nodes {
                veth(node, "eth0", router, port)?;
                router.ip(&format!("address add {GATEWAY} peer {ip} dev {port}"))?;
            }
        } else if let Some(switch) = &switch {
            switch.ip(&format!(
                "link add br0 up type bridge\naddress add {GATEWAY}/24 dev br0"
            ))?;
            for (node, _, port) in nodes {
                veth(node, "eth0", switch, port)?;
                switch.ip(&format!("link set {port} master br0"))?;
            }
            let mac = NEAR_MAC.map(|byte| format!("{byte:02x}")).join(":");
            near.ip(&format!("link set eth0 address {mac}"))?;
            // ICMP redirects for a client on the same link would cost only the peers.
            for link in ["all", "eth0"] {
                near.netns()
                    .sysctl(&format!("ipv4/conf/{link}/send_redirects"), "0")?;
            }
            for (host, link) in [(&near, "eth0"), (switch, "near")] {
                quiet(host.command("ethtool").args(["-K", link, "gro", "on"]))?;
            }
        } else {
            veth(&near, "eth0", &far, "eth0")?;
        }
        for (node, ip, _) in nodes {
            let length = if underlay.routed { 32 } else { 24 };
            node.ip(&format!(
                "address add {ip}/{length} dev eth0
                 route add {GATEWAY} dev eth0
                 route add default via {GATEWAY} src {ip}"
            ))?;
        }
        if underlay.big_tcp {
            let mut hosts = [&near, &far].into_iter().chain(&router);
            hosts.try_for_each(big_tcp::enable)?;
        }
        veth(&near, "eth1", &external, "eth0")?;
        near.ip(&format!("address add {EXTERNAL_GATEWAY}/24 dev eth1"))?;
        external.ip(&format!(
            "address add {EXTERNAL_IP}/24 dev eth0
             route add {NEAR_IP} via {EXTERNAL_GATEWAY}"
        ))?;
        Ok(Self {
            near,
            far,
            external,
            switch,
        })
    }
}

/// Connects two hosts.
pub(super) fn veth(one: &Host, name: &str, other: &Host, peer: &str) -> Result<()> {
    one.netns().veth(name, &other.netns(), peer)
}

/// A pod's part. Its discriminant is the byte with which it answers a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Client,
    Server,
    Standby,
    Remote,
}

impl Role {
    pub(super) const ALL: [Self; 4] = [Self::Client, Self::Server, Self::Standby, Self::Remote];

    pub(super) fn name(self) -> &'static str {
        ["client", "server", "standby", "remote"][self as usize]
    }

    pub(super) fn node(self) -> &'static str {
        if self == Self::Remote { "far" } else { "near" }
    }
}

pub(super) struct Pod {
    pub(super) host: Host,
    pub(super) ip: Ipv4Addr,
}

pub(super) struct Site {
    pub(super) machines: Machines,
    /// In the order of [`Role::ALL`].
    pods: Vec<Pod>,
}

impl Site {
    /// Starts the servers in the pods, and waits until the client reaches them.
    pub(super) fn start(lab: &Lab, machines: Machines, pods: Vec<Pod>) -> Result<Self> {
        let site = Self { machines, pods };
        site.set_congestion_control()?;
        for node in [&site.machines.near, &site.machines.far] {
            // All namespaces share conntrack's hash table, which one trial must not fill for the next.
            node.netns()
                .sysctl("netfilter/nf_conntrack_tcp_timeout_time_wait", "1")?;
            node.netns()
                .sysctl("netfilter/nf_conntrack_tcp_timeout_close", "1")?;
        }
        let nginx = lab.write("nginx.conf", &nginx_config())?;
        let mut addresses = Vec::new();
        for role in [Role::Server, Role::Standby, Role::Remote] {
            let Pod { host, ip } = site.pod(role);
            start_servers(lab, host, role, &nginx)?;
            addresses.push(SocketAddrV4::new(*ip, ANSWER_PORT));
        }
        Probe::reach(lab, site.client(), &addresses)?;
        Ok(site)
    }

    /// Starts the servers on the external machine. It has no route to the pods, so they must be masqueraded.
    pub(super) fn serve_externally(&self, lab: &Lab) -> Result<()> {
        let nginx = lab.dir.join("nginx.conf");
        start_servers(lab, &self.machines.external, Role::Server, &nginx)?;
        Probe::reach(
            lab,
            self.client(),
            &[SocketAddrV4::new(EXTERNAL_IP, ANSWER_PORT)],
        )
    }

    pub(super) fn set_congestion_control(&self) -> Result<()> {
        let pods = self.pods.iter().map(|pod| &pod.host);
        pods.chain([&self.machines.external])
            .try_for_each(Host::set_congestion_control)
    }

    pub(super) fn pod(&self, role: Role) -> &Pod {
        &self.pods[role as usize]
    }

    pub(super) fn client(&self) -> &Host {
        &self.pod(Role::Client).host
    }
}

fn start_servers(lab: &Lab, host: &Host, role: Role, nginx: &Path) -> Result<()> {
    let pinned = || host.pinned(lab.server_cpu);
    let serve = load::arguments(lab, &format!("serve {}", role as u8));
    lab.spawn(&host.name, pinned().args(serve))?;
    let mut command = host.pinned(lab.client_cpu);
    command.args(batched::CHRT);
    lab.spawn(
        &host.name,
        command.args(load::arguments(lab, "serve-batches")),
    )?;
    let mut command = pinned();
    command.arg(&lab.tools.nginx).args(["-e", "stderr", "-c"]);
    lab.spawn(&host.name, command.arg(nginx))?;
    let iperf = ["iperf3", "--server", "--port", &IPERF_PORT.to_string()];
    lab.spawn(&host.name, pinned().args(iperf))?;
    Ok(())
}

/// Servers that a client reaches without any data path, which is the limit for one.
pub(super) struct Limit {
    pub(super) client: Host,
    pub(super) server_ip: Ipv4Addr,
}

impl Limit {
    pub(super) const NAMES: [&str; 2] = ["loopback", "veth pair"];

    /// One host's loopback, and two hosts on a bare veth pair.
    pub(super) fn both(lab: &Lab) -> Result<[Self; 2]> {
        let host = lab.host("loopback")?;
        host.ip(&format!(
            "route replace local 127.0.0.1 dev lo table local congctl {CONGESTION_CONTROL}"
        ))?;
        let (client, server) = (lab.host("pair-client")?, lab.host("pair-server")?);
        veth(&client, "eth0", &server, "eth0")?;
        for (end, ip) in [(&client, NEAR_IP), (&server, FAR_IP)] {
            end.ip(&format!("address add {ip}/24 dev eth0"))?;
            end.set_congestion_control()?;
        }
        Ok([
            Self::start(lab, host.clone(), &host, Ipv4Addr::LOCALHOST)?,
            Self::start(lab, client, &server, FAR_IP)?,
        ])
    }

    fn start(lab: &Lab, client: Host, server: &Host, server_ip: Ipv4Addr) -> Result<Self> {
        let nginx = lab.write("nginx.conf", &nginx_config())?;
        start_servers(lab, server, Role::Server, &nginx)?;
        Probe::reach(lab, &client, &[SocketAddrV4::new(server_ip, ANSWER_PORT)])?;
        Ok(Self { client, server_ip })
    }
}

fn nginx_config() -> String {
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|name| format!("{name}_temp_path /run/nginx;"))
        .concat();
    format!(
        "daemon off; master_process off; pid /run/nginx.pid; error_log stderr; events {{}}
         http {{
           {temporary} access_log off; keepalive_requests 1000000;
           server {{ listen {HTTP_PORT}; return 200 hello; }}
         }}"
    )
}
