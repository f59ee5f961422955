//! `cargo xtask fuzz`: runs the coverage-guided fuzz targets of the store, the control plane and the BGP speaker.
//!
//! libFuzzer is linked in by a crate, and the instrumentation is LLVM's own, which the stable
//! compiler can be told to add; so nothing has to be installed. What is found on the way is kept
//! under `target/fuzz/corpus`, an input that breaks something under `target/fuzz/artifacts`; put
//! into `corpus/TARGET` beside its target it is tried by the unit tests for ever.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::{command, target_dir};

/// What `cargo fuzz` passes, without the sanitizers that need a nightly compiler.
const FLAGS: &str = "-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
    -Cllvm-args=-sanitizer-coverage-pc-table -Cllvm-args=-sanitizer-coverage-trace-compares \
    -Ccodegen-units=1 --cfg fuzzing";
/// Where the targets are, each place a crate of its own: the store's are built without the rest.
const CRATES: [&str; 3] = [
    "agent/bgp/fuzz",
    "control-plane/store/fuzz",
    "control-plane/fuzz",
];
/// Longest input tried.
const MAX_BYTES: u32 = 8192;

struct Target {
    /// The crate.
    dir: PathBuf,
    name: String,
}

/// Fuzzes one target, or each in turn, for so long.
pub(crate) fn run(
    workspace: &Path,
    target: Option<&str>,
    seconds: u64,
    input: Option<&Path>,
) -> Result<()> {
    let all = targets(workspace)?;
    let is_chosen = |one: &&Target| target.is_none_or(|name| one.name == name);
    let chosen: Vec<&Target> = all.iter().filter(is_chosen).collect();
    if let (Some(name), []) = (target, &chosen[..]) {
        let names: Vec<_> = all.iter().map(|one| one.name.as_str()).collect();
        bail!("no fuzz target {name}; there are {}", names.join(", "));
    }
    let root = target_dir(workspace).join("fuzz");
    let host = host()?;
    for target in &chosen {
        let mut build = Command::new("cargo");
        build.args(["build", "--release", "--target", &host]);
        build.args(["--bin", &target.name, "--manifest-path"]);
        build.arg(target.dir.join("Cargo.toml"));
        build.env("CARGO_TARGET_DIR", &root).env("RUSTFLAGS", FLAGS);
        command::run(&mut build)?;
    }
    for target in chosen {
        let program = root.join(&host).join("release").join(&target.name);
        match input {
            Some(input) => command::run(Command::new(&program).arg(input))?,
            None => fuzz(target, &root, &program, seconds)?,
        }
    }
    Ok(())
}

fn fuzz(target: &Target, root: &Path, program: &Path, seconds: u64) -> Result<()> {
    let name = &target.name;
    let found = made(root.join("corpus").join(name))?;
    let artifacts = made(root.join("artifacts").join(name))?;
    println!("fuzzing {name} for {seconds} s");
    let mut fuzz = Command::new("nice");
    fuzz.args(["-n", "19"])
        .arg(program)
        .arg(&found)
        .arg(target.dir.join("corpus").join(name))
        .arg(format!("-max_total_time={seconds}"))
        .arg(format!("-max_len={MAX_BYTES}"))
        .arg(format!("-artifact_prefix={}/", artifacts.display()))
        .args(["-timeout=10", "-rss_limit_mb=2048", "-print_final_stats=1"]);
    command::run(&mut fuzz).with_context(|| {
        format!(
            "{name} broke; the input is in {}: `cargo xtask fuzz {name} --input FILE` shows it again",
            artifacts.display()
        )
    })
}

fn made(dir: PathBuf) -> Result<PathBuf> {
    std::fs::create_dir_all(&dir).with_context(|| format!("creating {}", dir.display()))?;
    Ok(dir)
}

/// All targets, by name.
fn targets(workspace: &Path) -> Result<Vec<Target>> {
    let mut targets = Vec::new();
    for dir in CRATES.map(|dir| workspace.join(dir)) {
        let files = dir.join("targets");
        let failed = || format!("reading {}", files.display());
        for file in std::fs::read_dir(&files).with_context(failed)? {
            let path = file?.path();
            if let Some(name) = path.file_stem().and_then(|name| name.to_str()) {
                let (dir, name) = (dir.clone(), name.to_owned());
                targets.push(Target { dir, name });
            }
        }
    }
    targets.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(targets)
}

/// The triple of this machine: with a target named, build scripts and macros are not
/// instrumented.
fn host() -> Result<String> {
    let about = command::output(Command::new("rustc").arg("-vV"))?;
    let line = about.lines().find_map(|line| line.strip_prefix("host: "));
    Ok(line.context("rustc does not say its host")?.to_owned())
}
