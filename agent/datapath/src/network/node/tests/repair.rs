//! Kernel state that another program removes is restored, triggered only by netlink notifications.

use std::process::Command;

use super::uplink::{FAR, NEAR, NODE_PORT, changes, link};
use super::*;
use crate::network::{Drift, DriftMonitor};
use crate::service::Uplink;

const QUIET: Duration = Duration::from_millis(400);

fn shell(command: &str) {
    let status = Command::new("sh").args(["-ec", command]).status().unwrap();
    assert!(status.success(), "{command}");
}

/// Runs a command on the node, and repairs what the monitor then reports.
pub(super) fn damage(
    host: &Namespace,
    node: &std::sync::Arc<Node>,
    command: &str,
) -> BTreeSet<String> {
    host.block_on(async || {
        let mut monitor = DriftMonitor::open(INSTANCE).unwrap();
        shell(command);
        let drift = tokio::time::timeout(WAIT, monitor.next()).await;
        let repair = node.repair(&drift.expect(command).unwrap());
        assert!(repair.errors.is_empty(), "{command}: {repair:?}");
        repair.restored
    })
}

/// A pass over an intact node reports nothing, and causes no further pass.
fn check_settled(host: &Namespace, node: &std::sync::Arc<Node>) {
    host.block_on(async || {
        let mut monitor = DriftMonitor::open(INSTANCE).unwrap();
        let repair = node.repair(&Drift::unknown());
        assert!(repair.restored.is_empty(), "{repair:?}");
        assert!(repair.errors.is_empty(), "{repair:?}");
        let drift = tokio::time::timeout(QUIET, monitor.next()).await;
        assert!(drift.is_err(), "{drift:?}");
    });
}

#[test]
fn the_loss_of_the_table_for_external_clients_is_reported_at_once_but_not_in_a_loop() {
    if !is_root() {
        return;
    }
    Namespace::new().run(|| {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .build()
            .unwrap();
        runtime.block_on(async {
            let mut monitor = DriftMonitor::open(INSTANCE).unwrap();
            let table = format!("{}-external", table_name(INSTANCE));
            let mut waits = Vec::new();
            for _ in 0..2 {
                shell(&format!("nft add table ip {table}; nft flush ruleset"));
                let start = tokio::time::Instant::now();
                assert!(monitor.next().await.unwrap().is_general);
                waits.push(!start.elapsed().is_zero());
            }
            assert_eq!(waits, [false, true]);
        });
    });
}

#[test]
fn tables_routes_addresses_neighbours_links_and_sysctls_are_restored() {
    if !is_root() {
        return;
    }
    let state = tempfile::tempdir().unwrap();
    let (host, pod, outside) = (Namespace::new(), Namespace::new(), Namespace::new());
    link(&host, &outside);
    let node = build(&host, state.path(), None);
    let bandwidth = Bandwidth {
        ingress: Some(1_000_000_000),
        egress: None,
    };
    let ip = attach_with(&host, &node, "uid", &pod, bandwidth);
    let peer = |number: u8, address| PeerRoute {
        name: format!("node{number}"),
        pods: Ipv4Addr::new(10, 244, number, 0).net(24),
        address,
        external: None,
        ipv6: None,
    };
    let peers = [peer(8, FAR), peer(9, Ipv4Addr::new(203, 0, 113, 9))];
    let own = node.clone();
    host.run(move || own.set_peers(&peers).unwrap());
    host.serve(5300);
    pod.serve(80);
    outside.serve(80);
    check_settled(&host, &node);

    let (veth, gw) = (link_name(INSTANCE, "uid"), gateway_name(INSTANCE));
    let (vx, table) = (overlay_name(INSTANCE), table_name(INSTANCE));
    let cases = format!(
        "nft flush ruleset => nftables table {table}
        nft flush chain ip6 {table} postrouting => nftables table {table}
        nft insert rule ip {table} postrouting accept => nftables table {table}
        echo 0 >/proc/sys/net/ipv4/ip_forward => sysctl net.ipv4.ip_forward
        echo 0 >/proc/sys/net/ipv6/conf/all/forwarding => sysctl net.ipv6.conf.all.forwarding
        ip route del {ip} => route {ip}/32
        ip route del 10.96.0.0/16 => route 10.96.0.0/16
        ip route del 10.244.8.0/24 => route 10.244.8.0/24
        ip -6 route del fd00:96::/108 => route fd00:96::/108
        ip neigh del {ip} dev {veth} => neighbour {ip} on {veth}
        ip neigh del 10.244.9.0 dev {vx} => neighbour 10.244.9.0 on {vx}
        bridge fdb del 0a:72:0a:f4:09:00 dev {vx} => neighbour 203.0.113.9 on {vx}
        ip address del 10.96.0.10/32 dev {gw} => address 10.96.0.10
        ip address flush dev {gw} => route {ip}/32
        tc qdisc del dev {veth} root => qdisc on {veth}
        ip link set {veth} down => interface {veth}
        ip link set {gw} down => address fd00:244:0:3::1
        ip link del {gw} => interface {gw}
        ip link del {vx} => route 10.244.9.0/24
        ip link del {veth} => interface {veth}"
    );
    for case in cases.lines() {
        let (command, item) = case.trim().split_once(" => ").unwrap();
        let restored = damage(&host, &node, command);
        assert!(restored.contains(item), "{command}: {restored:?}");
        let dns = Ipv4Addr::new(10, 96, 0, 10);
        assert_eq!(pod.ask((FAR, 80)).expect(command), NEAR.to_string());
        assert_eq!(pod.ask((dns, 5300)).expect(command), ip.to_string());
        assert_eq!(host.ask((ip, 80)).expect(command), "10.244.7.1");
    }
    check_settled(&host, &node);

    let own = node.clone();
    host.run(move || own.detach("uid").unwrap());
    let restored = damage(&host, &node, &format!("ip link del {veth}"));
    assert_eq!(restored, BTreeSet::new(), "the pod has ended");
}

#[test]
fn clsact_filters_are_restored() {
    let Some(test) = TestNode::new("repair") else {
        return;
    };
    let state = tempfile::tempdir().unwrap();
    let (host, pod, outside) = (Namespace::new(), Namespace::new(), Namespace::new());
    link(&host, &outside);
    let config = test.config();
    let data_path = host.run(move || DataPath::open_without_tcx(&config).unwrap());
    let node = build(&host, state.path(), Some(data_path.clone()));
    let ip = attach(&host, &node, "uid", &pod);
    pod.serve(80);
    let mut services = test.synchroniser(data_path);
    let _services = host.run(move || {
        services.set_uplink(Uplink::of(NEAR.into()));
        assert_eq!(services.apply(changes(&[ip])).problem, None);
        services
    });
    check_settled(&host, &node);
    for name in ["uplink".to_owned(), link_name(INSTANCE, "uid")] {
        for command in [
            format!("tc qdisc del dev {name} clsact"),
            format!("tc filter del dev {name} ingress"),
        ] {
            let wanted = BTreeSet::from([format!("tc filters on {name}")]);
            assert_eq!(damage(&host, &node, &command), wanted);
            assert_eq!(outside.ask((NEAR, NODE_PORT)).unwrap(), FAR.to_string());
        }
    }
    check_forged_source(&host, &pod, ip);
    check_settled(&host, &node);
}
