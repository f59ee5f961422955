//! The ClusterConfig holds on every server, whatever its config file lacks.

use std::time::Duration;

use nix::sys::signal::Signal;

use crate::harness::node::{Node, Start as _, cluster, lan};

const ADDRESS: &str = "{.status.loadBalancer.ingress[0].ip}";
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

fn set(server: &Node, setting: &str) {
    server.kubectl(&format!(
        r#"patch clusterconfig cluster --type=merge -p {{"spec":{{{setting}}}}}"#
    ));
}

fn announces(server: &Node) -> bool {
    crate::announcements::holds(server, "198.18.0.240")
}

#[test]
#[ignore = "full: waits for a node's grace period"]
fn servers_without_the_ranges_take_over_an_address_within_a_shortened_grace_period() {
    let Some(lan) = lan() else { return };

    let first = "loadBalancerRanges: [198.18.0.240/29]\nnodeMonitorGracePeriod: 1h";
    let servers = cluster(&lan)
        .servers(3)
        .only("server1", |it| it.add_config(first));
    let mut servers = servers.up_all();
    servers[0].kubectl(&format!("label node server2 server3 {EXCLUDED}="));
    servers[0].kubectl("create service loadbalancer front --tcp=80");
    servers[0].wait("the address", announces);
    servers[0].kubectl(&format!("label node server2 {EXCLUDED}-"));
    servers[0].lose_power();

    let second = &servers[1];
    second.enter();
    second.wait("an address from the new leader", |server| {
        server.try_kubectl("create service loadbalancer back --tcp=80");
        server.field("service/back", ADDRESS) == "198.18.0.241"
    });
    set(second, r#""nodeMonitorGracePeriod":"20s""#);
    second.wait_up_to(Duration::from_secs(90), "the grace period", |server| {
        server.kubectl("get node server1").contains("NotReady")
    });
    second.wait("the takeover", announces);
}

#[test]
fn a_server_on_all_addresses_does_not_reserve_one_that_it_announces() {
    let Some(lan) = lan() else { return };
    let config = "bind: 0.0.0.0\nadvertise: 198.18.0.1";
    let mut server = Node::prepare_on(&lan, "server1", 1, config);
    server.up();
    set(&server, r#""loadBalancerRanges":["198.18.0.240/29"]"#);
    server.kubectl("create service loadbalancer front --tcp=80");
    server.wait("the address", announces);
    server.signal(Signal::SIGTERM);
    // The new name shows when the restarted server has published its addresses.
    server.configure(&format!("{config}\ntlsSans: [198.18.0.99]"));
    server.up();
    let reserved = |server: &Node| server.field("service/kubernetes", "{.metadata.annotations}");
    server.wait("its addresses", |it| reserved(it).contains("198.18.0.99:"));
    assert!(!reserved(&server).contains("198.18.0.240"));
    server.wait("the address", announces);
}
