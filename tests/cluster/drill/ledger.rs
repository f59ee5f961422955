//! Backups with the real restic while their data is damaged, a volume is too large, or restic is too old.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use nix::sys::signal::Signal;
use pintle_lab::Instance;
use serde_json::Value;

use super::{FILES, Offsite, create_files, data_dir, shell, wait_running};
use crate::harness::node::{Node, lan, run, text};
use crate::joining::says;
use crate::servers::refused;

/// The status of each backup in `pintle backup list`.
fn listed(offsite: &Offsite, server: &Node) -> Vec<String> {
    let json = run(&mut offsite.command(server, "list -o json"));
    let backups: Vec<Value> = serde_json::from_str(&json).unwrap();
    let status = |it: &Value| it["status"].as_str().unwrap().to_owned();
    backups.iter().map(status).collect()
}

/// Returns the program, which hides the real one until it is deleted.
fn start_with_old_restic(offsite: &Offsite, server: &mut Node) -> PathBuf {
    let dir = offsite.machine.dir();
    let old = dir.join("restic");
    fs::write(&old, "#!/bin/sh\necho restic 0.14.0\n").unwrap();
    fs::set_permissions(&old, fs::Permissions::from_mode(0o755)).unwrap();
    let mut daemon = server.up_command();
    let path = format!("{}:{}", dir.display(), Instance::search_path());
    daemon.env("PATH", path);
    server.start_command(daemon);
    old
}

#[test]
#[ignore = "full: runs restic several times"]
fn damage_outlives_a_restart_and_is_repaired_from_the_live_volume() {
    let Some(lan) = lan() else { return };
    let offsite = Offsite::new(&lan);
    let settings = offsite.settings("destination: DIR/backups, volumes: {}");
    let settings = settings.replace("keep: 1", "keep: 9");
    let mut server = Node::prepare_server(&lan, 1, &settings);
    server.up();
    server.import_busybox();
    create_files(&server, &server);
    run(&mut server.pintle(&["backup", "now"]));
    let flip = |pattern: &str| {
        let file = offsite.files(pattern).remove(0);
        let mut bytes = fs::read(&file).unwrap();
        bytes[99] ^= 1;
        fs::write(file, bytes).unwrap();
    };

    flip("data/*/*");
    says(
        &refused(offsite.command(&server, "verify")),
        "failed to verify 1",
    );
    assert_eq!(listed(&offsite, &server), ["failed"]);
    server.restart(Signal::SIGKILL);
    server.wait("the damage is known", |it| {
        it.status().contains("is damaged")
    });
    let why = server.pintle(&["why", "pvc/files"]).output().unwrap();
    says(&text(&why.stdout), "NotBackedUp");
    run(&mut server.pintle(&["backup", "now"]));
    run(&mut offsite.command(&server, "verify"));
    assert_eq!(listed(&offsite, &server), ["ok", "ok"]);

    // No `verify` reports these, and the volume no longer has the data of the older backups.
    flip("index/*");
    fs::remove_file(offsite.files("data/*/*").remove(0)).unwrap();
    shell(
        &data_dir(&server, &server),
        "head -c 3M /dev/urandom >random",
    );
    run(&mut server.pintle(&["backup", "now"]));
    run(&mut offsite.command(&server, "verify"));
    assert_eq!(listed(&offsite, &server), ["failed", "failed", "ok"]);
    says(&server.status(), "volume backups ok");
}

#[test]
#[ignore = "full: starts a server for a message that unit tests cover"]
fn by_default_a_claim_without_restic_fails_nothing_and_every_reader_shows_it() {
    let Some(lan) = lan() else { return };
    let offsite = Offsite::new(&lan);
    let mut server = Node::prepare_server(&lan, 1, &offsite.settings("destination: DIR/backups"));
    start_with_old_restic(&offsite, &mut server);
    server.import_busybox();
    create_files(&server, &server);
    let expected = "1 not backed up";
    says(&run(&mut server.pintle(&["backup", "now"])), expected);
    server.wait("the metric", |it| {
        it.kubectl("get --raw /metrics")
            .contains("pintle_backup_claims{state=\"unprotected\"} 1")
    });
    says(&run(&mut offsite.command(&server, "list")), expected);
    says(&server.status(), expected);
    says(
        &run(&mut offsite.command(&server, "verify -o json")),
        "state-only",
    );
    server.wait("the annotation", |it| {
        let why = run(&mut it.pintle(&["why", "pvc/files"]));
        why.contains("expected 0.17") && !why.contains("is new")
    });
}

#[test]
#[ignore = "full: runs restic several times"]
fn a_volume_that_is_not_saved_fails_alone_and_fails_its_backup() {
    let Some(lan) = lan() else { return };
    let offsite = Offsite::new(&lan);
    let dir = offsite.machine.dir();
    offsite.machine.disk().use_tmpfs(54).unwrap();
    let settings = offsite.settings("destination: DIR/data, volumes: {}");
    let mut server = Node::prepare_server(&lan, 1, &settings);
    let old = start_with_old_restic(&offsite, &mut server);
    server.import_busybox();
    create_files(&server, &server);
    let states = || {
        let out = offsite.command(&server, "verify -o json").output().unwrap();
        let report: Value = serde_json::from_slice(&out.stdout).unwrap();
        assert_eq!(out.status.success(), report["status"] == "ok", "{report:#}");
        let claims = report["claims"].as_array().unwrap().iter();
        claims
            .map(|it| it["state"].as_str().unwrap().to_owned())
            .collect::<Vec<_>>()
    };

    says(&refused(server.pintle(&["backup", "now"])), "expected 0.17");
    assert_eq!(states(), ["failed"]);
    assert_eq!(listed(&offsite, &server), ["failed"]);
    fs::remove_file(old).unwrap();

    server.apply(&FILES.replace("ame: files", "ame: media"));
    wait_running(&server, "pod/media");
    server.kubectl("exec media -- dd if=/dev/urandom of=/data/film bs=1M count=60");
    says(
        &refused(server.pintle(&["backup", "now"])),
        "the backup destination is full",
    );
    assert_eq!(states(), ["saved", "failed"]);
    assert_eq!(shell(dir, "find data -size +8M"), "");
    server.wait("the metric", |it| {
        it.kubectl("get --raw /metrics")
            .contains("pintle_backup_claims{state=\"failed\"} 1")
    });

    server.kubectl("annotate pvc media backup.pintle.io/exclude=true");
    run(&mut server.pintle(&["backup", "now"]));
    assert_eq!(states(), ["saved", "excluded"]);
}
