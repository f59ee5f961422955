//! A Service cannot keep a server from joining or from restarting.

use std::net::TcpStream;

use aya::maps::{HashMap, Map, MapData};
use nix::sys::signal::Signal;
use pintle_ebpf_abi::{Entry, Frontend, FrontendKey, INSIDE, OUTSIDE, Pin, map};

use crate::harness::node::{Node, Start as _, cluster, lan, text};
use crate::joining::says;
use crate::servers::vote;

/// Applies a Service at the API's and Raft's ports of 198.18.0.`number`, and returns the errors.
fn claim(server: &Node, number: u8) -> String {
    let service = format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: at-{number}}}\nspec: {{externalIPs: [198.18.0.{number}], \
         ports: [{{name: api, port: 6443}}, {{name: raft, port: 2380}}]}}"
    );
    text(&server.kubectl_stdin("create -f -", &service).stderr)
}

/// Leaves in the pinned map the frontends of such Services, as an agent does that has not yet learnt of the servers.
fn capture(server: &Node) {
    let pin = server.pins().join(Pin(map::FRONTENDS).to_string());
    let data = Map::HashMap(MapData::from_pin(pin).unwrap());
    let mut frontends: HashMap<_, <FrontendKey as Entry>::Bytes, <Frontend as Entry>::Bytes> =
        data.try_into().unwrap();
    for (number, port) in [(1, 2380_u16), (2, 2380), (1, 6443), (2, 6443)] {
        for scope in [INSIDE, OUTSIDE] {
            let key = FrontendKey {
                address: u32::from_ne_bytes([198, 18, 0, number]),
                port: port.to_be(),
                protocol: 6,
                scope,
            };
            frontends
                .insert(&key.to_bytes(), &Frontend::default().to_bytes(), 0)
                .unwrap();
        }
    }
}

#[test]
#[ignore = "full: starts two servers, and one of them twice"]
fn a_service_captures_no_server() {
    let Some(lan) = lan() else { return };
    let mut servers = cluster(&lan).servers(1).up_all();
    says(&claim(&servers[0], 1), "is reserved");
    let errors = claim(&servers[0], 2);
    assert!(
        !errors.contains("Error"),
        "no server is there yet: {errors}"
    );

    let mut second = Node::prepare_server(&lan, 2, "denyServiceExternalIPs: true");
    second.join_as_server(&servers[0]);
    servers.push(second);
    says(&claim(&servers[1], 3), "Use of external IPs is denied");
    servers[0].wait("both vote", |server| vote(server, 2));
    says(&claim(&servers[0], 3), "Use of external IPs is denied");
    servers[0].wait("the Service has an Event", |server| {
        let events = "events --field-selector=reason=AddressReserved";
        server
            .field(events, "{.items[*].involvedObject.name}")
            .contains("at-2")
    });
    TcpStream::connect("198.18.0.2:6443").unwrap();

    servers[0].signal(Signal::SIGKILL);
    capture(&servers[0]);
    TcpStream::connect("198.18.0.2:2380").unwrap_err();
    servers[0].up();
    servers[0].kubectl("delete service at-2");
}
