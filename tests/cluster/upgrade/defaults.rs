//! The defaults that protect data take nothing from a cluster of the last release that depends on the old ones.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sys::signal::Signal;
use pintle_lab::{Lan, Wait};
use serde_json::{Value, json};

use super::inventory::processes;
use super::rolling::Builds;
use super::{NODES, Release};
use crate::harness::node::{Node, Start as _, cluster, lan, run};

const EXCESS: &str = include_str!("../../manifests/upgrade-excess.yaml");
/// The original's backups and the rehearsal's fill it, so the last release would prune at the next one.
const KEEP: usize = 4;

/// The backups and the volumes' snapshots in a destination.
fn saved(destination: &Path) -> BTreeSet<PathBuf> {
    let patterns = ["-name", "*.age", "-o", "-path", "*/snapshots/*"];
    let found = run(Command::new("find").arg(destination).args(patterns));
    found.lines().map(PathBuf::from).collect()
}

/// The paths of the backups among those.
fn backups(saved: &BTreeSet<PathBuf>) -> impl Iterator<Item = &str> {
    let backups = saved.iter();
    let backups = backups.filter(|path| path.extension().is_some_and(|it| it == "age"));
    backups.map(|path| path.to_str().unwrap())
}

/// Restores the newest backup on a spare machine with the last release, and takes a backup there.
fn rehearse(builds: &Builds, backup: &Value) {
    let isolated = Lan::new().unwrap();
    let mut backup = backup.clone();
    backup.as_object_mut().unwrap().remove("volumes");
    let config = format!("backup: {backup}");
    let mut spare = Node::prepare_server(&isolated, 1, &config);
    spare.install_from(&builds.path("old"));
    fs::write(spare.path("saved.yaml"), config).unwrap();
    let mut restore = spare.pintle(&["backup", "restore", "--replace-all"]);
    run(restore.arg("--config").arg(spare.path("saved.yaml")));
    spare.up();
    run(&mut spare.pintle(&["backup", "now"]));
    spare.signal(Signal::SIGTERM);
}

/// A limit that the pod exceeds, unless the kernel would enforce it under the last release too.
fn memory_limit(server: &Node) -> &'static str {
    let controllers = fs::read_to_string(server.cgroup().join("cgroup.controllers")).unwrap();
    if controllers.split_whitespace().any(|it| it == "memory") {
        "256Mi"
    } else {
        "16Mi"
    }
}

/// Each pod has its data, and gets an update of its ConfigMap.
fn assert_pods_work(server: &Node, stage: usize) {
    let patch = json!({"data": {"stage": stage.to_string()}});
    for pod in NODES {
        server.kubectl(&format!("patch configmap {pod} -p {patch}"));
        server.wait("the ConfigMap's update", |server| {
            let read = server.try_kubectl(&format!("exec {pod} -- cat /config/stage"));
            read.stdout == stage.to_string().as_bytes()
        });
        let size = server.kubectl(&format!("exec {pod} -- stat -c %s /data/rows"));
        assert_eq!(size.trim(), "20000000");
        let status = "{.status.containerStatuses[0]['restartCount','ready']}";
        assert_eq!(server.field(&format!("pod/{pod}"), status), "0 true");
    }
}

#[test]
#[ignore = "full: needs the last release, and restarts two machines four times"]
fn oversized_claims_backups_and_a_rehearsals_leftovers_survive_an_upgrade_and_its_rollback() {
    let Some(lan) = lan() else { return };
    let builds = Builds::after(&Release::Last.binary());
    let files = tempfile::tempdir().unwrap();
    let [destination, key] = ["backups", "key"].map(|name| files.path().join(name));
    fs::create_dir(&destination).unwrap();
    let mut keygen = Command::new(builds.path("old"));
    run(keygen.args(["backup", "keygen"]).arg(&key));
    let backup = json!({"destination": destination, "keyFile": key, "keep": KEEP, "interval": "0s", "volumes": {}});
    let nodes = cluster(&lan).servers(1).workers(1).busybox();
    let nodes = nodes.server_config(&format!("backup: {backup}"));
    let nodes = nodes.installed(&builds.path("old")).up();
    let [server, worker] = &nodes;
    for node in NODES {
        let manifest = EXCESS.replace("LIMIT", memory_limit(server));
        server.apply(&manifest.replace("NODE", node));
        server.wait("the pod holds its memory", |server| {
            server.try_kubectl(&format!("logs {node}")).stdout == b"holding\n"
        });
    }
    for _ in 1..KEEP {
        run(&mut server.pintle(&["backup", "now"]));
    }
    rehearse(&builds, &backup);
    server.enter();
    let (running, mut kept) = (processes(&[server, worker]), saved(&destination));
    assert_eq!(backups(&kept).count(), KEEP);

    let stages = [
        ("new", "new", "old"),
        ("--rollback", "old", "old"),
        ("new", "new", "old"),
        ("--finalize", "new", "new"),
    ];
    for (stage, (command, runs, installed)) in (1..).zip(stages) {
        builds.succeeds(server, &format!("{command} --timeout 3m"));
        builds.assert_all(&nodes, runs, installed);
        assert_pods_work(server, stage);
        if runs == "new" {
            let now = || server.lab().pintle(&["backup", "now"]);
            Wait::default().retry("a backup", now).unwrap();
        }
        let now = saved(&destination);
        let lost: Vec<_> = kept.difference(&now).collect();
        assert!(lost.is_empty(), "`{command}` deleted {lost:?}");
        kept = now;
        // After the rollback, the last release reads what this build has written.
        if installed == runs {
            for backup in backups(&kept) {
                run(&mut server.pintle(&["backup", "verify", backup]));
            }
        }
        assert_eq!(processes(&[server, worker]), running, "after `{command}`");
    }
}
