//! Takes a volume from the host's mount namespace and attaches it in the container's.
//!
//! The kernel propagates no mount into a detached tree. So if the host's mounts change between the clone and its
//! attachment, a volume with propagation is cloned again.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use nix::sched::{CloneFlags, setns};
use pintle_util::mountinfo;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::mount::UnmountFlags;

use super::target;
use crate::error::{SetupError, step};
use crate::spec::Mount;
use crate::userns::UserNamespace;
use crate::{mount_source, sys};

/// An attempt takes a fraction of a millisecond.
const ATTEMPTS: usize = 200;
const NAMESPACE: &str = "/proc/thread-self/ns/mnt";

/// A volume's detached mount.
pub(super) struct Volume {
    tree: OwnedFd,
    /// Only if mounts propagate into the volume.
    host: Option<Host>,
}

impl From<OwnedFd> for Volume {
    fn from(tree: OwnedFd) -> Self {
        Self { tree, host: None }
    }
}

impl Volume {
    /// Must run in the host's mount namespace.
    pub(super) fn detach(mount: &Mount, users: Option<&UserNamespace>) -> Result<Self, SetupError> {
        let host = mount_source::receives_mounts(mount).then(Host::open);
        let host = host.transpose().map_err(step("watch the node's mounts"))?;
        let tree = clone(mount, users)?;
        Ok(Self { tree, host })
    }

    /// Mounts the volume below `root`, and returns its root directory.
    pub(super) fn attach(
        self,
        mount: &Mount,
        root: BorrowedFd<'_>,
        users: Option<&UserNamespace>,
    ) -> Result<OwnedFd, SetupError> {
        let failed = || step::<io::Error>(format!("mount {}", mount.target.display()));
        let Self { mut tree, mut host } = self;
        let place = target::of_volume(root, &mount.target, tree.as_fd()).map_err(failed())?;
        // Inside a Bidirectional volume, each attempt would itself change the host's mounts and leave a copy there.
        if host.is_some() && mount_source::is_shared(place.as_fd(), "".as_ref()).map_err(failed())?
        {
            host = None;
        }
        for _ in 0..ATTEMPTS {
            mount_source::attach(tree.as_fd(), place.as_fd()).map_err(|it| failed()(it.into()))?;
            match &host {
                Some(host) if host.has_changed().map_err(failed())? => {
                    withdraw(tree.as_fd()).map_err(failed())?;
                    tree = host.enter(|| clone(mount, users)).map_err(failed())??;
                }
                _ => return Ok(tree),
            }
        }
        Err(failed()(io::Error::other(
            "the node's mounts keep changing",
        )))
    }
}

fn clone(mount: &Mount, users: Option<&UserNamespace>) -> Result<OwnedFd, SetupError> {
    let tree = mount_source::detach(mount)?;
    if let Some(users) = users.filter(|_| mount_source::is_idmapped(mount)) {
        users.idmap(tree.as_fd(), &mount.source)?;
    }
    Ok(tree)
}

fn withdraw(tree: BorrowedFd<'_>) -> io::Result<()> {
    // Otherwise the unmounts would propagate to the host.
    sys::mount_setattr(tree, 0, libc::MS_PRIVATE, true)?;
    let path = format!("/proc/self/fd/{}", tree.as_raw_fd());
    Ok(rustix::mount::unmount(path, UnmountFlags::DETACH)?)
}

/// The host's mount namespace.
struct Host {
    namespace: File,
    table: File,
}

impl Host {
    fn open() -> io::Result<Self> {
        Ok(Self {
            namespace: File::open(NAMESPACE)?,
            table: File::open(mountinfo::PATH)?,
        })
    }

    /// Whether a mount has come or gone since the last call, or since `open`.
    fn has_changed(&self) -> io::Result<bool> {
        let mut table = [PollFd::new(&self.table, PollFlags::PRI)];
        Ok(poll(&mut table, Some(&Timespec::default()))? > 0)
    }

    /// Runs `work` there. Changes from before it are forgotten.
    fn enter<T>(&self, work: impl FnOnce() -> T) -> io::Result<T> {
        let own = File::open(NAMESPACE)?;
        setns(&self.namespace, CloneFlags::CLONE_NEWNS)?;
        self.has_changed()?;
        let result = work();
        setns(own, CloneFlags::CLONE_NEWNS)?;
        Ok(result)
    }
}
