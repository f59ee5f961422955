//! A pod's user namespace (`hostUsers: false`) and its idmapped mounts.
//!
//! The user namespace owns the pod's network, IPC and UTS namespaces, which keep it alive. The shim
//! stays outside it. A container's process builds its mounts as the host's root and then joins, so
//! the mounts are locked against the container's root. Image layers and volumes are idmapped: their
//! files keep the IDs that they would have without a user namespace.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::Path;

use nix::sched::{CloneFlags, setns};
use nix::unistd::{Gid, Pid, Uid, setfsgid, setfsuid};
use pintle_util::sort::CollectTree as _;
use rustix::fs::{AtFlags, CWD};
use rustix::mount::{MountPropagationFlags, MoveMountFlags, OpenTreeFlags};

use crate::error::{SetupError, StartError, start_step, step};
use crate::spec::{ContainerSpec, IdRange};
use crate::stdio::Stdio;
use crate::sys;

/// What the process that creates the namespaces reports when it has.
const READY: &str = "ok";

/// Creates a user namespace, runs `make_namespaces` as its root in a child process, and moves the
/// caller into that child's network, IPC and UTS namespaces.
pub(crate) fn create(
    ids: IdRange,
    make_namespaces: impl FnOnce() -> Result<(), StartError>,
) -> Result<(), StartError> {
    let failed = || start_step::<io::Error>("create the user namespace");
    if ids.first == 0 {
        return Err(failed()(io::Error::other("no ID range was allocated")));
    }
    let (mut ours, mut theirs) = UnixStream::pair().map_err(failed())?;
    let forked = sys::clone3(libc::CLONE_NEWUSER, None).map_err(failed())?;
    let sys::Fork::Parent { pid, pidfd } = forked else {
        drop(ours);
        let mapped = theirs.read_exact(&mut [0]);
        let is_root = mapped.and_then(|()| sys::set_ids(0, 0, &[]));
        let made = is_root.map_err(failed()).and_then(|()| make_namespaces());
        let report = made.map_or_else(|error| error.to_string(), |()| READY.to_owned());
        // The shim closes its end when it has joined, or has died.
        let _shim_gone = theirs
            .write_all(report.as_bytes())
            .and_then(|()| theirs.shutdown(Shutdown::Write))
            .and_then(|()| theirs.read_exact(&mut [0]));
        sys::exit_now(0)
    };
    drop(theirs);
    let mut adopt = || -> io::Result<()> {
        let map = format!("0 {} {}", ids.first, ids.length);
        fs::write(format!("/proc/{pid}/uid_map"), &map)?;
        fs::write(format!("/proc/{pid}/gid_map"), &map)?;
        ours.write_all(&[0])?;
        let report = io::read_to_string(&mut ours)?;
        if report != READY {
            return Err(io::Error::other(report));
        }
        let kinds = CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWIPC | CloneFlags::CLONE_NEWUTS;
        Ok(setns(&pidfd, kinds)?)
    };
    let adopted = adopt();
    drop(ours);
    let _ended = nix::sys::wait::waitpid(Pid::from_raw(pid), None);
    adopted.map_err(failed())
}

/// The pod's user namespace, as a container's process holds it before it joins.
pub(crate) struct UserNamespace {
    fd: OwnedFd,
    ids: IdRange,
}

impl UserNamespace {
    /// Opens the container's, if it has one. Needs the host's /proc.
    pub(crate) fn open(spec: &ContainerSpec) -> Result<Option<Self>, SetupError> {
        let Some(ids) = spec.user_namespace else {
            return Ok(None);
        };
        let fd = File::open("/proc/self/ns/ipc")
            .and_then(|owned| sys::owning_user_namespace(owned.as_fd()))
            .map_err(step("open the pod's user namespace"))?;
        Ok(Some(Self { fd, ids }))
    }

    /// Idmaps a detached mount of `source`.
    pub(crate) fn idmap(&self, tree: BorrowedFd<'_>, source: &Path) -> Result<(), SetupError> {
        sys::mount_idmap(tree, self.fd.as_fd())
            .map_err(|error| match error.raw_os_error() {
                Some(libc::EINVAL) => io::Error::other(
                    "hostUsers: false needs a file system with idmapped mounts (tmpfs since Linux 6.3)",
                ),
                _ => error,
            })
            .map_err(step(format!("idmap {}", source.display())))
    }

    /// Makes the pod's root the owner of a file, a pipe or a mount's root directory.
    pub(crate) fn own(&self, file: BorrowedFd<'_>) -> rustix::io::Result<()> {
        let uid = rustix::fs::Uid::from_raw(self.ids.first);
        let gid = rustix::fs::Gid::from_raw(self.ids.first);
        rustix::fs::chownat(file, "", Some(uid), Some(gid), AtFlags::EMPTY_PATH)
    }

    /// Covers each image layer with an idmapped mount of itself, and makes the pod's root the owner
    /// of the writable layer and of all that this process creates. The mount namespace must be new.
    pub(crate) fn prepare_rootfs(&self, spec: &ContainerSpec) -> Result<(), SetupError> {
        let rootfs = &spec.rootfs;
        let images = spec.mounts.iter().filter(|mount| !mount.unmapped);
        let layers = images.flat_map(|mount| &mount.layers).chain(&rootfs.lowers);
        let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
        rustix::mount::mount_change("/", private).map_err(step("make / private"))?;
        for layer in layers.collect_tree::<BTreeSet<_>>() {
            let clone = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
            let tree = rustix::mount::open_tree(CWD, layer, clone).map_err(step("open a layer"))?;
            self.idmap(tree.as_fd(), layer)?;
            let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
            rustix::mount::move_mount(tree.as_fd(), "", CWD, layer, flags)
                .map_err(step("mount a layer"))?;
        }
        // An earlier attempt may have shifted the owner already.
        let IdRange { first, length } = self.ids;
        let shift = |id: u32| Some(first + id.checked_sub(first).unwrap_or(id) % length);
        fs::metadata(&rootfs.upper)
            .and_then(|now| {
                std::os::unix::fs::chown(&rootfs.upper, shift(now.uid()), shift(now.gid()))
            })
            .map_err(step("chown the writable layer"))?;
        setfsgid(Gid::from_raw(self.ids.first));
        setfsuid(Uid::from_raw(self.ids.first));
        // That cleared the file system capabilities.
        sys::permitted_capabilities()
            .and_then(|all| sys::capset(all, all, 0))
            .map_err(step("restore capabilities"))
    }

    /// Gives up the host's privileges and becomes the pod's root.
    pub(crate) fn join(self, stdio: Option<&Stdio>) -> Result<(), SetupError> {
        for pipe in stdio.into_iter().flat_map(Stdio::pipes) {
            self.own(pipe.as_fd())
                .map_err(step("chown standard streams"))?;
        }
        setns(&self.fd, CloneFlags::CLONE_NEWUSER).map_err(step("join the user namespace"))?;
        sys::set_ids(0, 0, &[])
            // A change of credentials resets this.
            .and_then(|()| sys::prctl(libc::PR_SET_DUMPABLE, 0, 0))
            .map_err(step("become the pod's root"))
    }
}
