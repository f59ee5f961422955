//! `cargo xtask test --full --part fresh`: the README's commands on a minimal Debian 12 and 13.
//!
//! The machine has the README's prerequisites and a `git archive` of the work tree. It shares the host's kernel and devices,
//! and has its own mounts, processes, cgroups and network, so the demo's node does not meet one on the host. It borrows what
//! Cargo has downloaded and, from a host of the same release, compiled, but no tool, package or image. Its Rust and
//! Node.js are the host's.

mod proxy;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use pintle_lab::Machine;

use crate::command::{self, is_root, output, quiet};
use crate::setup::Release;
use crate::{build_ebpf, setup, target_dir};

/// The README requires gcc and make. gcc recommends libc6-dev, rustup needs the CAs, and every Debian has apt and mount.
const PREREQUISITES: &str = "apt,ca-certificates,gcc,libc6-dev,make,mount";

/// The directories of target/ that hold only Cargo's output.
const BUILD_CACHES: [&str; 4] = ["debug", "bpf-clippy", "controller", "tools-build"];

/// Runs the demo and the default tests there.
pub(super) fn run(workspace: &Path, release: Release) -> Result<()> {
    ensure!(is_root(), "must run as root to create the machine");
    setup::require(&[("ip", "iproute2"), ("git", "git")])?;
    let node = super::page::node_prefix()?;
    let target = std::path::absolute(target_dir(workspace))?;
    let lock = fs::File::create(target.join("fresh.lock"))?;
    lock.try_lock()
        .context("another run uses the fresh machine")?;
    // This also ends the processes of a run whose reaper was killed.
    let machine = Machine::new("fresh")?;
    let root = Root(target.join("fresh"));
    root.remove()?;
    setup::bootstrap::unpack(
        workspace,
        setup::bootstrap::Base::Minimal(release),
        PREREQUISITES,
        &root.0,
    )?;
    export_sources(workspace, &root.directory(workspace)?)?;
    // Another release has another C compiler and library.
    let is_hosts = Release::of_host() == Some(release);
    let caches = BUILD_CACHES
        .iter()
        .filter(|name| is_hosts && target.join(name).exists());

    // A node needs an address and a default route. The bridge has no port.
    machine.netns().ip("link add eth0 up type bridge
        address add 192.0.2.2/24 dev eth0
        route add default via 192.0.2.1")?;
    let proxy = proxy::start(machine.netns())?;
    let sysroot = output(Command::new("rustc").args(["--print", "sysroot"]))?;
    let cargo_home = build_ebpf::cargo_home().context("failed to find Cargo's home")?;
    command::run(
        machine
            .command("unshare")
            .args([
                "--mount",
                "--uts",
                "--ipc",
                "--cgroup",
                "--pid",
                "--kill-child",
            ])
            .args(["sh", "xtask/src/test/fresh/boot.sh"])
            .arg(&root.0)
            .args([sysroot.trim(), &format!("http://{proxy}")])
            .arg(node)
            .args(caches)
            .env_clear()
            .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
            .env("CARGO_HOME", cargo_home)
            .env("CARGO_TARGET_DIR", &target)
            .envs(env::var_os("CARGO_INCREMENTAL").map(|it| ("CARGO_INCREMENTAL", it)))
            .current_dir(workspace),
    )
    .with_context(|| {
        format!(
            "the fresh machine with Debian {} failed; its files stay in {}",
            release.suite(),
            root.0.display()
        )
    })?;
    root.remove()
}

/// The machine's root directory. What is mounted below it is visible only to the machine.
struct Root(PathBuf);

impl Root {
    /// Creates a directory at the path that it has on the host, which Cargo's cache depends on.
    fn directory(&self, path: &Path) -> Result<PathBuf> {
        let inside = self.0.join(path.strip_prefix("/")?);
        fs::create_dir_all(&inside)?;
        Ok(inside)
    }

    fn remove(&self) -> Result<()> {
        quiet(
            Command::new("rm")
                .args(["-rf", "--one-file-system"])
                .arg(&self.0),
        )
    }
}

/// Unpacks the archive that a commit of the whole work tree would give. Files keep the times by which Cargo knows them.
fn export_sources(workspace: &Path, into: &Path) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let git = || {
        let mut git = Command::new("git");
        git.env("GIT_INDEX_FILE", scratch.path().join("index"));
        git.current_dir(workspace);
        git
    };
    quiet(git().args(["read-tree", "HEAD"]))?;
    quiet(git().args(["add", "--all"]))?;
    let tree = output(git().arg("write-tree"))?;
    let archive = scratch.path().join("sources.tar");
    quiet(
        git()
            .args(["archive", tree.trim(), "--output"])
            .arg(&archive),
    )?;
    for entry in tar::Archive::new(fs::File::open(archive)?).entries()? {
        let mut entry = entry?;
        entry.unpack_in(into)?;
        if entry.header().entry_type().is_file() {
            let path = entry.path()?;
            let modified = workspace.join(&path).metadata()?.modified()?;
            fs::File::open(into.join(&path))?.set_modified(modified)?;
        }
    }
    Ok(())
}
