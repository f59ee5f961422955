//! The file system in memory that each pod has to itself, at `RUN_DIR/volumes/UID`.
//!
//! It holds the pod's Secrets, the mount points of its other volumes, and its sandbox's files. So no pod takes space
//! in `/run`, and none of these pages can be swapped out. Releases before 0.7.0 use the same paths, and unmount them.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use parking_lot::Mutex;
use pintle_util::atomic::{self, Durability};
use pintle_util::mountinfo;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use crate::directory::make_directory;
use crate::{VolumeError, mounted};

/// Two versions of a pod's largest payload, and the files of its sandbox.
const TMPFS_OPTIONS: &str = "mode=700,size=384m";
const FLAGS: MountFlags = MountFlags::NOSUID.union(MountFlags::NODEV);
/// The directory for the agent's own keys. No UID starts with a dot.
const NODE: &str = ".node";

/// Orders the mounts and unmounts of a file system's users.
static MOUNTING: Mutex<()> = Mutex::new(());

/// What to mount if the kernel's tmpfs lacks `noswap`, as before Linux 6.4.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fallback {
    /// It never swaps, and has no size, so no container may write to it.
    Ramfs,
    /// It may swap.
    Tmpfs,
}

impl Fallback {
    /// For a pod. A ramfs can neither be idmapped nor store SELinux labels.
    pub fn of_pod(has_user_namespace: bool) -> Self {
        if has_user_namespace || Path::new("/sys/fs/selinux/enforce").exists() {
            Self::Tmpfs
        } else {
            Self::Ramfs
        }
    }
}

/// Creates the directory `user` in the file system at `root`, and mounts that for its first user. Idempotent.
///
/// A `root` that has files without being a mount stays as it is, because containers of an earlier release use them.
pub fn join(root: &Path, user: &str, fallback: Fallback) -> Result<(), VolumeError> {
    let _one_at_a_time = MOUNTING.lock();
    make_directory(root, 0o700)?;
    if mounted::is_vacant(root)? {
        mount_unswappable(root, mounted::has_noswap(), fallback)
            .map_err(VolumeError::file("mount a file system in memory on", root))?;
    }
    make_directory(&root.join(user), 0o700)
}

fn mount_unswappable(root: &Path, has_noswap: bool, fallback: Fallback) -> io::Result<()> {
    let mount = |kind: &str, options: &str| -> io::Result<()> {
        let options = std::ffi::CString::new(options)?;
        Ok(mount(kind, root, kind, FLAGS, Some(options.as_c_str()))?)
    };
    if has_noswap {
        match mount("tmpfs", &format!("{TMPFS_OPTIONS},noswap")) {
            // A user namespace may not set the option.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
            other => return other,
        }
    }
    match fallback {
        Fallback::Ramfs => mount("ramfs", "mode=700"),
        Fallback::Tmpfs => mount("tmpfs", TMPFS_OPTIONS),
    }
}

/// Removes the directory `user`, and after the last one the file system. Idempotent.
pub fn leave(root: &Path, user: &str) -> Result<(), VolumeError> {
    let _one_at_a_time = MOUNTING.lock();
    let remove =
        |path: &Path| pintle_host::remove::tree(path).map_err(VolumeError::file("remove", path));
    remove(&root.join(user))?;
    if !mounted::is_empty(root)? {
        return Ok(());
    }
    if mounted::is_mount_point(root)? {
        unmount(root, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)
            .map_err(|error| VolumeError::file("unmount", root)(error.into()))?;
    }
    remove(root)
}

/// The path for a key of the agent. `memory_dir/name`, where earlier releases keep it, becomes a link to that.
pub fn key_path(memory_dir: &Path, name: &str) -> Result<PathBuf, VolumeError> {
    mounted::ensure_memory(memory_dir)?;
    let root = memory_dir.join(NODE);
    join(&root, "keys", Fallback::Ramfs)?;
    let (link, key) = (memory_dir.join(name), root.join("keys").join(name));
    if link.is_symlink() {
        return Ok(key);
    }
    let moved = || {
        if link.exists() {
            atomic::write(&key, &fs::read(&link)?, 0o600, Durability::Unsynced)?;
        }
        let unfinished = link.with_extension("link");
        pintle_host::remove::tree(&unfinished)?;
        symlink(&key, &unfinished)?;
        fs::rename(&unfinished, &link)
    };
    moved().map_err(VolumeError::file("move", &link))?;
    Ok(key)
}

/// The names of the directories in `memory_dir` whose files could be swapped out.
pub fn swappable(memory_dir: &Path) -> io::Result<Vec<String>> {
    let (memory_dir, table) = (memory_dir.canonicalize()?, fs::read(mountinfo::PATH)?);
    let mut mounts = Vec::new();
    for line in table.split(|it| *it == b'\n') {
        let mut words = line.rsplit(|it| matches!(it, b' ' | b','));
        let has_noswap = words.any(|it| it == b"noswap");
        let parsed = mountinfo::parse(line).into_iter();
        mounts.extend(parsed.map(|it| (it.point, it.fs_type == "tmpfs" && !has_noswap)));
    }
    let mut names = Vec::new();
    for entry in fs::read_dir(&memory_dir)? {
        let entry = entry?;
        let path = entry.path();
        let above = mounts.iter().filter(|(point, _)| path.starts_with(point));
        let holder = above.max_by_key(|(point, _)| point.as_os_str().len());
        if entry.file_type()?.is_dir() && holder.is_some_and(|(_, may_swap)| *may_swap) {
            names.push(entry.file_name().to_string_lossy().into_owned());
        }
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mounted::{in_mount_namespace, is_mount_point};

    /// A run directory as systemd mounts it.
    fn run_dir(dir: &Path) -> PathBuf {
        let run = dir.join("run");
        fs::create_dir(&run).unwrap();
        mount("tmpfs", &run, "tmpfs", FLAGS, Some(c"size=1m")).unwrap();
        run
    }

    #[test]
    fn a_file_system_lasts_from_its_first_user_to_its_last() {
        in_mount_namespace(|dir| {
            let run = run_dir(dir);
            let root = run.join("uid");
            for user in [".a", ".b", ".a"] {
                join(&root, user, Fallback::Ramfs).unwrap();
            }
            fs::write(root.join(".b/secret"), vec![1; 2 << 20]).unwrap();
            assert_eq!(swappable(&run).unwrap(), [""; 0]);
            leave(&root, ".a").unwrap();
            assert!(root.join(".b/secret").exists());
            for _ in 0..2 {
                leave(&root, ".b").unwrap();
                assert!(!root.exists());
            }
        });
    }

    #[test]
    fn the_files_of_an_earlier_release_are_not_covered() {
        in_mount_namespace(|dir| {
            let run = run_dir(dir);
            let root = run.join("uid");
            fs::create_dir_all(root.join("volume")).unwrap();
            join(&root, ".a", Fallback::Ramfs).unwrap();
            leave(&root, ".a").unwrap();
            assert!(root.join("volume").exists() && !is_mount_point(&root).unwrap());
            assert_eq!(swappable(&run).unwrap(), ["uid"]);
        });
    }

    #[test]
    fn without_noswap_only_a_ramfs_cannot_swap() {
        in_mount_namespace(|dir| {
            let run = run_dir(dir);
            for (name, fallback) in [("ramfs", Fallback::Ramfs), ("tmpfs", Fallback::Tmpfs)] {
                fs::create_dir(run.join(name)).unwrap();
                mount_unswappable(&run.join(name), false, fallback).unwrap();
            }
            assert_eq!(swappable(&run).unwrap(), ["tmpfs"]);
        });
    }

    #[test]
    fn a_key_moves_and_stays_readable_at_its_old_path() {
        in_mount_namespace(|dir| {
            let run = run_dir(dir);
            fs::write(run.join("a.key"), "old").unwrap();
            for _ in 0..2 {
                let key = key_path(&run, "a.key").unwrap();
                assert!(key.starts_with(run.join(NODE)));
                assert_eq!(fs::read(key).unwrap(), b"old");
            }
            fs::write(key_path(&run, "b.key").unwrap(), "new").unwrap();
            assert!(run.join("a.key").is_symlink());
            assert_eq!(fs::read(run.join("b.key")).unwrap(), b"new");
            assert_eq!(swappable(&run).unwrap(), [""; 0]);
        });
    }
}
