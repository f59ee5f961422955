//! A second machine joins, does its share, comes back, is refused what is not its own, and
//! leaves.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sys::signal::Signal;
use pintle_lab::{cgroup, tools};

use crate::harness::http;
use crate::harness::node::{Node, Start as _, cluster, lan, pintle_binary, run, text, workspace};

const SERVER: &str = "198.18.0.1:6443";

/// A token made on the server.
pub(crate) fn token(server: &Node, args: &[&str]) -> String {
    server.enter();
    let mut words = vec!["token", "create"];
    words.extend(args);
    run(&mut server.pintle(&words)).trim().to_owned()
}

/// Runs an agent that must be refused, sees that nothing is left of it, and gives its words.
fn refused(agent: &Node, args: &[&str]) -> String {
    agent.enter();
    let mut command = agent.agent_command(args);
    let out = command
        .stderr(std::process::Stdio::piped())
        .output()
        .expect("pintle runs");
    assert!(!out.status.success(), "{args:?} was not refused");
    for name in ["data", "run"] {
        assert!(!agent.path(name).exists(), "{args:?} left {name} behind");
    }
    text(&out.stderr)
}

pub(crate) fn says(words: &str, want: &str) {
    let found = words.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(found.contains(want), "{found:?} does not say {want:?}");
}

/// The token with the secret's last character changed.
pub(crate) fn with_other_secret(token: &str) -> String {
    let (credential, hash) = token.split_once('@').unwrap();
    let (start, last) = credential.split_at(credential.len() - 1);
    format!("{start}{}@{hash}", if last == "a" { "b" } else { "a" })
}

fn refusals(server: &Node, agent: &Node) {
    let good = token(server, &["--description", "for a test"]);
    let join = |token: &str| refused(agent, &["--join", SERVER, "--token", token]);
    says(&join(&with_other_secret(&good)), "unknown join token");
    says(
        &join("nonsense"),
        "invalid token: expected the suffix `@sha256:…`",
    );
    let (credential, _) = good.split_once('@').unwrap();
    let foreign = format!("{credential}@sha256:{}", "ab".repeat(32));
    says(&join(&foreign), "does not belong to the token's cluster");

    let revoked = token(server, &[]);
    server.enter();
    run(&mut server.pintle(&["token", "revoke", &revoked[..6]]));
    says(&join(&revoked), "it was revoked");

    let short = token(server, &["--ttl", "1s"]);
    server.wait("the short token has expired", |server| {
        let listed = run(&mut server.pintle(&["token", "list"]));
        let line = listed.lines().find(|line| line.starts_with(&short[..6]));
        line.is_some_and(|line| line.contains("expired"))
    });
    says(&join(&short), "expired at");

    says(
        &refused(agent, &["--join", "198.18.0.1:1", "--token", &good]),
        "--bind",
    );
    says(&refused(agent, &["--join", SERVER]), "requires --token");
    says(&refused(agent, &[]), "has not joined a cluster");
    agent.enter();
    let taken = agent
        .pintle(&[
            "agent",
            "--node-name",
            "node1",
            "--join",
            SERVER,
            "--token",
            &good,
        ])
        .output()
        .unwrap();
    says(&text(&taken.stderr), "the node name \"node1\" is taken");
    assert!(!agent.path("data").exists());

    // The cluster tells its ranges when it has taken the machine in.
    let address = |verb: &str| {
        let words = format!("address {verb} 10.96.7.7/32 dev up0");
        run(Command::new("ip").args(words.split(' ')));
    };
    address("add");
    let within = agent
        .pintle(&["agent", "--node-name", "within", "--join", SERVER])
        .args(["--token", &good])
        .output()
        .unwrap();
    address("delete");
    says(
        &text(&within.stderr),
        "this machine's address 10.96.7.7/32 on up0",
    );
    run(&mut agent.pintle(&["reset", "--yes"]));
    assert!(!agent.path("data").exists());

    // Where a server runs, no agent starts.
    server.enter();
    let over = server
        .pintle(&["agent", "--join", SERVER, "--token", &good])
        .output()
        .unwrap();
    says(
        &text(&over.stderr),
        "is already a server of its own cluster",
    );
    let beside = server.path("other-data");
    let over = Command::new(pintle_binary())
        .args(["agent", "--join", SERVER, "--token", &good, "--data-dir"])
        .arg(&beside)
        .arg("--run-dir")
        .arg(server.path("run"))
        .output()
        .unwrap();
    says(&text(&over.stderr), "in use by another instance");
    assert!(!beside.exists());
}

/// The page, through a Service or a pod, from the node the thread is on.
pub(crate) fn page(address: &str, port: u16) -> std::io::Result<String> {
    http::get(SocketAddr::new(address.parse().unwrap(), port))
}

fn web(server: &Node) -> (String, Vec<(String, String)>) {
    server.enter();
    let manifest = workspace().join("tests/manifests/web.yaml");
    server.kubectl(&format!("apply -f {}", manifest.display()));
    server.kubectl("scale deployment web-api --replicas=4");
    server.wait_field("deployment/web-api", "{.status.readyReplicas}", "4");
    let nodes = server.fields("pods", "{.items[*].spec.nodeName}");
    let ips = server.fields("pods", "{.items[*].status.podIP}");
    let address = server.field("service/web-api", "{.spec.clusterIP}");
    (address, nodes.into_iter().zip(ips).collect())
}

/// The node's own credentials, as kubectl takes them.
fn as_node(agent: &Node, folder: &Path) -> String {
    let pem = fs::read_to_string(agent.path("data/agent/identity/node.pem")).unwrap();
    let parts: Vec<&str> = pem.split("-----BEGIN CERTIFICATE-----").collect();
    let certificate = |at: usize| format!("-----BEGIN CERTIFICATE-----{}", parts[at]);
    for (name, content) in [
        ("key", parts[0].to_owned()),
        ("crt", certificate(1)),
        ("ca", certificate(2)),
    ] {
        fs::write(folder.join(name), content).unwrap();
    }
    let folder = folder.display();
    format!(
        "--server=https://{SERVER} --client-key={folder}/key --client-certificate={folder}/crt --certificate-authority={folder}/ca"
    )
}

#[test]
fn a_machine_joins_works_comes_back_and_leaves() {
    let Some(mut server) = Node::start_with("bind: 198.18.0.1") else {
        return;
    };
    server.import_images();
    let mut agent = server.prepare_peer("node2", "");
    refusals(&server, &agent);
    server.enter();
    assert_eq!(
        server.fields("nodes", "{.items[*].metadata.name}"),
        ["node1"]
    );

    agent.join(&server);
    agent.import_images();
    server.enter();
    let secrets = server.kubectl("get secrets -n kube-system -o yaml");
    assert!(secrets.contains("token-hash"), "{secrets}");
    let ready = "{.items[*].status.conditions[?(@.type==\"Ready\")].status}";
    server.wait("two nodes are Ready", |server| {
        server.fields("nodes", ready) == ["True", "True"]
    });

    let (service, pods) = web(&server);
    let mut journey = server.pintle(&["journey", "deploy/web-api", "--follow", "--timeout=60s"]);
    let shown = run(journey.arg("--kubeconfig").arg(server.path("kubeconfig")));
    says(&shown, "deployment/web-api: complete after");
    says(&shown, "Service web-api is in the maps of 2 nodes");
    for name in ["node1", "node2"] {
        let here = pods.iter().filter(|(node, _)| node == name).count();
        assert!(here > 0, "no pod on {name}: {pods:?}");
    }
    for from in [&server, &agent] {
        from.enter();
        for (node, ip) in &pods {
            page(ip, 80).unwrap_or_else(|error| panic!("a pod on {node}: {error}"));
        }
        for _ in 0..10 {
            page(&service, 80).unwrap();
        }
    }

    // A node may see what is its own, and not the rest.
    server.enter();
    let folder = tempfile::tempdir().unwrap();
    let credentials = as_node(&agent, folder.path());
    let as_node = |words: &str| {
        let mut command = Command::new(tools::kubectl());
        command.args(credentials.split(' ')).args(words.split(' '));
        let out = command.env("HOME", folder.path()).output().unwrap();
        format!("{}{}", text(&out.stdout), text(&out.stderr))
    };
    says(&as_node("get node node2"), "node2");
    says(
        &as_node("get node node1"),
        "node 'node2' cannot read 'node1', only its own Node object",
    );
    says(&as_node("get secrets -n kube-system"), "Forbidden");

    // A restart needs no token; without any server pods and Services go on.
    agent.enter();
    agent.signal(Signal::SIGTERM);
    let elsewhere = refusal_of_another_cluster(&agent);
    says(&elsewhere, "pintle reset");
    agent.start_command(agent.agent_command(&[]));
    server.enter();
    let here = "pods --field-selector spec.nodeName=node2";
    let pod = server.field(here, "{.items[0].metadata.uid}");
    server.signal(Signal::SIGKILL);
    works_alone(&mut agent, &pod, &service);
    server.enter();
    server.up();
    server.wait("it hears of the restarted container", |server| {
        let restarts = "{.items[0].status.containerStatuses[0].restartCount}";
        server.field(here, restarts) == "1"
    });
    server.wait("node2 has its session back", |server| {
        let pod = server
            .fields(
                "pods --field-selector spec.nodeName=node2",
                "{.items[*].metadata.name}",
            )
            .into_iter()
            .next();
        pod.is_some_and(|pod| server.try_kubectl(&format!("logs {pod}")).status.success())
    });

    // The kernel drops routes with the link they use; they come back with it.
    agent.enter();
    for words in ["link set up0 down", "link set up0 up"] {
        run(Command::new("ip").args(words.split(' ')));
    }
    let far = &pods.iter().find(|(node, _)| node == "node1").unwrap().1;
    agent.wait("a pod of node1 is reached again", |_| page(far, 80).is_ok());

    // Gone without a trace, and its name is free once the Node is deleted.
    agent.take_down();
    assert_eq!(agent.traces(), Vec::<String>::new());
    let routes = run(Command::new("ip").args(["route"]));
    assert!(!routes.contains("10.244."), "{routes}");
    let reset = agent.pintle(&["reset", "--yes"]).output().unwrap();
    says(&text(&reset.stdout), "kubectl delete node node2");
    let good = token(&server, &[]);
    says(
        &refused(&agent, &["--join", SERVER, "--token", &good]),
        "the node name \"node2\" is taken",
    );
    server.enter();
    server.kubectl("delete node node2");
    server.wait("the route to node2 is gone", |_| {
        let routes = run(Command::new("ip").args(["route"]));
        !routes.contains("via 198.18.0.2 ")
    });
    agent.join(&server);
    server.enter();
    server.wait("node2 is back", |server| {
        server.fields("nodes", ready) == ["True", "True"]
    });
    server.wait("the key it had before is nobody's", |_| {
        as_node("get node node2").contains("belongs to another machine now")
    });
    agent.enter();
    agent.down();
    server.enter();
}

/// While no server is reachable the agent starts again, and then a container of the pod crashes.
fn works_alone(agent: &mut Node, pod: &str, service: &str) {
    let serves = || {
        for _ in 0..10 {
            page(service, 80).unwrap();
        }
    };
    agent.enter();
    serves();
    agent.signal(Signal::SIGKILL);
    serves();
    // It is ready once a server knows.
    agent.launch(agent.agent_command(&[]));

    let crashed = processes(agent, pod);
    for container in containers(agent, pod) {
        fs::write(container.join("cgroup.kill"), "1").unwrap();
    }
    agent.wait("the container runs again", |agent| {
        let now = processes(agent, pod);
        !now.is_empty() && now.iter().all(|process| !crashed.contains(process))
    });
    agent.wait("all pods serve again", |_| {
        (0..10).all(|_| page(service, 80).is_ok())
    });
}

/// The cgroups of a pod's containers.
fn containers(node: &Node, pod: &str) -> Vec<PathBuf> {
    let pod = format!("pod{pod}");
    let is_container = |path: &PathBuf| {
        let parent = path.parent();
        parent.is_some_and(|parent| parent.ends_with(&pod))
    };
    let cgroups = cgroup::walk(node.cgroup()).into_iter();
    cgroups.filter(is_container).collect()
}

/// The ids of their processes.
fn processes(node: &Node, pod: &str) -> Vec<String> {
    let containers = containers(node, pod).into_iter();
    let lists = containers.filter_map(|path| fs::read_to_string(path.join("cgroup.procs")).ok());
    lists
        .flat_map(|list| list.lines().map(str::to_owned).collect::<Vec<_>>())
        .collect()
}

/// The agent that joined, started with another cluster's token.
fn refusal_of_another_cluster(agent: &Node) -> String {
    let token = format!("aaaaaa.{}@sha256:{}", "b".repeat(24), "cd".repeat(32));
    let out = agent
        .pintle(&["agent", "--join", "198.18.0.9:6443", "--token", &token])
        .output()
        .unwrap();
    assert!(!out.status.success());
    text(&out.stderr)
}

/// The running node has the secret neither where other users see it, nor where its children inherit it.
fn assert_conceals(node: &Node, token: &str) {
    let lock = fs::read_to_string(node.path("run/pintle.lock")).unwrap();
    let process = Path::new("/proc").join(lock.lines().next().unwrap());
    for file in ["cmdline", "environ"] {
        let shown = text(&fs::read(process.join(file)).unwrap());
        assert!(!shown.is_empty() && !shown.contains(token), "{file}");
    }
    for descriptor in fs::read_dir(process.join("fd")).unwrap() {
        let file = descriptor.unwrap().path().read_link().unwrap_or_default();
        assert!(!file.to_string_lossy().contains("pintle-join-token"));
    }
}

#[test]
fn a_token_does_not_stay_in_the_process_list() {
    let Some(server) = Node::start_with("bind: 198.18.0.1") else {
        return;
    };
    let mut agent = server.prepare_peer("node2", "");
    let token = token(&server, &[]);
    agent.enter();
    let mut detached = agent.agent_command(&["--detach", "--join", SERVER]);
    run(detached.env("PINTLE_TOKEN", &token));
    assert_conceals(&agent, &token);
    for name in ["data", "data/pintle.log"] {
        let mode = agent.path(name).metadata().unwrap().mode();
        assert_eq!(mode & 0o077, 0, "{name}");
    }

    run(&mut agent.pintle(&["reset", "--yes"]));
    server.enter();
    server.kubectl("delete node node2");
    agent.enter();
    agent.start_command(agent.agent_command(&["--token", &token, "--join", SERVER]));
    assert_conceals(&agent, &token);
}

#[test]
fn a_certificate_is_renewed_before_it_ends() {
    let Some(lan) = lan() else { return };
    let [server, mut agent] = cluster(&lan)
        .servers(1)
        .workers(1)
        .server_config("nodeCertificateLife: 30s")
        .up();
    let pem = || fs::read_to_string(agent.path("data/agent/identity/node.pem")).unwrap();
    let first = pem();
    agent.wait("the certificate is renewed", |_| pem() != first);
    let second = pem();
    assert_ne!(
        first.split("-----BEGIN CERT").next(),
        second.split("-----BEGIN CERT").next()
    );
    // The new one is what the next session is made with.
    agent.signal(Signal::SIGKILL);
    agent.start_command(agent.agent_command(&[]));
    agent.down();
    server.enter();
}
