//! What a task checks before its build, so that it does not fail a quarter of an hour later.
//!
//! A task calls [`become_root`] if it needs root, then [`check`], and compiles with [`cargo`].

mod kernel;
mod memory;
pub(crate) mod root;

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::target_dir;
use memory::Memory;
pub(crate) use root::become_root;

const GIB: f64 = (1_u64 << 30) as f64;

/// What a task needs of the machine.
#[derive(Clone, Copy)]
pub(crate) struct Needs {
    /// The directory in `target/` that Cargo fills.
    pub(crate) profile: &'static str,
    /// What the task writes to `target/`, with its tools.
    pub(crate) disk_gib: f64,
    /// What incremental compilation adds to that.
    pub(crate) incremental_gib: f64,
    /// Whether the task starts nodes on this kernel.
    pub(crate) runs_nodes: bool,
}

impl Needs {
    /// The release build.
    pub(crate) const RELEASE: Self = Self {
        profile: "release",
        disk_gib: 2.0,
        incremental_gib: 0.0,
        runs_nodes: false,
    };
    /// The demo's build. The demo checks the kernel even if it builds nothing.
    pub(crate) const DEMO: Self = Self {
        profile: "debug",
        disk_gib: 2.0,
        incremental_gib: 0.0,
        runs_nodes: false,
    };
    /// `cargo xtask test`.
    pub(crate) const TESTS: Self = Self {
        profile: "debug",
        disk_gib: 8.5,
        incremental_gib: 7.5,
        runs_nodes: true,
    };
}

/// Fails if the kernel, the disk or the memory cannot meet `needs`.
pub(crate) fn check(workspace: &Path, needs: Needs) -> Result<()> {
    if needs.runs_nodes {
        check_kernel()?;
    }
    let target = target_dir(workspace);
    let missing = missing_gib(&target, needs, space_gib(&target)?.0);
    ensure!(
        missing <= 0.0,
        "the build needs {missing:.1} GiB more disk space in {}; hint: free some, or set CARGO_TARGET_DIR",
        target.display()
    );
    let memory = Memory::read()?;
    // After an earlier build, this one may have nothing to compile.
    if let Err(error) = memory.check() {
        let is_built = target.join(needs.profile).join("pintle").exists();
        if !is_built {
            return Err(error);
        }
        println!("preflight: {error}");
    }
    if let Some(jobs) = memory.job_limit() {
        let available = memory.available_gib;
        println!(
            "preflight: {available:.1} GiB of memory are available, so Cargo gets --jobs {jobs}"
        );
    }
    Ok(())
}

/// Fails if a node is known not to start on this kernel.
pub(crate) fn check_kernel() -> Result<()> {
    kernel::check()
}

/// Cargo with no more jobs than fit into memory. After [`become_root`] it runs as the user again.
pub(crate) fn cargo() -> Command {
    let mut cargo = Command::new("cargo");
    if let Some(jobs) = Memory::read().ok().and_then(|memory| memory.job_limit()) {
        cargo.env("CARGO_BUILD_JOBS", jobs.to_string());
    }
    root::release_build_directories();
    root::as_user(&mut cargo);
    cargo
}

/// The free and the total space of the file system on which `dir` is or would be.
pub(crate) fn space_gib(dir: &Path) -> Result<(f64, f64)> {
    let existing = dir.ancestors().find(|dir| dir.exists());
    let stat = nix::sys::statvfs::statvfs(existing.unwrap_or(Path::new(".")))
        .with_context(|| format!("failed to read the free space of {}", dir.display()))?;
    let gib = |blocks| blocks as f64 * stat.fragment_size() as f64 / GIB;
    Ok((gib(stat.blocks_available()), gib(stat.blocks())))
}

/// An earlier build counts, because Cargo reuses or replaces its files.
fn missing_gib(target: &Path, needs: Needs, free_gib: f64) -> f64 {
    let mut missing = needs.disk_gib - free_gib;
    if std::env::var_os("CARGO_INCREMENTAL").is_none_or(|value| value != "0") {
        missing += needs.incremental_gib;
    }
    if missing <= 0.0 {
        return missing;
    }
    missing - bytes_below(&target.join(needs.profile)) / GIB
}

fn bytes_below(dir: &Path) -> f64 {
    let entries = dir.read_dir().into_iter().flatten().flatten();
    entries
        .map(|entry| match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => bytes_below(&entry.path()),
            Ok(metadata) => metadata.len() as f64 / metadata.nlink() as f64,
            Err(_) => 0.0,
        })
        .sum()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn an_earlier_build_counts_once_towards_the_disk_space() {
        let target = tempfile::tempdir().unwrap();
        let missing = |free| format!("{:.2}", missing_gib(target.path(), Needs::RELEASE, free));
        let expected = |gib: f64| format!("{:.2}", Needs::RELEASE.disk_gib - gib);
        assert_eq!(missing(0.5), expected(0.5));

        let deps = target.path().join("release/deps");
        fs::create_dir_all(&deps).unwrap();
        let sparse = fs::File::create(deps.join("pintle-1")).unwrap();
        sparse.set_len(1 << 30).unwrap();
        fs::hard_link(deps.join("pintle-1"), deps.with_file_name("pintle")).unwrap();
        assert_eq!(missing(0.5), expected(1.5));
    }
}
