//! Which links are served, for a node at 10.0.0.1 with a peer at 10.5.0.2.

use super::*;
use crate::links::tests::{host, settings};

fn plan(links: &str, settings: &InterfaceSettings, has_cni_plugins: bool) -> Uplink {
    let (own, peers) = (
        [10, 0, 0, 1].into(),
        PeerAddresses::of([[10, 5, 0, 2].into()]),
    );
    Uplink::plan(&host(links), (own, None), &peers, settings, has_cni_plugins).unwrap()
}

/// `-` marks a link without NodePorts.
fn summary(uplink: &Uplink) -> String {
    let link = |it: &ServedLink| {
        let mark = if it.is_external { "" } else { "-" };
        format!("{mark}{}:{:?}", it.link.name, it.cluster)
    };
    uplink
        .links
        .values()
        .map(link)
        .collect::<Vec<_>>()
        .join(" ")
}

#[test]
fn every_link_serves_node_ports_and_only_ethernet_serves_cluster_ips() {
    for (links, wanted) in [
        (
            "lo 127.0.0.1/8; port0; trunk fe80::1/64; br0 10.0.0.1/24; ib0 10.1.0.1/24",
            "br0:Open",
        ),
        (
            "eth0 10.0.0.1/24; eth1 10.1.0.1/24; eth2 fd00::1/64; wg0 10.2.0.1/32",
            "eth0:Open eth1:Open eth2:Kernel wg0:Kernel",
        ),
        (
            "eth0 10.1.0.1/24; wg0 10.0.0.1/24",
            "eth0:Kernel wg0:Kernel",
        ),
        ("lo 10.0.0.1/32; eth0 fe80::1/64; down", "eth0:Kernel"),
    ] {
        assert_eq!(summary(&plan(links, &settings("", ""), false)), wanted);
    }
}

#[test]
fn links_are_excluded_and_closed() {
    let links = "eth0 10.0.0.1/24; eth1 10.1.0.1/24; eth2 10.5.0.1/24; down";
    for (exclude, close, has_cni_plugins, wanted) in [
        ("*", "", false, "-eth0:Open -eth2:Open"),
        (
            "eth1",
            "*",
            false,
            "eth0:NodesOnly -eth1:Closed eth2:NodesOnly -down:Closed",
        ),
        ("", "eth1", true, "eth0:Open -eth1:Closed"),
    ] {
        assert_eq!(
            summary(&plan(links, &settings(exclude, close), has_cni_plugins)),
            wanted
        );
    }
}

#[test]
fn a_node_that_has_lost_its_address_keeps_the_other_links() {
    let links = "eth0; eth1 10.1.0.1/24 fd00::9/64=tentative fd00::1/64";
    let uplink = plan(links, &settings("", "eth1"), false);
    assert_eq!(summary(&uplink), "eth1:Closed");
    assert_eq!(uplink.node_link(), None);
    assert_eq!(uplink.address_6, "fd00::1".parse().ok());
    assert_eq!(uplink.addresses.len(), 2);
}

#[test]
fn only_the_first_two_nodes_on_a_link_change_the_plan() {
    let plan = |nodes: u8| {
        let peers = PeerAddresses::of((0..nodes).map(|it| [10, 0, 0, 2 + it].into()));
        let (host, own) = (host("eth0 10.0.0.1/24"), ([10, 0, 0, 1].into(), None));
        Uplink::plan(&host, own, &peers, &settings("", ""), false).unwrap()
    };
    assert_eq!([1, 2].map(|it| plan(it).shared_links.len()), [0, 1]);
    assert_eq!(plan(2), plan(200));
}
