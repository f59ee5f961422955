//! The installed binary: whether Pintle may replace it, and the replacement. Everything here blocks.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};

use nix::unistd::{AccessFlags, access};
use pintle_util::atomic::{self, Durability};

use crate::error::{Error, Result, ensure};

/// Commands that exit with 0 if a package owns the path that follows, and with 1 if none does.
const OWNER_QUERIES: [&[&str]; 4] = [
    &["dpkg-query", "--search"],
    &["rpm", "--query", "--file"],
    &["pacman", "--query", "--owns"],
    &["apk", "info", "--who-owns"],
];
/// These belong to the distribution, whichever package manager it has. `/usr/local` does not.
const SYSTEM_DIRS: [&str; 6] = ["/usr", "/bin", "/sbin", "/nix", "/gnu", "/snap"];

/// Fails if [`replace`] must not or cannot write a file of this size.
pub(crate) fn check_replaceable(path: &Path, bytes: u64) -> Result<()> {
    check_unowned(path, &OWNER_QUERIES)?;
    let dir = path.with_file_name("");
    access(&dir, AccessFlags::W_OK).map_err(|it| Error::ReadOnly(path.into(), it))?;
    let is_mounted = pintle_agent::remove::is_mount_point(path)?;
    ensure(!is_mounted, Error::MountPoint(path.into()))?;
    check_space(&dir, bytes)
}

fn check_unowned(path: &Path, queries: &[&[&str]]) -> Result<()> {
    let mut is_owned =
        SYSTEM_DIRS.iter().any(|dir| path.starts_with(dir)) && !path.starts_with("/usr/local");
    for (program, args) in queries.iter().filter_map(|it| it.split_first()) {
        let failed = |cause| Err(Error::Query((*program).to_owned(), cause));
        let mut query = Command::new(program);
        match query.args(args).arg(path).stdin(Stdio::null()).output() {
            Ok(output) if output.status.success() => is_owned = true,
            Ok(output) if output.status.code() == Some(1) => {}
            Ok(output) => return failed(output.status.to_string()),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return failed(error.to_string()),
        }
    }
    ensure(!is_owned, Error::Packaged(path.into()))
}

pub(crate) fn check_space(dir: &Path, needed: u64) -> Result<()> {
    let stat = nix::sys::statvfs::statvfs(dir);
    let stat = stat.map_err(|it| Error::File("stat", dir.into(), it.into()))?;
    let free = stat.blocks_available().saturating_mul(stat.fragment_size());
    let dir = dir.into();
    ensure(free >= needed, Error::Space { dir, free, needed })
}

/// Keeps the owner and mode. A copy, unlike a rename, gets the directory's SELinux label.
pub(crate) fn replace(path: &Path, with: &Path) -> Result<()> {
    let replaced = atomic::replace(path, Durability::Full, |new| {
        let old = fs::metadata(path)?;
        fs::copy(with, new)?;
        std::os::unix::fs::chown(new, Some(old.uid()), Some(old.gid()))?;
        fs::set_permissions(new, old.permissions())
    });
    replaced.map_err(Error::file("replace", path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_that_no_package_manager_claims_is_replaceable() {
        let local = Path::new("/usr/local/bin/pintle");
        check_unowned(local, &[&["false"], &["/nonexistent"]]).unwrap();
        check_unowned(local, &[&["true"], &["false"]]).unwrap_err();
        check_unowned(local, &[&["sh", "-c", "exit 2"]]).unwrap_err();
        check_unowned(Path::new("/usr/bin/pintle"), &[]).unwrap_err();
    }

    #[test]
    fn a_replacement_needs_space_and_keeps_the_mode() {
        let dir = tempfile::tempdir().unwrap();
        let (old, new) = (dir.path().join("old"), dir.path().join("new"));
        atomic::write(&old, b"old", 0o500, Durability::Unsynced).unwrap();
        check_replaceable(&old, 3).unwrap();
        let error = check_replaceable(&old, u64::MAX).unwrap_err().to_string();
        assert!(error.contains("not enough space"), "{error}");
        replace(&old, &new).unwrap_err();
        assert_eq!(fs::read(&old).unwrap(), b"old");
        fs::write(&new, "new").unwrap();
        replace(&old, &new).unwrap();
        assert_eq!(fs::read(&old).unwrap(), b"new");
        assert_eq!(old.metadata().unwrap().mode() & 0o777, 0o500);
    }
}
