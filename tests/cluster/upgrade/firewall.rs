//! The host's rules begin to hold when the upgrade is finalized, except where they would close a port.

use std::net::SocketAddr;

use nix::sys::signal::Signal;
use pintle_lab::{Machine, Nic};

use super::Release;
use super::rolling::Builds;
use crate::harness::node::{Start as _, cluster, lan};
use crate::interfaces::{serve, shell, wait_closed, wait_served};
use crate::joining::says;
use crate::traffic::{Traffic, pages};

const NODE_PORT: u16 = 30080;
/// As with Docker, and one client is banned.
const PERMISSIVE: &str = "iptables -P FORWARD DROP; iptables -A FORWARD -s 198.18.0.8 -j DROP";
/// kube-proxy would serve no client here.
const STRICT: &str =
    "nft 'table inet own { chain c { type filter hook forward priority 0; policy drop; }; }'";

#[test]
#[ignore = "full: upgrades two machines from the last release twice"]
fn no_allowed_client_loses_a_request_to_the_hosts_firewall() {
    let Some(lan) = lan() else { return };
    let builds = Builds::after(&Release::Last.binary());
    let [allowed, banned] = [("allowed", 9), ("banned", 8)]
        .map(|(name, host)| Machine::on(&lan, name, [Nic::new(0, host)]).unwrap());
    let nodes = cluster(&lan).servers(1).workers(1).busybox();
    let [server, mut worker] = nodes.installed(&builds.path("old")).up();
    server.kubectl(&format!("cordon {}", worker.name()));
    serve(&server, false);
    shell(&server, PERMISSIVE);
    shell(&worker, STRICT);
    let mut traffic = Traffic::default();
    for address in ["198.18.0.1", "198.18.0.2"] {
        wait_served(&server, &allowed, address, NODE_PORT);
        let to = SocketAddr::new(address.parse().unwrap(), NODE_PORT);
        traffic.add("allowed", allowed.netns(), pages, to);
    }

    for step in ["new", "--rollback", "new"] {
        builds.succeeds(&server, step);
        traffic.goes_on();
        wait_served(&server, &banned, "198.18.0.1", NODE_PORT);
        assert!(!shell(&server, "iptables-save").contains("PINTLE"));
    }
    says(&server.status(), "until the upgrade is finalized");

    builds.succeeds(&server, "--finalize");
    wait_closed(&server, &banned, "198.18.0.1", NODE_PORT);
    let kept =
        "TCP 0.0.0.0:30080 of Service default/web on up0 is dropped by nftables chain inet own c";
    worker.wait_status(kept);
    worker.restart(Signal::SIGKILL);
    worker.wait_status(kept);
    traffic.goes_on();
    traffic.end();

    worker.configure("hostFirewall: auto");
    worker.restart(Signal::SIGKILL);
    wait_closed(&server, &allowed, "198.18.0.2", NODE_PORT);
    shell(&worker, "nft add rule inet own c ct status dnat accept");
    wait_served(&server, &allowed, "198.18.0.2", NODE_PORT);
    says(&worker.status(), "pass the host's rules");
}
