//! `cargo xtask test`: everything that must hold, cheapest first. `.ci/run` calls exactly this.
//!
//! The default run needs one build, with the dev profile. `--full` adds the release build, runs the end-to-end
//! tests against that, and adds the tests marked `#[ignore = "full: …"]` and the remaining VMs.
//! `.config/nextest.toml` says which tests run side by side.

mod fresh;
mod gaps;
mod lint;
mod manual;
mod page;
mod parts;
mod report;
mod steps;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, anyhow, ensure};
use cargo_metadata::Message;
use clap::ValueEnum;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};

use crate::bench::churn;
use crate::command::{find, is_root};
use crate::preflight::{self, Needs};
use crate::setup::Release;
use crate::static_build::{self, Arch};
use crate::{
    budget, build, build_ebpf, chaos, dist, images, operators, released, setup, target_dir, tidy,
    vm,
};
pub(crate) use lint::deny;
use parts::Part;
use report::Report;
use steps::step;

/// The product's crates. xtask is built apart, since it would turn on other features of their dependencies.
const PRODUCT: [&str; 3] = ["--workspace", "--exclude", "xtask"];
/// Without `--tests`, Cargo would also compile and link the examples, which no test runs.
const PRODUCT_TESTS: [&str; 4] = ["--workspace", "--exclude", "xtask", "--tests"];
const XTASK: [&str; 2] = ["--package", "xtask"];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Only what needs neither root nor a VM
    #[arg(long, conflicts_with = "full")]
    quick: bool,
    /// Also soaks, kill loops, upgrades from every release and every VM, with the release binary
    #[arg(long)]
    full: bool,
    /// Only this part of --full
    #[arg(long, requires = "full", conflicts_with_all = ["package", "test", "filters"])]
    part: Option<Part>,
    /// Only this release of Debian in the part fresh
    #[arg(long, requires = "part", value_name = "RELEASE")]
    debian: Option<Release>,
    /// Only this page in the part manual, such as add-worker or README; may be repeated
    #[arg(long = "page", requires = "part", value_name = "NAME")]
    pages: Vec<String>,
    /// A binary built before for the part manual, instead of a fresh release build
    #[arg(long, requires = "part", value_name = "FILE")]
    pintle: Option<PathBuf>,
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
            (None, None) => (!self.filters.is_empty()).then(|| PRODUCT_TESTS.to_vec()),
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
    ensure!(
        options.debian.is_none() || options.part == Some(Part::Fresh),
        "--debian needs --part fresh"
    );
    if options.part == Some(Part::Manual) {
        preflight::become_root("starting nodes")?;
        crate::interrupt::guard()?;
        preflight::check_kernel()?;
        let pintle = crate::binary(workspace, options.pintle.clone())?;
        return step("task pages", || {
            manual::run(workspace, &pintle, &options.pages)
        });
    }
    ensure!(
        options.pages.is_empty() && options.pintle.is_none(),
        "--page and --pintle need --part manual"
    );
    check_machine(workspace, options)?;
    if options.part == Some(Part::Fresh) {
        return fresh_machines(workspace, options);
    }
    steps::record_age("compile xtask");
    let mut report = Report::default();
    let outcome = run_steps(workspace, options, &mut report);
    steps::record_age("total");
    println!("\n{}\n{}\n{report}", report.slowest(), steps::summary());
    print!("{}", gaps::summary());
    outcome?;
    if gaps::is_ci() {
        report.check_skips()?;
    }
    Ok(())
}

/// Gets root if the tests need it, and checks what would otherwise fail during or after the build.
fn check_machine(workspace: &Path, options: &Options) -> Result<()> {
    const HINT: &str = "failed to prepare the end-to-end tests, which --quick leaves out";
    let runs_nodes = !options.quick && options.package.is_none();
    if runs_nodes && (options.full || find("sudo").is_some()) {
        preflight::become_root("starting nodes").context(HINT)?;
    }
    crate::interrupt::guard()?;
    if runs_nodes && is_root() {
        preflight::check_kernel().context(HINT)?;
    } else if runs_nodes {
        let error = anyhow!("failed to find sudo; hint: install it, or run this as root");
        gaps::advisory::<()>("the tests that need root", Err(error))?;
    }
    if options.package.is_none() {
        let needs = Needs {
            runs_nodes: false,
            ..Needs::TESTS
        };
        preflight::check(workspace, needs)?;
    }
    setup::require(&setup::BUILD_NEEDS)
}

/// Runs the part fresh on each selected release. A failure ends it, so that its machine stays.
fn fresh_machines(workspace: &Path, options: &Options) -> Result<()> {
    let only = options.debian.as_ref().map(std::slice::from_ref);
    for &release in only.unwrap_or(Release::value_variants()) {
        let name = match release {
            Release::Bookworm => "fresh Debian 12",
            Release::Trixie => "fresh Debian 13",
        };
        step(name, || fresh::run(workspace, release))?;
    }
    Ok(())
}

/// Installs what the tests need. Those that miss something skip.
fn install(workspace: &Path, options: &Options) -> Result<()> {
    if options.quick {
        return gaps::installed("kubectl", crate::peers::kubectl(workspace)).map(drop);
    }
    for (what, install) in setup::FOR_TESTS {
        gaps::installed(what, install(workspace))?;
    }
    Ok(())
}

/// Runs a step whose failure ends only a run in CI: a newer toolchain has other lints and another style.
fn advisory_step(name: &'static str, work: impl FnOnce() -> Result<()>) -> Result<()> {
    gaps::advisory(name, step(name, work)).map(drop)
}

/// The `TMPDIR` of the tests, if /tmp is in memory, as on Debian 13. The disks of their machines are stored there.
fn temporary_directory() -> Option<(&'static str, &'static str)> {
    let is_in_memory = |dir: &str| statfs(dir).map(|stat| stat.filesystem_type() == TMPFS_MAGIC);
    let is_better = is_in_memory("/tmp") == Ok(true) && is_in_memory("/var/tmp") == Ok(false);
    (is_better && std::env::var_os("TMPDIR").is_none()).then_some(("TMPDIR", "/var/tmp"))
}

/// Lints and builds everything. The steps that mostly wait for downloads run beside the compiler.
fn lint_and_build(workspace: &Path, options: &Options) -> Result<()> {
    step("house rules", || tidy::run(workspace))?;
    advisory_step("rustfmt", || lint::rustfmt(workspace))?;
    let has_clippy = gaps::advisory("clippy", lint::find_clippy())?.is_some();
    let clippy = |name, lint: fn(&Path) -> Result<()>| {
        if has_clippy {
            advisory_step(name, || lint(workspace))?;
        }
        anyhow::Ok(())
    };
    // apt has one lock, so only this thread uses it.
    let downloads = || {
        step("shellcheck (beside the build)", || {
            lint::shellcheck(workspace)
        })?;
        step("licences and bans (beside the build)", || {
            deny(workspace, &["licenses", "bans", "sources"])
        })?;
        step("manual (beside the build)", || {
            crate::manual::run(workspace)
        })?;
        step("web page (beside the build)", || page::check(workspace))?;
        step("setup (beside the build)", || install(workspace, options))?;
        clippy(
            "clippy: example controller (beside the build)",
            lint::clippy_example,
        )
    };
    let (built, downloaded) = beside(downloads, || {
        clippy("clippy: BPF programs", lint::clippy_bpf)?;
        step("clippy and build: xtask", || {
            lint::build_with_clippy(workspace, &XTASK)
        })?;
        step("clippy and build", || {
            lint::build_with_clippy(workspace, &PRODUCT)
        })
    });
    built.and(downloaded)?;
    if options.full {
        step("workflows", || lint::actionlint(workspace))?;
        clippy("clippy: libraries", |workspace| {
            lint::clippy_libraries(workspace, &PRODUCT)
        })?;
    }
    Ok(())
}

/// Runs `background` on another thread, and prints its error at once. Returns the results of `work` and `background`.
fn beside(
    background: impl FnOnce() -> Result<()> + Send,
    work: impl FnOnce() -> Result<()>,
) -> (Result<()>, Result<()>) {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| background().inspect_err(|error| eprintln!("{error:#}")));
        let panicked = |_| Err(anyhow!("a step panicked"));
        (work(), thread.join().unwrap_or_else(panicked))
    })
}

fn run_steps(workspace: &Path, options: &Options, report: &mut Report) -> Result<()> {
    let selection = options.selection();
    build_ebpf::check(workspace)?;
    if selection.is_none() && options.includes(Part::Default) {
        lint_and_build(workspace, options)?;
    } else if options.package.is_none() {
        step("setup", || install(workspace, options))?;
    }

    let mut pintle = target_dir(workspace).join("debug/pintle");
    let mut env = vec![("PINTLE_XTASK", target_dir(workspace).join("debug/xtask"))];
    // The other tests need the dynamic build, for libfaketime. That comes second, as both write the same file.
    let mut packaged = pintle.clone();
    let mut scripts = vm::Part::value_variants().to_vec();
    scripts.retain(|it| options.includes(Part::of(*it)));
    if options.full && (!scripts.is_empty() || options.includes(Part::Kernels)) {
        packaged = step("static build", || {
            static_build::build(workspace, Arch::HOST, "release")
        })?;
        build::check_size(&packaged)?;
    }
    if options.full && options.includes(Part::Package) {
        step("budget", || {
            budget::run(workspace, &budget::Options::default())
        })?;
    }
    if options.full {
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
    for release in released::ALL {
        // The restore drill reads backups of 0.3.0 and later, and image sharing has a node of the last release.
        let is_needed = options.includes(Part::Upgrade)
            || options.includes(Part::Programs) && !["0.1.0", "0.2.0"].contains(&release.version)
            || options.includes(Part::Long) && release.version == released::LAST.version;
        if options.full && is_needed {
            let binary = step("earlier release", || released::binary(workspace, &release))?;
            env.push((release.variable, binary));
        }
    }
    if options.full && options.includes(Part::Long) {
        let logging = step("BPF programs with logging", || {
            build_ebpf::logging_object(workspace)
        })?;
        env.push(("PINTLE_BPF_LOG_OBJECT", logging));
        step("Helm", || {
            crate::peers::from_conda(workspace, "kubernetes-helm", crate::import::HELM_VERSION)
        })?;
    }

    let mut run = |targets: &[&str]| nextest(workspace, options, targets, &env, report);
    let mut outcome = step("tests", || match &selection {
        Some(targets) => run(targets),
        None if !options.includes(Part::Default) => run(&PRODUCT_TESTS),
        None => run(&XTASK).and(run(&PRODUCT_TESTS)),
    });
    if options.full && selection.is_none() && options.includes(Part::Long) {
        outcome = outcome.and(step("churn", || {
            churn::run(workspace, &pintle, churn::Load::FULL)
        }));
    }
    if options.full && selection.is_none() && options.includes(Part::Chaos) {
        outcome = outcome.and(step("chaos", || chaos::run_short(workspace, &pintle)));
    }
    if options.full && selection.is_none() && options.includes(Part::Oracle) {
        outcome = outcome.and(step("oracle", || {
            crate::oracle::run(workspace, &pintle, &[])
        }));
        outcome = outcome.and(step("import", || {
            crate::import::run(workspace, &pintle, None)
        }));
    }
    if options.full && selection.is_none() && options.includes(Part::Manual) {
        outcome = outcome.and(step("task pages", || manual::run(workspace, &pintle, &[])));
    }
    if options.full && selection.is_none() && options.includes(Part::Fresh) {
        outcome = outcome.and(fresh_machines(workspace, options));
    }
    // As one failed test does not stop the others, it does not stop the VMs.
    let vms = || {
        if !options.full || selection.is_some() {
            return Ok(());
        }
        if options.includes(Part::Kernels) {
            step("VM", || {
                vm::run_vm(workspace, &packaged, None, vm::Checks::All)
            })?;
        }
        if !scripts.is_empty() {
            step("VM with systemd", || {
                vm::run_systemd(
                    workspace,
                    &packaged,
                    &scripts,
                    &vm::SystemdOptions::default(),
                )
            })?;
        }
        if options.includes(Part::Wireguard) {
            step("WireGuard VMs", || {
                vm::wireguard::test(workspace, &pintle, None)
            })?;
        }
        if options.includes(Part::Arm64) {
            step("arm64 VMs", || vm::run_arm64(workspace, None, &[]))?;
        }
        Ok(())
    };
    outcome.and(vms().inspect_err(|error| eprintln!("{error:#}")))
}

/// Builds an integration test binary as [`run_tests`] does, and returns its path.
pub(crate) fn executable(workspace: &Path, name: &str) -> Result<PathBuf> {
    let messages = crate::command::output(
        preflight::cargo()
            .args([
                "test",
                "--no-run",
                "--message-format=json-render-diagnostics",
                "--test",
                name,
            ])
            .args(PRODUCT)
            .envs(lint::compiler())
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
        .envs(temporary_directory())
        .envs(lint::compiler())
        .current_dir(workspace);
    let status = command.status().context("failed to start cargo-nextest")?;
    if status.success() || junit.exists() {
        report.add(&std::fs::read_to_string(&junit).context("failed to read the test report")?)?;
    }
    ensure!(status.success(), "cargo nextest failed: {status}");
    Ok(())
}
