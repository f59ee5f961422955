//! The node of the Debian package, run by its systemd unit, as the node under test.
//!
//! tests/vm/systemd/pods.sh selects it with `PINTLE_TEST_INSTALLED=1`. Each test overwrites the
//! configuration, bootstraps a cluster and deletes it, so this is only for a disposable machine.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use nix::unistd::Pid;
use pintle_lab::cgroup;

use super::{run, traces_of};

const UNIT: &str = "pintle.service";
const DATA_DIR: &str = "/var/lib/pintle";
const RUN_DIR: &str = "/run/pintle";

pub fn is_requested() -> bool {
    std::env::var_os("PINTLE_TEST_INSTALLED").is_some_and(|value| value == "1")
}

/// A directory for the test, in which the node's usual names link to the default paths.
pub fn prepare() -> tempfile::TempDir {
    assert!(
        !fs::exists(DATA_DIR).unwrap(),
        "{DATA_DIR} exists: refusing to test on a machine that has a cluster"
    );
    let dir = tempfile::tempdir().unwrap();
    for (name, target) in [
        ("data", DATA_DIR),
        ("run", RUN_DIR),
        ("kubeconfig", "/etc/pintle/admin.kubeconfig"),
    ] {
        symlink(target, dir.path().join(name)).unwrap();
    }
    dir
}

/// Returns when the node has notified systemd that it is ready.
pub fn start(name: &str, config: &str) {
    let config = format!("nodeName: {name}\n{config}\n");
    fs::write("/etc/pintle/config.yaml", config).unwrap();
    systemctl(&["start"]);
}

/// Also cancels the automatic restart after a crash.
pub fn stop() {
    systemctl(&["stop"]);
}

/// A failure fails the test, whose output then shows the cause.
pub fn reset() {
    let status = pintle(&["reset", "--yes"]).status();
    let is_reset = status.is_ok_and(|it| it.success());
    assert!(is_reset || std::thread::panicking(), "pintle reset failed");
}

pub fn pid() -> Pid {
    let pid = systemctl(&["show", "--value", "--property=MainPID"]);
    let pid = pid.trim().parse().unwrap();
    assert_ne!(pid, 0, "{UNIT} is not running");
    Pid::from_raw(pid)
}

pub fn pintle(args: &[&str]) -> Command {
    let mut command = Command::new("/usr/bin/pintle");
    command.args(args);
    command
}

pub fn log() -> String {
    run(Command::new("journalctl").args(["--output=cat", "--unit", UNIT]))
}

/// The node's cgroups, mounts and shims.
pub fn traces() -> Vec<String> {
    let all = cgroup::walk(&cgroup::root().unwrap()).into_iter();
    all.map(|path| format!("cgroup {}", path.display()))
        .filter(|line| line.contains("/pintle-"))
        .chain(traces_of(Path::new(DATA_DIR)))
        .chain(traces_of(Path::new(RUN_DIR)))
        .collect()
}

fn systemctl(args: &[&str]) -> String {
    run(Command::new("systemctl").args(args).arg(UNIT))
}
