//! `cargo xtask build-ebpf`: compiles the BPF programs into `agent-ebpf/pintle.bpf.o`, which the
//! agent embeds. The object is committed, so only a change of the programs needs this toolchain.
//!
//! The programs need `core` built for `bpfel-unknown-none`, so a compiler with the source of
//! its own library, and bpf-linker. Two pairs will do: a rustup nightly with `rust-src`, or
//! Debian's `rustc-web` with `rust-web-src`. As root on Debian what is missing is installed;
//! elsewhere the error says what to install. With `PINTLE_BPF_LOG=1` the programs write lines
//! to the agent's log, for debugging them.

mod stack;
mod stamp;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use pintle_util::atomic::{self, Durability};

use crate::command::{find, is_root, output};
use crate::{setup, target_dir};

/// The committed object, relative to the workspace.
const OBJECT: &str = "agent-ebpf/pintle.bpf.o";
const DEBIAN_RUSTC: &str = "/usr/bin/rustc";
const LINKER: &str = "bpf-linker";
const LINKER_VERSION: &str = "0.13.0";
/// The last LLVM that this version reads. A later one gets the newest linker.
const LINKER_LAST_LLVM: u32 = 23;
/// When set in the environment, the programs write to the agent's log.
const LOG: &str = "PINTLE_BPF_LOG";
const TARGET: &str = "bpfel-unknown-none";

/// What to install, for people.
const HINT: &str = "\
the BPF programs need a Rust compiler with its library source, and bpf-linker. Install one of
  rustup:     rustup toolchain install nightly --component rust-src && cargo install bpf-linker
  Debian 12:  run `cargo xtask build-ebpf` as root, which installs
              rustc-web, rust-web-src, their version of LLVM and bpf-linker";

/// A compiler and a linker that fit each other.
struct Toolchain {
    /// Printed before the build.
    name: &'static str,
    rustc: PathBuf,
    linker: PathBuf,
}

/// Compiles the object and records its sources.
pub(crate) fn run(workspace: &Path) -> Result<()> {
    let object = compile(workspace, workspace, "pintle-bpf")?;
    install(&object, &workspace.join(OBJECT))?;
    stamp::write(workspace, is_logging())
}

/// Compiles the object only if its sources have changed.
pub(crate) fn refresh(workspace: &Path) -> Result<()> {
    if stamp::is_current(workspace, is_logging())? {
        return Ok(());
    }
    run(workspace)
}

/// Fails unless the object matches its sources.
pub(crate) fn check(workspace: &Path) -> Result<()> {
    ensure!(
        stamp::is_current(workspace, is_logging())?,
        "{OBJECT} does not match its sources; run `cargo xtask build-ebpf` and commit the result"
    );
    Ok(())
}

fn is_logging() -> bool {
    std::env::var_os(LOG).is_some()
}

/// Builds the programs with logging, for the test of their log, and returns the object's path.
pub(crate) fn logging_object(workspace: &Path) -> Result<PathBuf> {
    let path = std::path::absolute(target_dir(workspace).join("bpf/log.bpf.o"))?;
    install(
        &compile_with(workspace, workspace, "pintle-bpf", true)?,
        &path,
    )?;
    Ok(path)
}

/// Compiles the binary `name` of the checkout at `sources` and returns the object.
pub(crate) fn compile(workspace: &Path, sources: &Path, name: &str) -> Result<Vec<u8>> {
    compile_with(workspace, sources, name, is_logging())
}

fn compile_with(workspace: &Path, sources: &Path, name: &str, log: bool) -> Result<Vec<u8>> {
    let toolchain = toolchain(workspace)?;
    let target = target_dir(workspace).join("bpf-build");
    println!("build-ebpf: compiling with {}", toolchain.name);
    run_cargo(sources, &toolchain, &target, name, log)?;
    let built = target.join(TARGET).join("release").join(name);
    let stripped = target.join(name).with_extension("o");
    std::fs::copy(&built, &stripped).with_context(|| format!("reading {}", built.display()))?;
    strip(&stripped);
    let bytes = std::fs::read(&stripped);
    let bytes = bytes.with_context(|| format!("reading {}", stripped.display()))?;
    let limit = if log {
        stack::KERNEL_LIMIT
    } else {
        stack::MOST
    };
    stack::check(&bytes, limit)?;
    Ok(bytes)
}

/// rustc's flags. BTF names source files, so the directories of the building machine are mapped away.
fn rustflags(workspace: &Path, toolchain: &Toolchain) -> Result<String> {
    let sysroot = output(Command::new(&toolchain.rustc).args(["--print", "sysroot"]))?;
    let mut roots = vec![
        Path::new(sysroot.trim()).join("lib/rustlib/src"),
        workspace.to_path_buf(),
    ];
    let registries = cargo_home().and_then(|home| home.join("registry/src").read_dir().ok());
    roots.extend(
        registries
            .into_iter()
            .flatten()
            .flatten()
            .map(|it| it.path()),
    );
    let mut flags = vec!["-Cdebuginfo=2".to_owned(), "-Clink-arg=--btf".to_owned()];
    flags.extend(
        roots
            .iter()
            .map(|root| format!("--remap-path-prefix={}=.", root.display())),
    );
    Ok(flags.join("\x1f"))
}

fn run_cargo(
    workspace: &Path,
    toolchain: &Toolchain,
    target: &Path,
    name: &str,
    log: bool,
) -> Result<()> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut path = toolchain
        .linker
        .parent()
        .map_or_default(Path::as_os_str)
        .to_owned();
    if let Some(rest) = std::env::var_os("PATH") {
        path.push(":");
        path.push(rest);
    }
    let mut command = Command::new(cargo);
    command
        .current_dir(workspace.join("agent-ebpf"))
        .args([
            "build",
            "--release",
            "--locked",
            "--quiet",
            "--bin",
            name,
            "--target",
            TARGET,
        ])
        .args(["-Z", "build-std=core"])
        .env("PATH", path)
        .env("RUSTC", &toolchain.rustc)
        // `-Z build-std` on a compiler that is not called nightly.
        .env("RUSTC_BOOTSTRAP", "1")
        .env("CARGO_ENCODED_RUSTFLAGS", rustflags(workspace, toolchain)?)
        .env("CARGO_TARGET_DIR", target);
    if log {
        command.args(["--features", "log"]);
    }
    for name in [
        "CARGO_BUILD_TARGET",
        "RUSTC_WRAPPER",
        "RUSTC_WORKSPACE_WRAPPER",
        "RUSTDOC",
    ] {
        command.env_remove(name);
    }
    crate::command::run(&mut command).context("compiling the BPF programs")
}

/// Drops DWARF and keeps BTF; a bigger object works as well.
fn strip(object: &Path) {
    let llvm_strip = find("llvm-strip")
        .or_else(|| Some(llvm_dir(debian_llvm()?).join("bin/llvm-strip")).filter(|p| p.exists()));
    if let Some(program) = llvm_strip
        && let Err(error) = run_quietly(&program, object)
    {
        println!("build-ebpf: the object keeps its debug sections: {error:#}");
    }
}

fn run_quietly(program: &Path, object: &Path) -> Result<()> {
    output(Command::new(program).arg("--strip-debug").arg(object)).map(drop)
}

/// Puts the object in place only when it differs, so that an unchanged one rebuilds nothing.
fn install(bytes: &[u8], object: &Path) -> Result<()> {
    println!("build-ebpf: {}", object.display());
    if std::fs::read(object).is_ok_and(|old| old == bytes) {
        return Ok(());
    }
    if let Some(dir) = object.parent() {
        std::fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;
    }
    atomic::write(object, bytes, 0o666, Durability::Unsynced)
        .with_context(|| format!("writing {}", object.display()))
}

/// The first of the two that is there, else Debian's after installing it.
fn toolchain(workspace: &Path) -> Result<Toolchain> {
    if let Some(toolchain) = rustup().or_else(|| debian(workspace)) {
        return Ok(toolchain);
    }
    if !is_root() || !Path::new("/etc/debian_version").exists() || find("apt-get").is_none() {
        bail!("{HINT}");
    }
    install_debian(workspace)?;
    debian(workspace).with_context(|| format!("the packages are installed and yet {HINT}"))
}

/// A rustup nightly with `rust-src`, and bpf-linker.
fn rustup() -> Option<Toolchain> {
    find("rustup")?;
    let ask = |args: &[&str]| {
        output(
            Command::new("rustup")
                .args(["run", "nightly"])
                .args(args)
                .env("RUSTUP_AUTO_INSTALL", "0"),
        )
        .ok()
    };
    let sysroot = ask(&["rustc", "--print", "sysroot"])?;
    let rustc = PathBuf::from(sysroot.trim()).join("bin/rustc");
    has_library_source(Path::new(sysroot.trim())).then_some(())?;
    Some(Toolchain {
        name: "rustup's nightly",
        rustc,
        linker: linker()?,
    })
}

/// Debian's `rustc-web` with `rust-web-src`, and bpf-linker.
fn debian(workspace: &Path) -> Option<Toolchain> {
    let llvm = debian_llvm()?;
    let linker = linker_dir(workspace, llvm).join("bin").join(LINKER);
    (llvm_dir(llvm).join("bin/llvm-config").exists() && linker.exists()).then_some(())?;
    Some(Toolchain {
        name: "Debian's rustc-web",
        rustc: DEBIAN_RUSTC.into(),
        linker,
    })
}

fn has_library_source(sysroot: &Path) -> bool {
    sysroot
        .join("lib/rustlib/src/rust/library/core/Cargo.toml")
        .exists()
}

/// The major version of the LLVM in Debian's compiler, if that is installed with its library source. bpf-linker must read it.
fn debian_llvm() -> Option<u32> {
    has_library_source(Path::new("/usr")).then_some(())?;
    let versions = output(Command::new(DEBIAN_RUSTC).arg("-vV")).ok()?;
    let (_, version) = versions.split_once("LLVM version: ")?;
    version.split('.').next()?.parse().ok()
}

fn llvm_dir(llvm: u32) -> PathBuf {
    format!("/usr/lib/llvm-{llvm}").into()
}

/// bpf-linker on the PATH or in Cargo's directory.
fn linker() -> Option<PathBuf> {
    find(LINKER).or_else(|| Some(cargo_home()?.join("bin").join(LINKER)).filter(|it| it.exists()))
}

pub(crate) fn cargo_home() -> Option<PathBuf> {
    std::env::var_os("CARGO_HOME")
        .map(PathBuf::from)
        .or_else(|| std::env::home_dir().map(|home| home.join(".cargo")))
}

fn linker_dir(workspace: &Path, llvm: u32) -> PathBuf {
    target_dir(workspace).join(format!("tools/{LINKER}-llvm-{llvm}"))
}

/// Debian packages, then bpf-linker compiled against Debian's LLVM.
fn install_debian(workspace: &Path) -> Result<()> {
    println!("build-ebpf: installing a compiler for BPF from Debian (about 450 MB unpacked)");
    // Old lists offer a compiler whose LLVM the linker cannot read.
    setup::update(&[])?;
    setup::install(&["rustc-web", "rust-web-src"])?;
    let llvm = debian_llvm().context("failed to find the LLVM version of Debian's rustc-web")?;
    setup::install(&[
        &format!("llvm-{llvm}-dev"),
        &format!("libpolly-{llvm}-dev"),
        &format!("clang-{llvm}"),
    ])?;
    let version = if llvm <= LINKER_LAST_LLVM {
        LINKER_VERSION
    } else {
        "*"
    };
    println!("build-ebpf: compiling {LINKER} for LLVM {llvm} (about a minute)");
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let path = format!(
        "{}/bin:{}",
        llvm_dir(llvm).display(),
        std::env::var("PATH").unwrap_or_default()
    );
    crate::command::run(
        Command::new(cargo)
            .args([
                "install",
                LINKER,
                "--version",
                version,
                "--locked",
                "--quiet",
                // It compiles in less than half the time, and links as fast but for a second.
                "--debug",
            ])
            .args([
                "--no-default-features",
                "--features",
                &format!("llvm-{llvm}"),
                "--root",
            ])
            .arg(linker_dir(workspace, llvm))
            .env("PATH", path)
            .env("LLVM_PREFIX", llvm_dir(llvm))
            .env(
                "CARGO_TARGET_DIR",
                target_dir(workspace).join("bpf-build/linker"),
            )
            .env_remove("RUSTFLAGS"),
    )
    .context("installing bpf-linker")
}
