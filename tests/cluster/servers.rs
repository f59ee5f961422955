//! Servers of one cluster, made by command: one becomes three and one again, while a client writes.

use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::harness::node::{Node, Start as _, cluster, lan, run, text};
use crate::harness::writer::{Writer, keeps};
use crate::joining::{says, token, with_other_secret};

/// Where the API of the server with this number is.
pub(crate) fn api(number: u8) -> String {
    format!("198.18.0.{number}:6443")
}

/// `pintle server --join` at another server.
pub(crate) fn join_command(server: &Node, at: u8, joiner: &Node) -> Command {
    let mut command = joiner.up_command();
    join_with(&mut command, server, at);
    joiner.enter();
    command
}

/// Makes a server's command line one that joins at another server, on whose machine this ends.
pub(crate) fn join_with(command: &mut Command, server: &Node, at: u8) {
    let token = token(server, &["--role", "server"]);
    command.args(["--join", &api(at), "--token", &token]);
}

/// What `pintle member list` says there.
pub(crate) fn members(server: &Node) -> Vec<Value> {
    server.enter();
    let out = server
        .pintle(&["member", "list", "-o", "json"])
        .output()
        .expect("pintle runs");
    serde_json::from_slice(&out.stdout).unwrap_or_default()
}

/// Whether that many servers vote, as this one sees it, and one of them leads.
pub(crate) fn vote(server: &Node, count: usize) -> bool {
    let members = members(server);
    members.len() == count
        && members.iter().all(|member| member["voter"] == true)
        && members.iter().any(|member| member["leader"] == true)
}

/// The id of the server at this address.
pub(crate) fn id_of(server: &Node, number: u8) -> String {
    let address = format!("198.18.0.{number}:2380");
    let members = members(server);
    let member = members.iter().find(|member| member["address"] == address);
    member.map_or_default(|member| member["id"].to_string())
}

/// Runs a command that must fail, and gives its words.
pub(crate) fn refused(mut command: Command) -> String {
    let out = command
        .stderr(Stdio::piped())
        .output()
        .expect("pintle runs");
    assert!(!out.status.success(), "{command:?} was not refused");
    text(&out.stderr)
}

pub(crate) fn endpoints(server: &Node) -> Vec<String> {
    server.enter();
    let mut found = server.fields("endpointslices/kubernetes", "{.endpoints[*].addresses[*]}");
    found.sort();
    found
}

#[test]
fn one_server_becomes_three_and_one_again() {
    let Some(lan) = lan() else { return };
    let mut first = Node::prepare_server(&lan, 1, "");
    first.up();
    let mut writer = Writer::start(first.path("kubeconfig"), (1..=3).map(api).collect());
    let mut second = Node::prepare_server(&lan, 2, "");

    // Refusals leave nothing behind.
    let of_agents = token(&first, &[]);
    let good = token(&first, &["--role", "server"]);
    let join = |token: &str, more: &[&str]| {
        second.enter();
        let mut command = second.up_command();
        command
            .args(["--join", &api(1), "--token", token])
            .args(more);
        let words = refused(command);
        for name in ["data", "run"] {
            assert!(!second.path(name).exists(), "{more:?} left {name}: {words}");
        }
        words
    };
    says(&join(&of_agents, &[]), "create one for the role server");
    says(&join(&with_other_secret(&good), &[]), "unknown join token");
    says(
        &join(&good, &["--port", "7443"]),
        "this cluster's servers serve the API on port 6443",
    );
    says(&join(&good, &["--bind", "127.0.0.1"]), "--bind ADDRESS");
    says(
        &join(&good, &["--raft-advertise", "10.244.9.9"]),
        "is inside the cluster CIDR 10.244.0.0/16",
    );
    let (credential, _) = good.split_once('@').unwrap();
    let foreign = format!("{credential}@sha256:{}", "ab".repeat(32));
    says(
        &join(&foreign, &[]),
        "does not belong to the token's cluster",
    );
    second.enter();
    let mut taken = second.pintle(&["up", "--bind", "198.18.0.2", "--node-name", "server1"]);
    taken.args(["--join", &api(1), "--token", &good]);
    says(&refused(taken), "the node name \"server1\" is taken");
    assert_eq!(members(&first).len(), 1, "nobody half-joined");
    first.enter();
    let own = first.pintle(&["up", "--join", &api(2), "--token", &good]);
    says(&refused(own), "is already a server of its own cluster");

    // Two more, of which one was interrupted in the middle of joining.
    writer.act("the second server came");
    second.join_as_server(&first);
    let mut third = Node::prepare_server(&lan, 3, "");
    writer.act("the third server came");
    let mut command = join_command(&first, 1, &third);
    let mut interrupted = command.spawn().expect("pintle starts");
    first.wait("the third server is a member", |first| {
        members(first).len() == 3
    });
    interrupted.kill().expect("killed");
    interrupted.wait().expect("ended");
    // Its name is kept for it, and not given to another machine that joins just then.
    let namesake = Node::prepare_server(&lan, 4, "");
    let up = namesake.pintle(&["up", "--bind", "198.18.0.4", "--node-name", "server3"]);
    let mut command = Command::new("timeout");
    command.arg("30").arg(up.get_program()).args(up.get_args());
    join_with(&mut command, &first, 1);
    namesake.enter();
    says(&refused(command), "the node name \"server3\" is");
    let command = join_command(&first, 1, &third);
    third.start_command(command);
    first.wait("all three vote", |first| vote(first, 3));
    first.wait("three endpoints", |first| {
        endpoints(first) == ["198.18.0.1", "198.18.0.2", "198.18.0.3"]
    });

    // In a restored cluster the key of a server's own agent may be one that is not known: the agent
    // takes its name back.
    let record = "configmap/node-keys.server3 -n kube-node-lease";
    first.enter();
    first.kubectl(&format!(
        "patch {record} --type=merge -p {{\"data\":{{\"keys\":\"sha256:00\"}}}}"
    ));
    first.wait("server3 has its name back", |first| {
        first.field(record, "{.data.keys}") != "sha256:00"
    });

    // Each serves what another one wrote; its own start needs neither --join nor --token.
    third.enter();
    third.kubectl("create configmap from-third --from-literal=a=1");
    second.enter();
    writer.act("the second server was killed");
    second.restart(Signal::SIGKILL);
    assert_eq!(second.field("configmap/from-third", "{.data.a}"), "1");
    let mut other = second.up_command();
    other.args(["--pod-cidr", "10.99.0.0/16"]);
    says(&refused(other), "this server's cluster uses 10.244.0.0/16");

    // And back. What was removed stays out.
    let gone = id_of(&first, 3);
    first.enter();
    writer.act("the third server was removed");
    run(&mut first.pintle(&["member", "remove", &gone]));
    third.enter();
    third.signal(Signal::SIGKILL);
    let mut again = Command::new("timeout");
    again.arg("30").arg(third.up_command().get_program());
    again.args(third.up_command().get_args());
    says(&refused(again), "was removed");
    let gone = id_of(&first, 2);
    first.enter();
    writer.act("the second server was removed");
    run(&mut first.pintle(&["member", "remove", &gone]));
    first.wait("one server", |first| vote(first, 1));
    first.enter();
    first.kubectl("create configmap alone --from-literal=a=1");
    first.wait("one endpoint", |first| endpoints(first) == ["198.18.0.1"]);
    writer.goes_on(&first);
    keeps(&first, &writer.stop());
    let last = id_of(&first, 1);
    first.enter();
    says(
        &refused(first.pintle(&["member", "remove", &last])),
        "is the only server",
    );
}

/// Milliseconds after which joining is interrupted, one after another: a server is there after some 500.
const MOMENTS: std::ops::Range<u64> = 60..360;

#[test]
fn joining_may_be_interrupted() {
    interrupt_joins(MOMENTS.skip(90).step_by(150));
}

#[test]
#[ignore = "full: a kill loop"]
fn joining_may_be_interrupted_at_any_moment() {
    interrupt_joins(MOMENTS.step_by(30));
}

fn interrupt_joins(moments: impl Iterator<Item = u64>) {
    let Some(lan) = lan() else { return };
    // Three, so that one which votes already may be missing.
    let servers = cluster(&lan).servers(2).up_all();
    let first = &servers[0];
    for (number, moment) in (3..).zip(moments) {
        let mut third = Node::prepare_server(&lan, number, "");
        let [mut interrupted, again] = [(); 2].map(|()| join_command(first, 1, &third));
        let mut interrupted = interrupted.spawn().unwrap();
        std::thread::sleep(Duration::from_millis(moment));
        interrupted.kill().unwrap();
        interrupted.wait().unwrap();
        third.start_command(again);
        first.wait("all vote", |first| vote(first, 3));
        run(&mut first.pintle(&["member", "remove", &id_of(first, number)]));
    }
}
