//! Five servers, two of which are reached by each other at addresses and ports of their own
//! choice: they outlive the loss of two, and the removal of their leader.

use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::Signal;
use pintle_lab::Lan;

use crate::harness::node::{Node, lan, run};
use crate::joining::says;
use crate::servers::{members, refused, vote};

/// Where each server's store is reached by the others.
const ADDRESSES: [&str; 5] = [
    "198.18.0.101:12380",
    "198.18.0.102:22380",
    "198.18.0.3:2381",
    "198.18.0.4:2380",
    "198.18.0.5:2380",
];

/// What the config files say of it, and what the command lines do, which win.
fn settings(number: u8) -> (&'static str, &'static [&'static str]) {
    match number {
        1 => ("raftPort: 12380\nraftAdvertise: 198.18.0.101", &[]),
        2 => (
            "",
            &["--raft-port", "22380", "--raft-advertise", "198.18.0.102"],
        ),
        3 => ("raftPort: 2399", &["--raft-port", "2381"]),
        _ => ("", &[]),
    }
}

/// The server with this number; the first one begins the cluster, others join through it.
fn server(lan: &Lan, number: u8, first: Option<&Node>) -> Node {
    let (lines, flags) = settings(number);
    let mut server = Node::prepare_server(lan, number, lines);
    if number <= 2 {
        let more = format!("address add 198.18.0.{}/24 dev up0", 100 + number);
        run(Command::new("ip").args(more.split(' ')));
    }
    let mut command = server.lab().command(first.map(Node::lab)).unwrap();
    command.args(flags);
    server.start_command(command);
    server
}

/// The one that leads, as another one says.
fn leader(asked: &Node, servers: &[Node]) -> usize {
    let mut found = None;
    asked.wait("a leader", |asked| {
        let members = members(asked);
        let leads = members.iter().find(|member| member["leader"] == true);
        let address = leads.and_then(|leads| leads["address"].as_str());
        found = address.and_then(|address| ADDRESSES.iter().position(|at| *at == address));
        found.is_some_and(|at| servers[at].is_running())
    });
    found.unwrap()
}

/// A write through each of these servers is taken; those of the others are kept.
fn serve<'a>(servers: impl IntoIterator<Item = &'a Node>, after: &str) {
    for server in servers {
        server.enter();
        let name = format!("{after}-{}", server.name());
        let create = format!("--request-timeout=5s create configmap {name}");
        server.wait(&format!("a write after {after}"), |server| {
            let out = server.try_kubectl(&create);
            // One whose answer came too late is there as well.
            out.status.success() || String::from_utf8_lossy(&out.stderr).contains("AlreadyExists")
        });
    }
}

#[test]
#[ignore = "full: five servers, beside which no test may run"]
fn five_servers_outlive_the_loss_of_two_and_of_their_leader() {
    let Some(lan) = lan() else { return };
    let mut servers: Vec<Node> = Vec::new();
    for number in 1..=5 {
        servers.push(server(&lan, number, servers.first()));
    }
    servers[4].wait("five servers vote", |server| vote(server, 5));
    let mut found: Vec<_> = members(&servers[4])
        .iter()
        .filter_map(|member| member["address"].as_str().map(str::to_owned))
        .collect();
    found.sort();
    let mut wanted = ADDRESSES.map(str::to_owned);
    wanted.sort();
    assert_eq!(found, wanted);
    servers[0].enter();
    for (address, is_served) in [("198.18.0.101:12380", true), ("198.18.0.1:2380", false)] {
        let address: SocketAddr = address.parse().unwrap();
        let connected = TcpStream::connect_timeout(&address, Duration::from_secs(5));
        assert_eq!(connected.is_ok(), is_served, "{address}: {connected:?}");
    }
    serve(&servers, "all-vote");

    // The leader and another one.
    let leads = leader(&servers[0], &servers);
    let lost = [leads, (leads + 1) % 5];
    for at in lost {
        servers[at].signal(Signal::SIGKILL);
    }
    let left = (0..5).filter(|at| !lost.contains(at)).collect::<Vec<_>>();
    serve(left.iter().map(|at| &servers[*at]), "two-were-lost");

    // A third one is too many, until it is back.
    servers[left[0]].signal(Signal::SIGKILL);
    servers[left[1]].enter();
    servers[left[1]].kubectl_fails("--request-timeout=3s create configmap undecided");
    let again = |servers: &mut [Node], at: usize| {
        servers[at].enter();
        let mut command = servers[at].up_command();
        let number = u8::try_from(at + 1).expect("five servers");
        command.args(settings(number).1);
        servers[at].start_command(command);
    };
    again(&mut servers, left[0]);
    serve(left.iter().map(|at| &servers[*at]), "one-is-back");
    for at in lost {
        again(&mut servers, at);
    }
    serve(&servers, "all-are-back");

    // The leader leaves, as another one is told.
    let leads = leader(&servers[0], &servers);
    let id = members(&servers[leads])
        .iter()
        .find(|member| member["self"] == true)
        .map(|member| member["id"].to_string())
        .expect("it knows itself");
    let other = (leads + 1) % 5;
    servers[other].enter();
    run(&mut servers[other].pintle(&["member", "remove", &id]));
    let removed = servers.remove(leads);
    for server in &servers {
        server.wait("four servers vote", |server| vote(server, 4));
    }
    serve(&servers, "the-leader-left");
    removed.enter();
    let mut removed = removed;
    removed.signal(Signal::SIGKILL);
    let mut command = Command::new("timeout");
    command.arg("30").arg(removed.up_command().get_program());
    command.args(removed.up_command().get_args());
    command.args(settings(u8::try_from(leads + 1).expect("five servers")).1);
    says(&refused(command), "was removed");

    // Nothing was lost on the way.
    for server in &servers {
        server.enter();
        let kept = server.fields("configmaps", "{.items[*].metadata.name}");
        let of = |what: &str| kept.iter().filter(|name| name.starts_with(what)).count();
        let seen = [
            "all-vote",
            "two-were-lost",
            "one-is-back",
            "all-are-back",
            "the-leader-left",
        ]
        .map(of);
        assert_eq!(seen, [5, 3, 3, 5, 4], "{}: {kept:?}", server.name());
    }
}
