//! An interrupted xtask leaves no machine or process of its own, and touches no other.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::Path;
use std::process::Command;

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use pintle_lab::{Machine, Wait, cgroup, ledger, tools};

use crate::harness::node::can_run_nodes;

/// A node that never becomes ready. Like QEMU, its child is on none of the task's machines. That child also has
/// its own session, and ends only by SIGKILL.
const NODE: &str = r#"#!/bin/sh
trap '' INT TERM HUP
setsid sleep 300 &
echo $! >"$OTHER_CGROUP/cgroup.procs"
echo "/proc/$$ /proc/$! $CGROUPS$(sed -n 's/^0:://p' /proc/$$/cgroup | xargs dirname)" >"$0.new"
mv "$0.new" "$0.traces"
exec sleep 300
"#;

/// Sends a signal to a benchmark that waits for its first node.
fn interrupt(node: &Path, bystander: &Machine, signal: Signal, is_for_group: bool) {
    // No other test finds the machines in this directory, so only xtask can remove them.
    let temporary = tempfile::tempdir().unwrap();
    let mut xtask = Command::new("env")
        .arg("--default-signal")
        .arg(tools::target_dir().join("debug/xtask"))
        .args(["bench", "failover", "--parts", "evictions", "--pintle"])
        .arg(node)
        .env_remove(ledger::VARIABLE)
        .env("TMPDIR", temporary.path())
        .env("CGROUPS", cgroup::root().unwrap())
        .env("OTHER_CGROUP", bystander.cgroup().join("host"))
        .process_group(0)
        .spawn()
        .unwrap();
    let read = || Ok(fs::read_to_string(node.with_extension("traces"))?);
    let traces = Wait::default().retry("the node", read).unwrap();
    let left = || {
        let traces = traces.split_whitespace();
        let files = fs::read_dir(temporary.path()).unwrap();
        let running = traces.filter(|path| Path::new(path).exists());
        (running.count(), files.count())
    };
    // Four machines and the ledger.
    assert_eq!(left(), (3, 5), "{traces}");

    let pid = Pid::from_raw(xtask.id().cast_signed());
    if is_for_group {
        killpg(pid, signal).unwrap();
    } else {
        kill(pid, signal).unwrap();
    }
    let status = xtask.wait().unwrap();
    let cause = status.signal().or(status.code().map(|code| code - 128));
    assert_eq!(cause, Some(signal as i32));
    // Otherwise xtask ends only after the removal.
    if signal == Signal::SIGKILL {
        let removal = Wait::default().until("the removal", || left() == (0, 0));
        removal.unwrap();
    }
    assert_eq!(left(), (0, 0), "{signal}: {traces}");
}

#[test]
fn xtask_removes_its_own_machines_and_processes_after_any_signal() {
    let Some(()) = can_run_nodes() else { return };
    if !pintle_needs::installed("xtask", "debug/xtask") {
        return;
    }
    let bystander = &Machine::new("bystander").unwrap();
    let mut process = bystander.command("sleep").arg("300").spawn().unwrap();
    let cases = [
        (Signal::SIGINT, true),
        (Signal::SIGTERM, false),
        (Signal::SIGHUP, false),
        (Signal::SIGKILL, false),
        (Signal::SIGKILL, true),
    ];
    // Before any thread forks, because a file that is open for writing cannot be executed.
    let cases = cases.map(|(signal, is_for_group)| {
        let node = bystander.dir().join(format!("{signal}-{is_for_group}"));
        fs::write(&node, NODE).unwrap();
        fs::set_permissions(&node, fs::Permissions::from_mode(0o755)).unwrap();
        (node, signal, is_for_group)
    });
    std::thread::scope(|scope| {
        for (node, signal, is_for_group) in cases {
            scope.spawn(move || interrupt(&node, bystander, signal, is_for_group));
        }
    });
    assert!(bystander.exists() && process.try_wait().unwrap().is_none());
    process.kill().unwrap();
    process.wait().unwrap();
}
