//! The BPF filesystem that holds the pins.
//!
//! Watches nothing. Mounts bpffs where it is missing and removes pins. Who reacts next: the
//! kernel, which frees what no pin and no process holds any more.

use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, UnmountFlags, fsconfig_create, fsmount,
    fsopen,
};

use super::error::DataPathError;

/// Where bpffs is mounted on an ordinary host.
const USUAL: &str = "/sys/fs/bpf";
/// Source of mounts made here, by which they are told from those of others.
const SOURCE: &str = "pintle-bpf";
const BPF_FS_MAGIC: i64 = 0xcafe_4a11;
const DESCRIPTORS: &str = "/proc/self/fd";

/// A bpffs that has no mount point, and ends with this value.
#[derive(Debug)]
pub(super) struct Private(OwnedFd);

impl Private {
    pub(super) fn new() -> Result<Self, DataPathError> {
        let mounted = fsopen("bpf", FsOpenFlags::FSOPEN_CLOEXEC).and_then(|context| {
            fsconfig_create(&context)?;
            fsmount(
                &context,
                FsMountFlags::FSMOUNT_CLOEXEC,
                MountAttrFlags::empty(),
            )
        });
        mounted.map(Self).map_err(|errno| DataPathError::Mount {
            path: DESCRIPTORS.into(),
            source: errno.into(),
        })
    }

    /// For pins. It is below the root, where the kernel puts files of its own.
    pub(super) fn directory(&self) -> PathBuf {
        format!("{DESCRIPTORS}/{}/pins", self.0.as_raw_fd()).into()
    }
}

/// Makes sure that `directory` will be on a bpffs.
pub(super) fn mount_for(directory: &Path) -> Result<(), DataPathError> {
    let point = mount_point(directory);
    let _lock = lock();
    let error = |source| DataPathError::Mount {
        path: point.clone(),
        source,
    };
    if !is_bpffs(&point) {
        std::fs::create_dir_all(&point).map_err(error)?;
        let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
        rustix::mount::mount(SOURCE, &point, "bpf", flags, None)
            .map_err(|errno| error(errno.into()))?;
    }
    // Another instance that stops now must not find the file system empty.
    std::fs::create_dir_all(directory).map_err(error)
}

/// Serialises the instances of one host: a second mount would hide the first one's pins.
fn lock() -> Option<std::fs::File> {
    let parent = std::fs::File::open(Path::new(USUAL).parent()?).ok()?;
    parent.lock().ok().map(|()| parent)
}

/// Undoes [`mount_for`], unless someone else mounted it or something is left in it.
pub(super) fn unmount_own(directory: &Path) {
    let point = mount_point(directory);
    let _lock = lock();
    // The kernel itself puts `maps.debug` and `progs.debug` into every bpffs.
    let is_empty = std::fs::read_dir(&point).is_ok_and(|entries| {
        entries
            .flatten()
            .all(|entry| entry.file_name().to_string_lossy().ends_with(".debug"))
    });
    if !is_empty || !is_own(&point) {
        return;
    }
    if let Err(error) = rustix::mount::unmount(&point, UnmountFlags::DETACH) {
        tracing::debug!(path = %point.display(), %error, "failed to unmount bpffs");
    }
}

/// Removes a pin or a directory of pins; what is not there is removed already.
pub(super) fn remove(path: &Path) -> Result<(), DataPathError> {
    pintle_host::remove::tree(path).map_err(|source| DataPathError::RemovePin {
        path: path.to_owned(),
        source,
    })
}

fn mount_point(directory: &Path) -> PathBuf {
    if directory.starts_with(USUAL) && directory != Path::new(USUAL) {
        return PathBuf::from(USUAL);
    }
    // An own directory on a bpffs that is there already, else a mount of its own.
    directory
        .ancestors()
        .find(|path| is_bpffs(path))
        .unwrap_or(directory)
        .to_owned()
}

fn is_bpffs(path: &Path) -> bool {
    rustix::fs::statfs(path).is_ok_and(|stat| stat.f_type == BPF_FS_MAGIC)
}

fn is_own(point: &Path) -> bool {
    let mounts = pintle_util::mountinfo::read().unwrap_or_default();
    mounts
        .iter()
        .any(|it| it.source == Path::new(SOURCE) && it.point == point)
}
