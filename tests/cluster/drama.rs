//! Three servers and two agents lose what can be lost, one thing after another, while a client
//! reads a Service and another one writes.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use pintle_lab::tools;

use crate::harness::http::{self, Steady};
use crate::harness::node::{Node, Start as _, cluster, lan, run, text, workspace};
use crate::harness::writer::{Writer, keeps};
use crate::servers::{api, id_of, members, vote};
use crate::survival::start_pod;

/// A [`Steady`] client in a process of its own: it stays on the machine where it was started,
/// while this process goes from one to another.
struct Client {
    child: Child,
}

/// The address that [`reads_until_told_to_stop`] asks.
const ADDRESS: &str = "PINTLE_TEST_ADDRESS";

impl Client {
    fn start(address: SocketAddr) -> Self {
        let child = Command::new(std::env::current_exe().unwrap())
            .args(["--ignored", "--exact", "--nocapture"])
            .arg("drama::reads_until_told_to_stop")
            .env(ADDRESS, address.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the client starts");
        Self { child }
    }

    /// How many pages were read, and every failure.
    fn stop(mut self) -> (u64, Vec<String>) {
        drop(self.child.stdin.take());
        let out = self.child.wait_with_output().expect("the client ended");
        let out = text(&out.stdout);
        let of = |word: &str| {
            let lines = out.lines().filter_map(|line| line.strip_prefix(word));
            lines.map(str::to_owned).collect::<Vec<_>>()
        };
        let answered = of("answered ").first().and_then(|n| n.parse().ok());
        (answered.expect("a report"), of("failed "))
    }
}

#[test]
#[ignore = "the client of a_cluster_outlives_what_it_loses"]
fn reads_until_told_to_stop() {
    let Ok(address) = std::env::var(ADDRESS) else {
        return;
    };
    let client = Steady::start(address.parse().unwrap());
    std::io::copy(&mut std::io::stdin(), &mut std::io::sink()).unwrap();
    let report = client.stop();
    println!();
    for error in report.errors {
        println!("failed {error}");
    }
    println!("answered {}", report.answered);
}

fn create(kubeconfig: &Path, server: &str, name: &str) -> bool {
    let out = Command::new(tools::kubectl())
        .arg("--kubeconfig")
        .arg(kubeconfig)
        .arg("--server")
        .arg(format!("https://{server}"))
        .args(["--request-timeout=3s", "create", "configmap", name])
        .output();
    out.is_ok_and(|out| out.status.success())
}

/// Which of the servers leads, as one says that is not `but`.
pub(crate) fn leader(servers: &[Node], but: Option<usize>) -> usize {
    let asked = (0..servers.len()).find(|at| Some(*at) != but).unwrap();
    let mut found = None;
    servers[asked].wait("a leader", |server| {
        let members = members(server);
        let leads = members.iter().find(|member| member["leader"] == true);
        found = leads.and_then(|leads| {
            let address = leads["address"].as_str()?;
            servers.iter().position(|server| {
                let number = server.name().trim_start_matches("server");
                address == format!("198.18.0.{number}:2380")
            })
        });
        found.is_some() && found != but
    });
    found.unwrap()
}

pub(crate) fn all_vote(servers: &[Node]) {
    for server in servers {
        server.wait("three servers vote", |server| vote(server, 3));
    }
}

/// The server that an agent has its session with, as both of them say.
fn session(agent: &Node, servers: &[Node]) -> usize {
    let mut found = None;
    agent.wait("it has a session", |agent| {
        let log = agent.log();
        let begins = |line: &&str| line.contains("session with the control plane");
        let last = log.lines().rfind(begins).unwrap_or_default();
        let mut addresses = servers.iter().map(|server| api(number(server)));
        found = addresses.position(|address| last.contains(&address));
        found = found.filter(|at| {
            let status = servers[*at].pintle(&["status"]).output();
            let status = text(&status.expect("pintle runs").stdout);
            let mut lines = status.lines();
            lines.any(|line| line.contains("node sessions") && line.contains(agent.name()))
        });
        found.is_some()
    });
    found.unwrap()
}

/// When the node was last heard of.
fn heartbeat(server: &Node, agent: &Node) -> String {
    let lease = format!("lease/{} -n kube-node-lease", agent.name());
    server.field(&lease, "{.spec.renewTime}")
}

#[test]
#[ignore = "full: five faults in turn, beside which no test may run"]
fn a_cluster_outlives_what_it_loses() {
    let Some(lan) = lan() else { return };
    let nodes = cluster(&lan)
        .servers(3)
        .worker("agent11", 11)
        .worker("agent12", 12);
    let mut servers = nodes.up_all();
    let agents = servers.split_off(3);
    agents.iter().for_each(Node::import_images);
    servers[0].kubectl("cordon server1 server2 server3");
    let manifest = workspace().join("tests/manifests/web.yaml");
    servers[0].kubectl(&format!("apply -f {}", manifest.display()));
    servers[0].kubectl("rollout status deployment/web-api --timeout=60s");
    let ip = servers[0].field("svc/web-api", "{.spec.clusterIP}");
    let service = SocketAddr::new(ip.parse().unwrap(), 80);

    agents[0].enter();
    agents[0].wait("the Service answers", |_| http::get(service).is_ok());
    let client = Client::start(service);
    // That of a server goes with the server.
    let kubeconfig = agents[0].path("kubeconfig");
    std::fs::copy(servers[0].path("kubeconfig"), &kubeconfig).unwrap();
    let mut writer = Writer::start(kubeconfig.clone(), (1..=4).map(api).collect());
    writer.goes_on(&agents[0]);

    // The leader's process.
    let at = leader(&servers, None);
    writer.act("the leader's process was killed");
    servers[at].signal(Signal::SIGKILL);
    writer.goes_on(&agents[0]);
    servers[at].enter();
    servers[at].up();
    all_vote(&servers);

    // The leader's machine.
    let at = leader(&servers, None);
    let name = servers[at].name().to_owned();
    servers[at].enter();
    writer.act("the leader's machine was lost");
    servers[at].lose_power();
    lan.plug(&name, false).unwrap();
    agents[0].enter();
    writer.goes_on(&agents[0]);
    lan.plug(&name, true).unwrap();
    servers[at].enter();
    servers[at].up();
    all_vote(&servers);

    // The leader behind a broken cable, and back.
    let at = leader(&servers, None);
    let name = servers[at].name().to_owned();
    writer.act("the leader was cut off");
    lan.plug(&name, false).unwrap();
    let next = leader(&servers, Some(at));
    agents[0].enter();
    writer.goes_on(&agents[0]);
    servers[at].enter();
    assert!(
        !create(&kubeconfig, &api(number(&servers[at])), "behind-the-cut"),
        "a leader that was deposed took a write"
    );
    lan.plug(&name, true).unwrap();
    all_vote(&servers);

    // A leader that stands still for a while.
    assert_ne!(next, at);
    let at = leader(&servers, None);
    writer.act("the leader stood still");
    kill(servers[at].pid(), Signal::SIGSTOP).unwrap();
    agents[0].enter();
    writer.goes_on(&agents[0]);
    kill(servers[at].pid(), Signal::SIGCONT).unwrap();
    all_vote(&servers);

    // A server is replaced by another machine. Its process goes on, and agents to other servers: the one
    // that had its session there, and the one of the same process.
    let at = session(&agents[1], &servers);
    let other = (at + 1) % 3;
    let id = id_of(&servers[other], number(&servers[at]));
    writer.act("a server was replaced");
    servers[other].enter();
    run(&mut servers[other].pintle(&["member", "remove", &id]));
    let removed = servers.remove(at);
    let moving = [&agents[1], &removed];
    let mut heard = [const { String::new() }; 2];
    servers[0].enter();
    servers[0].wait("the API tells of both agents", |server| {
        heard = moving.map(|agent| heartbeat(server, agent));
        heard.iter().all(|heard| !heard.is_empty())
    });
    let mut fourth = Node::prepare_server(&lan, 4, "");
    fourth.join_as_server(&servers[0]);
    servers.push(fourth);
    all_vote(&servers);
    servers[0].enter();
    servers[0].wait("both are heard of by way of other servers", |server| {
        let now = moving.map(|agent| heartbeat(server, agent));
        now.iter().zip(&heard).all(|(now, before)| now > before)
    });
    removed.wait("it says why its agents go", |removed| {
        removed.log().contains("this server cannot serve nodes")
    });
    agents[0].enter();
    writer.goes_on(&agents[0]);

    let names = writer.stop();
    let (answered, failures) = client.stop();
    println!(
        "{} writes acknowledged; {} pages read, {} failed",
        names.len(),
        answered,
        failures.len()
    );
    assert!(answered > 100, "only {answered} pages were read");
    assert!(
        failures.is_empty(),
        "the Service did not answer {} times: {failures:?}",
        failures.len()
    );
    for server in &servers {
        keeps(server, &names);
    }

    // The nodes are there, and take pods.
    servers[0].enter();
    servers[0].wait_ready("node/agent11 node/agent12");
    let container = serde_json::json!({"name": "main", "image": "nginx:1.27"});
    for agent in &agents {
        let name = format!("new-{}", agent.name());
        start_pod(&servers[0], &name, agent.name(), &container);
    }
    servers[0].wait_ready("pod -l app=new");
}

fn number(server: &Node) -> u8 {
    let digits = server.name().trim_start_matches("server");
    digits.parse().expect("its name ends in its number")
}
