//! A cluster comes back from a snapshot, and a server whose group is lost goes on alone.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use nix::sys::signal::Signal;

use serde_json::Value;

use crate::harness::http;
use crate::harness::node::{
    DEMO_IMAGES, Node, Start as _, cluster, lan, pintle_binary, run, text, workspace,
};
use crate::joining::says;
use crate::servers::{api, members, refused, vote};

/// Creates ConfigMaps `load-0`, `load-1`, … until told to stop.
struct Load {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicUsize>,
    thread: JoinHandle<()>,
}

impl Load {
    /// Starts writing. Call from a machine's thread: the new one shares its namespace.
    fn start(node: &Node) -> Self {
        let (stop, acknowledged) = (Arc::<AtomicBool>::default(), Arc::<AtomicUsize>::default());
        let (stopped, count) = (Arc::clone(&stop), Arc::clone(&acknowledged));
        let mut api = node.lab().api().unwrap();
        let thread = std::thread::spawn(move || {
            let mut number = 0;
            while !stopped.load(Ordering::Relaxed) {
                let object = serde_json::json!({"metadata": {"name": format!("load-{number}")}});
                api.create("/api/v1/namespaces/default/configmaps", &object)
                    .unwrap();
                std::thread::sleep(std::time::Duration::from_millis(50));
                number += 1;
                count.store(number, Ordering::Relaxed);
            }
        });
        Self {
            stop,
            acknowledged,
            thread,
        }
    }

    fn written(&self) -> usize {
        self.acknowledged.load(Ordering::Relaxed)
    }

    fn stop(self) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the writer ended");
        self.acknowledged.load(Ordering::Relaxed)
    }
}

fn snapshot(node: &Node, words: &[&str], file: &Path) -> Command {
    let mut command = node.pintle(&["snapshot"]);
    command.args(words).arg(file);
    command
}

fn status(node: &Node, file: &Path) -> Value {
    let out = run(&mut snapshot(node, &["status", "-o", "json"], file));
    serde_json::from_str(&out).expect("JSON")
}

/// Kills a command ever later, until it has once done what it does, as `is_done` says after each
/// time.
fn kill_ever_later(command: impl Fn() -> Command, mut is_done: impl FnMut() -> bool) {
    let mut delay = Duration::ZERO;
    loop {
        let mut child = command()
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("pintle starts");
        std::thread::park_timeout(delay);
        let _gone = child.kill();
        child.wait().expect("pintle ended");
        if is_done() {
            return;
        }
        delay += Duration::from_millis(3) + delay / 4;
        assert!(delay < Duration::from_mins(1), "it never came to its end");
    }
}

fn page(node: &Node) -> std::io::Result<String> {
    let ip = node.field("svc/web-api", "{.spec.clusterIP}");
    let ip = ip.parse().map_err(std::io::Error::other)?;
    http::get(SocketAddr::new(ip, 80))
}

/// Name, UID and restarts of each pod of the Deployment.
fn pods(server: &Node) -> Vec<String> {
    let path = r#"{range .items[*]}{.metadata.uid}/{.status.containerStatuses[0].restartCount}{"\n"}{end}"#;
    let mut pods = server.fields("pods", path);
    pods.sort();
    pods
}

fn ready(server: &Node, count: &str) {
    server.wait_field("deployment/web-api", "{.status.readyReplicas}", count);
}

/// A token of the account `default`, as pods have it.
fn account_token(server: &Node) -> String {
    let path = "/api/v1/namespaces/default/serviceaccounts/default/token";
    let request =
        r#"{"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}}"#;
    let out = server.kubectl_stdin(&format!("create --raw {path} -f -"), request);
    let answer: Value = serde_json::from_slice(&out.stdout).expect("a TokenRequest");
    let token = answer["status"]["token"].as_str();
    token.expect("a token").to_owned()
}

/// What a request with that token is answered: the account may not read Secrets.
fn ask_with(server: &Node, token: &str) -> String {
    let mut command = server.kubectl_command("get secrets --kubeconfig /dev/null");
    command.args(["--server", &format!("https://{}", api(1))]);
    command.args(["--insecure-skip-tls-verify", "--token", token]);
    text(&command.output().expect("kubectl runs").stderr)
}

fn save_under_load(server: &Node, file: &Path) -> usize {
    let load = Load::start(server);
    server.wait("some writes", |_| load.written() > 3);
    let before = load.written();
    let out = run(&mut snapshot(
        server,
        &["save", "--plaintext", "-o", "json"],
        file,
    ));
    server.wait("writes after the snapshot", |_| load.written() > before + 3);
    load.stop();
    let saved: Value = serde_json::from_str(&out).expect("JSON");
    assert_eq!(saved, status(server, file));
    let revision = saved["revision"].to_string();
    let table = run(&mut snapshot(server, &["status"], file));
    says(&table, "REVISION KEYS SIZE CREATED CLUSTER");
    says(&table, &revision);
    before
}

fn damage(server: &Node, file: &Path) {
    let damaged = server.path("damaged");
    let mut bytes = fs::read(file).expect("the snapshot");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&damaged, bytes).expect("written");
    let fresh = server.path("fresh");
    for verb in ["status", "restore"] {
        let mut command = Command::new(pintle_binary());
        command.args(["snapshot", verb]).arg(&damaged);
        command.arg("--data-dir").arg(&fresh);
        says(&refused(command), "a chunk is corrupt");
        assert!(!fresh.exists(), "something is left of a refused {verb}");
    }
}

/// Without a key nothing is written. With one, the file opens only with that key.
fn save_encrypted(server: &Node, key: &str) -> PathBuf {
    let file = server.path("encrypted");
    says(
        &refused(snapshot(server, &["save"], &file)),
        "pintle backup keygen",
    );
    assert!(!file.exists());
    run(&mut server.pintle(&["backup", "keygen", key]));
    let save = ["save", "--key-file", key];
    says(
        &refused(snapshot(server, &save, Path::new(key))),
        "is the key file",
    );
    says(
        &run(&mut snapshot(server, &save, &file)),
        "encrypted with key",
    );
    assert!(!text(&fs::read(&file).unwrap()).contains("PRIVATE KEY"));
    says(
        &refused(snapshot(server, &["status"], &file)),
        "pass --key-file",
    );
    let status = ["status", "--key-file", key, "-o", "json"];
    says(
        &run(&mut snapshot(server, &status, &file)),
        r#""encrypted": true"#,
    );
    file
}

/// Names in the server's data directory that are of its state.
fn states(server: &Node) -> Vec<String> {
    let entries = fs::read_dir(server.path("data")).expect("the data directory");
    let names = entries
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok());
    let mut names: Vec<_> = names
        .filter(|name| name.starts_with("control-plane"))
        .collect();
    names.sort();
    names
}

#[test]
fn a_cluster_comes_back_from_a_snapshot() {
    let Some(lan) = lan() else { return };
    let nodes = cluster(&lan)
        .servers(1)
        .worker("agent11", 11)
        .import(&DEMO_IMAGES);
    let [mut server, _agent] = nodes.server_config("podCidr: 10.200.0.0/16").up();
    let manifest = workspace().join("tests/manifests/web.yaml");
    server.kubectl(&format!("apply -f {}", manifest.display()));
    server.kubectl("scale deployment web-api --replicas=4");
    ready(&server, "4");
    let before = pods(&server);
    let account = account_token(&server);
    let known = "system:serviceaccount:default:default";
    says(&ask_with(&server, &account), known);

    // Saved while others write; killed at any time, there is a whole file or none.
    let file = server.path("snapshot");
    let saved = save_under_load(&server, &file);
    damage(&server, &file);
    let again = server.path("again");
    kill_ever_later(
        || snapshot(&server, &["save", "--plaintext"], &again),
        || again.exists() && status(&server, &again)["format"] == 2,
    );
    let key = server.path("key").display().to_string();
    let encrypted = save_encrypted(&server, &key);
    server.kubectl("create configmap after-the-snapshot --from-literal=a=1");
    let seen = server.field(
        "configmap/after-the-snapshot",
        "{.metadata.resourceVersion}",
    );

    // Not over what is there.
    let restore = |server: &Node| snapshot(server, &["restore", "--key-file", &key], &encrypted);
    says(&refused(restore(&server)), "in use by a running server");
    server.signal(Signal::SIGKILL);
    says(&refused(restore(&server)), "already contains a cluster");
    assert_eq!(states(&server), ["control-plane"]);

    // Its state is lost, its pods go on. A restore that is killed at any time is repeated.
    let state = server.path("data/control-plane");
    fs::rename(&state, server.path("lost")).expect("moved");
    kill_ever_later(
        || restore(&server),
        || state.exists() && state.join("identity.json").exists(),
    );
    assert_eq!(states(&server), ["control-plane"]);
    server.up();
    let found = server.fields("configmaps", "{.items[*].metadata.name}");
    for number in 0..saved {
        assert!(
            found.contains(&format!("load-{number}")),
            "{number}: {found:?}"
        );
    }
    server.kubectl_fails("get configmap after-the-snapshot");
    says(&ask_with(&server, &account), known);
    let watch =
        format!("get --raw /api/v1/configmaps?watch=1&timeoutSeconds=20&resourceVersion={seen}");
    let watch = server.try_kubectl(&watch);
    let watch = text(&watch.stdout) + &text(&watch.stderr);
    assert!(watch.contains("too old resource version"), "{watch}");
    let new = server.kubectl("create configmap new -o jsonpath={.metadata.resourceVersion}");
    let number = |text: &str| text.trim().parse::<u64>().expect("a revision");
    assert!(number(&new) > number(&seen) + 1_000_000);

    // The agent finds its way by itself, and nothing was restarted.
    server.wait("both nodes are ready", |server| {
        let path = r#"{.items[*].status.conditions[?(@.type=="Ready")].status}"#;
        server.fields("nodes", path) == ["True", "True"]
    });
    ready(&server, "4");
    assert_eq!(pods(&server), before);
    server.wait("the page", |server| page(server).is_ok());
    server.kubectl("scale deployment web-api --replicas=6");
    ready(&server, "6");
}

#[test]
fn a_server_goes_on_alone_when_the_others_are_lost() {
    let Some(lan) = lan() else { return };
    let [mut first, mut second, mut third] = cluster(&lan).servers(3).up();
    first.kubectl("create configmap kept --from-literal=a=1");
    third.enter();
    third.wait_field("configmap/kept", "{.data.a}", "1");
    let was = members(&third);

    // Two are lost, and with them the quorum.
    for server in [&mut first, &mut second] {
        server.enter();
        server.lose_power();
    }
    third.enter();
    let file = third.path("snapshot");
    let saved = snapshot(&third, &["save", "--plaintext"], &file).output();
    let words = text(&saved.expect("pintle runs").stderr);
    says(&words, "this snapshot may be behind other servers");
    assert!(status(&third, &file)["keys"].as_u64() > Some(0), "{words}");
    let recover = |third: &Node, args: &[&str]| {
        let mut command = third.pintle(&["member", "recover"]);
        command.args(args).stdin(Stdio::null());
        command
    };
    says(
        &refused(recover(&third, &["--yes"])),
        "in use by a running server",
    );
    third.signal(Signal::SIGTERM);
    let words = refused(recover(&third, &[]));
    says(&words, "this server has all data up to revision");
    says(&words, "confirm with --yes");
    assert_eq!(states(&third), ["control-plane"]);
    let words = run(&mut recover(&third, &["--yes"]));
    says(&words, "at 198.18.0.1:2380");
    says(&words, "at 198.18.0.2:2380");
    third.up();
    assert_eq!(third.field("configmap/kept", "{.data.a}"), "1");
    third.kubectl("create configmap alone --from-literal=a=1");
    let now = members(&third);
    assert_eq!(now.len(), 1, "{now:?}");
    assert!(was.iter().all(|member| member["id"] != now[0]["id"]));
    let kept: Vec<PathBuf> = states(&third)
        .into_iter()
        .filter(|name| name.starts_with("control-plane.before-"))
        .map(|name| third.path("data").join(name))
        .collect();
    assert!(kept.len() == 1 && kept[0].join("identity.json").exists());

    // One that comes back is told.
    second.enter();
    let mut again = Command::new("timeout");
    again.arg("40").arg(second.up_command().get_program());
    again.args(second.up_command().get_args());
    says(&refused(again), "was removed from cluster");

    // And a new one joins.
    let mut fourth = Node::prepare_server(&lan, 4, "");
    fourth.join_as_server(&third);
    third.wait("two servers vote", |third| vote(third, 2));
    third.kubectl("delete node server1 server2");
    fourth.enter();
    assert_eq!(fourth.field("configmap/alone", "{.data.a}"), "1");
    assert_eq!(fourth.field("configmap/kept", "{.data.a}"), "1");
}
