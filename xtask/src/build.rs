//! `cargo xtask build`: the release binary, and the programs that benchmarks run beside it.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::command::run;
use crate::{build_ebpf, target_dir};

/// The size that the release binary may not exceed.
pub(crate) const MAX_BINARY_MIB: f64 = 100.0;

/// Builds `target/release/pintle` and returns its path.
pub(crate) fn run_build(workspace: &Path) -> Result<PathBuf> {
    with_profile(workspace, "release")
}

/// Builds `target/PROFILE/pintle` and returns its path.
pub(crate) fn with_profile(workspace: &Path, profile: &str) -> Result<PathBuf> {
    cargo_build(workspace, profile, &["--bin", "pintle"])?;
    let binary = target_dir(workspace).join(profile).join("pintle");
    println!("build: {} ({:.1} MiB)", binary.display(), mib(&binary)?);
    Ok(binary)
}

/// Fails if a release binary is larger than [`MAX_BINARY_MIB`].
pub(crate) fn check_size(binary: &Path) -> Result<()> {
    let size = mib(binary)?;
    ensure!(
        size <= MAX_BINARY_MIB,
        "the binary has {size:.1} MiB; the limit is {MAX_BINARY_MIB} MiB"
    );
    Ok(())
}

/// Builds an example of `package` with the release profile and returns its path.
pub(crate) fn example(workspace: &Path, package: &str, name: &str) -> Result<PathBuf> {
    cargo_build(
        workspace,
        "release",
        &["--package", package, "--example", name],
    )?;
    Ok(target_dir(workspace).join("release/examples").join(name))
}

/// `pintle` is always selected, so that every build resolves the same features and shares its dependencies.
fn cargo_build(workspace: &Path, profile: &str, targets: &[&str]) -> Result<()> {
    build_ebpf::refresh(workspace)?;
    run(Command::new("cargo")
        .args(["build", "--profile", profile, "--package", "pintle"])
        .args(targets)
        .current_dir(workspace))
}

fn mib(file: &Path) -> Result<f64> {
    let metadata = file.metadata();
    let metadata = metadata.with_context(|| format!("failed to stat {}", file.display()))?;
    Ok(metadata.len() as f64 / 1_048_576.0)
}
