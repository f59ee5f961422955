//! The cross toolchain: the machine's own if it has one, else Debian 12's, unpacked under target/tools.
//!
//! Debian's standard library fits only Debian's compiler, so that is unpacked too, and used if rustup lacks the target.
//! Nothing is installed, and dpkg gets no foreign architecture.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::Arch;
use crate::command::{find, output, quiet};
use crate::{setup, target_dir};

/// Makes `cargo` compile for `arch`.
pub(super) fn configure(workspace: &Path, arch: Arch, cargo: &mut Command) -> Result<()> {
    let triple = arch.triple();
    let gcc = format!("{}-linux-gnu-gcc", arch.gnu());
    let linker = format!("CARGO_TARGET_{triple}_LINKER");
    cargo
        .env("CARGO_BUILD_TARGET", &triple)
        .env(linker.to_uppercase().replace('-', "_"), &gcc);
    let std = output(Command::new("rustc").args(["--print=target-libdir", "--target", &triple]))?;
    let has_std = Path::new(std.trim()).exists();
    if has_std && find(&gcc).is_some() {
        return Ok(());
    }
    let wrappers = unpacked(workspace, arch).with_context(|| {
        format!(
            "failed to unpack Debian 12's cross toolchain; elsewhere, install {gcc} and run `rustup target add {triple}`"
        )
    })?;
    // The version of Debian's compiler changes without notice.
    let rustc = find("rustc")
        .filter(|_| has_std)
        .unwrap_or_else(|| wrappers.join("rustc"));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let path = std::iter::once(wrappers.clone()).chain(std::env::split_paths(&path));
    cargo
        .env("PATH", std::env::join_paths(path)?)
        .env("RUSTC", rustc)
        // The machine's clippy is another compiler.
        .env_remove("RUSTC_WORKSPACE_WRAPPER");
    Ok(())
}

/// The directory of the toolchain's programs.
fn unpacked(workspace: &Path, arch: Arch) -> Result<PathBuf> {
    let tools = std::path::absolute(target_dir(workspace).join("tools"))?;
    let root = tools.join(format!("cross-{}", arch.debian()));
    if !root.exists() {
        println!("setup: unpacking Debian's toolchain for {}", arch.debian());
        let partial = root.with_extension("partial");
        if partial.exists() {
            fs::remove_dir_all(&partial)?;
        }
        // Not cached: the compiler and the library must come from the same package lists.
        let debs = partial.join("debs");
        fs::create_dir_all(&debs)?;
        // LLVM's linker folds identical code, which GNU ld cannot.
        let llvm = setup::rustc_web_llvm(&setup::foreign(workspace, Arch::HOST.debian())?)?;
        for owner in [Arch::HOST, arch] {
            let apt = setup::foreign(workspace, owner.debian())?;
            let packages = if owner == Arch::HOST {
                host_packages(&apt, arch, &llvm)?
            } else {
                vec!["libstd-rust-web-dev".to_owned()]
            };
            let mut download = Command::new("apt-get");
            download.args(apt).arg("download").args(packages);
            quiet(download.current_dir(&debs))?;
        }
        for deb in fs::read_dir(&debs)? {
            setup::unpack(&deb?.path(), &partial)?;
        }
        fs::remove_dir_all(debs)?;
        write_wrappers(&partial.join("wrappers"), arch, &llvm)?;
        fs::rename(partial, &root)?;
    }
    Ok(root.join("wrappers"))
}

/// The toolchain's own packages, and those of their dependencies that the machine lacks.
fn host_packages(apt: &[String], arch: Arch, llvm: &str) -> Result<Vec<String>> {
    let gnu = arch.gnu().replace('_', "-");
    let (lld, gcc) = (format!("lld-{llvm}"), format!("gcc-{gnu}-linux-gnu"));
    let libc = format!("libc6-dev-{}-cross", arch.debian());
    let mut packages = setup::with_dependencies(apt, &["rustc-web", &lld, &gcc, &libc])?;
    let format = "--showformat=${db:Status-Status} ${Package}\n";
    let known = output(Command::new("dpkg-query").args(["--show", format]))?;
    let installed = known.lines().filter_map(|it| it.strip_prefix("installed "));
    let installed: Vec<_> = installed.collect();
    let own = ["rust", "llvm", "lld", "cross", &gnu];
    packages.retain(|name| {
        own.iter().any(|it| name.contains(it)) || !installed.contains(&name.as_str())
    });
    Ok(packages)
}

/// Scripts that run the programs with the unpacked libraries and headers.
fn write_wrappers(dir: &Path, arch: Arch, llvm: &str) -> Result<()> {
    fs::create_dir(dir)?;
    let gnu = |tool| format!("{}-linux-gnu-{tool}", arch.gnu());
    let gcc = format!(r#"--sysroot="$root" -B"$root/usr/lib/llvm-{llvm}/bin" -fuse-ld=lld"#);
    let host = Arch::HOST.gnu();
    for (name, flags) in [
        ("rustc".to_owned(), r#"--sysroot="$root/usr""#),
        (gnu("gcc"), &gcc),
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
