//! The full disk of a single server is emptied with kubectl.

use std::fs;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use nix::sys::signal::Signal;

use crate::harness::node::{Node, lan, text};
use crate::members::start_with_claim;

/// Runs `work` beside a writer that takes whatever space becomes free.
fn while_filling(server: &Node, work: impl FnOnce()) {
    let disk = server.machine().disk();
    disk.fill().unwrap();
    std::thread::scope(|scope| {
        let (_running, ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            while ended.recv_timeout(Duration::from_millis(20)) == Err(RecvTimeoutError::Timeout) {
                disk.fill().unwrap();
            }
        });
        work();
    });
}

#[test]
#[ignore = "full: fills a disk and waits for several controllers"]
fn deletions_complete_on_a_full_disk_also_after_a_restart() {
    let Some(lan) = lan() else { return };
    let mut server = Node::prepare_server(&lan, 1, "");
    server.machine().disk().use_ext4(300).unwrap();
    server.up();
    for name in ["first", "second"] {
        start_with_claim(&server, name);
    }
    server.kubectl("exec second -- dd if=/dev/zero of=/d/data bs=1M count=45");
    server.kubectl("create namespace doomed");
    for name in ["foreground", "orphan"] {
        server.kubectl(&format!(
            "-n doomed create deployment {name} --image=busybox:1.36 -- true"
        ));
    }
    let large = server.path("large");
    fs::write(&large, "x".repeat(400_000)).unwrap();
    server.kubectl(&format!(
        "create configmap large --from-file={}",
        large.display()
    ));
    let volumes = |server: &Node| server.fields("pv", "{.items[*].spec.claimRef.name}");

    while_filling(&server, || {
        // Updates take as much of the reserve as they may.
        let mut round = 0;
        server.wait("updates are refused", |server| {
            round += 1;
            let out =
                server.try_kubectl(&format!("label configmap large --overwrite round={round}"));
            text(&out.stderr).contains("no space left")
        });
        server.kubectl("delete pod/first pvc/first --timeout=60s");
        server.wait("the volume is reclaimed", |it| volumes(it) == ["second"]);
    });
    server.signal(Signal::SIGKILL);
    server.machine().disk().fill().unwrap();
    server.up();
    while_filling(&server, || {
        server.kubectl_fails("create configmap new");
        for name in ["foreground", "orphan"] {
            server.kubectl(&format!(
                "-n doomed delete deployment {name} --cascade={name} --timeout=60s"
            ));
        }
        server.kubectl("delete namespace/doomed pod/second --timeout=60s");
    });
    server.kubectl("delete pvc second --timeout=60s");
    server.retry_kubectl("create configmap new");
}

#[test]
#[ignore = "full: fills a disk and waits for compaction"]
fn a_disk_that_objects_filled_is_freed_by_deleting_them() {
    let Some(lan) = lan() else { return };
    let mut server = Node::prepare_server(&lan, 1, "");
    server.machine().disk().use_ext4(150).unwrap();
    server.up();
    server.kubectl("create namespace doomed");
    let large = serde_json::json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"generateName": "large-"}, "data": {"x": "x".repeat(600_000)},
    });
    // The first refusals end once the log is purged.
    for _ in 0..4 {
        let create =
            || server.kubectl_stdin("-n doomed create --validate=false -f -", &large.to_string());
        while create().status.success() {}
        std::thread::sleep(Duration::from_secs(2));
    }
    assert!(
        server
            .kubectl_fails("create configmap new")
            .contains("no space left")
    );
    server.kubectl("delete namespace doomed --timeout=60s");
    server.wait_up_to(Duration::from_mins(2), "writes resume", |it| {
        it.try_kubectl("create configmap new").status.success()
    });
}
