//! Snapshots and clones of a volume in use, on ext4. tests/vm/systemd/storage.sh has reflinks and project quotas.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use pintle_lab::Wait;
use serde_json::json;

use crate::harness::node::{Node, run, text};
use crate::local_volumes::{volume, wait_for_event};

/// A node whose volumes have a disk of their own, with the writer of tests/manifests/snapshot-source.yaml.
struct Fixture {
    node: Node,
    disk: PathBuf,
    /// The writer's `cgroup.freeze`.
    freeze: PathBuf,
}

impl Fixture {
    fn start() -> Option<Self> {
        let node = Node::prepare("")?;
        let (disk, image) = (node.path("data/volumes"), node.path("volumes.img"));
        fs::create_dir_all(&disk).unwrap();
        run(Command::new("mke2fs")
            .args(["-qt", "ext4", "-b4096"])
            .arg(&image)
            .arg("512M"));
        run(Command::new("mount").arg("-oloop").args([&image, &disk]));
        let mut this = Self {
            node,
            disk,
            freeze: PathBuf::new(),
        };
        this.node.up();
        let node = &this.node;
        node.import_busybox();
        node.apply(include_str!("../manifests/snapshot-source.yaml"));
        node.wait_ready("pod/writer");
        let pod = format!("pod{}", node.field("pod/writer", "{.metadata.uid}"));
        let cgroup = run(Command::new("find")
            .arg(node.cgroup())
            .args(["-name", &pod]));
        this.freeze = PathBuf::from(cgroup.trim()).join("cgroup.freeze");
        Some(this)
    }

    fn until_frozen(&self, expected: bool) {
        let holds = || (fs::read_to_string(&self.freeze).unwrap() == "1\n") == expected;
        let wait = Wait::default().every(Duration::from_micros(200));
        wait.until("the state of the freezer", holds).unwrap();
    }

    fn take(&self, name: &str) {
        let snapshot = json!({
            "apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot", "metadata": {"name": name},
            "spec": {"source": {"persistentVolumeClaimName": "source"}},
        });
        self.node.apply(&snapshot);
    }

    /// Takes snapshots until the agent is stopped with the writer frozen.
    fn stop_while_frozen(&self, prefix: &str) {
        let caught = (0..5).any(|number| {
            std::thread::scope(|scope| {
                scope.spawn(|| self.take(&format!("{prefix}{number}")));
                self.until_frozen(true);
                kill(self.node.pid(), Signal::SIGSTOP).unwrap();
                std::thread::sleep(Duration::from_millis(100));
                fs::read_to_string(&self.freeze).unwrap() == "1\n"
                    || kill(self.node.pid(), Signal::SIGCONT).is_err()
            })
        });
        assert!(caught, "every freeze ended too soon");
    }

    /// Checks that every snapshot shows one moment of the writer.
    fn until_ready(&self) {
        let node = &self.node;
        node.kubectl("wait --for=jsonpath={.status.readyToUse}=true --timeout=90s vs --all");
        for handle in node.fields("vsc", "{.items[*].status.snapshotHandle}") {
            let size = |name| self.disk.join(&handle).join(name).metadata().unwrap().len();
            assert!(size("data/first") - size("data/d/second") <= 1);
            assert_eq!(size("data/hot"), 32 << 20);
        }
        let restarts = node.field("pod/writer", "{.status.containerStatuses[0].restartCount}");
        assert_eq!(restarts, "0");
    }

    fn why(&self, object: &str) -> String {
        let mut why = self.node.pintle(&["why", object]);
        why.arg("--kubeconfig").arg(self.node.path("kubeconfig"));
        text(&why.output().unwrap().stdout)
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        for (program, flag) in [("fsfreeze", "-u"), ("umount", "-l")] {
            drop(Command::new(program).arg(flag).arg(&self.disk).output());
        }
    }
}

#[test]
fn a_snapshot_and_a_clone_show_one_moment_and_leave_nothing() {
    let Some(it) = Fixture::start() else { return };
    let node = &it.node;
    node.apply(include_str!("../manifests/snapshot-copies.yaml"));
    node.kubectl("wait --for=jsonpath={.status.phase}=Succeeded --timeout=60s pod/reader");
    it.until_ready();
    let table = node.kubectl("get vs -o wide");
    assert!(table.ends_with(" copy\n"), "{table}");
    let why = it.why("volumesnapshot/first");
    assert!(why.contains("taken by copy"), "{why}");
    node.kubectl("delete pod,pvc,vs --all");
    node.wait("no object is left", |node| {
        node.kubectl("get pv,vsc -o name").is_empty()
    });
    assert_eq!(fs::read_dir(&it.disk).unwrap().count(), 1, "lost+found");
}

#[test]
#[ignore = "full: waits for retries"]
fn a_copy_waits_for_space_and_keeps_its_source() {
    let Some(mut it) = Fixture::start() else {
        return;
    };
    let (node, ballast) = (&it.node, it.disk.join("ballast"));
    let source = volume(node, "source").1;
    run(Command::new("fallocate").arg("-l340M").arg(&ballast));
    node.apply(include_str!("../manifests/snapshot-copies.yaml"));
    node.wait("why names both copies", |_| {
        let why = it.why("pod/reader");
        [
            "snapshot first has failed",
            "source cannot be copied",
            "not enough free space",
        ]
        .iter()
        .all(|words| why.contains(words))
    });
    println!("{}", it.why("pod/reader"));
    node.kubectl("delete pod/writer pvc/source");
    wait_for_event(node, "kept until it has been copied");
    fs::remove_file(ballast).unwrap();
    node.kubectl("wait --for=jsonpath={.status.phase}=Succeeded --timeout=60s pod/reader");
    node.wait("the source is deleted", |_| !source.exists());

    let handle = node.field("vsc", "{.items[0].status.snapshotHandle}");
    it.node.signal(Signal::SIGKILL);
    fs::rename(it.disk.join(handle), it.disk.join("lost+found/moved")).unwrap();
    it.node.up();
    wait_for_event(&it.node, "the snapshot's data is missing");
}

#[test]
#[ignore = "full: freezes a pod for longer than its probe allows"]
fn a_frozen_pod_survives_its_probes_and_the_agent() {
    let Some(mut it) = Fixture::start() else {
        return;
    };
    let annotate = |it: &Fixture, timeout: &str| {
        let line =
            format!("annotate --overwrite pvc source local.pintle.io/freeze-timeout={timeout}");
        it.node.kubectl(&line);
    };
    annotate(&it, "10m");
    it.stop_while_frozen("killed");
    it.node.signal(Signal::SIGKILL);
    it.until_frozen(false);
    // As if the watchdog had been killed too.
    fs::write(&it.freeze, "1").unwrap();
    it.node.up();
    it.until_ready();
    it.until_frozen(false);

    // The copy hangs on its disk, so the watchdog ends the freeze and the attempt does not count.
    annotate(&it, "7s");
    it.stop_while_frozen("stalled");
    run(Command::new("fsfreeze").arg("-f").arg(&it.disk));
    kill(it.node.pid(), Signal::SIGCONT).unwrap();
    it.until_frozen(false);
    run(Command::new("fsfreeze").arg("-u").arg(&it.disk));
    wait_for_event(&it.node, "within a freeze of 7s");
    it.until_ready();
}
