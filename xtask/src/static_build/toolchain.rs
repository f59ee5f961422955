//! The cross toolchain: rustup's standard library for the target, and the machine's cross `gcc` or else Debian 12's.
//!
//! Debian's is unpacked under target/tools, so no package is installed and dpkg gets no foreign architecture.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::Arch;
use crate::command::{find, output, quiet};
use crate::preflight::root::as_user;
use crate::{setup, target_dir};

/// Makes `cargo` compile for `arch`.
pub(super) fn configure(workspace: &Path, arch: Arch, cargo: &mut Command) -> Result<()> {
    let triple = arch.triple();
    let gcc = gcc(arch);
    let linker = format!("CARGO_TARGET_{triple}_LINKER");
    cargo
        .env("CARGO_BUILD_TARGET", &triple)
        .env(linker.to_uppercase().replace('-', "_"), &gcc);
    require_standard_library(&triple)?;
    if find(&gcc).is_none() {
        let wrappers = unpacked(workspace, arch).with_context(|| {
            format!("failed to unpack Debian 12's {gcc}; hint: install it with its C library")
        })?;
        let path = std::env::var_os("PATH").unwrap_or_default();
        let path = std::iter::once(wrappers).chain(std::env::split_paths(&path));
        cargo.env("PATH", std::env::join_paths(path)?);
    }
    Ok(())
}

/// A standard library fits only the compiler that built it, and Debian's compiler is older than the workspace requires.
fn require_standard_library(triple: &str) -> Result<()> {
    let dir = output(Command::new("rustc").args(["--print=target-libdir", "--target", triple]))?;
    let dir = Path::new(dir.trim());
    if dir.exists() {
        return Ok(());
    }
    println!("setup: installing Rust's standard library for {triple}");
    let mut rustup = Command::new("rustup");
    as_user(&mut rustup);
    let failed = || format!("failed to install Rust's standard library for {triple}");
    quiet(rustup.args(["target", "add", triple])).with_context(failed)?;
    ensure!(
        dir.exists(),
        "{}: the rustc on the PATH is not rustup's",
        failed()
    );
    Ok(())
}

fn gcc(arch: Arch) -> String {
    format!("{}-linux-gnu-gcc", arch.gnu())
}

/// The directory whose `usr` has the C library that [`configure`] selects.
pub(super) fn sysroot(workspace: &Path, arch: Arch) -> PathBuf {
    match find(&gcc(arch)) {
        Some(_) => PathBuf::from("/"),
        None => root(workspace, arch),
    }
}

/// Where Debian's cross `gcc` is unpacked.
fn root(workspace: &Path, arch: Arch) -> PathBuf {
    target_dir(workspace).join(format!("tools/gcc-{}", arch.debian()))
}

/// The directory of the toolchain's programs.
fn unpacked(workspace: &Path, arch: Arch) -> Result<PathBuf> {
    let root = std::path::absolute(root(workspace, arch))?;
    if !root.exists() {
        println!("setup: unpacking Debian's gcc for {}", arch.debian());
        let apt = setup::foreign(workspace, Arch::HOST.debian())?;
        setup::unpack_all(&apt, &packages(&apt, arch)?, &root)?;
    }
    let wrappers = root.join("wrappers");
    if !wrappers.exists() {
        let partial = wrappers.with_extension("partial");
        write_wrappers(&partial, arch)?;
        fs::rename(partial, &wrappers)?;
    }
    Ok(wrappers)
}

/// The toolchain's own packages, and those of their dependencies that the machine lacks.
fn packages(apt: &[String], arch: Arch) -> Result<Vec<String>> {
    let gnu = arch.gnu().replace('_', "-");
    let gcc = format!("gcc-{gnu}-linux-gnu");
    let libc = format!("libc6-dev-{}-cross", arch.debian());
    let mut packages = setup::with_dependencies(apt, &[&gcc, &libc])?;
    let format = "--showformat=${db:Status-Status} ${Package}\n";
    let known = output(Command::new("dpkg-query").args(["--show", format]))?;
    let installed = known.lines().filter_map(|it| it.strip_prefix("installed "));
    let installed: Vec<_> = installed.collect();
    let own = ["cross", &gnu];
    packages.retain(|name| {
        own.iter().any(|it| name.contains(it)) || !installed.contains(&name.as_str())
    });
    Ok(packages)
}

/// Scripts that run the programs with the unpacked libraries and headers.
fn write_wrappers(dir: &Path, arch: Arch) -> Result<()> {
    fs::create_dir_all(dir)?;
    let gnu = |tool| format!("{}-linux-gnu-{tool}", arch.gnu());
    // Rust's LLD folds identical code, which GNU ld cannot. rustc does not select it for a linker that is given by name.
    let gcc = r#"--sysroot="$root" -B"$(rustc --print=target-libdir)/../bin/gcc-ld" -fuse-ld=lld"#;
    let host = Arch::HOST.gnu();
    for (name, flags) in [
        (gnu("gcc"), gcc),
        (gnu("ar"), ""),
        (gnu("nm"), ""),
        (gnu("ranlib"), ""),
    ] {
        let script = format!(
            r#"#!/bin/sh
root=${{0%/wrappers/*}}
export LD_LIBRARY_PATH="$root/usr/lib/{host}-linux-gnu:$root/usr/lib"
exec "$root/usr/bin/{name}" {flags} "$@"
"#
        );
        let path = dir.join(name);
        fs::write(&path, script)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o755))?;
    }
    Ok(())
}
