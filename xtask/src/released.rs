//! The binaries of earlier releases, from which `tests/cluster/upgrade.rs` upgrades.
//!
//! Each is built once from the repository's history and cached in `target/released/COMMIT`. The
//! build uses this workspace's dev profile, Cargo configuration and build directory, so the
//! dependencies that both versions share are not compiled again. Benchmarks get a second
//! build, with the release's own release profile.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::command::{quiet, run};
use crate::{build_ebpf, target_dir};

/// A released commit.
pub(crate) struct Release {
    commit: &'static str,
    pub(crate) version: &'static str,
    /// The variable that gives the tests the binary's path.
    pub(crate) variable: &'static str,
}

/// Every release, oldest first. Their data directories, snapshots and backups must still open.
pub(crate) const ALL: [Release; 6] = [
    FIRST,
    Release {
        commit: "725e0b6e28ab4d6a28d515bdd1d2cbd24ffefd44",
        version: "0.2.0",
        variable: "PINTLE_SECOND_RELEASE_BIN",
    },
    Release {
        commit: "04eba27635e51876d94908b82fb6a8f3360d2069",
        version: "0.3.0",
        variable: "PINTLE_THIRD_RELEASE_BIN",
    },
    Release {
        commit: "a97d77478550439a6f0c42908877664bf95aa4d0",
        version: "0.4.0",
        variable: "PINTLE_FOURTH_RELEASE_BIN",
    },
    Release {
        commit: "bebcbba219539935a9ca6bafb9ff62647dfca06a",
        version: "0.5.0",
        variable: "PINTLE_FIFTH_RELEASE_BIN",
    },
    LAST,
];
/// The previous release, the only one that can share a cluster with this build.
pub(crate) const LAST: Release = Release {
    commit: "ce86b576d41579a85c13e3e85b72e07c8a3b6bd2",
    version: "0.6.0",
    variable: "PINTLE_RELEASED_BIN",
};
const FIRST: Release = Release {
    commit: "560a92d554288a568970924d7cee2994741fa558",
    version: "0.1.0",
    variable: "PINTLE_FIRST_RELEASE_BIN",
};

/// The path of a release's unoptimized binary, which is built on first use, unless the release's variable names one.
pub(crate) fn binary(workspace: &Path, release: &Release) -> Result<PathBuf> {
    match std::env::var_os(release.variable) {
        Some(named) => {
            fs::canonicalize(named).with_context(|| format!("invalid {}", release.variable))
        }
        None => build(workspace, release, false),
    }
}

/// The same, optimized as it was released.
pub(crate) fn optimized(workspace: &Path, release: &Release) -> Result<PathBuf> {
    build(workspace, release, true)
}

fn build(workspace: &Path, release: &Release, is_optimized: bool) -> Result<PathBuf> {
    let Release {
        commit, version, ..
    } = *release;
    let shared = std::path::absolute(target_dir(workspace))?;
    let cache = shared.join("released").join(commit);
    let (target, profile, built) = if is_optimized {
        (cache.join("optimized"), "release", "release/pintle")
    } else {
        (cache, "dev", "debug/pintle")
    };
    let binary = target.join("pintle");
    if binary.exists() {
        return Ok(binary);
    }
    // In a shared build directory, only the version tells the two workspaces' crates apart.
    ensure!(
        version != env!("CARGO_PKG_VERSION"),
        "invalid workspace version: expected a later one than the released {version}"
    );
    println!("released: building Pintle {version} from commit {commit:.7}");
    // Not under target/, where Cargo would take the old BPF crate for a part of this workspace.
    let sources = tempfile::tempdir()?;
    extract(workspace, release, sources.path())?;
    let manifest = sources.path().join("Cargo.toml");
    if !is_optimized {
        let current = fs::read_to_string(workspace.join("Cargo.toml"))?;
        let released = fs::read_to_string(&manifest)?;
        fs::write(&manifest, replace_profiles(&released, &current))?;
    }

    if commit == FIRST.commit {
        // Its object is not committed, and its build script embeds the one at this path.
        let object = build_ebpf::compile(workspace, sources.path(), "pintle-bpf")?;
        fs::create_dir_all(target.join("bpf"))?;
        fs::write(target.join("bpf/pintle.bpf.o"), object)?;
    }

    run(Command::new("cargo")
        .args(["build", "--locked", "--bin", "pintle", "--manifest-path"])
        .arg(manifest)
        .args(["--profile", profile])
        // Cargo reads .cargo/config.toml from here. The release's own would rebuild jemalloc.
        .current_dir(workspace)
        .env("CARGO_TARGET_DIR", &target)
        .env("CARGO_BUILD_BUILD_DIR", &shared)
        .env("CARGO_INCREMENTAL", "0")
        .env_remove("RUSTC_WORKSPACE_WRAPPER"))?;
    fs::rename(target.join(built), &binary)
        .with_context(|| format!("failed to create {}", binary.display()))?;
    Ok(binary)
}

/// Writes the release's source tree into `dir`. In a rewritten history, its tag stands for its commit.
fn extract(workspace: &Path, release: &Release, dir: &Path) -> Result<()> {
    let archive = dir.join("sources.tar");
    let export = |revision: &str| {
        let mut git = Command::new("git");
        git.args(["archive", revision, "--output"]).arg(&archive);
        quiet(git.current_dir(workspace))
    };
    let Release {
        commit,
        version,
        variable,
    } = release;
    export(commit).or_else(|_| export(&format!("refs/tags/v{version}"))).with_context(|| {
        format!("failed to read commit {commit:.8} or tag v{version}; hint: run `git fetch --unshallow --tags`, or set {variable} to that release's binary")
    })?;
    tar::Archive::new(fs::File::open(archive)?)
        .unpack(dir)
        .context("failed to unpack the released sources")
}

/// The manifest `released` with the `[profile.*]` tables of `current` in place of its own.
fn replace_profiles(released: &str, current: &str) -> String {
    let tables = |manifest: &str, profiles: bool| -> String {
        let mut in_profile = false;
        let lines = manifest.split_inclusive('\n').filter(|line| {
            if line.starts_with('[') {
                in_profile = line.starts_with("[profile.");
            }
            in_profile == profiles
        });
        lines.collect()
    };
    tables(released, false) + &tables(current, true)
}

#[cfg(test)]
mod tests {
    use super::replace_profiles;

    #[test]
    fn only_the_profiles_are_replaced() {
        let released = "[workspace]\n[profile.dev]\ndebug = 1\n[[bin]]\nname = 'old'\n";
        let current = "[profile.dev]\ndebug = 0\n[[bin]]\nname = 'new'\n[profile.dev.package]\n";
        assert_eq!(
            replace_profiles(released, current),
            "[workspace]\n[[bin]]\nname = 'old'\n[profile.dev]\ndebug = 0\n[profile.dev.package]\n"
        );
    }
}
