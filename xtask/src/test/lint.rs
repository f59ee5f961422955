//! The static checks of `cargo xtask test`: rustfmt, shellcheck, actionlint, cargo-deny and clippy.

use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use anyhow::{Context, Result, anyhow, ensure};
use cargo_metadata::Message;

use super::gaps;
use crate::command::{find, quiet, run};
use crate::preflight::{cargo, root};
use crate::{operators, peers, setup, target_dir};

/// Makes clippy the compiler of Pintle's tests, which saves a second pass over the crates and their dependencies.
const CLIPPY: (&str, &str) = (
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

/// The environment in which Cargo builds the tests: [`CLIPPY`], if clippy is installed.
pub(super) fn compiler() -> Option<(&'static str, &'static str)> {
    static HAS_CLIPPY: LazyLock<bool> = LazyLock::new(|| find_clippy().is_ok());
    HAS_CLIPPY.then_some(CLIPPY)
}

pub(super) fn find_clippy() -> Result<()> {
    component("clippy-driver", "clippy")
}

/// rustup has a program for each component, whether or not that is installed.
fn component(program: &str, name: &str) -> Result<()> {
    let is_installed = quiet(Command::new(program).arg("--version")).is_ok();
    ensure!(
        is_installed,
        "failed to run {program}; hint: rustup component add {name}"
    );
    Ok(())
}

pub(super) fn rustfmt(workspace: &Path) -> Result<()> {
    component("rustfmt", "rustfmt")?;
    let check = |dir: &Path, all: Option<&str>| {
        run(cargo().args(["fmt", "--check"]).args(all).current_dir(dir))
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
    let Some(program) = gaps::installed("shellcheck", shellcheck_program(workspace))? else {
        return Ok(());
    };
    let checked =
        run(Command::new(&program)
            .args(scripts.map(|it| workspace.join("agent/packaging").join(it))));
    // Another version than Debian 12's may have more checks.
    if program.starts_with(target_dir(workspace)) {
        return checked;
    }
    gaps::advisory("shellcheck", checked).map(drop)
}

fn shellcheck_program(workspace: &Path) -> Result<PathBuf> {
    let unpacked = || {
        let program = peers::unpacked(workspace, "shellcheck", "usr/bin/shellcheck")?;
        let start = || quiet(Command::new(&program).arg("--version"));
        // A minimal Debian 13 lacks its libraries.
        start().or_else(|_| setup::install(&["libffi8", "libgmp10"]).and_then(|()| start()))?;
        anyhow::Ok(program)
    };
    unpacked()
        .or_else(|error| find("shellcheck").ok_or(error))
        .context("failed to find shellcheck")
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
    let mut deny = Command::new(setup::cargo_tool(workspace, &setup::DENY)?);
    // It downloads crates, which the user's Cargo reads meanwhile.
    root::as_user(&mut deny);
    run(deny
        .args(["--workspace", "--locked", "check"])
        .args(checks)
        .current_dir(workspace))
}

/// Lints the BPF programs for the host's target, which needs no BPF toolchain.
pub(super) fn clippy_bpf(workspace: &Path) -> Result<()> {
    run(cargo()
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
    run(cargo()
        .args(["clippy", "--locked", "--quiet"])
        .args(packages)
        .args(["--", "--deny", "warnings"])
        .current_dir(workspace))
}

/// Builds every target of `packages` with the [`compiler`]. In CI, a warning is an error.
pub(super) fn build_with_clippy(workspace: &Path, packages: &[&str]) -> Result<()> {
    let mut cargo = cargo()
        .args([
            "test",
            "--locked",
            "--all-targets",
            "--no-run",
            "--message-format=json",
        ])
        .args(packages)
        .envs(compiler())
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
    if warnings > 0 {
        let error = anyhow!("CI denies the warnings above ({warnings})");
        gaps::advisory::<()>("clippy", Err(error))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denied_lint_is_reported_and_does_not_stop_the_build() {
        if find_clippy().is_err() {
            return pintle_needs::skip("needs clippy (rustup component add clippy)");
        }
        let dir = tempfile::tempdir().unwrap();
        let source =
            "#![deny(unused_variables, clippy::eq_op)]\npub fn f(a: u8, b: u8) -> bool { a == a }";
        std::fs::write(dir.path().join("lib.rs"), source).unwrap();
        for (kind, expected) in [("--test", 2), ("--crate-type=lib", 1)] {
            let output = Command::new(CLIPPY.1)
                .args([
                    "rustc",
                    "--emit=metadata",
                    "--allow=dead_code",
                    "--error-format=short",
                    kind,
                    "lib.rs",
                ])
                .current_dir(&dir)
                .output()
                .unwrap();
            let messages = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "{messages}");
            assert_eq!(
                messages.matches(": warning: ").count(),
                expected,
                "{messages}"
            );
        }
    }
}
