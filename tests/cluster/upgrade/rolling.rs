//! `pintle upgrade` on real machines. The "next release" is the binary under test with a few more bytes, and a broken
//! one is a stub that runs a shell command in its place.

use std::fs;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pintle_lab::Lan;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::inventory::processes;
use crate::harness::node::{Node, PATIENCE, Start as _, cluster, lan, pintle_binary, run};
use crate::load::Load;
use crate::servers::{api, refused};
use crate::survival::start_pod;

/// A release directory with the binaries `old` and `new`.
pub(super) struct Builds(TempDir);

impl Builds {
    pub(super) fn new() -> Self {
        Self::after(&pintle_binary())
    }

    /// `new` is the binary under test.
    pub(super) fn after(old: &Path) -> Self {
        let builds = Self(tempfile::tempdir().unwrap());
        for (name, binary) in [("old", old), ("new", pintle_binary().as_path())] {
            run(Command::new("strip")
                .arg("-o")
                .arg(builds.path(name))
                .arg(binary));
        }
        append(&builds.path("new"), "next release");
        builds.publish("new");
        builds
    }

    pub(super) fn version(&self, name: &str) -> String {
        let version = run(Command::new(self.path(name)).args(["version", "-o", "json"]));
        let version: Value = serde_json::from_str(&version).unwrap();
        version["pintle"].as_str().unwrap().to_owned()
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn publish(&self, name: &str) {
        let sum = run(Command::new("sha256sum").arg(name).current_dir(&self.0));
        append(&self.path("SHA256SUMS"), &format!("{}\n", sum.trim()));
    }

    /// A binary that acts as `new`, but runs `script` if its first argument is `verb`. There `$0` is this directory.
    fn broken(&self, name: &str, verb: &str, script: &str) {
        let script = format!(r#"case $1 in {verb}) {script};; *) exec "$0/new" "$@";; esac"#);
        let dir = self.0.path().to_str().unwrap();
        let source = format!(
            "#include <unistd.h>
            int main(int count, char **args) {{
                char *all[64] = {{\"sh\", \"-c\", {script:?}, {dir:?}}};
                for (int i = 1; i < count; i++) all[i + 3] = args[i];
                return execv(\"/bin/sh\", all);
            }}"
        );
        fs::write(self.path("stub.c"), source).unwrap();
        run(Command::new("cc")
            .args(["stub.c", "-o", name])
            .current_dir(dir));
        self.publish(name);
    }

    pub(super) fn upgrade(&self, server: &Node, args: &str) -> Command {
        let mut command = server.pintle(&["upgrade"]);
        command.args(args.split(' ')).current_dir(&self.0);
        command
    }

    pub(super) fn succeeds(&self, server: &Node, args: &str) -> String {
        let output = run(&mut self.upgrade(server, args));
        println!("$ pintle upgrade {args}\n{output}");
        output
    }

    pub(super) fn fails(&self, server: &Node, args: &str, message: &str) {
        let error = refused(self.upgrade(server, args));
        println!("$ pintle upgrade {args}\n{error}");
        assert!(error.contains(message), "expected {message:?}");
    }

    fn is(&self, file: &Path, name: &str) -> bool {
        let size = |path: &Path| path.metadata().ok().map(|it| it.len());
        size(file) == size(&self.path(name))
    }

    fn runs(&self, node: &Node, name: &str) -> bool {
        node_pid(node).is_some_and(|pid| self.is(Path::new(&format!("/proc/{pid}/exe")), name))
    }

    pub(super) fn assert_all(&self, nodes: &[Node], running: &str, installed: &str) {
        for node in nodes {
            let name = node.name();
            assert!(
                self.runs(node, running),
                "{name} does not run `{running}`:\n{}",
                node.status()
            );
            assert!(
                self.is(&node.path("pintle"), installed),
                "`{installed}` is not installed on {name}"
            );
        }
    }

    /// Three servers and a worker with these settings, under load. The worker has a watchdog.
    pub(super) fn cluster(&self, lan: &Lan, servers: &str, worker: &str) -> (Vec<Node>, Load) {
        let nodes = cluster(lan).servers(3).worker("worker", 4).busybox();
        let nodes = nodes.server_config(servers).worker_config(worker);
        let nodes = nodes.only("worker", |it| {
            it.add_config(&it.machine.watchdog().unwrap().config());
        });
        let nodes = nodes.installed(&self.path("old")).up_all();
        let mut load = Load::start(&nodes.iter().collect::<Vec<_>>());
        load.add_api_client(&nodes[0], &[1, 2, 3].map(api));
        (nodes, load)
    }
}

fn append(path: &Path, text: &str) {
    let file = fs::File::options().create(true).append(true).open(path);
    file.unwrap().write_all(text.as_bytes()).unwrap();
}

/// The process that runs the node, which may be the child of [`Node::pid`].
fn node_pid(node: &Node) -> Option<Pid> {
    let lock = fs::read_to_string(node.path("run/pintle.lock")).ok()?;
    lock.lines().next()?.parse().ok().map(Pid::from_raw)
}

fn wait_for_trial(node: &Node) {
    node.wait_up_to(3 * PATIENCE, "the trial has begun", |it| {
        fs::read_to_string(it.path("data/upgrade/record.json")).is_ok_and(|it| it.contains("Trial"))
    });
}

#[test]
fn a_server_is_upgraded_and_finalized_while_its_pod_runs() {
    let Some(lan) = lan() else { return };
    let builds = Builds::new();
    let nodes = cluster(&lan).servers(1).busybox();
    let nodes = nodes.installed(&builds.path("old")).up();
    let [server] = &nodes;
    let container = json!({"name": "main", "image": "busybox:1.36", "command": ["sleep", "3600"]});
    start_pod(server, "kept", server.name(), &container);
    server.wait_ready("pod/kept");
    let before = processes(&[server]);

    builds.succeeds(server, "new --timeout 3m");
    builds.assert_all(&nodes, "new", "old");
    // The watchdog of the previous release knows checks only by their names.
    let report = server.pintle(&["status", "-o", "json"]).output().unwrap();
    let report: Value = serde_json::from_slice(&report.stdout).unwrap();
    let checks = report["checks"].as_array().unwrap();
    for name in ["api", "store", "session", "backups", "upgrade"] {
        assert!(
            checks.iter().any(|it| it["name"] == name),
            "{report:#} lacks {name}"
        );
    }

    builds.succeeds(server, "--finalize --timeout 3m");
    builds.assert_all(&nodes, "new", "new");
    assert!(!server.path("data/upgrade").exists());
    assert_eq!(processes(&[server]), before);
    assert_eq!(server.field("pod/kept", "{..restartCount}"), "0");
}

#[test]
#[ignore = "full: restarts four machines four times"]
fn an_upgrade_a_rollback_and_a_finalized_upgrade_disturb_no_client() {
    let Some(lan) = lan() else { return };
    let builds = Builds::new();
    let (nodes, mut load) = builds.cluster(&lan, "", "");
    let server = &nodes[0];
    builds.fails(&nodes[3], "new", "run the command on a server");

    let mut first = builds.upgrade(server, "new").spawn().unwrap();
    wait_for_trial(&nodes[1]);
    builds.fails(server, "new", "already running on this server");
    builds.fails(&nodes[2], "--rollback", "is running on server1");
    first.kill().unwrap();
    first.wait().unwrap();
    builds.succeeds(server, "new");
    builds.assert_all(&nodes, "new", "old");
    assert!(
        builds
            .succeeds(server, "--status")
            .contains("not finalized")
    );
    assert!(nodes[1].status().contains("--finalize"));
    let rotate = server.pintle(&["ca", "rotate", "--yes"]);
    assert!(crate::servers::refused(rotate).contains("during an upgrade"));
    run(server
        .pintle(&["snapshot", "status"])
        .arg(server.path("data/before-upgrade.pintle")));
    load.goes_on();

    server.enter();
    server.kubectl("create configmap written-by-new");
    builds.succeeds(&nodes[1], "--rollback");
    builds.assert_all(&nodes, "old", "old");
    server.kubectl("get configmap written-by-new");
    load.goes_on();

    builds.succeeds(server, "new");
    builds.succeeds(server, "--finalize");
    builds.assert_all(&nodes, "new", "new");
    builds.fails(server, "--rollback", "no upgrade to roll back");
    for node in &nodes {
        assert_eq!(node_pid(node), Some(node.pid()));
        assert!(!node.path("data/upgrade").exists());
        node.wait("no check mentions the upgrade", |it| {
            !it.status().contains("upgrade")
        });
        let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", node.pid()));
        for child in children.unwrap().split_whitespace() {
            let stat = fs::read_to_string(format!("/proc/{child}/stat")).unwrap_or_default();
            assert!(!stat.contains(") Z "), "{stat}");
        }
    }
    load.finish(server);
}

#[test]
#[ignore = "full: waits for broken builds to time out"]
fn a_broken_build_goes_back_and_disturbs_no_client() {
    let Some(lan) = lan() else { return };
    let builds = Builds::new();
    let (nodes, mut load) = builds.cluster(&lan, "", "");
    let server = &nodes[0];
    let new_format = r#""$0/new" $1 | sed 's/"wal":/&9/g'"#;
    for (name, verb, script, message) in [
        ("foreign", "*", "echo hello", "invalid binary"),
        (
            "format",
            "--describe-build",
            new_format,
            "a rollback would fail",
        ),
        (
            "crashes",
            "up|server",
            "kill -KILL $$",
            "stopped at server2: went back",
        ),
        ("quits", "up|server", "exit 0", "it exited"),
        (
            "hangs",
            "up|server",
            "trap '' TERM; exec sleep 600",
            "it did not respond",
        ),
    ] {
        builds.broken(name, verb, script);
        builds.fails(server, name, message);
        builds.assert_all(&nodes, "old", "old");
        load.goes_on();
    }
    assert!(server.status().contains("it did not respond"));
    assert!(!nodes[2].log().contains("restarting for an upgrade"));

    // This worker starts, but calls a method that no server has.
    fs::copy(builds.path("new"), builds.path("patched")).unwrap();
    let patch = "s,NodeSession/Session,NodeSession/Missing,g";
    run(Command::new("sed")
        .env("LC_ALL", "C")
        .args(["-i", patch])
        .arg(builds.path("patched")));
    builds.broken("unready", "agent", r#"exec "$0/patched" "$@""#);
    builds.fails(server, "unready", "it was not healthy after 1m: session");
    builds.assert_all(&nodes[..3], "new", "old");
    builds.fails(server, "--finalize", "worker: went back");
    builds.succeeds(server, "--rollback");
    builds.assert_all(&nodes, "old", "old");
    load.finish(server);
}

#[test]
#[ignore = "full: upgrades one server five times"]
fn a_machine_survives_faults_at_each_phase() {
    let Some(lan) = lan() else { return };
    let builds = Builds::new();
    let mut node = Node::prepare_server(&lan, 1, "");
    node.machine().disk().use_ext4(1200).unwrap();
    node.install_from(&builds.path("old"));
    node.up();

    let filler = node.path("data/filler");
    // Leaves room for the spare 256 MiB, but not for a binary too.
    let space = rustix::fs::statvfs(node.path("data")).unwrap();
    let bytes = space.f_bavail * space.f_frsize - (280 << 20);
    run(Command::new("fallocate")
        .args(["-l", &bytes.to_string()])
        .arg(&filler));
    builds.fails(&node, "new", "not enough space");
    fs::remove_file(filler).unwrap();
    let config = fs::read(node.path("config.yaml")).unwrap();
    append(&node.path("config.yaml"), "misspelled: true\n");
    builds.fails(&node, "new", "would not start again");
    fs::write(node.path("config.yaml"), config).unwrap();
    assert!(!node.path("data/upgrade").exists());

    // A power loss during the trial.
    builds.broken("hangs", "up", "exec sleep 600");
    let mut command = builds
        .upgrade(&node, "hangs")
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    node.wait("the trial has begun", |it| {
        it.log().contains("starting the staged binary")
    });
    node.reboot();
    command.wait().unwrap();
    node.up();
    assert!(node.status().contains("restarted before it was healthy"));

    // A power loss after it. The node's readiness reaches the service manager.
    builds.succeeds(&node, "new");
    node.reboot();
    let manager = UnixDatagram::bind(builds.path("notify")).unwrap();
    manager.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut up = node.up_command();
    up.env("NOTIFY_SOCKET", builds.path("notify"));
    node.start_command(up);
    let mut message = [0; 7];
    while &message != b"READY=1" {
        manager.recv(&mut message).unwrap();
    }
    assert!(refused(node.up_command()).contains("in use by another instance"));
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        node.restart(signal);
        assert!(builds.runs(&node, "new"));
    }
    assert!(node.down().status.success());
    node.up();
    assert!(builds.runs(&node, "new"));

    // A later crash, and a later hang.
    kill(node_pid(&node).unwrap(), Signal::SIGKILL).unwrap();
    node.wait("it has gone back", |it| it.status().contains("went back"));
    builds.succeeds(&node, "new");
    kill(node_pid(&node).unwrap(), Signal::SIGSTOP).unwrap();
    builds.succeeds(&node, "--rollback --local");
    node.wait("it has gone back", |it| {
        builds.runs(it, "old") && !it.status().is_empty()
    });
}

#[test]
#[ignore = "full: restarts a server three times"]
fn a_packaged_binary_is_left_to_the_package_manager() {
    let Some(lan) = lan() else { return };
    let builds = Builds::new();
    let mut server = Node::prepare_server(&lan, 1, "");
    server.install_from(&builds.path("old"));
    let installed = server.path("pintle");
    // A dpkg database of its own.
    fs::create_dir(builds.path("info")).unwrap();
    append(
        &builds.path("info/pintle.list"),
        &format!("{}\n", installed.display()),
    );
    let package = "Package: pintle\nStatus: install ok installed\nVersion: 1\nArchitecture: all\n";
    append(&builds.path("status"), package);
    let start = |server: &mut Node| {
        let mut up = server.up_command();
        up.env("DPKG_ADMINDIR", builds.0.path());
        server.start_command(up);
    };
    start(&mut server);

    builds.succeeds(&server, "new");
    builds.fails(&server, "--finalize", "belongs to the package manager");
    assert!(builds.is(&installed, "old"));

    server.install_from(&builds.path("new"));
    let inode = installed.metadata().unwrap().ino();
    server.signal(Signal::SIGTERM);
    start(&mut server);
    builds.fails(&server, "--rollback", "reinstall");
    builds.succeeds(&server, "--finalize");
    assert_eq!(installed.metadata().unwrap().ino(), inode);
    assert!(builds.runs(&server, "new") && !server.path("data/upgrade").exists());
}
