//! tmpfs and bind mounts of volumes, and finding them again.
//!
//! Changes the node's mount table, only below the agent's own directories.

use std::ffi::{CStr, CString};
use std::io;
use std::path::Path;
use std::sync::LazyLock;

use pintle_util::mountinfo::{self, Mount};
use rustix::fs::{CWD, StatFs};
use rustix::mount::{
    FsOpenFlags, MountFlags, MountPropagationFlags, UnmountFlags, fsconfig_set_flag, fsopen, mount,
    mount_bind, mount_change, mount_remount, unmount,
};

use crate::VolumeError;
use crate::directory::{empty_mode, make_directory, set_mode};

/// `f_type` of a tmpfs (linux/magic.h).
const TMPFS_MAGIC: i64 = 0x0102_1994;
/// Of an `emptyDir`. Rook copies a device node into one; the device filter decides who may open it.
const TMPFS_FLAGS: MountFlags = MountFlags::NOSUID;

/// Makes `directory`, in memory: Secrets must not reach a disk, or the host's other users.
pub fn ensure_memory(directory: &Path) -> Result<(), VolumeError> {
    make_directory(directory, 0o700)?;
    if is_tmpfs(directory) {
        return set_mode(directory, 0o700);
    }
    mount_tmpfs(directory, TMPFS_FLAGS | MountFlags::NODEV, "mode=700")
}

/// Makes a directory a tmpfs of its own, for all to write to. It has its group from the first on.
pub fn ensure_tmpfs(
    directory: &Path,
    size: Option<u64>,
    group: Option<u32>,
) -> Result<(), VolumeError> {
    if is_mount_point(directory)? {
        return size.map_or(Ok(()), |size| grow_tmpfs(directory, size));
    }
    // Sticky, as the kubelet leaves a tmpfs.
    let mut options = format!("mode={:o}", 0o1000 | empty_mode(group));
    if let Some(size) = size {
        options = format!("{options},size={size}");
    }
    if let Some(group) = group {
        options = format!("{options},gid={group}");
    }
    mount_tmpfs(directory, TMPFS_FLAGS, &options)
}

fn mount_tmpfs(directory: &Path, flags: MountFlags, options: &str) -> Result<(), VolumeError> {
    without_swap(options, |options| {
        mount("tmpfs", directory, "tmpfs", flags, Some(options))
    })
    .map_err(VolumeError::file("mount a tmpfs on", directory))
}

/// Follows a pod's memory limit when that has been raised.
fn grow_tmpfs(directory: &Path, size: u64) -> Result<(), VolumeError> {
    let is_smaller = |it: StatFs| {
        it.f_type == TMPFS_MAGIC && (1..size).contains(&(it.f_blocks * it.f_bsize.unsigned_abs()))
    };
    if !rustix::fs::statfs(directory).is_ok_and(is_smaller) {
        return Ok(());
    }
    without_swap(&format!("size={size}"), |options| {
        mount_remount(directory, TMPFS_FLAGS, options)
    })
    .map_err(VolumeError::file("resize the tmpfs on", directory))
}

/// Adds `noswap` as the kubelet does, unless the kernel refuses it, as for a tmpfs that was mounted without.
fn without_swap(options: &str, mount: impl Fn(&CStr) -> rustix::io::Result<()>) -> io::Result<()> {
    if has_noswap() {
        match mount(&CString::new(format!("{options},noswap"))?) {
            Err(rustix::io::Errno::INVAL) => {}
            other => return Ok(other?),
        }
    }
    Ok(mount(&CString::new(options)?)?)
}

pub(crate) fn has_noswap() -> bool {
    static HAS_NOSWAP: LazyLock<bool> = LazyLock::new(|| !tmpfs_refuses("noswap"));
    *HAS_NOSWAP
}

/// A refused mount(2) prints an error on the console, while a file system context keeps it in a log of its own.
fn tmpfs_refuses(flag: &str) -> bool {
    fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)
        .is_ok_and(|context| fsconfig_set_flag(&context, flag) == Err(rustix::io::Errno::INVAL))
}

/// Whether a directory is on a `noexec` mount, as /run is on Debian and Ubuntu.
pub(crate) fn is_noexec(directory: &Path) -> bool {
    let flags = rustix::fs::statvfs(directory).map(|it| it.f_flag);
    flags.is_ok_and(|it| it.contains(rustix::fs::StatVfsMountFlags::NOEXEC))
}

fn is_tmpfs(directory: &Path) -> bool {
    rustix::fs::statfs(directory).is_ok_and(|info: StatFs| info.f_type == TMPFS_MAGIC)
}

/// Binds a file or directory onto another, seen by nobody else.
pub fn bind(source: &Path, target: &Path) -> Result<(), VolumeError> {
    mount_bind(source, target)
        .and_then(|()| mount_change(target, MountPropagationFlags::PRIVATE))
        .map_err(|error| VolumeError::file("bind-mount on", target)(error.into()))
}

/// Unmounts everything at and below a directory, the last mount first.
pub fn unmount_below(directory: &Path) -> Result<(), VolumeError> {
    unmount_some_below(directory, |_, _| true)
}

/// Like [`unmount_below`] for the mounts that `selects` chooses, which also gets their paths below the directory.
pub(crate) fn unmount_some_below(
    directory: &Path,
    selects: impl Fn(&Path, &Mount) -> bool,
) -> Result<(), VolumeError> {
    // The table has resolved paths. The directory itself may be a mount that hangs.
    let parent = directory.parent().and_then(|it| it.canonicalize().ok());
    let directory = match (parent, directory.file_name()) {
        (Some(parent), Some(name)) => parent.join(name),
        _ => directory.to_owned(),
    };
    for mount in mounts()?.iter().rev() {
        let point = &mount.point;
        if (point.strip_prefix(&directory)).is_ok_and(|below| selects(below, mount)) {
            // Detached, because a program that still uses it must not keep the pod alive.
            match unmount(point, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
                Ok(()) | Err(rustix::io::Errno::INVAL | rustix::io::Errno::NOENT) => {}
                Err(error) => return Err(VolumeError::file("unmount", point)(error.into())),
            }
        }
    }
    Ok(())
}

/// Whether something is mounted on `path`. Does not touch that mount, which may hang.
pub fn is_mount_point(path: &Path) -> Result<bool, VolumeError> {
    pintle_host::remove::is_mount_point(path).map_err(VolumeError::file("inspect", path))
}

/// Whether a mount on a directory would cover nothing.
pub(crate) fn is_vacant(directory: &Path) -> Result<bool, VolumeError> {
    Ok(!is_mount_point(directory)? && is_empty(directory)?)
}

/// Whether a directory has no entries, or does not exist.
pub(crate) fn is_empty(directory: &Path) -> Result<bool, VolumeError> {
    match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        entries => Ok((entries.map_err(VolumeError::file("list", directory))?)
            .next()
            .is_none()),
    }
}

/// The mounts of this thread, in the order of mounting.
pub(super) fn mounts() -> Result<Vec<Mount>, VolumeError> {
    mountinfo::read().map_err(VolumeError::file("read", Path::new(mountinfo::PATH)))
}

/// Opens a path for use as the root of further look-ups.
pub fn open_root(path: &Path) -> io::Result<rustix::fd::OwnedFd> {
    use rustix::fs::{Mode, OFlags};
    rustix::fs::openat(CWD, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
        .map_err(io::Error::from)
}

/// Runs a test in a mount namespace of its own, on an empty, private tmpfs.
#[cfg(test)]
pub(crate) fn in_mount_namespace(test: impl FnOnce(&Path) + Send) {
    if !pintle_needs::root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().canonicalize().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
            let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
            mount_change("/", private).unwrap();
            mount_tmpfs(&root, TMPFS_FLAGS, "mode=755").unwrap();
            test(&root);
        });
    });
}

#[cfg(test)]
mod tests {
    use std::{fs, io};

    use super::in_mount_namespace;
    use pintle_host::remove::{contents, is_mount_point, tree};

    #[test]
    fn the_kernel_says_which_flags_a_tmpfs_takes() {
        in_mount_namespace(|_| {
            assert!(super::tmpfs_refuses("unknown"));
            assert!(!super::tmpfs_refuses("inode64"));
        });
    }

    #[test]
    fn removal_enters_no_mount_not_even_a_bind_mount_of_the_same_file_system() {
        in_mount_namespace(|dir| {
            let path = |name: &str| dir.join(name);
            for name in ["data", "tree/a/volume", "tree/b"] {
                fs::create_dir_all(path(name)).unwrap();
            }
            for name in ["data/file", "tree/a/file", "tree/a/other", "tree/b/file"] {
                fs::write(path(name), name).unwrap();
            }
            rustix::mount::mount_bind(path("data"), path("tree/a/volume")).unwrap();
            rustix::mount::mount_bind(path("data/file"), path("tree/a/file")).unwrap();
            for name in ["tree", "tree/a/volume", "tree/a/file"] {
                let error = tree(&path(name)).unwrap_err();
                assert_eq!(error.kind(), io::ErrorKind::ResourceBusy, "{name}");
                assert!(error.to_string().contains("tree/a/"), "{error}");
                assert_eq!(is_mount_point(&path(name)).unwrap(), name != "tree");
            }
            assert!(contents(&path("tree")).is_err());
            assert_eq!(fs::read(path("data/file")).unwrap(), b"data/file");
            assert!(!path("tree/b").exists() && !path("tree/a/other").exists());
        });
    }
}
