//! Masked and read-only paths.
//!
//! A path below /proc or /sys is resolved from the descriptor of that mount, not from the container's root.
//! The masks come from a read-only tmpfs that no path in the container leads to.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags};
use rustix::io::Errno;
use rustix::mount::MountAttrFlags;

use super::{SET_READONLY, attach, clone_tree, file_system, is_directory, open_in, step};
use crate::error::SetupError;
use crate::spec::ContainerSpec;
use crate::{devices, sys};

/// Covers a file.
const NULL: &str = "null";
/// Covers a directory.
const EMPTY: &str = "empty";

/// The source of the masks, and the mounts to protect.
pub(super) struct Masks {
    source: OwnedFd,
    /// By their names in the root directory.
    mounts: Vec<(&'static str, OwnedFd)>,
}

impl Masks {
    /// Call it before the root file system is mounted. Only an attached mount can be cloned, so the source goes
    /// beneath that, and is unmounted with the host's tree.
    pub(super) fn new(spec: &ContainerSpec) -> Result<Self, SetupError> {
        let label = (spec.selinux.as_ref()).map(|labels| ("context", labels.files.as_str()));
        let source = file_system("tmpfs", label.as_slice(), MountAttrFlags::empty())?;
        let fill = || -> std::io::Result<()> {
            devices::make(source.as_fd(), NULL, 1, 3)?;
            rustix::fs::mkdirat(&source, EMPTY, Mode::from_raw_mode(0o755))?;
            sys::mount_setattr(source.as_fd(), SET_READONLY, 0, false)?;
            let place = super::open_directory(&spec.rootfs.merged)?;
            Ok(attach(source.as_fd(), place.as_fd())?)
        };
        fill().map_err(step("create the source of masked paths"))?;
        let mounts = Vec::new();
        Ok(Self { source, mounts })
    }

    /// Notes that `mount` was attached at `/name`.
    pub(super) fn protect(&mut self, name: &'static str, mount: OwnedFd) {
        self.mounts.push((name, mount));
    }

    /// Applies the spec's paths, once all volumes are mounted.
    pub(super) fn apply(
        mut self,
        root: BorrowedFd<'_>,
        spec: &ContainerSpec,
    ) -> Result<(), SetupError> {
        self.protect_volumes(root)
            .map_err(step("open /proc and /sys"))?;
        for path in &spec.readonly_paths {
            let what = format!("make {path} read-only");
            for place in self.find(root, path).map_err(step(&what))? {
                let tree = clone_tree(place.as_fd(), Path::new(""), true)?;
                sys::mount_setattr(tree.as_fd(), SET_READONLY, 0, true).map_err(step(&what))?;
                attach(tree.as_fd(), place.as_fd()).map_err(step(&what))?;
            }
        }
        for path in &spec.masked_paths {
            let what = format!("mask {path}");
            for place in self.find(root, path).map_err(step(&what))? {
                let is_directory = is_directory(place.as_fd()).map_err(step(&what))?;
                let name = if is_directory { EMPTY } else { NULL };
                let cover = clone_tree(self.source.as_fd(), Path::new(name), false)?;
                attach(cover.as_fd(), place.as_fd()).map_err(step(&what))?;
            }
        }
        Ok(())
    }

    /// A volume that covers one of the mounts, such as the host's /sys, gets the same paths.
    fn protect_volumes(&mut self, root: BorrowedFd<'_>) -> Result<(), Errno> {
        let id = |mount: &OwnedFd| {
            rustix::fs::statx(mount, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID)
                .map(|status| status.stx_mnt_id)
        };
        let mut volumes = Vec::new();
        for (name, mount) in &self.mounts {
            let top = open_in(root, Path::new(name), OFlags::PATH)?;
            if id(&top)? != id(mount)? {
                volumes.push((*name, top));
            }
        }
        self.mounts.extend(volumes);
        Ok(())
    }

    /// What exists at `path`, in each mount that it is below.
    fn find(&self, root: BorrowedFd<'_>, path: &str) -> Result<Vec<OwnedFd>, Errno> {
        let path = super::normal(Path::new(""), Path::new(path));
        let mut starts: Vec<_> = (self.mounts.iter())
            .filter_map(|(name, mount)| Some((mount.as_fd(), path.strip_prefix(name).ok()?)))
            .collect();
        if starts.is_empty() {
            starts.push((root, &path));
        }
        (starts.into_iter())
            .map(|(start, rest)| open_in(start, rest, OFlags::PATH))
            .filter(|opened| !matches!(opened, Err(Errno::NOENT | Errno::NOTDIR)))
            .collect()
    }
}
