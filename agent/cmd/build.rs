//! Build script of the `pintle` binary: records the commit and sets linker options.
//!
//! Libraries receive the commit at run time, so that a new commit rebuilds only this package.

use std::path::Path;
use std::process::Command;

/// Merges identical functions, which generic code leaves in every crate. Most of an idle node's memory is code.
const FOLD: &str = "-Wl,--icf=all";
/// Moves rarely run code away from the rest, so that it is not resident. `cargo xtask layout` writes it.
const LAYOUT: &str = "agent/cmd/layout.ld";

fn main() {
    // Each pod's shim is this binary again. The relocations of a PIE of this size would cost every
    // shim megabytes of private memory.
    println!("cargo::rustc-link-arg-bins=-no-pie");
    if std::env::var("PROFILE").is_ok_and(|it| it == "release") {
        for option in release_options() {
            println!("cargo::rustc-link-arg-bins={option}");
        }
    }

    println!("cargo::rerun-if-env-changed=PINTLE_COMMIT");
    let given = std::env::var_os("PINTLE_COMMIT").filter(|given| !given.is_empty());
    let commit = match given.as_ref().map(|given| given.to_string_lossy()) {
        Some(given) if is_hash(&given) => given.into_owned(),
        Some(given) => {
            println!("cargo::error=invalid PINTLE_COMMIT {given:?}: expected 7 to 64 hex digits");
            return;
        }
        None => checked_out().unwrap_or_default(),
    };
    println!("cargo::rustc-env=PINTLE_BUILD_COMMIT={commit}");
}

fn release_options() -> Vec<String> {
    println!("cargo::rerun-if-changed={LAYOUT}");
    println!("cargo::rerun-if-env-changed=PINTLE_LINK_MAP");
    // For `cargo xtask layout`, which needs each function at an address of its own.
    if let Ok(map) = std::env::var("PINTLE_LINK_MAP") {
        return vec!["-Xlinker".to_owned(), format!("-Map={map}")];
    }
    let script = std::path::absolute(LAYOUT).ok();
    let script = script.map(|path| format!("-T{}", path.display()));
    let options = [FOLD.to_owned()].into_iter().chain(script);
    // GNU ld, which cannot fold, gets neither.
    options
        .take_while(|option| links_with(option) == Some(true))
        .collect()
}

/// Whether the target's linker has this option. GNU ld lacks some of LLD's.
fn links_with(option: &str) -> Option<bool> {
    let var = |name| std::env::var(name).ok();
    let out = var("OUT_DIR")?;
    let source = Path::new(&out).join("probe.rs");
    std::fs::write(&source, "fn main() {}").ok()?;
    let output = Command::new(var("RUSTC")?)
        .args(["--target", &var("TARGET")?, "--out-dir", &out])
        .args(var("CARGO_ENCODED_RUSTFLAGS")?.split_terminator('\x1f'))
        .args(var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")))
        .arg(format!("-Clink-arg={option}"))
        .arg(source)
        .output();
    Some(output.ok()?.status.success())
}

fn is_hash(text: &str) -> bool {
    (7..=64).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The commit of this checkout. Cargo runs the script in the package's root.
fn checked_out() -> Option<String> {
    // Sources unpacked inside another repository must not report that repository's commit.
    if !Path::new(".git").exists() {
        return None;
    }
    from_git().or_else(from_files).filter(|hash| is_hash(hash))
}

fn from_git() -> Option<String> {
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    for name in ["HEAD"].into_iter().chain(branch.as_deref()) {
        watch(&git(&["rev-parse", "--git-path", name])?);
    }
    let reftable = git(&["rev-parse", "--git-path", "reftable"])?;
    if Path::new(&reftable).exists() {
        watch(&reftable);
    }
    git(&["rev-parse", "--verify", "HEAD"])
}

/// `cargo install --git` needs no git program, and its checkouts have a loose ref.
fn from_files() -> Option<String> {
    let read = |name: &str| {
        let path = format!(".git/{name}");
        let text = std::fs::read_to_string(&path).ok()?;
        watch(&path);
        Some(text.trim().to_owned())
    };
    let head = read("HEAD")?;
    match head.strip_prefix("ref: ") {
        Some(branch) => read(branch),
        None => Some(head),
    }
}

/// A packed ref has no file until the next commit, and Cargo reruns the script on every build for
/// a missing path, so this watches the nearest path that exists.
fn watch(path: &str) {
    if let Some(path) = Path::new(path).ancestors().find(|path| path.exists()) {
        println!("cargo::rerun-if-changed={}", path.display());
    }
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
