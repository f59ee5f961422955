//! Where `cargo xtask setup` puts the programs that tests run. They take precedence over the `PATH`, so that a result does
//! not depend on what the machine has installed.

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

pub use pintle_needs::target_dir;
use serde_json::Value;

use crate::command::{find, output};

/// The kubectl that `PINTLE_TEST_KUBECTL` names, or Debian 13's, or else one on the `PATH` that is at least as new.
pub fn kubectl() -> PathBuf {
    static ON_PATH: OnceLock<Option<PathBuf>> = OnceLock::new();
    if let Some(named) = env::var_os("PINTLE_TEST_KUBECTL") {
        return named.into();
    }
    let provided = target_dir().join("tools/kubectl-trixie/usr/bin/kubectl");
    if provided.exists() {
        return provided;
    }
    let on_path =
        ON_PATH.get_or_init(|| find("kubectl").filter(|file| minor_version(file) >= Some(32)));
    on_path.clone().unwrap_or(provided)
}

fn minor_version(kubectl: &Path) -> Option<u32> {
    let text = output(Command::new(kubectl).args(["version", "--client", "--output=json"])).ok()?;
    let versions: Value = serde_json::from_str(&text).ok()?;
    let version = versions["clientVersion"]["gitVersion"].as_str()?;
    version.split('.').nth(1)?.parse().ok()
}

/// For the start of a test: whether there is a [`kubectl`]. If not, reports that the test is skipped.
pub fn has_kubectl() -> bool {
    pintle_needs::installed("kubectl 1.32 or later", kubectl())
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
