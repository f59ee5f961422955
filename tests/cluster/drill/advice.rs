//! The steps that `pintle why` prints for the volumes of a lost node.

use std::process::Command;

use serde_json::Value;

use super::{Offsite, TIMEOUT};
use crate::harness::node::{Start as _, cluster, lan, run, text};

const DATABASE: &str = "
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  persistentVolumeClaimRetentionPolicy: {whenScaled: Delete}
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: c, image: 'busybox:1.36', command: [sleep, '9999'], volumeMounts: [{name: v, mountPath: /v}]}]
  volumeClaimTemplates: [{metadata: {name: v}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Mi}}}}]
";

#[test]
#[ignore = "full: runs restic, and waits for a node's grace period"]
fn the_printed_steps_restore_a_lost_replica_and_keep_the_healthy_ones_data() {
    let Some(lan) = lan() else { return };
    let offsite = Offsite::new(&lan);
    let settings =
        offsite.settings("destination: DIR/backups, volumes: {}") + "\nnodeMonitorGracePeriod: 25s";
    let [server, mut worker] = cluster(&lan)
        .servers(1)
        .workers(1)
        .server_config(&settings)
        .busybox()
        .up();
    let wait_for = |replicas: &str| {
        server.wait_up_to(TIMEOUT, "ready replicas", |it| {
            it.field("sts/db", "{.status.readyReplicas}") == replicas
        });
    };
    let touch = |name: &str| {
        for pod in ["db-0", "db-1"] {
            server.kubectl(&format!("exec {pod} -- touch /v/{name}"));
        }
    };
    let expect = |pod: &str, files: &str| {
        server.wait_up_to(TIMEOUT, files, |it| {
            text(&it.try_kubectl(&format!("exec {pod} -- ls /v")).stdout) == files
        });
    };
    server.kubectl("cordon server1");
    server.apply(DATABASE);
    wait_for("1");
    for line in [
        "cordon node2",
        "uncordon server1",
        "scale sts/db --replicas=2",
    ] {
        server.kubectl(line);
    }
    wait_for("2");
    touch("saved");
    run(&mut server.pintle(&["backup", "now"]));
    touch("unsaved");
    worker.lose_power();
    wait_for("1");

    let why = server
        .pintle(&["why", "node/node2", "-o", "json"])
        .output()
        .unwrap();
    let answer: Value = serde_json::from_slice(&why.stdout).unwrap();
    let mut causes = answer["causes"].as_array().unwrap().iter();
    let steps = &causes.find(|it| it["code"] == "VolumeOnLostNode").unwrap()["next"];
    let commands = || {
        steps
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|it| it["command"].as_str())
            .map(|line| {
                if let Some(args) = line.strip_prefix("pintle ") {
                    return server.pintle(&args.split(' ').collect::<Vec<_>>());
                }
                let (kubectl, mut shell) = (server.kubectl_command(""), Command::new("sh"));
                shell.args(["-c", &line.replace("kubectl", r#""$0" "$@""#)]);
                shell.arg(kubectl.get_program()).args(kubectl.get_args());
                shell
            })
    };
    for mut command in commands() {
        run(&mut command);
    }
    expect("db-0", "saved\n");
    expect("db-1", "saved\nunsaved\n");

    // Some steps fail the second time, and none may delete anything.
    touch("zz");
    for mut command in commands() {
        command.output().unwrap();
    }
    expect("db-0", "saved\nzz\n");
    expect("db-1", "saved\nunsaved\nzz\n");
}
