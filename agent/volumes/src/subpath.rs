//! A path inside a volume that cannot lead out of it.
//!
//! A program in a pod can replace parts of its volume by symlinks at any time. So the path is
//! resolved by the kernel, which refuses to leave the volume (openat2, RESOLVE_BENEATH, Linux 5.6),
//! and what was found is bound, by its descriptor, to a private place that the container's
//! mount then starts from.

use std::io;
use std::os::fd::AsRawFd;
use std::path::{Component, Path, PathBuf};

use pintle_host::regular;
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{Mode, OFlags, ResolveFlags, mkdirat, openat2};
use rustix::io::Errno;

use crate::directory::make_directory;
use crate::{VolumeError, mounted};

/// The directory of a pod's subPath mounts, beside its volumes in memory.
pub(crate) const DIRECTORY: &str = ".subpaths";

/// Binds `inner` of `volume` to `private`. When nothing is there, a directory is made with the
/// mode of the volume. Errors name `written`, the path as in the pod's spec: an expanded
/// `subPathExpr` can contain a Secret's value.
pub fn bind(volume: &Path, inner: &str, written: &str, private: &Path) -> Result<(), VolumeError> {
    let bad = || VolumeError::Path {
        path: written.to_owned(),
    };
    let relative = PathBuf::from(inner);
    if relative
        .components()
        .any(|part| !matches!(part, Component::Normal(_) | Component::CurDir))
    {
        return Err(bad());
    }
    let failed = |error: io::Error| VolumeError::File {
        operation: "open",
        path: volume.join(written),
        source: error,
    };
    let root = mounted::open_root(volume).map_err(failed)?;
    let relative = match open_in(&root, &relative) {
        Err(Errno::XDEV | Errno::NOENT) => without_symlinks(volume, &relative).unwrap_or(relative),
        _ => relative,
    };
    let found = match open_in(&root, &relative) {
        Err(Errno::XDEV) => {
            return Err(failed(io::Error::other(
                "a symlink leads outside the volume",
            )));
        }
        Err(Errno::NOENT) => {
            let mode = rustix::fs::fstat(&root).map_err(|error| failed(error.into()))?;
            make_exactly(&root, &relative, Mode::from_raw_mode(mode.st_mode)).map_err(failed)?;
            open_in(&root, &relative).map_err(|error| failed(error.into()))?
        }
        result => result.map_err(|error| failed(error.into()))?,
    };
    let is_directory = rustix::fs::fstat(&found)
        .map(|stat| rustix::fs::FileType::from_raw_mode(stat.st_mode).is_dir())
        .map_err(|error| failed(error.into()))?;
    mounted::unmount_below(private)?;
    // An earlier run may have found the other type there.
    if private.exists() && private.is_dir() != is_directory {
        std::fs::remove_file(private)
            .or_else(|_| std::fs::remove_dir(private))
            .map_err(VolumeError::file("remove", private))?;
    }
    if is_directory {
        make_directory(private, 0o755)?;
    } else {
        if let Some(parent) = private.parent() {
            make_directory(parent, 0o755)?;
        }
        if !private.exists() {
            std::fs::write(private, "").map_err(VolumeError::file("create", private))?;
        }
    }
    let by_descriptor = PathBuf::from(format!("/proc/self/fd/{}", found.as_raw_fd()));
    mounted::bind(&by_descriptor, private)
}

/// Resolves the symlinks in the part of a path that exists, as the kubelet does on the host: an absolute one may lead
/// back into the volume. The result is only a suggestion, which the kernel confines like any other path.
fn without_symlinks(volume: &Path, path: &Path) -> Option<PathBuf> {
    let volume = volume.canonicalize().ok()?;
    let mut prefixes = path.ancestors();
    let (prefix, real) =
        prefixes.find_map(|it| Some((it, volume.join(it).canonicalize().ok()?)))?;
    let missing = path.strip_prefix(prefix).ok()?;
    let parts = real.strip_prefix(&volume).ok()?.iter().chain(missing);
    Some(std::iter::once(".".as_ref()).chain(parts).collect())
}

fn open_in<Fd: AsFd>(root: Fd, path: &Path) -> Result<OwnedFd, Errno> {
    pintle_shim::resolve::open(root, path, OFlags::PATH, ResolveFlags::BENEATH)
}

/// Makes a directory or an empty file at `path` of `volume`, unless something is there.
pub fn make_mount_point(volume: &Path, path: &Path, directory: bool) -> io::Result<()> {
    let root = mounted::open_root(volume)?;
    if open_in(&root, path).is_ok() {
        return Ok(());
    }
    let mode = Mode::from_raw_mode(0o755);
    if directory {
        return make_exactly(&root, path, mode);
    }
    make_exactly(&root, path.parent().unwrap_or(path), mode)?;
    let flags = OFlags::CREATE | OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    openat2(&root, path, flags, Mode::from_raw_mode(0o644), resolve)?;
    Ok(())
}

/// Reads the regular file at `path` of `volume`, which may have `limit` bytes.
pub fn read(volume: &Path, path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let found = open_in(mounted::open_root(volume)?, path)?;
    regular::read(regular::reopen(&found)?, limit)
}

/// [`make_in`] on a thread without a umask. A later chmod would leave the wrong mode to a
/// container that starts at the same time, and for good after a crash.
fn make_exactly(root: &OwnedFd, path: &Path, mode: Mode) -> io::Result<()> {
    let make = || {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_FS)?;
        rustix::process::umask(Mode::empty());
        Ok(make_in(root, path, mode)?)
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, make)?;
        thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Makes the missing directories of a path, part by part, following no symlink.
fn make_in(root: &OwnedFd, path: &Path, mode: Mode) -> Result<(), Errno> {
    let mut current = root.try_clone().map_err(|_error: io::Error| Errno::MFILE)?;
    for part in path.components() {
        let Component::Normal(name) = part else {
            continue;
        };
        let name = Path::new(name);
        match mkdirat(&current, name, mode) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error),
        }
        current = openat2(
            &current,
            name,
            OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC,
            Mode::empty(),
            ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS,
        )?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symlinks_stay_inside() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("v");
        std::fs::create_dir(&volume).unwrap();
        std::fs::create_dir(volume.join("etc")).unwrap();
        std::fs::write(dir.path().join("outside"), "no").unwrap();
        std::os::unix::fs::symlink("../../../../etc", volume.join("up")).unwrap();
        let root = mounted::open_root(&volume).unwrap();
        std::os::unix::fs::symlink("/etc", volume.join("absolute")).unwrap();
        std::os::unix::fs::symlink("etc/../etc", volume.join("inside")).unwrap();
        let found = open_in(&root, Path::new("inside")).unwrap();
        let real = std::fs::read_link(format!("/proc/self/fd/{}", found.as_raw_fd())).unwrap();
        assert_eq!(real, volume.canonicalize().unwrap().join("etc"));
        for name in ["up", "up/absent", "absolute"] {
            let error = bind(&volume, name, name, &dir.path().join("p")).unwrap_err();
            assert!(pintle_util::error::chain(&error).ends_with("leads outside the volume"));
        }
        assert!(matches!(
            bind(&volume, "../outside", "../outside", &dir.path().join("p")),
            Err(VolumeError::Path { .. })
        ));
    }

    #[test]
    fn a_symlink_may_lead_back_into_the_volume_and_to_a_new_directory() {
        use std::os::unix::fs::symlink;
        mounted::in_mount_namespace(|dir| {
            let (volume, private) = (dir.join("v"), dir.join("p"));
            std::fs::create_dir_all(volume.join("data")).unwrap();
            symlink(volume.join("data"), volume.join("absolute")).unwrap();
            symlink("../v/data", volume.join("around")).unwrap();
            symlink("data", volume.join("relative")).unwrap();
            symlink(&volume, volume.join("root")).unwrap();
            for (path, real) in [
                ("absolute", "data"),
                ("around", "data"),
                ("root", "."),
                ("absolute/a/b", "data/a/b"),
                ("relative/c", "data/c"),
            ] {
                bind(&volume, path, path, &private).unwrap();
                let inode = |path: &Path| rustix::fs::stat(path).unwrap().st_ino;
                assert_eq!(inode(&private), inode(&volume.join(real)), "{path}");
            }
        });
    }

    #[test]
    fn errors_name_the_expression_and_not_its_value() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("file"), "").unwrap();
        for value in ["/hunter2", "file/hunter2"] {
            let error = bind(dir.path(), value, "$(TOKEN)", &dir.path().join("p")).unwrap_err();
            let message = pintle_util::error::chain(&error);
            assert!(message.contains("$(TOKEN)"), "{message}");
            assert!(!message.contains("hunter2"), "{message}");
        }
    }

    #[test]
    fn missing_directories_are_made_whatever_the_umask() {
        let dir = tempfile::tempdir().unwrap();
        let mode = Mode::from_raw_mode(0o2777);
        rustix::fs::chmod(dir.path(), mode).unwrap();
        let root = mounted::open_root(dir.path()).unwrap();
        make_exactly(&root, Path::new("a/b"), mode).unwrap();
        for made in ["a", "a/b"] {
            let stat = rustix::fs::stat(dir.path().join(made)).unwrap();
            assert_eq!(stat.st_mode, 0o42777);
        }
        std::os::unix::fs::symlink("a", dir.path().join("l")).unwrap();
        assert!(make_exactly(&root, Path::new("l/x"), mode).is_err());
    }

    #[test]
    fn only_small_regular_files_of_the_volume_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("v");
        std::fs::create_dir(&volume).unwrap();
        std::fs::write(volume.join("file"), "four").unwrap();
        std::fs::write(dir.path().join("outside"), "no").unwrap();
        std::os::unix::fs::symlink("../outside", volume.join("link")).unwrap();
        nix::unistd::mkfifo(&volume.join("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        assert_eq!(read(&volume, Path::new("file"), 4).unwrap(), b"four");
        for name in ["file", "link", "fifo"] {
            assert!(read(&volume, Path::new(name), 3).is_err(), "{name}");
        }
    }

    #[test]
    fn a_directory_exchanged_with_a_symlink_never_mounts_its_target() {
        use rustix::fs::{CWD, RenameFlags, renameat_with};
        mounted::in_mount_namespace(|dir| {
            let [volume, real, link, private] = ["v", "v/a", "v/b", "p"].map(|it| dir.join(it));
            std::fs::create_dir_all(&real).unwrap();
            std::fs::write(dir.join("marker"), "").unwrap();
            std::os::unix::fs::symlink(dir, &link).unwrap();
            std::thread::scope(|scope| {
                let binder = scope.spawn(|| {
                    let (mut bound, mut refused) = (0, 0);
                    while bound < 20 || refused < 20 {
                        match bind(&volume, "a", "a", &private) {
                            Ok(()) => bound += 1,
                            Err(VolumeError::File {
                                operation: "open", ..
                            }) => refused += 1,
                            Err(error) => panic!("{error}"),
                        }
                        assert!(!private.join("marker").exists());
                    }
                });
                while !binder.is_finished() {
                    renameat_with(CWD, &real, CWD, &link, RenameFlags::EXCHANGE).unwrap();
                }
            });
        });
    }
}
