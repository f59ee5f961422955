//! `cargo xtask dist`: a Debian package and a tarball, with checksums.
//!
//! Both are made from one staged tree, laid out like /usr/local. The static files are in
//! agent/packaging/; the version, completions and man pages come from the binary being packaged.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::command::{output, quiet};
use crate::setup;

const CARGO_DEB_VERSION: &str = "3.8.0";
const PACKAGING: &str = "agent/packaging";
const UNITS: [&str; 2] = ["pintle.service", "pintle-agent.service"];
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "share/bash-completion/completions/pintle"),
    ("fish", "share/fish/vendor_completions.d/pintle.fish"),
    ("zsh", "share/zsh/site-functions/_pintle"),
];
const DOCUMENTS: [&str; 5] = [
    "README.md",
    "CHANGELOG.md",
    "LICENSE-APACHE",
    "LICENSE-MIT",
    "docs",
];

/// What the archives are compressed for.
#[derive(Clone, Copy)]
pub(crate) enum Compression {
    /// A release.
    Small,
    /// A test, which unpacks them under emulation.
    Fast,
}

/// Packages `pintle` into target/dist/.
pub(crate) fn run(workspace: &Path, pintle: &Path) -> Result<()> {
    let out = crate::target_dir(workspace).join("dist");
    package(workspace, pintle, &out, Compression::Small)
}

/// Writes the .deb, the tarball and SHA256SUMS into `out`.
pub(crate) fn package(
    workspace: &Path,
    pintle: &Path,
    out: &Path,
    compression: Compression,
) -> Result<()> {
    let version = version(pintle)?;
    setup::require(&[("dpkg-shlibdeps", "dpkg-dev"), ("xz", "xz-utils")])?;
    fs::create_dir_all(out).with_context(|| format!("failed to create {}", out.display()))?;
    let staging = tempfile::tempdir_in(out)?;
    let staging = staging.path();
    stage(workspace, pintle, &staging.join("files"))?;

    let architecture = output(Command::new("dpkg").arg("--print-architecture"))?;
    let architecture = architecture.trim();
    let deb = deb(workspace, staging, &version, architecture, compression)?;
    let tarball = tarball(staging, &version, architecture, compression)?;
    let sums = output(
        Command::new("sha256sum")
            .args([&deb, &tarball])
            .current_dir(staging),
    )?;
    write(&staging.join("SHA256SUMS"), &sums)?;
    for name in [deb.as_str(), tarball.as_str(), "SHA256SUMS"] {
        fs::rename(staging.join(name), out.join(name))?;
        println!("dist: {}", out.join(name).display());
    }
    Ok(())
}

/// Copies a program without its symbols.
pub(crate) fn strip(program: &Path, to: &Path) -> Result<()> {
    setup::require(&[("strip", "binutils")])?;
    quiet(Command::new("strip").arg("-o").arg(to).arg(program))
}

fn version(pintle: &Path) -> Result<String> {
    // A bare file name must not be looked up on the PATH.
    let text = output(Command::new(std::path::absolute(pintle)?).arg("--version"))?;
    let version = text.trim().strip_prefix("pintle ").map(str::to_owned);
    version.with_context(|| format!("invalid binary {}: expected pintle", pintle.display()))
}

fn stage(workspace: &Path, pintle: &Path, files: &Path) -> Result<()> {
    let binary = files.join("bin/pintle");
    fs::create_dir_all(files.join("bin"))?;
    strip(pintle, &binary)?;
    let packaging = workspace.join(PACKAGING);
    copy(&packaging, &UNITS, &files.join("lib/systemd/system"))?;
    copy(&packaging, &["config.yaml"], &files.join("etc/pintle"))?;
    copy(workspace, &DOCUMENTS, &files.join("share/doc/pintle"))?;
    for (shell, path) in COMPLETIONS {
        let script = output(Command::new(&binary).args(["completion", shell]))?;
        write(&files.join(path), &script)?;
    }
    let pages = files.join("share/man/man1");
    quiet(Command::new(&binary).arg("man").arg(&pages))?;
    quiet(
        Command::new("gzip")
            .args(["--best", "--no-name", "--recursive"])
            .arg(&pages),
    )
}

/// Builds the package in `staging` and returns its file name.
fn deb(
    workspace: &Path,
    staging: &Path,
    version: &str,
    architecture: &str,
    compression: Compression,
) -> Result<String> {
    let packaging = workspace.join(PACKAGING);
    copy(&packaging, &["debian"], staging)?;
    fs::rename(
        staging.join("debian/manifest.toml"),
        staging.join("Cargo.toml"),
    )?;
    for unit in UNITS {
        let text = fs::read_to_string(packaging.join(unit))?;
        let text = text.replace("/usr/local/bin/", "/usr/bin/");
        write(&staging.join("debian").join(unit), &text)?;
    }
    // In Debian's ordering, `~` puts a pre-release before its release.
    let version = format!("{}-1", version.replace('-', "~"));
    let name = format!("pintle_{version}_{architecture}.deb");
    let mut command = Command::new(cargo_deb(workspace)?);
    command
        .args(["--no-build", "--no-strip", "--compress-system"])
        .args(["--deb-version", &version, "--output"])
        .arg(staging.join(&name))
        .env("CARGO_TARGET_DIR", staging.join("target"))
        .current_dir(staging);
    if matches!(compression, Compression::Fast) {
        command.args(["--fast", "--compress-type", "gz"]);
    }
    quiet(&mut command)?;
    Ok(name)
}

/// Builds the tarball in `staging` and returns its file name.
fn tarball(
    staging: &Path,
    version: &str,
    architecture: &str,
    compression: Compression,
) -> Result<String> {
    let top = format!("pintle-{version}-linux-{architecture}");
    let name = format!("{top}.tar.gz");
    let gzip = match compression {
        Compression::Small => "gzip",
        Compression::Fast => "gzip --fast",
    };
    quiet(
        Command::new("tar")
            .args(["--create", "--file", &name, "--use-compress-program", gzip])
            .args([
                "--sort=name",
                "--owner=0",
                "--group=0",
                "--mode=u=rwX,go=rX",
            ])
            .args(["--transform", &format!("s/^files/{top}/"), "files"])
            .current_dir(staging),
    )?;
    Ok(name)
}

/// cargo-deb, installed under target/tools on first use. It is built unoptimized and without its
/// compressors, because the system's xz and gzip do the heavy work.
fn cargo_deb(workspace: &Path) -> Result<PathBuf> {
    let root = crate::target_dir(workspace).join(format!("tools/cargo-deb-{CARGO_DEB_VERSION}"));
    let program = std::path::absolute(root.join("bin/cargo-deb"))?;
    if !program.exists() {
        println!("dist: installing cargo-deb {CARGO_DEB_VERSION}");
        quiet(
            Command::new("cargo")
                .args(["install", "cargo-deb", "--version", CARGO_DEB_VERSION])
                .args(["--locked", "--debug", "--no-default-features", "--root"])
                .arg(&root)
                .env("CARGO_PROFILE_DEV_DEBUG", "false")
                .env_remove("CARGO_TARGET_DIR"),
        )?;
    }
    Ok(program)
}

/// Copies the named files and directories of `from` into `to`, which is created if missing.
pub(crate) fn copy(from: &Path, names: &[&str], to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    let sources = names.iter().map(|name| from.join(name));
    quiet(Command::new("cp").arg("-R").args(sources).arg(to))
}

fn write(path: &Path, text: &str) -> Result<()> {
    path.parent()
        .map_or(Ok(()), fs::create_dir_all)
        .and_then(|()| fs::write(path, text))
        .with_context(|| format!("failed to write {}", path.display()))
}
