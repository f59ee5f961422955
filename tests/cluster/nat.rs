//! A worker behind one-to-one NAT, whose private address the server cannot reach.

use nix::sys::signal::Signal;
use pintle_lab::{Lan, Machine, Nic};

use crate::harness::node::{Node, Start as _, cluster, lan, run};

const NAT: &str = "table ip gate {
    chain private { type filter hook prerouting priority -300; ip daddr 198.18.1.2 drop; }
    chain inward { type nat hook prerouting priority -100; ip daddr 198.19.2.2 dnat to 198.18.1.2; }
    chain outward { type nat hook postrouting priority 100; ip saddr 198.18.1.2 snat to 198.19.2.2; }
}";

/// The server has closed its link, as one on the Internet should.
fn nodes(lan: &Lan, config: &str) -> [Node; 2] {
    lan.route(&[0, 1]).unwrap();
    run(lan.netns().command("nft").arg(NAT));
    let machine = Machine::on(lan, "node2", [Nic::new(1, 2)]).unwrap();
    let nodes = cluster(lan)
        .servers(1)
        .worker_on(machine)
        .worker_config(config);
    nodes.server_config("closeInterfaces: [up0]").up()
}

#[test]
fn pod_traffic_reaches_a_node_at_its_external_ip() {
    let Some(lan) = lan() else { return };
    let nodes = nodes(&lan, "nodeExternalIp: 198.19.2.2");
    assert!(nodes[0].kubectl("get nodes -o wide").contains("198.19.2.2"));
    nodes[1].wait_status("ExternalIP 198.19.2.2");
    for node in &nodes {
        node.wait_status("verified: 1 over VXLAN");
    }
}

#[test]
#[ignore = "full: starts two nodes, and one of them again"]
fn status_names_an_external_ip_of_another_node_until_it_is_removed() {
    let Some(lan) = lan() else { return };
    let [server, mut worker] = nodes(&lan, "nodeExternalIp: 198.18.0.1");
    for node in [&server, &worker] {
        node.wait_status("of node node2 is the InternalIP of node server1");
    }
    worker.signal(Signal::SIGTERM);
    worker.enter();
    worker.configure("");
    worker.start_command(worker.agent_command(&["--reconfigure"]));
    server.enter();
    server.wait("the ExternalIP is gone", |it| {
        !it.field("node/node2", "{.status.addresses}")
            .contains("ExternalIP")
    });
}

#[test]
#[ignore = "full: waits for several rounds of probes"]
fn status_names_nat_until_the_node_states_its_address() {
    let Some(lan) = lan() else { return };
    let [server, mut worker] = nodes(&lan, "");
    for node in [&server, &worker] {
        node.wait_status("node node2 may be behind NAT: a server saw it connect from 198.19.2.2");
    }
    // The second start has the stored address.
    for flags in [&["--node-external-ip", "198.19.2.2"][..], &[]] {
        worker.signal(Signal::SIGTERM);
        worker.enter();
        worker.start_command(worker.agent_command(flags));
        server.enter();
        for node in [&server, &worker] {
            node.wait_status("verified: 1 over VXLAN");
        }
        let node = server.kubectl("get node node2 -o yaml");
        assert!(
            node.contains("ExternalIP") && !node.contains("observed-address"),
            "{node}"
        );
    }
}
