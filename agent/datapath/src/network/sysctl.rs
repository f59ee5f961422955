//! The kernel's network settings.

use std::path::{Path, PathBuf};

use super::NetworkError;

pub(super) fn sysctl_path(name: &str) -> PathBuf {
    Path::new("/proc/sys").join(name)
}

/// Sets a kernel setting of the calling thread's network namespace.
pub(super) fn set_sysctl(name: &str, value: &str) -> Result<(), NetworkError> {
    let path = sysctl_path(name);
    std::fs::write(&path, value).map_err(|source| NetworkError::Sysctl { path, source })
}
