//! The standard streams of a container's process: pipes, or a terminal.
//!
//! Runs inside the container's root and still with the host's privileges. The pod controls every path there, so
//! a device is used only after its descriptor has been checked.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{CWD, FileType, Gid, OFlags, ResolveFlags, Uid};
use rustix::io::Errno;
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, unlockpt};

use crate::channel::{self, Note};
use crate::error::{SetupError, step};
use crate::user::Identity;
use crate::{mount_source, resolve, sys};

/// The pipes that a process starts with; on a terminal there are none.
#[derive(Debug)]
pub(crate) struct Stdio {
    pub(crate) stdin: OwnedFd,
    pub(crate) stdout: OwnedFd,
    pub(crate) stderr: OwnedFd,
    /// Whether `stdin` has a writer.
    pub(crate) has_input: bool,
}

impl Stdio {
    pub(crate) fn pipes(&self) -> [&OwnedFd; 3] {
        [&self.stdin, &self.stdout, &self.stderr]
    }
}

/// Connects descriptors 0 to 2 to `stdio`, or else to a new terminal.
pub(crate) fn connect(
    stdio: Option<&Stdio>,
    channel: BorrowedFd<'_>,
    identity: &Identity,
) -> Result<(), SetupError> {
    let (uid, gid) = (Uid::from_raw(identity.uid), Gid::from_raw(identity.gid));
    let Some(stdio) = stdio else {
        let terminal = open_terminal(channel, uid).map_err(step("open a terminal"))?;
        adopt([&terminal; 3])?;
        return sys::set_controlling_terminal(terminal.as_fd())
            .map_err(step("set the controlling terminal"));
    };
    for pipe in stdio.pipes() {
        // So that the user can open /dev/stderr and the like.
        rustix::fs::fchown(pipe, Some(uid), Some(gid)).map_err(step("chown standard streams"))?;
    }
    // Never the host's /dev/null, whose mode the container could change through the descriptor. If the container has
    // none, the pipe reads as empty too.
    let null = (!stdio.has_input).then(|| open_device("/dev/null", (1, 3)).ok());
    let null = null.flatten();
    let stdin = null.as_ref().unwrap_or(&stdio.stdin);
    adopt([stdin, &stdio.stdout, &stdio.stderr])
}

fn adopt([stdin, stdout, stderr]: [&OwnedFd; 3]) -> Result<(), SetupError> {
    nix::unistd::dup2_stdin(stdin)
        .and_then(|()| nix::unistd::dup2_stdout(stdout))
        .and_then(|()| nix::unistd::dup2_stderr(stderr))
        .map_err(step("connect standard streams"))
}

/// Opens a terminal of the container's devpts and gives its master side to the shim.
fn open_terminal(channel: BorrowedFd<'_>, owner: Uid) -> io::Result<OwnedFd> {
    let master = open_device("/dev/ptmx", (5, 2))?;
    unlockpt(&master)?;
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let peer = ioctl_tiocgptpeer(&master, flags)?;
    rustix::fs::fchown(&peer, Some(owner), None)?;
    channel::send(channel, &Note::Terminal, Some(master.as_fd()))?;
    Ok(peer)
}

/// Mounts the terminal of a container's first process on the placeholder at /dev/console, if that is still there.
pub(crate) fn bind_console() -> Result<(), SetupError> {
    let failed = || step::<Errno>("mount /dev/console");
    let path = Path::new("/dev/console");
    let place = match resolve::open(CWD, path, OFlags::PATH, ResolveFlags::NO_SYMLINKS) {
        Err(Errno::NOENT | Errno::LOOP) => return Ok(()),
        other => other.map_err(failed())?,
    };
    let stat = rustix::fs::fstat(&place).map_err(failed())?;
    if !FileType::from_raw_mode(stat.st_mode).is_file() {
        return Ok(());
    }
    let terminal = mount_source::clone_tree(io::stdin().as_fd(), Path::new(""), false)?;
    mount_source::attach(terminal.as_fd(), place.as_fd()).map_err(failed())
}

fn open_device(path: &str, (major, minor): (u32, u32)) -> io::Result<OwnedFd> {
    resolve::open_checked(path, OFlags::RDWR, |file| {
        let stat = rustix::fs::fstat(file)?;
        let is_device = FileType::from_raw_mode(stat.st_mode).is_char_device();
        if is_device && stat.st_rdev == rustix::fs::makedev(major, minor) {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "invalid {path}: expected the character device {major}:{minor}"
        )))
    })
}
