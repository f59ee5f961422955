//! Root file systems of Debian, cached in target/bootstrap.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use sha2::{Digest, Sha256};

use super::debian::{Mirror, Release};
use crate::command::{output, quiet};
use crate::{setup, target_dir};

/// A release of Debian, and the packages to start from.
#[derive(Clone, Copy)]
pub(crate) enum Base {
    /// Only the essential packages.
    Minimal(Release),
    /// The base system that Debian's installer sets up.
    Stock13,
}

/// Creates `root` with the packages of `base` and these, which commas separate.
pub(crate) fn unpack(workspace: &Path, base: Base, packages: &str, root: &Path) -> Result<()> {
    let dir = target_dir(workspace).join("bootstrap");
    fs::create_dir_all(&dir)?;
    fs::create_dir(root)?;
    let archive = base_system(&dir, base, packages)?;
    quiet(
        Command::new("tar")
            .args(["--numeric-owner", "-xf"])
            .arg(archive)
            .arg("-C")
            .arg(root),
    )
}

/// A tar archive of the system, from the mirror that the host uses.
fn base_system(dir: &Path, base: Base, packages: &str) -> Result<PathBuf> {
    let (suite, variant) = match base {
        Base::Minimal(release) => (release.suite(), "essential"),
        Base::Stock13 => (setup::DEBIAN_13, "important"),
    };
    let key = hex::encode(&Sha256::digest(packages)[..4]);
    let archive = dir.join(format!("{suite}-{key}.tar"));
    if archive.exists() {
        return Ok(archive);
    }
    println!("setup: bootstrapping Debian {suite}");
    setup::require(&[("mmdebstrap", "mmdebstrap")])?;
    let mirror = &Mirror::find()?.url;
    // The host's settings for that mirror, such as a proxy.
    let settings = ["http", "https", "Check-Date", "Check-Valid-Until"];
    let settings = output(
        Command::new("apt-config")
            .args(["dump", "--no-empty"])
            .args(settings.map(|name| format!("Acquire::{name}"))),
    )?;
    let partial = archive.with_extension("partial.tar");
    quiet(
        Command::new("mmdebstrap")
            .args([
                "--mode=unshare",
                "--variant",
                variant,
                "--include",
                packages,
            ])
            .args(settings.lines().map(|line| format!("--aptopt={line}")))
            .arg("--customize-hook=rm -f \"$1/etc/resolv.conf\" \"$1/etc/hostname\"")
            .arg(suite)
            .arg(&partial)
            .arg(mirror),
    )?;
    fs::rename(partial, &archive)?;
    Ok(archive)
}
