//! The static checks of `cargo xtask test`: rustfmt, shellcheck, actionlint, cargo-deny and clippy.

use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use cargo_metadata::Message;

use crate::command::{find, run};
use crate::{operators, peers, setup, target_dir};

/// Makes clippy the compiler of Pintle's tests, which saves a second pass over the crates and their dependencies.
pub(super) const CLIPPY: (&str, &str) = (
    "RUSTC_WORKSPACE_WRAPPER",
    concat!(env!("CARGO_MANIFEST_DIR"), "/src/test/clippy-wrapper.sh"),
);

/// The packages that are outside the workspace.
const EXCLUDED: [&str; 5] = [
    "agent-ebpf",
    "agent/bgp/fuzz",
    "control-plane/fuzz",
    "control-plane/store/fuzz",
    "tests/controller",
];

pub(super) fn rustfmt(workspace: &Path) -> Result<()> {
    let check = |dir: &Path, all: Option<&str>| {
        run(Command::new("cargo")
            .args(["fmt", "--check"])
            .args(all)
            .current_dir(dir))
    };
    check(workspace, Some("--all"))?;
    EXCLUDED
        .iter()
        .try_for_each(|dir| check(&workspace.join(dir), None))
}

/// Checks the scripts that users run.
pub(super) fn shellcheck(workspace: &Path) -> Result<()> {
    let scripts = [
        "install.sh",
        "debian/postinst",
        "debian/postrm",
        "debian/prerm",
        "exclusions/pintle/dhcpcd.sh",
    ];
    run(Command::new(shellcheck_program(workspace)?)
        .args(scripts.map(|it| workspace.join("agent/packaging").join(it))))
}

fn shellcheck_program(workspace: &Path) -> Result<PathBuf> {
    peers::unpacked(workspace, "shellcheck", "usr/bin/shellcheck")
        .or_else(|error| find("shellcheck").ok_or(error))
}

/// Checks the GitHub workflows and the scripts in them. Debian has no actionlint, so this needs micromamba.
pub(super) fn actionlint(workspace: &Path) -> Result<()> {
    let program = peers::from_conda(workspace, "actionlint", "1.7.12")?.join("actionlint");
    run(Command::new(program)
        .arg("-shellcheck")
        .arg(shellcheck_program(workspace)?)
        .current_dir(workspace))
}

/// Runs these checks of cargo-deny.
pub(crate) fn deny(workspace: &Path, checks: &[&str]) -> Result<()> {
    run(Command::new(setup::cargo_tool(workspace, &setup::DENY)?)
        .args(["--workspace", "--locked", "check"])
        .args(checks)
        .current_dir(workspace))
}

/// Lints the BPF programs for the host's target, which needs no BPF toolchain.
pub(super) fn clippy_bpf(workspace: &Path) -> Result<()> {
    run(Command::new("cargo")
        .args(["clippy", "--locked", "--quiet", "--", "--deny", "warnings"])
        .env("CARGO_TARGET_DIR", target_dir(workspace).join("bpf-clippy"))
        // The programs use unstable features.
        .env("RUSTC_BOOTSTRAP", "1")
        .current_dir(workspace.join("agent-ebpf")))
}

/// Lints the example controller.
pub(super) fn clippy_example(workspace: &Path) -> Result<()> {
    run(operators::example(workspace)
        .args(["clippy", "--locked", "--quiet", "--", "--deny", "warnings"]))
}

/// Lints `packages` without `cfg(test)`, under which clippy skips a few lints. That checks their dependencies from scratch.
pub(super) fn clippy_libraries(workspace: &Path, packages: &[&str]) -> Result<()> {
    run(Command::new("cargo")
        .args(["clippy", "--locked", "--quiet"])
        .args(packages)
        .args(["--", "--deny", "warnings"])
        .current_dir(workspace))
}

/// Builds every target of `packages` with [`CLIPPY`]. A warning is an error.
pub(super) fn build_with_clippy(workspace: &Path, packages: &[&str]) -> Result<()> {
    let mut cargo = Command::new("cargo")
        .args([
            "test",
            "--locked",
            "--all-targets",
            "--no-run",
            "--message-format=json",
        ])
        .args(packages)
        .envs([CLIPPY])
        .current_dir(workspace)
        .stdout(Stdio::piped())
        .spawn()
        .context("failed to start cargo test")?;
    let messages = cargo.stdout.take().context("cargo has no output")?;
    let mut warnings = 0;
    for message in Message::parse_stream(BufReader::new(messages)) {
        if let Message::CompilerMessage(it) = message.context("failed to read cargo's output")? {
            warnings += 1;
            eprint!("{}", it.message.rendered.unwrap_or_default());
        }
    }
    ensure!(cargo.wait()?.success(), "failed to build the tests");
    ensure!(warnings == 0, "clippy reported {warnings} warnings");
    Ok(())
}
