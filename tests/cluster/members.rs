//! Removing, replacing, restoring and recovering members keeps the quorum, and every node, pod and volume.

use std::fs;
use std::process::Command;

use nix::sys::signal::Signal;
use pintle_lab::Lan;

use crate::harness::node::{Node, Start as _, cluster, lan, run, text};
use crate::joining::says;
use crate::restarts::{recovers, reports};
use crate::servers::{id_of, join_command, join_with, members, refused, vote};

/// Starts a pod `name` on this node, with a claim of the same name at /d that holds the file `mark`.
pub(crate) fn start_with_claim(node: &Node, name: &str) {
    let host = node.name();
    let manifest = format!(
        "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: {name}}}
spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 50Mi}}}}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  nodeSelector: {{kubernetes.io/hostname: {host}}}
  terminationGracePeriodSeconds: 1
  volumes: [{{name: d, persistentVolumeClaim: {{claimName: {name}}}}}]
  containers: [{{name: c, image: 'busybox:1.36', command: [sleep, '9999'], volumeMounts: [{{name: d, mountPath: /d}}]}}]
"
    );
    node.enter();
    node.import_busybox();
    node.apply(&manifest);
    exec(node, name, "touch /d/mark /mark");
}

pub(crate) fn exec(node: &Node, pod: &str, command: &str) {
    node.enter();
    let line = format!("exec {pod} -- {command}");
    node.retry_kubectl(&line);
}

pub(crate) fn three(lan: &Lan) -> Vec<Node> {
    let servers = cluster(lan).servers(3).up_all();
    all_healthy(&servers[0]);
    servers
}

fn all_healthy(server: &Node) {
    server.wait("three healthy voters", |server| {
        vote(server, 3) && members(server).iter().all(|it| it["health"] == "healthy")
    });
}

fn rejoin_command(servers: &[Node], index: usize, via: u8) -> Command {
    let mut command = servers[index].pintle(&["member", "rejoin"]);
    join_with(&mut command, &servers[usize::from(via)], via + 1);
    servers[index].enter();
    command
}

fn rejoin(servers: &mut [Node], index: usize, via: u8) {
    run(&mut rejoin_command(servers, index, via));
    servers[index].up();
}

#[test]
fn a_dead_member_is_shown_and_only_it_is_replaced() {
    let Some(lan) = lan() else { return };
    let mut servers = three(&lan);
    let [live, dead] = [2, 3].map(|number| id_of(&servers[0], number));
    says(
        &refused(rejoin_command(&servers, 2, 0)),
        "in use by a running server",
    );
    servers[2].signal(Signal::SIGKILL);
    says(&refused(rejoin_command(&servers, 2, 0)), "remove it first");

    let first = &servers[0];
    first.enter();
    says(
        &run(&mut first.pintle(&["member", "list"])),
        "198.18.0.3:2380 voter unreachable",
    );
    let status = first.pintle(&["status"]).output().unwrap();
    says(
        &text(&status.stdout),
        "degraded 198.18.0.3:2380, unreachable",
    );
    says(
        &refused(first.pintle(&["member", "remove", &live])),
        "would lose quorum",
    );
    first.kubectl("create configmap after");
    run(&mut first.pintle(&["member", "remove", &dead]));
    // Twice, as after an interruption.
    run(&mut rejoin_command(&servers, 2, 0));
    rejoin(&mut servers, 2, 0);
    all_healthy(&servers[2]);
}

#[test]
#[ignore = "full: restarts three servers twice"]
fn restore_and_recovery_keep_nodes_pods_and_volumes() {
    let Some(lan) = lan() else { return };
    let mut servers = three(&lan);
    for server in &servers {
        start_with_claim(server, server.name());
    }
    let intact = |servers: &[Node]| {
        all_healthy(&servers[0]);
        for server in servers {
            // A restarted container would have lost /mark.
            exec(&servers[0], server.name(), "ls /d/mark /mark");
        }
        servers[0].fields("nodes,pods,pv", "{.items[*].metadata.uid}")
    };
    let kill = |servers: &mut [Node]| {
        for server in servers {
            server.signal(Signal::SIGKILL);
        }
    };
    let lose_state = |server: &Node| {
        fs::rename(server.path("data/control-plane"), server.path("lost")).unwrap();
    };
    let before = intact(&servers);
    let file = servers[0].path("snapshot");
    run(servers[0]
        .pintle(&["snapshot", "save", "--plaintext"])
        .arg(&file));

    // On a server other than the one that bootstrapped the cluster.
    kill(&mut servers);
    lose_state(&servers[1]);
    servers[1].enter();
    run(servers[1].pintle(&["snapshot", "restore"]).arg(&file));
    servers[1].up();
    rejoin(&mut servers, 0, 1);
    // As if the node had renewed its key since the snapshot.
    servers[0].kubectl(
        r#"patch configmap/node-keys.server3 -n kube-node-lease -p {"data":{"keys":"sha256:00"}}"#,
    );
    rejoin(&mut servers, 2, 1);
    assert_eq!(intact(&servers), before);

    kill(&mut servers);
    servers[2].enter();
    run(&mut servers[2].pintle(&["member", "recover", "--yes"]));
    servers[2].up();
    rejoin(&mut servers, 1, 2);
    lose_state(&servers[0]);
    let join = join_command(&servers[2], 3, &servers[0]);
    servers[0].start_command(join);
    assert_eq!(intact(&servers), before);
}

#[test]
#[ignore = "full: outlasts the fence of former members"]
fn a_former_quorum_serves_nothing_while_the_restored_server_runs() {
    let Some(lan) = lan() else { return };
    let mut servers = three(&lan);
    let (restored, former) = servers.split_last_mut().unwrap();
    let file = restored.path("snapshot");
    restored.enter();
    run(restored
        .pintle(&["snapshot", "save", "--plaintext"])
        .arg(&file));
    restored.signal(Signal::SIGKILL);
    fs::rename(restored.path("data/control-plane"), restored.path("lost")).unwrap();
    run(restored.pintle(&["snapshot", "restore"]).arg(&file));
    restored.up();
    for pause in [0, 20] {
        std::thread::sleep(std::time::Duration::from_secs(pause));
        for server in &*former {
            server.enter();
            reports(server, "was removed from cluster");
            server.kubectl_fails("create configmap split --request-timeout=3s");
        }
    }
    restored.enter();
    restored.kubectl("create configmap restored");

    // The operator abandons the restore.
    restored.signal(Signal::SIGKILL);
    recovers(&former[0]);
    former[0].kubectl("create configmap split");
}
