//! `cargo xtask test`: everything that must hold, cheapest first. `.ci/run` calls exactly this.
//!
//! The default run needs one build, with the dev profile. `--full` adds the release build, runs the end-to-end
//! tests against that, and adds the tests marked `#[ignore = "full: …"]` and the remaining VMs.
//! `.config/nextest.toml` says which tests run side by side.

mod lint;
mod page;
mod parts;
mod report;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use cargo_metadata::Message;
use clap::ValueEnum;

use crate::static_build::{self, Arch};
use crate::{
    build, build_ebpf, chaos, dist, images, operators, released, setup, target_dir, tidy, vm,
};
use parts::Part;
use report::Report;

/// The product's crates. xtask is built apart, since it would turn on other features of their dependencies.
const PRODUCT: [&str; 3] = ["--workspace", "--exclude", "xtask"];
const XTASK: [&str; 2] = ["--package", "xtask"];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Only what needs neither root nor a VM
    #[arg(long, conflicts_with = "full")]
    quick: bool,
    /// Also soaks, kill loops, the upgrade from the last release and every VM, with the release binary
    #[arg(long)]
    full: bool,
    /// Only this part of --full
    #[arg(long, requires = "full", conflicts_with_all = ["package", "test", "filters"])]
    part: Option<Part>,
    /// Only the unit tests of this crate, such as pintle-controllers
    #[arg(long, short, value_name = "CRATE", conflicts_with = "test")]
    package: Option<String>,
    /// Only this integration test binary, such as controllers, privileged or cluster
    #[arg(long, value_name = "NAME")]
    test: Option<String>,
    /// Only tests whose name contains one of these
    filters: Vec<String>,
}

impl Options {
    /// Cargo's target selection, if only some tests are wanted.
    fn selection(&self) -> Option<Vec<&str>> {
        match (self.package.as_deref(), self.test.as_deref()) {
            (Some(package @ ("xtask" | "pintle")), _) => Some(vec!["--package", package, "--bins"]),
            // With `pintle` selected too, dependencies have the features that they were already built with.
            (Some(package), _) => Some(vec!["--package", "pintle", "--package", package, "--lib"]),
            (None, Some(test)) => Some([&PRODUCT[..], &["--test", test]].concat()),
            (None, None) => (!self.filters.is_empty()).then(|| PRODUCT.to_vec()),
        }
    }

    /// Whether `--part` leaves this part in.
    fn includes(&self, part: Part) -> bool {
        self.part.is_none_or(|only| only == part)
    }

    /// The profile in `.config/nextest.toml`.
    fn profile(&self) -> &'static str {
        match (self.quick, self.full) {
            (true, _) => "quick",
            (_, true) => "full",
            _ => "default",
        }
    }
}

/// Runs the checks and tests that `options` select.
pub(crate) fn run_tests(workspace: &Path, options: &Options) -> Result<()> {
    let selection = options.selection();
    if !options.quick && options.package.is_none() {
        step("setup", || {
            setup::run_test_setup(workspace)?;
            images::run(workspace)
        })?;
    }
    build_ebpf::check(workspace)?;
    if selection.is_none() && options.includes(Part::Default) {
        step("house rules", || tidy::run(workspace))?;
        step("rustfmt", || lint::rustfmt(workspace))?;
        step("shellcheck", || lint::shellcheck(workspace))?;
        step("licences and bans", || lint::deny(workspace))?;
        step("web page", || page::check(workspace))?;
        step("clippy and build", || {
            lint::clippy_bpf(workspace)?;
            lint::clippy_example(workspace)?;
            lint::build_with_clippy(workspace, &XTASK)?;
            lint::build_with_clippy(workspace, &PRODUCT)
        })?;
    }

    let mut pintle = target_dir(workspace).join("debug/pintle");
    let mut env = vec![("PINTLE_XTASK", target_dir(workspace).join("debug/xtask"))];
    // The other tests need the dynamic build, for libfaketime. That comes second, as both write the same file.
    let mut packaged = pintle.clone();
    if options.full {
        packaged = step("static build", || {
            static_build::build(workspace, Arch::HOST, "release")
        })?;
        build::check_size(&packaged)?;
        pintle = step("release build", || build::run_build(workspace))?;
        build::check_size(&pintle)?;
        env.push(("PINTLE_BIN", pintle.clone()));
    }
    if options.full && options.includes(Part::Package) {
        step("packages", || {
            setup::require(&[("minisign", "minisign")])?;
            let out = target_dir(workspace).join("dist-test");
            dist::package(workspace, &packaged, &out, dist::Compression::Fast)
        })?;
    }
    if options.full && options.includes(Part::Programs) {
        step("alert rules", || crate::alerts::check(workspace))?;
        step("operators", || operators::prepare(workspace))?;
        step("browser", || page::install_browser(workspace))?;
        step("restic and S3", || crate::peers::backup_tools(workspace))?;
        step("PostgreSQL image", || {
            images::build_if_missing(workspace, &images::postgres::RECIPE)
        })?;
    }
    if options.full && options.includes(Part::Upgrade) {
        for release in [released::LAST, released::FIRST] {
            let binary = step("earlier release", || released::binary(workspace, &release))?;
            env.push((release.variable, binary));
        }
    }
    if options.full && options.includes(Part::Long) {
        let logging = step("BPF programs with logging", || {
            build_ebpf::logging_object(workspace)
        })?;
        env.push(("PINTLE_BPF_LOG_OBJECT", logging));
    }

    let mut report = Report::default();
    let mut run = |targets: &[&str]| nextest(workspace, options, targets, &env, &mut report);
    let mut outcome = step("tests", || match &selection {
        Some(targets) => run(targets),
        None if !options.includes(Part::Default) => run(&PRODUCT),
        None => run(&XTASK).and_then(|()| run(&PRODUCT)),
    });
    if options.full && selection.is_none() && options.includes(Part::Chaos) {
        outcome = outcome.and(step("chaos", || chaos::run_short(workspace, &pintle)));
    }
    // As one failed test does not stop the others, it does not stop the VMs.
    let vms = || {
        if options.quick || selection.is_some() {
            return Ok(());
        }
        let (only, checks) = if options.full {
            (None, vm::Checks::All)
        } else {
            (Some(vm::Kernel::Stable), vm::Checks::Default)
        };
        if options.includes(Part::Kernels) {
            step("VM", || vm::run_vm(workspace, &pintle, only, checks))?;
        }
        let mut scripts = vm::Part::value_variants().to_vec();
        scripts.retain(|it| options.full && options.includes(Part::of(*it)));
        if !scripts.is_empty() {
            step("VM with systemd", || {
                vm::run_systemd(workspace, &packaged, &scripts)
            })?;
        }
        if options.full && options.includes(Part::Wireguard) {
            step("WireGuard VMs", || {
                vm::wireguard::test(workspace, &pintle, None)
            })?;
        }
        if options.full && options.includes(Part::Arm64) {
            step("arm64 VMs", || vm::run_arm64(workspace, None, &[]))?;
        }
        Ok(())
    };
    let outcome = outcome.and(vms().inspect_err(|error| eprintln!("{error:#}")));
    println!("\n{report}");
    outcome?;
    if std::env::var_os("CI").is_some() {
        report.check_skips()?;
    }
    Ok(())
}

/// Builds an integration test binary as [`run_tests`] does, and returns its path.
pub(crate) fn executable(workspace: &Path, name: &str) -> Result<PathBuf> {
    let messages = crate::command::output(
        Command::new("cargo")
            .args([
                "test",
                "--no-run",
                "--message-format=json-render-diagnostics",
                "--test",
                name,
            ])
            .args(PRODUCT)
            .envs([lint::CLIPPY])
            .current_dir(workspace),
    )?;
    let found = Message::parse_stream(messages.as_bytes()).find_map(|message| match message {
        Ok(Message::CompilerArtifact(it)) if it.target.name == name => it.executable,
        _ => None,
    });
    Ok(found
        .with_context(|| format!("cargo built no test {name}"))?
        .into())
}

/// Runs the tests of `targets` and adds their results to `report`.
fn nextest(
    workspace: &Path,
    options: &Options,
    targets: &[&str],
    env: &[(&str, PathBuf)],
    report: &mut Report,
) -> Result<()> {
    let all = Vec::from_iter(options.full.then(|| "--run-ignored=all".to_owned()));
    let Some(tests) = options.part.map_or(Some(all), Part::tests) else {
        return Ok(());
    };
    // nextest keeps its files in the workspace, wherever Cargo's target directory is.
    let junit = workspace.join(format!("target/nextest/{}/junit.xml", options.profile()));
    if junit.exists() {
        std::fs::remove_file(&junit).context("failed to remove the last test report")?;
    }
    let mut command = Command::new(setup::cargo_tool(workspace, &setup::NEXTEST)?);
    command
        .args(["nextest", "run", "--profile", options.profile()])
        .args(tests)
        .args(targets)
        .args(&options.filters)
        .envs(env.iter().cloned())
        .envs([lint::CLIPPY])
        .current_dir(workspace);
    let status = command.status().context("failed to start cargo-nextest")?;
    if status.success() || junit.exists() {
        report.add(&std::fs::read_to_string(&junit).context("failed to read the test report")?)?;
    }
    ensure!(status.success(), "cargo nextest failed: {status}");
    Ok(())
}

fn step<T>(name: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
    println!("\n=== {name}");
    let started = Instant::now();
    let result = work();
    println!("=== {name}: {:.0} s", started.elapsed().as_secs_f64());
    result
}
