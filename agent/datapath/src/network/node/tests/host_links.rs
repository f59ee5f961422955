//! The model of the host's links, the pods' MTU and `accept_ra`, against the kernel.

use super::uplink::ip;
use super::*;
use crate::links::{AddressState, HostLinks, InterfaceSettings, LinkKind, NodeRoutes};

const PRIVATE: Ipv4Addr = Ipv4Addr::new(198, 18, 1, 1);

fn run(host: &Namespace, lines: &str) {
    for line in lines.lines() {
        ip(host, line.trim());
    }
}

/// A host with the default route on `public`, and [`PRIVATE`] on `private`.
fn two_nics() -> Option<Namespace> {
    let host = is_root().then(Namespace::new)?;
    run(
        &host,
        "link set lo up
        link add public up type veth peer name private
        link set private mtu 1400 up
        address add 198.18.0.1/24 dev public
        address add 198.18.1.1/24 dev private label private:1
        route add default via 198.18.0.254",
    );
    Some(host)
}

#[test]
fn links_and_addresses_are_read_as_they_are() {
    let Some(host) = two_nics() else { return };
    run(
        &host,
        "tuntap add vpn mode tun
        address add 198.19.0.1 peer 198.19.1.0/24 dev vpn
        link add br0 type bridge
        link add port master br0 type veth peer name idle
        address add fd01::1/64 dev idle
        address add 198.18.1.100/32 dev private
        address add fd00::1/64 dev private nodad
        address add fd00::2/64 dev private nodad
        address add fd00::3/64 dev private nodad preferred_lft 0",
    );
    let links = host.run(|| HostLinks::read().unwrap());
    let link = |name: &str| links.iter().find(|it| it.name == name).unwrap();
    assert_eq!(
        ["lo", "vpn", "br0", "public"].map(|it| link(it).kind),
        [
            LinkKind::Loopback,
            LinkKind::Layer3,
            LinkKind::Bridge,
            LinkKind::Ethernet
        ]
    );
    assert!(link("port").is_port && !link("idle").is_port);
    assert!(link("vpn").has([198, 19, 0, 1].into()));
    assert!(link("vpn").is_on_link([198, 19, 1, 7].into()));
    assert_eq!(link("idle").addresses[0].state, AddressState::Tentative);
    assert_eq!(
        link("private").usable().last().unwrap().state,
        AddressState::Deprecated
    );
    for (server, wanted) in [
        ("", "198.18.0.1"),
        ("127.0.0.1", "198.18.0.1"),
        ("198.18.1.7", "198.18.1.1"),
        ("198.18.1.100", "198.18.1.1"),
        ("fd00::7", "198.18.1.1"),
    ] {
        let routes = host.run(move || NodeRoutes::read(server.parse().ok()).unwrap());
        assert_eq!(links.routed_ipv4(&routes), wanted.parse().ok(), "{server}");
        let second = links.node_ipv6(PRIVATE, &routes, &InterfaceSettings::default());
        assert_eq!(second, "fd00::1".parse().ok());
    }
}

#[test]
fn pods_follow_the_mtu_of_the_link_with_the_node_ip() {
    let Some(host) = two_nics() else { return };
    let (state, pod) = (tempfile::tempdir().unwrap(), Namespace::new());
    let mtu = |at: &Namespace, name: &str| links(at).iter().find(|it| it.name == name).unwrap().mtu;
    let both = || [mtu(&pod, "eth0"), mtu(&host, &link_name(INSTANCE, "a"))];
    attach(&host, &build(&host, state.path(), None), "a", &pod);
    assert_eq!(both(), [1_500; 2]);

    let config = NetworkConfig {
        node_ip: Some(PRIVATE.into()),
        ..config(state.path())
    };
    let node = host.run(move || std::sync::Arc::new(Node::build(config, None).unwrap()));
    attach(&host, &node, "a", &pod);
    assert_eq!(both(), [1_400; 2], "adopted");
    for (change, wanted) in [
        ("link set private mtu 9000", 9_000),
        ("link set private mtu 1200", 1_280),
        ("address flush dev private", 1_280),
    ] {
        ip(&host, change);
        let node = node.clone();
        host.run(move || node.sync_mtu(PRIVATE.into()).unwrap());
        assert_eq!(both(), [wanted; 2], "{change}");
    }
}

#[test]
fn forwarding_does_not_change_which_interfaces_accept_advertisements() {
    // `forwarding` and `accept_ra` of public, private and an interface that is created later.
    for (forwards, running) in [("all", ["11", "11", "11"]), ("private", ["12", "11", "12"])] {
        let Some(host) = two_nics() else { return };
        let state = tempfile::tempdir().unwrap();
        let read = |name: &str| {
            let conf = sysctl_path("net/ipv6/conf").join(name);
            let values = ["forwarding", "accept_ra"]
                .map(|it| std::fs::read_to_string(conf.join(it)).unwrap());
            values.concat().replace('\n', "")
        };
        let found = || host.run(move || ["public", "private", "later"].map(read));
        host.run(move || {
            set_sysctl(&format!("net/ipv6/conf/{forwards}/forwarding"), "1").unwrap();
            // A start that crashed before it enabled forwarding.
            forwarding::keep_accepting_advertisements().unwrap();
        });
        drop(build(&host, state.path(), None));
        ip(&host, "link add later type bridge");
        drop(build(&host, state.path(), None));
        assert_eq!(found(), running);
        let path = state.path().to_owned();
        host.run(move || cleanup(INSTANCE, &path).unwrap());
        assert_eq!(found(), running);
    }
}
