//! What a test needs of the machine. A test starts with a check, and returns if that is false.
//!
//! Rust's test harness cannot skip a test at run time, so a failed check prints `skipped: REASON`. `cargo xtask test`
//! counts these lines, and in CI fails on them.
#![expect(clippy::missing_panics_doc, reason = "a panic fails the test")]

use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, io, thread};

/// The programs that tests take from the `PATH`, and their Debian packages.
pub const PROGRAMS: [(&str, &str); 14] = [
    ("ip", "iproute2"),
    ("tc", "iproute2"),
    ("bpftool", "bpftool"),
    ("ethtool", "ethtool"),
    ("busybox", "busybox-static"),
    ("etcdctl", "etcd-client"),
    ("iptables", "iptables"),
    ("nft", "nftables"),
    ("mkfs.ext4", "e2fsprogs"),
    ("faketime", "faketime"),
    ("losetup", "mount"),
    ("openssl", "openssl"),
    ("perl", "perl-base"),
    ("script", "bsdutils"),
];

const PREFIX: &str = "skipped: ";

/// Reports that the machine cannot run the calling test.
pub fn skip(reason: &str) {
    let name = shared_test().map(|name| format!(" [{name}]"));
    // libtest hides what a passing test prints with `eprintln!`, but not this.
    let line = format!("{PREFIX}{reason}{}\n", name.unwrap_or_default());
    drop(io::stderr().write_all(line.as_bytes()));
}

fn check(holds: bool, reason: &str) -> bool {
    if !holds {
        skip(reason);
    }
    holds
}

/// Root, and a [process of its own](own_process): such tests move theirs into namespaces and cgroups.
pub fn root() -> bool {
    let is_root = nix::unistd::geteuid().is_root();
    check(is_root, "needs root; run `cargo xtask test`") && own_process()
}

/// These of [`PROGRAMS`].
pub fn programs(names: &[&str]) -> bool {
    let missing = names.iter().filter_map(|name| {
        let known = PROGRAMS.iter().find(|(program, _)| program == name);
        let (_, package) = known.expect("the program is listed in PROGRAMS");
        find(name)
            .is_none()
            .then(|| format!("{name} (Debian: {package})"))
    });
    let missing = missing.collect::<Vec<_>>().join(", ");
    check(missing.is_empty(), &format!("needs {missing}"))
}

/// A file that xtask installs, given by an absolute path or relative to the [target directory](target_dir).
pub fn installed(what: &str, path: impl AsRef<Path>) -> bool {
    let reason = format!("needs {what}; run `cargo xtask setup`");
    check(target_dir().join(path).exists(), &reason)
}

/// A process in which no other test runs, as under nextest.
///
/// Under `cargo test`, this runs the calling test in a child process, and returns false if it has passed there.
pub fn own_process() -> bool {
    let Some(name) = shared_test() else {
        return true;
    };
    let child = Command::new(env::current_exe().expect("/proc is mounted"))
        .args(["--exact", &name, "--include-ignored", "--nocapture"])
        .output()
        .expect("the test binary starts");
    let [stdout, stderr] = [&child.stdout, &child.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(
        child.status.success() && stdout.contains("test result: ok. 1 passed"),
        "the test failed in its own process ({}):\n{stdout}\n{stderr}",
        child.status
    );
    let reasons = stderr.lines().filter_map(|line| line.strip_prefix(PREFIX));
    reasons.for_each(skip);
    false
}

/// A directory on a file system of 24 MiB, which also holds the temporary files.
///
/// This runs the test of this full name in a child process with a mount namespace of its own, and returns `None` once
/// it has passed there.
pub fn small_disk(test: &str) -> Option<PathBuf> {
    const VARIABLE: &str = "PINTLE_TEST_SMALL_DISK";
    const MOUNT: &str = r#"mount -t tmpfs -o size=24m none "$TMPDIR" && exec "$@""#;
    if let Some(directory) = env::var_os(VARIABLE) {
        return Some(directory.into());
    }
    let directory = tempfile::tempdir().expect("a temporary directory");
    let child = Command::new("unshare")
        .args([
            "--mount",
            "--propagation",
            "private",
            "sh",
            "-c",
            MOUNT,
            "sh",
        ])
        .arg(env::current_exe().expect("/proc is mounted"))
        .args(["--exact", test, "--nocapture"])
        .envs([VARIABLE, "TMPDIR"].map(|name| (name, directory.path())))
        .output();
    let Ok(child) = child else {
        skip("needs unshare (Debian: util-linux)");
        return None;
    };
    let [stdout, stderr] = [&child.stdout, &child.stderr].map(|text| String::from_utf8_lossy(text));
    if check(
        !stderr.contains("unshare: unshare failed"),
        "needs root for a mount namespace",
    ) {
        assert!(stdout.contains("1 passed"), "{stdout}\n{stderr}");
    }
    None
}

/// The name of the calling test, if other tests may run in this process. libtest names each test's thread.
fn shared_test() -> Option<String> {
    let is_alone = env::args_os().any(|argument| argument == "--exact");
    let name = thread::current().name()?.to_owned();
    (!is_alone && name != "main").then_some(name)
}

/// Where a program is on the `PATH`.
pub fn find(program: &str) -> Option<PathBuf> {
    let is_executable = |file: &PathBuf| {
        file.metadata()
            .is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0)
    };
    env::split_paths(&env::var_os("PATH")?)
        .map(|dir| dir.join(program))
        .find(is_executable)
}

/// Cargo's target directory.
pub fn target_dir() -> PathBuf {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR").trim_end_matches("tests/needs"));
    workspace.join(env::var_os("CARGO_TARGET_DIR").unwrap_or("target".into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tells the test how to behave when it is run as a subject.
    const ROLE: &str = "PINTLE_NEEDS_ROLE";

    /// Runs this binary as `cargo test` does, and returns whether it passed and what it showed.
    fn cargo_test(role: &str) -> (bool, String) {
        let mut binary = Command::new(env::current_exe().unwrap());
        binary.arg("is_reported").env(ROLE, role).env("PATH", "");
        let output = binary.output().unwrap();
        let shown = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        (output.status.success(), shown)
    }

    #[test]
    fn a_skip_or_a_failure_is_reported() {
        match env::var(ROLE).as_deref() {
            Ok("skip") => return assert!(!programs(&["nft", "ip"])),
            Ok("skip in a child") => return assert!(!(own_process() && programs(&["nft", "ip"]))),
            Ok(_) => return assert!(!own_process(), "the child's message"),
            Err(_) => {}
        }
        for role in ["skip", "skip in a child"] {
            let (has_passed, shown) = cargo_test(role);
            let line = "skipped: needs nft (Debian: nftables), ip (Debian: iproute2) \
                [tests::a_skip_or_a_failure_is_reported]\n";
            assert!(has_passed && shown.contains(line), "{shown}");
        }
        let (has_passed, shown) = cargo_test("fail in a child");
        assert!(
            !has_passed && shown.contains("the child's message"),
            "{shown}"
        );
    }
}
