//! Whether a directory, which need not exist yet, is on a file system that a node can use.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use pintle_proto::admin::{Check, Health};
use pintle_util::mountinfo::{self, Mount};
use pintle_view::health::check;
use pintle_volumes::local::Store;
use rustix::fs::{
    AtFlags, CWD, Dir, FileType, StatVfs, StatVfsMountFlags, StatxFlags, statvfs, statx,
};

use crate::eviction::disk::is_shared;
use crate::eviction::threshold::{EvictionConfig, Resource};

const MOVE: &str = "put --data-dir on ext4, XFS or Btrfs";

/// A problem's health, description and remedy.
type Finding = (Health, String, &'static str);

/// The directory at `path`, or the one in which a start would create it. An error says why it could not write there.
pub fn nearest(path: &Path) -> io::Result<PathBuf> {
    let is_absent = |it: &Path| {
        it.symlink_metadata()
            .is_err_and(|it| it.kind() == ErrorKind::NotFound)
    };
    let present = path.ancestors().find(|it| !is_absent(it)).unwrap_or(path);
    let found = present.canonicalize()?;
    if !found.is_dir() {
        return Err(ErrorKind::NotADirectory.into());
    }
    if statvfs(&found)?.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return Err(ErrorKind::ReadOnlyFilesystem.into());
    }
    Ok(found)
}

/// The line for an error of [`nearest`].
pub fn unusable(name: &str, path: &Path, error: &io::Error) -> Check {
    let is_hidden =
        error.kind() == ErrorKind::PermissionDenied && !rustix::process::geteuid().is_root();
    let (health, hint) = if is_hidden {
        (Health::Unspecified, "")
    } else {
        (
            Health::Failed,
            "mount its file system read-write, remove what is in its place, or choose another path",
        )
    };
    let detail = format!("failed to use {}: {error}", path.display());
    check("node", name, health, detail, hint)
}

/// The line about the data directory. It has the health of its worst finding.
pub fn of_data(path: &Path, eviction: &EvictionConfig) -> Check {
    const NAME: &str = "file system";
    let (summary, findings) = match inspect(path, eviction) {
        Ok(found) => found,
        Err(error) => return unusable(NAME, path, &error),
    };
    let health = findings.iter().map(|it| it.0).max().unwrap_or(Health::Ok);
    let mut hints: Vec<_> = findings.iter().map(|it| it.2).collect();
    hints.dedup();
    let mut details = vec![summary];
    details.extend(findings.into_iter().map(|it| it.1));
    check("node", NAME, health, details.join("; "), &hints.join("; "))
}

fn inspect(path: &Path, eviction: &EvictionConfig) -> io::Result<(String, Vec<Finding>)> {
    let dir = nearest(path)?;
    let (space, mounts) = (statvfs(&dir)?, mountinfo::read()?);
    let id = statx(CWD, &dir, AtFlags::empty(), StatxFlags::MNT_ID)?.stx_mnt_id;
    let mount = mounts.iter().find(|it| it.id == id);
    let fs_type = mount.map_or("an unlisted mount", |it| &it.fs_type);
    let mut findings = Vec::from_iter(of_type(fs_type));
    if fs_type == "xfs" && lacks_file_types(&dir).unwrap_or(false) {
        let detail = "it has no d_type, which overlayfs needs".to_owned();
        findings.push((Health::Failed, detail, "use an XFS with ftype=1"));
    }
    if space.f_flag.contains(StatVfsMountFlags::NOEXEC) {
        let detail = "it is mounted noexec, which `pintle upgrade` refuses".to_owned();
        findings.push((Health::Degraded, detail, "mount it with exec"));
    }
    findings.extend(pressure(&space, reserved(path), eviction));
    let fstab = std::fs::read_to_string("/etc/fstab").unwrap_or_default();
    findings.extend(unmounted(&fstab, &mounts, [path, &dir]));
    let free = space.f_bavail.saturating_mul(space.f_frsize) >> 20;
    let summary = format!("{} is on {fs_type} with {free} MiB free", path.display());
    Ok((summary, findings))
}

/// Containers' writable layers are upper directories of overlayfs. A trial mount would write to the disk, so the type decides.
fn of_type(fs_type: &str) -> Option<Finding> {
    let (health, detail) = match fs_type {
        "ext3" | "ext4" | "xfs" | "btrfs" | "f2fs" => return None,
        "tmpfs" => (Health::Degraded, "a reboot loses its data"),
        "overlay" | "nfs" | "nfs4" | "cifs" | "smb3" | "ecryptfs" | "vfat" | "exfat" | "ramfs" => {
            (Health::Failed, "it cannot hold the layers of overlayfs")
        }
        _ => (Health::Unspecified, "overlayfs was not tried on it"),
    };
    Some((health, detail.to_owned(), MOVE))
}

fn lacks_file_types(dir: &Path) -> io::Result<bool> {
    let entries = Dir::read_from(std::fs::File::open(dir)?)?;
    // The first two entries, `.` and `..`, always have a type.
    Ok(entries
        .take(3)
        .flatten()
        .any(|it| it.file_type() == FileType::Unknown))
}

/// The bytes and inodes of the volumes' reserve, which count as free.
fn reserved(data_dir: &Path) -> [u64; 2] {
    let store = Store::new(data_dir);
    let reserve = is_shared(data_dir, store.root()).then(|| store.reserve());
    reserve.map_or([0, 0], |it| [it.bytes(), it.inodes()])
}

/// A node with DiskPressure admits no pods.
fn pressure(space: &StatVfs, reserved: [u64; 2], eviction: &EvictionConfig) -> Option<Finding> {
    let bytes = |blocks: u64| blocks.saturating_mul(space.f_frsize);
    let crossed = eviction.thresholds.iter().find(|it| {
        let (free, total) = match it.signal.resource() {
            Resource::Storage => (bytes(space.f_bavail) + reserved[0], bytes(space.f_blocks)),
            Resource::Inodes => (space.f_ffree + reserved[1], space.f_files),
            Resource::Memory | Resource::Pids => return false,
        };
        total > 0 && free < it.amount.of(total)
    })?;
    let signal = crossed.signal.name();
    let detail = format!("{signal} is below its eviction threshold, so pods would not start");
    Some((
        Health::Failed,
        detail,
        "free up space, or lower the threshold",
    ))
}

/// A disk that is mounted later would hide the data of a first start.
fn unmounted(fstab: &str, mounts: &[Mount], paths: [&Path; 2]) -> Option<Finding> {
    let entries = fstab.lines().filter(|it| !it.trim_start().starts_with('#'));
    let points = entries.filter_map(|it| it.split_whitespace().nth(1));
    let mut points = points.map(|it| PathBuf::from(it.replace("\\040", " ")));
    let point = points.find(|point| {
        point.parent().is_some() && paths.iter().any(|it| it.starts_with(point)) && {
            let resolved = point.canonicalize().unwrap_or_else(|_| point.clone());
            mounts.iter().all(|it| it.point != resolved)
        }
    })?;
    let detail = format!("{} is in /etc/fstab, but not mounted", point.display());
    Some((Health::Degraded, detail, "mount it before Pintle starts"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_or_a_dangling_link_in_the_path_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().canonicalize().unwrap();
        assert_eq!(nearest(&dir.join("a/b")).unwrap(), dir);
        std::fs::write(dir.join("file"), "").unwrap();
        std::os::unix::fs::symlink("absent", dir.join("link")).unwrap();
        for path in ["file", "file/a", "link", "link/a"] {
            let line = of_data(&dir.join(path), &EvictionConfig::default());
            assert_eq!(line.health(), Health::Failed, "{path}");
        }
    }

    #[test]
    fn a_disk_of_fstab_that_is_not_mounted_is_named() {
        let fstab =
            "#/dev/a /my ext4\n/dev/b / ext4\n/dev/c none swap\nLABEL=d /my\\040disk/ xfs nofail\n";
        let found = |table: &str, path: &str| {
            let mounts = mountinfo::parse(table.as_bytes());
            unmounted(fstab, &mounts, [Path::new(path); 2]).is_some()
        };
        assert!(found("", "/my disk/pintle"));
        assert!(!found("", "/my disk2") && !found("", "/my/pintle"));
        assert!(!found(
            "2 1 8:1 / /my\\040disk rw - xfs /dev/d rw",
            "/my disk/pintle"
        ));
    }
}
