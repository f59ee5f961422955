//! Where `cargo xtask setup` puts the programs that tests run. The `PATH` is not searched for them, so that a result does not
//! depend on what the machine has installed.

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// Cargo's target directory.
pub fn target_dir() -> PathBuf {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR").trim_end_matches("tests/lab"));
    workspace.join(env::var_os("CARGO_TARGET_DIR").unwrap_or("target".into()))
}

/// Debian 13's kubectl, or the one that `PINTLE_TEST_KUBECTL` names.
pub fn kubectl() -> PathBuf {
    let provided = || target_dir().join("tools/kubectl-trixie/usr/bin/kubectl");
    env::var_os("PINTLE_TEST_KUBECTL").map_or_else(provided, PathBuf::from)
}

/// The directory of Debian 13's restic.
pub fn restic_dir() -> PathBuf {
    target_dir().join("tools/restic-trixie/usr/bin")
}

/// This process's `PATH` with the directory of [`kubectl`] first, for scripts.
pub fn path() -> OsString {
    let mut path = kubectl().with_file_name("").into_os_string();
    path.push(":");
    path.push(env::var_os("PATH").unwrap_or_default());
    path
}
