//! `pintle backup` and the schedule, on real servers.

use std::fs;
use std::process::Command;

use nix::sys::signal::Signal;

use crate::harness::node::{Node, lan, pintle_binary, run};
use crate::joining::says;
use crate::servers::refused;

fn metric(server: &Node, name: &str) -> u64 {
    let (page, start) = (
        server.kubectl("get --raw /metrics"),
        format!("pintle_backup_{name} "),
    );
    page.lines()
        .find_map(|it| it.strip_prefix(&start))
        .unwrap()
        .parse()
        .unwrap()
}

/// The path that `backup now` prints names the backup, and leads from `pintle snapshot` to the right command.
fn back_up_and_use_the_path(server: &Node) -> String {
    let saved = run(&mut server.pintle(&["backup", "now"]));
    let mut words = saved.split([' ', ',']);
    let path = words.find(|it| it.starts_with('/')).unwrap();
    run(&mut server.pintle(&["backup", "verify", path]));
    for (verb, advice) in [("status", "backup verify"), ("restore", "backup restore")] {
        says(&refused(server.pintle(&["snapshot", verb, path])), advice);
    }
    path.to_owned()
}

#[test]
fn a_scheduled_backup_restores_a_lost_server_only_with_its_key() {
    let Some(lan) = lan() else { return };
    let outside = tempfile::tempdir().unwrap();
    let [root, key, file] = ["root", "key", "config"].map(|it| outside.path().join(it));
    let keygen = || {
        let mut command = Command::new(pintle_binary());
        command.args(["backup", "keygen"]).arg(&key);
        command
    };
    let stored_key = run(&mut keygen());
    says(&refused(keygen()), "File exists");
    let config = format!(
        "backup: {{destination: {}, keyFile: {}, interval: 1s}}",
        root.display(),
        key.display()
    );
    fs::write(&file, &config).unwrap();
    let mut server = Node::prepare_server(&lan, 1, &config);
    server.up();
    server.kubectl("create secret generic kept --from-literal=a=b");
    server.wait("the failure is reported", |it| metric(it, "failed") == 1);
    says(&refused(server.pintle(&["backup", "now"])), "No such file");
    fs::create_dir(&root).unwrap();
    server.wait("a retry succeeds", |it| {
        metric(it, "last_success_timestamp_seconds") > 0
    });
    server.wait("the next backup", |it| {
        run(&mut it.pintle(&["backup", "list"])).contains("000002-")
    });
    says(&server.status(), "backups ok last verified");
    // A snapshot uses the same key.
    let snapshot = outside.path().join("snapshot");
    let saved = run(server.pintle(&["snapshot", "save"]).arg(&snapshot));
    says(&saved, &format!("of {}", key.display()));
    assert!(fs::read(&snapshot).unwrap().starts_with(b"age-"));
    run(server.pintle(&["snapshot", "status"]).arg(&snapshot));
    server.signal(Signal::SIGKILL);
    run(&mut server.pintle(&["reset", "--yes"]));

    fs::remove_file(&key).unwrap();
    run(&mut keygen());
    let backup = |verb| server.pintle(&["backup", verb, "--config", file.to_str().unwrap()]);
    says(&refused(backup("restore")), "keyFile lacks its key");
    assert!(!server.path("data/control-plane").exists());
    fs::write(&key, stored_key).unwrap();
    says(&run(&mut backup("verify")), "REVISION KEYS");
    says(&refused(server.pintle(&["backup", "restore"])), "--config");
    fs::create_dir_all(server.path("data/volumes/newer/data")).unwrap();
    let restored = backup("restore").output().unwrap();
    assert!(restored.status.success(), "{restored:?}");
    says(
        &String::from_utf8_lossy(&restored.stdout),
        "pintle ca rotate",
    );
    for line in ["strands volume newer", "not checked: the pods"] {
        says(&String::from_utf8_lossy(&restored.stderr), line);
    }
    let before = run(&mut backup("list")).lines().count();
    server.configure(&config.replace("interval: 1s", "keep: 1"));
    server.up();
    assert_eq!(server.field("secret/kept", "{.data.a}"), "Yg==");
    server.wait("the first backup", |it| metric(it, "size_bytes") > 0);
    let lines = || run(&mut server.pintle(&["backup", "list"])).lines().count();
    assert_eq!(lines(), before + 1);

    // The manual backup displaces neither the scheduled one nor the original's, and only the next one displaces it.
    let first = back_up_and_use_the_path(&server);
    let name = first.rsplit('/').next().unwrap().split('.').next().unwrap();
    says(
        &run(&mut server.pintle(&["backup", "now"])),
        &format!("pruned {name}"),
    );
    assert_eq!(lines(), before + 2);
    server.wait_status("backup delete --series original --force");
    run(&mut server.pintle(&["backup", "verify"]));
    says(
        &refused(server.pintle(&["backup", "restore"])),
        "several series",
    );
    let delete = |series: &str| server.pintle(&["backup", "delete", "--series", series]);
    says(
        &refused(delete(name.rsplit('-').next().unwrap())),
        "the cluster on this machine writes it",
    );
    let mut unforced = delete("original");
    unforced.arg("--yes");
    says(&refused(unforced), "may still be running");
    let force = ["backup", "delete", "--series", "original", "--force"];
    says(&refused(server.pintle(&force)), "confirm with --yes");
    run(server.pintle(&force).arg("--yes"));
    assert_eq!(lines(), 3);
    server.wait("one series", |it| !it.status().contains("other series"));
    says(&server.status(), "backups ok last verified");
}

#[test]
fn a_server_whose_backups_are_gone_says_so_and_verifies_none_of_another_series() {
    let Some(lan) = lan() else { return };
    let outside = tempfile::tempdir().unwrap();
    let [root, key] = ["root", "key"].map(|it| outside.path().join(it));
    fs::create_dir(&root).unwrap();
    run(Command::new(pintle_binary())
        .args(["backup", "keygen"])
        .arg(&key));
    let config = format!(
        "backup: {{destination: {}, keyFile: {}, interval: 0s}}",
        root.display(),
        key.display()
    );
    let mut server = Node::prepare_server(&lan, 1, &config);
    server.up();
    let own = back_up_and_use_the_path(&server);
    let other = own.replace(".pintle.zst", "-0000000a.pintle.zst");
    fs::rename(&own, &other).unwrap();
    server.wait_status("that backup is gone from the destination");
    says(&server.status(), "backups degraded");
    says(
        &refused(server.pintle(&["backup", "verify"])),
        "has no backup",
    );
    run(&mut server.pintle(&["backup", "verify", &other]));
    let mismatch = ["backup", "verify", "--series", "original", &other];
    says(
        &refused(server.pintle(&mismatch)),
        "is of the series 0000000a",
    );

    run(&mut server.pintle(&["backup", "now"]));
    says(&server.status(), "backups ok last verified");
    run(&mut server.pintle(&["backup", "delete", "--series", "0000000a", "--yes"]));
}

#[test]
fn local_snapshots_need_no_setting_and_leave_the_disk_its_reserve() {
    let Some(lan) = lan() else { return };
    let mut server = Node::prepare_server(&lan, 1, "");
    server.machine().disk().use_tmpfs(400).unwrap();
    server.up();
    says(&back_up_and_use_the_path(&server), "data/backups/");
    let stats = rustix::fs::statvfs(server.path("data")).unwrap();
    let ballast = fs::File::create(server.path("data/ballast")).unwrap();
    let bytes = stats.f_bavail * stats.f_frsize - (55 << 20);
    rustix::fs::fallocate(ballast, rustix::fs::FallocateFlags::empty(), 0, bytes).unwrap();
    says(
        &refused(server.pintle(&["backup", "now"])),
        "less than 60 MiB",
    );
    says(
        &run(&mut server.pintle(&["backup", "verify"])),
        "REVISION KEYS",
    );
}
