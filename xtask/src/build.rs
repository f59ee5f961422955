//! `cargo xtask build`: the release binary, and the programs that benchmarks run beside it.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::command::run;
use crate::preflight::{self, Needs};
use crate::{build_ebpf, target_dir};

/// The size that the release binary may not exceed.
pub(crate) const MAX_BINARY_MIB: f64 = 100.0;

/// Builds `target/release/pintle` and returns its path.
pub(crate) fn run_build(workspace: &Path) -> Result<PathBuf> {
    preflight::check(workspace, Needs::RELEASE)?;
    cargo_build(workspace, &["--release", "--bin", "pintle"])?;
    announce(target_dir(workspace).join("release/pintle"))
}

/// Builds `target/demo/pintle` as quickly as possible, and returns its path.
pub(crate) fn for_demo(workspace: &Path) -> Result<PathBuf> {
    preflight::check(workspace, Needs::DEMO)?;
    // The one default feature is jemalloc, which takes over a minute to compile.
    let options = ["--config", "xtask/demo.toml", "--no-default-features"];
    cargo_build(workspace, &[&options[..], &["--bin", "pintle"]].concat())?;
    // The tests replace target/debug/pintle, and the node of an earlier demo may be running the old copy.
    let target = target_dir(workspace);
    let [partial, binary] = ["demo/pintle.partial", "demo/pintle"].map(|name| target.join(name));
    fs::create_dir_all(target.join("demo"))
        .and_then(|()| fs::copy(target.join("debug/pintle"), &partial))
        .and_then(|_| fs::rename(&partial, &binary))
        .with_context(|| format!("failed to write {}", binary.display()))?;
    announce(binary)
}

fn announce(binary: PathBuf) -> Result<PathBuf> {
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
        &["--release", "--package", package, "--example", name],
    )?;
    Ok(target_dir(workspace).join("release/examples").join(name))
}

/// `pintle` is always selected, so that every build resolves the same features and shares its dependencies.
fn cargo_build(workspace: &Path, options: &[&str]) -> Result<()> {
    build_ebpf::refresh(workspace)?;
    run(preflight::cargo()
        .args(["build", "--package", "pintle"])
        .args(options)
        .current_dir(workspace))
}

fn mib(file: &Path) -> Result<f64> {
    let metadata = file.metadata();
    let metadata = metadata.with_context(|| format!("failed to stat {}", file.display()))?;
    Ok(metadata.len() as f64 / 1_048_576.0)
}
