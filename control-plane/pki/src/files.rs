//! Secret files of the control plane: written whole or not at all, readable by the owner only.
//!
//! Changes files under the data directory and the admin kubeconfig; the PKI and the kubeconfig
//! writer react to what they find there at the next start.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use pintle_util::atomic::{self, Durability};

/// Replaces `path` durably with a file of mode 0600.
pub fn write_secret(path: &Path, contents: &[u8]) -> io::Result<()> {
    atomic::write(path, contents, 0o600, Durability::Full)
}

/// Creates `path` and its missing parents, the last one with mode 0700.
pub fn create_private_directory(path: &Path) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent)?;
    }
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_secret_replaces_the_old_one_and_is_private() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        std::fs::write(&path, "old").unwrap();
        write_secret(&path, b"new").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"new");
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
