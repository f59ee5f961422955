//! The namespaces that a shim's children join: the node's, the pod's or another container's.
//!
//! The shim itself is in the pod's network, UTS and IPC namespaces, and in the node's mount and PID
//! namespaces. The pod's /dev/shm and its shared PID namespace are created at first use.

use std::io::{self, Write as _};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use nix::sched::{CloneFlags, setns, unshare};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};
use rustix::process::{Signal, pidfd_send_signal};

use crate::error::{SetupError, step};
use crate::spec::{NamespaceMode, SandboxSpec, limits};
use crate::{mount_source, rootfs, sys};

/// User and group of the pod's init, as in the pause image.
const INIT_ID: u32 = 65_535;

/// Which namespace of one kind a new process gets.
#[derive(Clone, Copy)]
pub(crate) enum Choice<'a> {
    Node,
    /// The one that [`Namespaces::prepare`] created.
    Pod,
    New,
    /// That of the process behind this pidfd.
    Of(BorrowedFd<'a>),
}

/// The PID and IPC modes of a container, with the sandbox's defaults applied.
pub(crate) fn modes(
    sandbox: &SandboxSpec,
    pid: Option<&NamespaceMode>,
    ipc: Option<&NamespaceMode>,
) -> [NamespaceMode; 2] {
    let pid = match pid {
        None | Some(NamespaceMode::Pod) if sandbox.host_pid => NamespaceMode::Node,
        None if sandbox.share_process_namespace => NamespaceMode::Pod,
        None => NamespaceMode::Container,
        Some(mode) => mode.clone(),
    };
    let ipc = match ipc {
        None | Some(NamespaceMode::Pod) if sandbox.host_ipc => NamespaceMode::Node,
        None => NamespaceMode::Pod,
        Some(mode) => mode.clone(),
    };
    [pid, ipc]
}

/// Descriptors of the namespaces that the shim holds.
pub(crate) struct Namespaces {
    node_mount: OwnedFd,
    node_pid: OwnedFd,
    node_ipc: OwnedFd,
    node_net: OwnedFd,
    node_uts: OwnedFd,
    empty: EmptyMounts,
    shm_size: u64,
    /// Mount namespace whose root is the pod's /dev/shm.
    shm: Option<OwnedFd>,
    /// Process id and pidfd of the init of the pod's PID namespace.
    init: Option<(i32, OwnedFd)>,
}

impl Namespaces {
    /// Call it before the shim leaves the node's namespaces.
    pub(crate) fn open(sandbox: &SandboxSpec, empty: EmptyMounts) -> io::Result<Self> {
        Ok(Self {
            node_mount: open("/proc/self/ns/mnt")?,
            node_pid: open("/proc/self/ns/pid")?,
            node_ipc: open("/proc/self/ns/ipc")?,
            node_net: open("/proc/self/ns/net")?,
            node_uts: open("/proc/self/ns/uts")?,
            empty,
            shm_size: sandbox.shm_size.unwrap_or(limits::SHM_DEFAULT_BYTES),
            shm: None,
            init: None,
        })
    }

    /// Creates what a container with these [`modes`] needs of the pod.
    pub(crate) fn prepare(&mut self, modes: &[NamespaceMode; 2]) -> Result<(), SetupError> {
        let [pid, _] = modes;
        if modes.contains(&NamespaceMode::Pod) && self.shm.is_none() {
            let shm = mount_namespace(&self.empty.0, &self.node_mount, || {
                rootfs::shm_over_root(self.shm_size)
            });
            self.shm = Some(shm.map_err(step("create /dev/shm"))?);
        }
        if let (NamespaceMode::Pod, None, Some(shm)) = (pid, &self.init, &self.shm) {
            self.init = Some(start_init(shm.as_fd()).map_err(step("start the pod's init"))?);
        }
        Ok(())
    }

    /// Forks into a PID namespace and a cgroup.
    pub(crate) fn fork(
        &self,
        pids: Choice<'_>,
        cgroup: BorrowedFd<'_>,
    ) -> Result<sys::Fork, SetupError> {
        let member = match (pids, &self.init) {
            (Choice::Node, _) => return sys::clone3(0, Some(cgroup)).map_err(step("clone")),
            (Choice::New, _) => {
                return sys::clone3(libc::CLONE_NEWPID, Some(cgroup)).map_err(step("clone"));
            }
            (Choice::Of(pidfd), _) => pidfd,
            (Choice::Pod, Some((_, pidfd))) => pidfd.as_fd(),
            (Choice::Pod, None) => return Err(missing("the pod's PID namespace")),
        };
        setns(member, CloneFlags::CLONE_NEWPID).map_err(step("join the PID namespace"))?;
        let forked = sys::clone3(0, Some(cgroup));
        if !matches!(forked, Ok(sys::Fork::Child)) {
            setns(&self.node_pid, CloneFlags::CLONE_NEWPID)
                .map_err(step("leave the PID namespace"))?;
        }
        forked.map_err(step("clone"))
    }

    /// Moves a container's process into an IPC namespace, and returns the /dev/shm that goes with it.
    pub(crate) fn join_ipc(&self, ipc: Choice<'_>) -> Result<Option<OwnedFd>, SetupError> {
        let failed = step::<nix::Error>("join the IPC namespace");
        let shm = Path::new("/dev/shm");
        match (ipc, &self.shm) {
            (Choice::Pod, Some(holder)) => {
                self.clone_from(holder.as_fd(), Path::new("/")).map(Some)
            }
            (Choice::Pod, None) => Err(missing("the pod's /dev/shm")),
            (Choice::Node, _) => {
                setns(&self.node_ipc, CloneFlags::CLONE_NEWIPC).map_err(failed)?;
                let tree = shm
                    .exists()
                    .then(|| mount_source::clone_tree(CWD, shm, false));
                tree.transpose()
            }
            (Choice::New, _) => {
                unshare(CloneFlags::CLONE_NEWIPC).map_err(failed)?;
                rootfs::new_shm(self.shm_size).map(Some)
            }
            (Choice::Of(pidfd), _) => {
                setns(pidfd, CloneFlags::CLONE_NEWIPC).map_err(failed)?;
                self.clone_from(pidfd, shm).map(Some)
            }
        }
    }

    /// Clones a mount out of another mount namespace.
    fn clone_from(&self, namespace: BorrowedFd<'_>, path: &Path) -> Result<OwnedFd, SetupError> {
        setns(namespace, CloneFlags::CLONE_NEWNS).map_err(step("enter the pod's /dev/shm"))?;
        // A symlink to /proc would yield a procfs without its masks.
        let source = crate::resolve::open(CWD, path, OFlags::PATH, ResolveFlags::NO_SYMLINKS)
            .map_err(step("open the pod's /dev/shm"))?;
        let tree = mount_source::clone_tree(source.as_fd(), Path::new(""), false)?;
        setns(&self.node_mount, CloneFlags::CLONE_NEWNS)
            .map_err(step("leave the pod's /dev/shm"))?;
        Ok(tree)
    }

    /// Moves a child of the shim back into the node's namespaces.
    pub(crate) fn join_node(&self) -> nix::Result<()> {
        setns(&self.node_net, CloneFlags::CLONE_NEWNET)?;
        setns(&self.node_uts, CloneFlags::CLONE_NEWUTS)?;
        setns(&self.node_ipc, CloneFlags::CLONE_NEWIPC)
    }

    /// Notes that a child has exited. After the pod's init, the next container gets a new one.
    pub(crate) fn child_exited(&mut self, pid: i32) {
        self.init.take_if(|(init, _)| *init == pid);
    }

    /// Kills the pod's init, which would keep the pod's network namespace alive.
    pub(crate) fn kill_init(&self) {
        if let Some((_, pidfd)) = &self.init {
            let _ended = pidfd_send_signal(pidfd, Signal::KILL);
        }
    }
}

fn missing(what: &'static str) -> SetupError {
    SetupError::Text { what }
}

/// Starts the first process of the pod's PID namespace, which only reaps orphans. Containers can
/// see it, so it has no privileges and its root directory is the pod's /dev/shm.
fn start_init(shm: BorrowedFd<'_>) -> io::Result<(i32, OwnedFd)> {
    let (ours, mut theirs) = io::pipe()?;
    let sys::Fork::Parent { pid, pidfd } = sys::clone3(libc::CLONE_NEWPID, None)? else {
        sys::set_name(c"pause");
        let confined = sys::reset_signals()
            .and_then(|()| Ok(setns(shm, CloneFlags::CLONE_NEWNS)?))
            .and_then(|()| sys::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0))
            .and_then(|()| sys::set_ids(INIT_ID, INIT_ID, &[]))
            .and_then(|()| sys::prctl(libc::PR_SET_DUMPABLE, 0, 0));
        if let Err(error) = confined {
            let _shim_gone = write!(theirs, "{error}");
            sys::exit_now(1)
        }
        sys::close_files_from(0);
        sys::reap_for_ever()
    };
    drop(theirs);
    match io::read_to_string(ours)?.as_str() {
        "" => Ok((pid, pidfd)),
        reason => Err(io::Error::other(reason)),
    }
}

/// A mount namespace with nothing but an empty, read-only root. Unlike the node's, it is copied in constant time,
/// and a copy needs no unmount, which waits for an RCU grace period.
pub(crate) struct EmptyMounts(OwnedFd);

impl EmptyMounts {
    pub(crate) fn create() -> io::Result<Self> {
        let node = open("/proc/self/ns/mnt")?;
        mount_namespace(&node, &node, rootfs::pivot_to_empty).map(Self)
    }
}

/// Copies the mount namespace `origin`, runs `change` in the copy and returns that. This process ends up in the
/// root directory of `node`.
fn mount_namespace(
    origin: &OwnedFd,
    node: &OwnedFd,
    change: impl FnOnce() -> Result<(), SetupError>,
) -> io::Result<OwnedFd> {
    let own = open("/proc/self/ns")?;
    setns(origin, CloneFlags::CLONE_NEWNS)?;
    let copy = unshare(CloneFlags::CLONE_NEWNS)
        .map_err(io::Error::from)
        .and_then(|()| {
            change().map_err(io::Error::other)?;
            let flags = OFlags::RDONLY | OFlags::CLOEXEC;
            Ok(rustix::fs::openat(own, "mnt", flags, Mode::empty())?)
        });
    if let Err(error) = setns(node, CloneFlags::CLONE_NEWNS) {
        // Otherwise the node's paths would resolve in a file system that the pod writes.
        let _unlogged = writeln!(
            io::stderr(),
            "failed to rejoin the node's mount namespace: {error}"
        );
        sys::exit_now(1)
    }
    copy
}

fn open(path: &str) -> io::Result<OwnedFd> {
    Ok(rustix::fs::open(
        path,
        OFlags::RDONLY | OFlags::CLOEXEC,
        Mode::empty(),
    )?)
}
