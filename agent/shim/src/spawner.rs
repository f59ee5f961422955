//! The fork server from which all shims of one agent start.
//!
//! Executing and initializing this large program costs more than the rest of a sandbox's start. The spawner does that
//! once, and prepares what is the same for every pod. It learns nothing of a pod but its directory, so a shim inherits
//! no data of another. It exits with the agent, and running shims do not depend on it.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, IoSlice, IoSliceMut, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags,
};

use crate::error::{StartError, start_step};
use crate::namespaces::EmptyMounts;
use crate::{devices, seccomp, start, sys};

/// The spawner's argument. The agent pads it with spaces, and each shim overwrites it with its directory.
pub const ARGUMENT: &str = "--spawner";
/// What a shim reports when it serves. Any other text is an error.
pub const READY: &str = "ok";

/// Asks for the shim of the sandbox in `dir`, without blocking. The outcome is written to `report`.
///
/// `socket` is of type `SOCK_SEQPACKET`, and its peer is the spawner's standard input.
pub fn request(
    socket: BorrowedFd<'_>,
    dir: &Path,
    cgroup: BorrowedFd<'_>,
    report: BorrowedFd<'_>,
) -> io::Result<()> {
    let fds = [cgroup, report];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&fds));
    let path = [IoSlice::new(dir.as_os_str().as_bytes())];
    let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
    rustix::net::sendmsg(socket, &path, &mut control, flags)?;
    Ok(())
}

/// Waits for a [`request`], and returns the length of its path and its descriptors. `None` once the agent is gone.
fn receive(path: &mut [u8]) -> io::Result<Option<(usize, OwnedFd, File)>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut path = [IoSliceMut::new(path)];
    let received = rustix::io::retry_on_intr(|| {
        rustix::net::recvmsg(
            io::stdin(),
            &mut path,
            &mut control,
            RecvFlags::CMSG_CLOEXEC,
        )
    })?;
    Ok(control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut fds) => {
            Some((received.bytes, fds.next()?, fds.next()?.into()))
        }
        _ => None,
    }))
}

/// Serves requests until the agent is gone. `argument` is the last of this process.
pub(crate) fn run(argument: &OsStr) -> Result<(), StartError> {
    // Whatever the agent forgot to close would end up in containers.
    sys::close_files_from(3);
    sys::set_name(c"pintle-spawner");
    sys::reap_automatically(true);
    let title = Title::find(argument);
    let mut prepared = None;
    loop {
        let mut path = [0; libc::PATH_MAX as usize];
        let request = receive(&mut path).map_err(start_step("receive a request"))?;
        let Some((length, cgroup, mut report)) = request else {
            return Ok(());
        };
        let path = path.get(..length).unwrap_or_default();
        let outcome = match fork(&mut prepared, cgroup) {
            Ok(None) => continue,
            Ok(Some(empty)) => {
                // Only `ps` reads it.
                let _shown = title.as_ref().map(|title| title.set(path));
                become_shim(Path::new(OsStr::from_bytes(path)), empty, report)
            }
            Err(error) => error.to_string(),
        };
        let _agent_gone = report.write_all(outcome.as_bytes());
    }
}

/// Returns `Some` in the child. The first request does the preparation, so that it can report a failure.
fn fork(
    prepared: &mut Option<EmptyMounts>,
    cgroup: OwnedFd,
) -> Result<Option<EmptyMounts>, StartError> {
    if prepared.is_none() {
        *prepared = Some(EmptyMounts::create().map_err(start_step("create a mount namespace"))?);
        seccomp::precompile();
        devices::preload();
    }
    // Born in its cgroup: moving there afterwards waits for an RCU grace period.
    let forked = sys::clone3(0, Some(cgroup.as_fd()));
    drop(cgroup);
    match forked.map_err(start_step("fork into the shim's cgroup"))? {
        sys::Fork::Child => Ok(prepared.take()),
        sys::Fork::Parent { .. } => Ok(None),
    }
}

fn become_shim(dir: &Path, empty: EmptyMounts, mut report: File) -> ! {
    sys::reap_automatically(false);
    let server = start::prepare(dir, empty);
    let outcome = (server.as_ref()).map_or_else(ToString::to_string, |_| READY.to_owned());
    let _agent_gone = report.write_all(outcome.as_bytes());
    drop(report);
    if let Ok(server) = server {
        server.run();
    }
    sys::exit_now(0)
}

/// Where the last argument of this process is in memory.
struct Title {
    address: u64,
    length: usize,
}

impl Title {
    fn find(argument: &OsStr) -> Option<Self> {
        /// `arg_end` is field 49 of proc_pid_stat(5), and field 3 follows the name.
        const ARG_END: usize = 49 - 3;
        let stat = fs::read_to_string("/proc/self/stat").ok()?;
        let end = stat.rsplit_once(')')?.1.split_whitespace().nth(ARG_END)?;
        let length = argument.len();
        let address = end.parse::<u64>().ok()?.checked_sub(length as u64 + 1)?;
        Some(Self { address, length })
    }

    fn set(&self, text: &[u8]) -> io::Result<()> {
        let mut padded = text.to_vec();
        padded.resize(self.length, 0);
        let memory = File::options().write(true).open("/proc/self/mem")?;
        memory.write_all_at(&padded, self.address)
    }
}
