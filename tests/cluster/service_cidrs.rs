//! A ServiceCIDR that is added to a running cluster.

use nix::sys::signal::Signal;
use pintle_lab::Netns;
use serde_json::json;

use crate::harness::node::{Node, lan, text};
use crate::service_kinds::start_pod;
use crate::services::{names, pages, place_of};
use crate::virtual_machine::{CONFIG, machine_in};

const OBJECTS: &str = r"
apiVersion: networking.k8s.io/v1
kind: ServiceCIDR
metadata: {name: more}
spec: {cidrs: [10.97.0.0/24, 'fd00:97::/112']}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  ipFamilyPolicy: RequireDualStack
  clusterIP: 10.97.0.9
  clusterIPs: [10.97.0.9, 'fd00:97::9']
  selector: {app: web}
  ports: [{port: 80}]
";

#[test]
fn a_service_in_an_added_cidr_is_reached_at_the_socket_and_by_packets() {
    let Some(lan) = lan() else { return };
    let mut server = Node::prepare_server(&lan, 1, CONFIG);
    let outside = Node::prepare_on(&lan, "client", 9, "");
    server.up();
    server.import_busybox();
    for pod in [["web", "web", "server1"], ["guest", "machine", "server1"]] {
        start_pod(&server, pod, 80, json!({}));
    }
    server.wait_ready("pod --all");
    server.apply(OBJECTS);
    server.wait_ready("servicecidr/more");
    outside.enter();
    let client = Netns::current();
    client.ip("route add 10.97.0.0/24 via 198.18.0.1").unwrap();
    server.enter();
    let (host, guest) = (
        Netns::current(),
        machine_in(&place_of(&server, "guest", &server)),
    );
    let both = ["10.97.0.9", "fd00:97::9"];
    let clients = [
        ("the node", &host, &both[..]),
        ("a client", &client, &both[..1]),
        ("a guest", &guest, &both),
    ];
    let check = |server: &Node, count: usize| {
        for &(name, from, addresses) in &clients[..count] {
            for &address in addresses {
                let what = format!("{name} reaches {address}");
                server.wait(&what, |_| {
                    from.run(move || pages(address, 80)) == names(&["web"])
                });
            }
        }
    };
    check(&server, 3);
    let routes = || {
        ["-4", "-6"]
            .map(|family| {
                host.ip(&format!("{family} route show type unreachable"))
                    .unwrap()
            })
            .concat()
    };
    server.wait("unused addresses do not leave the node", |_| {
        routes().contains("10.97.0.0/24") && routes().contains("fd00:97::/112")
    });
    let lookup = |address: &str| {
        text(
            &server
                .try_kubectl(&format!("exec web -- nslookup {address}"))
                .stdout,
        )
    };
    assert!(lookup("10.97.0.9").contains("web.default.svc.cluster.local"));
    assert!(lookup("10.97.0.10").contains("NXDOMAIN"));

    server.kubectl("delete servicecidr more --wait=false");
    server.restart(Signal::SIGKILL);
    // A new agent replaces the interface that the guest took from its pod.
    check(&server, 2);
    server.kubectl("delete service web");
    server.wait("the routes are removed", |_| {
        !routes().contains("10.97.") && !routes().contains("fd00:97:")
    });
}
