//! The traffic [`matrix`] over a table of networks. Each row is a test with two nodes and a client.
//!
//! The rows in [`vm`] need kernel modules that a build machine may lack, and run in `cargo xtask vm --systemd networks`.

mod matrix;
mod probe;

use std::time::Duration;

use pintle_lab::{Lan, Netns, Nic, Tunnel, Wait};

use crate::harness::node::run;

/// The last part of the nodes' addresses. The client's is 9.
const HOSTS: [u8; 2] = [1, 2];

struct Topology {
    /// The NICs of the node with this host number. The first has the default routes.
    nics: fn(u8) -> Vec<Nic>,
    client: Nic,
    /// Runs before the nodes start.
    prepare: fn(&mut Site),
    /// The subnet of the server's `bind`. The load balancers are always on link 0.
    cluster_link: u8,
    /// Where NodePorts are tried.
    node_addresses: &'static [&'static str],
    /// Whether the second node reaches the client over IPv6.
    has_ipv6_egress: bool,
    /// Pods cannot reach the other node's, which `pintle status` must report.
    is_broken: bool,
    needs_netkit: bool,
    timeout: Duration,
}

struct Site {
    lan: Lan,
    nodes: [Netns; 2],
    client: Netns,
    tunnels: Vec<Tunnel>,
}

impl Site {
    /// Runs `ip` on both nodes, with `HOST` replaced.
    fn on_nodes(&self, lines: &str) {
        for (node, host) in self.nodes.iter().zip(HOSTS) {
            node.ip(&lines.replace("HOST", &host.to_string())).unwrap();
        }
    }

    /// Gives a device of both nodes its addresses in a subnet, and in subnet 0 the default routes.
    fn configure(&self, device: &str, link: u8) {
        self.on_nodes(&format!(
            "link set dev {device} up
             address replace 198.18.{link}.HOST/24 dev {device}
             address add 2001:db8:{link}::HOST/64 dev {device} nodad"
        ));
        if link == 0 {
            self.on_nodes(
                "route add default via 198.18.0.254\nroute add default via 2001:db8::254",
            );
        }
    }

    /// Makes the switches drop the packets that match.
    fn block(&self, packets: &str) {
        let chain = format!("type filter hook prerouting priority 0; {packets} drop;");
        let rules = format!("table bridge topology {{ chain block {{ {chain} }}; }}");
        run(self.lan.netns().command("nft").arg(rules));
    }
}

fn flat() -> Topology {
    Topology {
        nics: |host| vec![Nic::dual_stack(0, host)],
        client: Nic::dual_stack(0, 9),
        prepare: |_| {},
        cluster_link: 0,
        node_addresses: &["198.18.0.1", "198.18.0.2", "2001:db8::1", "2001:db8::2"],
        has_ipv6_egress: true,
        is_broken: false,
        needs_netkit: false,
        timeout: Wait::TIMEOUT,
    }
}

fn routed() -> Topology {
    Topology {
        nics: |host| vec![Nic::dual_stack(host - 1, host)],
        client: Nic::dual_stack(2, 9),
        node_addresses: &["198.18.0.1", "198.18.1.2", "2001:db8::1", "2001:db8:1::2"],
        ..flat()
    }
}

/// The nodes have a second link for themselves, without a router.
fn private<const MTU: u32>() -> Topology {
    Topology {
        nics: |host| vec![Nic::dual_stack(0, host), Nic::dual_stack(7, host).mtu(MTU)],
        cluster_link: 7,
        ..flat()
    }
}

fn ipv6_only(link: u8, host: u8) -> Nic {
    let mut nic = Nic::dual_stack(link, host);
    nic.addresses.remove(0);
    nic.gateways.remove(0);
    nic
}

fn narrow_route_to_client(site: &mut Site) {
    let routes = "route add 198.18.2.9 dev br2 mtu lock 1300
        route add 2001:db8:2::9 dev br2 mtu lock 1300";
    site.lan.netns().ip(routes).unwrap();
}

macro_rules! table {
    ($($name:ident: $topology:expr,)*) => {$(
        #[test]
        #[ignore = "full: two nodes and several hundred flows"]
        fn $name() {
            matrix::check(&$topology);
        }
    )*};
}

table! {
    one_link: flat(),
    a_router_between_all: routed(),
    a_private_link: private::<1500>(),
    a_private_link_with_a_small_mtu: private::<1300>(),
    a_private_link_with_jumbo_frames: private::<9000>(),
    a_narrow_path_to_the_client: Topology {
        client: Nic::dual_stack(2, 9),
        prepare: narrow_route_to_client,
        ..flat()
    },
    a_narrow_path_to_the_client_and_vxlan: Topology { prepare: narrow_route_to_client, ..routed() },
    a_bridge: Topology {
        nics: |_| vec![Nic::unconfigured(0)],
        prepare: |site| {
            site.on_nodes("link add name lan0 type bridge\nlink set dev up0 master lan0");
            site.configure("lan0", 0);
        },
        ..flat()
    },
    ipv6_on_another_nic: Topology {
        nics: |host| vec![Nic::new(0, host), ipv6_only(0, host)],
        prepare: |site| site.on_nodes("route add default via 2001:db8::254"),
        ..flat()
    },
    ipv6_on_one_node_only: Topology {
        nics: |host| vec![if host == 1 { Nic::dual_stack(0, 1) } else { Nic::new(0, 2) }],
        node_addresses: &["198.18.0.1", "198.18.0.2", "2001:db8::1"],
        has_ipv6_egress: false,
        ..flat()
    },
    nodes_on_a_vpn: Topology {
        prepare: |site| {
            let ends = [(&site.nodes[0], "198.18.7.1/24"), (&site.nodes[1], "198.18.7.2/24")];
            site.tunnels.push(Tunnel::new("tun0", 1420, ends).unwrap());
            site.configure("tun0", 7);
        },
        cluster_link: 7,
        ..flat()
    },
    a_client_on_a_vpn: Topology {
        prepare: |site| {
            let ends = [(&site.nodes[0], "198.18.7.1/24"), (&site.client, "198.18.7.9/24")];
            site.tunnels.push(Tunnel::new("tun0", 1280, ends).unwrap());
            site.nodes[0].ip("address add 2001:db8:7::1/64 dev tun0 nodad").unwrap();
            site.client.ip("address add 2001:db8:7::9/64 dev tun0 nodad").unwrap();
            let routes = "route add 198.18.7.0/24 via 198.18.0.1
                route add 2001:db8:7::/64 via 2001:db8::1";
            site.nodes[1].ip(routes).unwrap();
        },
        node_addresses: &["198.18.7.1", "2001:db8:7::1"],
        ..flat()
    },
    a_switch_that_drops_pod_addresses: Topology {
        prepare: |site| {
            site.block("ip saddr 10.244.0.0/16");
            site.block("ip6 saddr fd00:244::/48");
        },
        ..flat()
    },
    a_firewall_that_drops_vxlan: Topology {
        prepare: |site| site.block("udp dport 8472"),
        is_broken: true,
        ..routed()
    },
}

mod vm {
    use std::fs::{self, File};
    use std::process::Command;

    use super::*;

    /// The cluster's traffic uses subnet 7.
    fn emulated(prepare: fn(&mut Site)) -> Topology {
        Topology {
            prepare,
            cluster_link: 7,
            needs_netkit: true,
            timeout: 4 * Wait::TIMEOUT,
            ..flat()
        }
    }

    fn add_bond_and_vlan(site: &mut Site) {
        site.on_nodes(
            "link add name bond0 type bond mode active-backup miimon 100
             link set dev up0 down
             link set dev up1 down
             link set dev up0 master bond0
             link set dev up1 master bond0
             link add link bond0 name bond0.7 type vlan id 7",
        );
        site.configure("bond0", 0);
        site.configure("bond0.7", 7);
    }

    fn add_wireguard(site: &mut Site) {
        site.on_nodes("link add name wg0 type wireguard");
        let dir = tempfile::tempdir().unwrap();
        let key = |host: u8| dir.path().join(host.to_string());
        for host in HOSTS {
            fs::write(key(host), run(Command::new("wg").arg("genkey"))).unwrap();
        }
        for (node, [host, peer]) in site.nodes.iter().zip([[1, 2], [2, 1]]) {
            let public = run(Command::new("wg")
                .arg("pubkey")
                .stdin(File::open(key(peer)).unwrap()));
            // As usual, the allowed addresses do not include the pods'.
            let settings = format!(
                "set wg0 listen-port 51820 private-key {} peer {public} endpoint 198.18.0.{peer}:51820
                 allowed-ips 198.18.7.{peer}/32,2001:db8:7::{peer}/128",
                key(host).display()
            );
            run(node.command("wg").args(settings.split_whitespace()));
        }
        site.configure("wg0", 7);
    }

    table! {
        netkit: Topology { cluster_link: 0, ..emulated(|_| {}) },
        a_vlan_on_a_bond: Topology {
            nics: |_| vec![Nic::unconfigured(0); 2],
            ..emulated(add_bond_and_vlan)
        },
        wireguard: emulated(add_wireguard),
    }
}
