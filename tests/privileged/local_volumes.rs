//! The built-in class from claim to deletion. tests/vm/systemd/guest.sh has project quotas and a reboot.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use nix::sys::signal::Signal;
use pintle_lab::Wait;
use serde_json::json;

use crate::harness::node::{Node, run, target_dir, text};

fn start() -> Option<Node> {
    let node = Node::start()?;
    node.import_busybox();
    node.wait_output("get storageclass", "local (default)");
    Some(node)
}

/// Creates a claim and a non-root pod of the same name, which appends its name to a file at each start.
fn create(node: &Node, name: &str, fs_group: Option<u32>) {
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "8Mi"}}},
    });
    let script = format!("trap exit TERM; echo {name} >>/data/log; sleep 600 & wait");
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {
            "securityContext": {"runAsUser": 1000, "fsGroup": fs_group},
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}],
            "containers": [{
                "name": "c", "image": "busybox:1.36", "command": ["sh", "-c", script],
                "volumeMounts": [{"name": "data", "mountPath": "/data"}],
            }],
        },
    });
    if node.field(&format!("pvc/{name}"), "{.kind}").is_empty() {
        node.apply(&claim);
    }
    node.apply(&pod);
}

fn wait_for_starts(node: &Node, name: &str, starts: usize) {
    node.wait("the pod has written to its volume", |node| {
        let log = node.try_kubectl(&format!("exec {name} -- cat /data/log"));
        text(&log.stdout) == format!("{name}\n").repeat(starts)
    });
}

pub(crate) fn wait_for_event(node: &Node, words: &str) {
    node.wait_output("get events", words);
}

/// The name of a claim's volume, and its directory.
pub(crate) fn volume(node: &Node, claim: &str) -> (String, PathBuf) {
    let name = node.field(&format!("pvc/{claim}"), "{.spec.volumeName}");
    assert!(name.starts_with("pvc-"), "{name}");
    let path = node.path(&format!("data/volumes/{name}"));
    (name, path)
}

fn wait_for_no_volumes(node: &Node) {
    node.wait("no volume is left", |node| {
        node.kubectl("get pv,pvc -o name").is_empty()
    });
    assert_eq!(fs::read_dir(node.path("data/volumes")).unwrap().count(), 0);
}

#[test]
fn a_claim_keeps_its_data_until_it_is_deleted() {
    let Some(node) = start() else { return };
    create(&node, "db", None);
    wait_for_starts(&node, "db", 1);
    let (name, directory) = volume(&node, "db");
    node.kubectl("delete pod db");
    create(&node, "db", Some(2000));
    wait_for_starts(&node, "db", 2);
    assert_eq!(node.kubectl("exec db -- stat -c %g /data/log"), "2000\n");

    node.kubectl(r#"patch pvc db -p {"spec":{"resources":{"requests":{"storage":"16Mi"}}}}"#);
    node.wait("the claim has grown", |node| {
        node.field(
            "pvc/db",
            "{.status.capacity.storage},{.status.conditions[*].type}",
        ) == "16Mi,Unused"
    });
    let metrics = node.kubectl("get --raw /api/v1/nodes/node1/proxy/metrics");
    for (metric, value) in [("capacity_bytes", 16 << 20), ("inodes_used", 2)] {
        let labels = r#"{namespace="default",persistentvolumeclaim="db"}"#;
        let sample = format!("kubelet_volume_stats_{metric}{labels} {value}\n");
        assert!(metrics.contains(&sample), "{metrics}");
    }
    for sample in [
        r#"state="actual_state_of_world"} 1"#,
        r#"state="desired_state_of_world"} 1"#,
        r#"storage_operation_duration_seconds_count{operation_name="volume_mount",status="success""#,
    ] {
        assert!(metrics.contains(sample), "{metrics}");
    }

    // A directory that is missing is not replaced by an empty one.
    node.kubectl("delete pod db");
    fs::rename(&directory, node.path("data/unmounted")).unwrap();
    create(&node, "db", None);
    wait_for_event(&node, "the volume's data is missing");
    wait_for_event(&node, "backup.pintle.io/restore=true");
    fs::rename(node.path("data/unmounted"), &directory).unwrap();
    wait_for_starts(&node, "db", 3);

    node.kubectl(&format!("delete pv {name} --wait=false"));
    node.kubectl("delete pod,pvc db");
    wait_for_no_volumes(&node);
}

#[test]
fn only_reset_deletes_retained_data() {
    let Some(mut node) = start() else { return };
    create(&node, "kept", None);
    wait_for_starts(&node, "kept", 1);
    let (name, directory) = volume(&node, "kept");
    node.kubectl(&format!(
        r#"patch pv {name} -p {{"spec":{{"persistentVolumeReclaimPolicy":"Retain"}}}}"#
    ));
    node.kubectl("delete pod,pvc kept");
    node.kubectl(&format!("delete pv {name}"));
    let described = format!("claim default/kept (8Mi) at {}", directory.display());
    wait_for_event(&node, &described);
    let status = node.pintle(&["status"]).output().unwrap();
    assert!(text(&status.stdout).contains(&described), "{status:?}");

    assert!(node.down().status.success());
    let refused = node.pintle(&["reset"]).output().unwrap();
    assert!(!refused.status.success());
    assert!(text(&refused.stderr).contains(&described), "{refused:?}");
    let log = fs::read_to_string(directory.join("data/log"));
    assert_eq!(log.unwrap(), "kept\n");
    run(&mut node.pintle(&["reset", "--yes"]));
    assert!(!node.path("data").exists());
}

#[test]
fn reset_deletes_the_volumes_behind_a_link_and_names_the_rest() {
    let Some(mut node) = Node::prepare("") else {
        return;
    };
    let disk = node.path("larger-disk");
    fs::create_dir_all(disk.join("postgres/data")).unwrap();
    fs::create_dir_all(node.path("data")).unwrap();
    std::os::unix::fs::symlink(&disk, node.path("data/volumes")).unwrap();
    node.up();
    node.import_busybox();
    create(&node, "db", None);
    wait_for_starts(&node, "db", 1);
    node.take_down();

    let reset = node.pintle(&["reset", "--yes"]).output().unwrap();
    let said = text(&reset.stderr);
    assert!(reset.status.success(), "{said}");
    let destroyed: Vec<_> = said.lines().filter(|it| it.contains("data of")).collect();
    assert!(
        destroyed.len() == 1 && destroyed[0].contains("default/db"),
        "{said}"
    );
    for verb in ["keeps", "kept"] {
        let line = format!("{verb} {}/postgres, ", disk.display());
        assert!(said.contains(&line), "{said}");
    }
    let left = fs::read_dir(&disk)
        .unwrap()
        .map(|it| it.unwrap().file_name());
    assert_eq!(left.collect::<Vec<_>>(), ["postgres"]);
    assert!(disk.join("postgres/data").exists() && !node.path("data").exists());
}

/// Kills Pintle as soon as a step shows on disk. The unit tests of the plugin stop at every step.
#[test]
fn a_kill_during_provisioning_or_deletion_loses_and_leaks_nothing() {
    let Some(mut node) = start() else { return };
    let kill_when = |node: &mut Node, step: &dyn Fn() -> bool| {
        let wait = Wait::default().every(std::time::Duration::from_micros(200));
        wait.until("the step", step).unwrap();
        node.restart(Signal::SIGKILL);
    };
    create(&node, "first", None);
    kill_when(&mut node, &|| true);
    wait_for_starts(&node, "first", 1);
    let volumes = node.path("data/volumes");
    create(&node, "second", None);
    kill_when(&mut node, &|| fs::read_dir(&volumes).unwrap().count() == 2);
    wait_for_starts(&node, "second", 1);

    // Enough files for the kill to interrupt their deletion.
    let data = volume(&node, "first").1.join("data");
    for number in 0..3000 {
        fs::write(data.join(number.to_string()), "").unwrap();
    }
    node.kubectl("delete pod,pvc first --wait=false");
    kill_when(&mut node, &|| !data.exists());
    wait_for_starts(&node, "second", 1);
    node.kubectl("delete pod second");
    node.kubectl("delete pvc second --wait=false");
    kill_when(&mut node, &|| true);
    wait_for_no_volumes(&node);
}

#[test]
#[ignore = "full: needs the PostgreSQL image"]
fn postgresql_keeps_every_committed_row() {
    let Some(mut node) = start() else { return };
    run(node
        .pintle(&["image", "import"])
        .arg(target_dir().join("images/postgres-15.tar")));
    let srv = node.path("srv");
    fs::create_dir(&srv).unwrap();
    let manifest = include_str!("../manifests/postgres.yaml");
    let own = format!("{{path: {}}}", srv.display());
    node.apply(&manifest.replace("{path: /srv}", &own));

    let acknowledged = || {
        let lines = fs::read_to_string(srv.join("acknowledged")).unwrap_or_default();
        let ids = lines.lines().filter(|id| id.len() == 36);
        ids.map(str::to_owned).collect::<BTreeSet<_>>()
    };
    let verify = |node: &Node, after: &str| {
        let before = acknowledged().len();
        node.wait("more commits", |_| acknowledged().len() >= before + 20);
        let expected = acknowledged();
        let mut rows = String::new();
        node.wait("the rows are read", |node| {
            let mut query = node.kubectl_command("exec postgres-0 -- psql -Atc");
            let output = query.arg("select id from rows").output().unwrap();
            rows = text(&output.stdout);
            output.status.success()
        });
        let lost: Vec<_> = expected.iter().filter(|id| !rows.contains(*id)).collect();
        assert!(lost.is_empty(), "lost after {after}: {lost:?}");
        println!("{} acknowledged rows after {after}", expected.len());
    };
    let replace_pod = |node: &Node, command: &str| {
        let uid = |node: &Node| node.field("pod/postgres-0", "{.metadata.uid}");
        let old = uid(node);
        node.kubectl(command);
        node.wait("a new pod", |node| ![&*old, ""].contains(&&*uid(node)));
        verify(node, command);
    };
    verify(&node, "the start");
    assert_eq!(node.kubectl("exec postgres-0 -- id -u"), "999\n");
    replace_pod(&node, "delete pod postgres-0 --wait=false");
    replace_pod(&node, "set env statefulset/postgres REVISION=2");
    node.restart(Signal::SIGKILL);
    verify(&node, "kill -9 of Pintle");
    node.lose_power();
    node.up();
    verify(&node, "kill -9 of Pintle and PostgreSQL");
    assert_eq!(node.fields("pv", "{.items[*].status.phase}"), ["Bound"]);
}
