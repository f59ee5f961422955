//! The server's sockets from one agent to the next.
//!
//! A small process has them too ([`pintle_shim::keep`]). While no agent runs, questions gather in the
//! kernel's buffers, and the next agent answers them: a restart costs a client a moment, not an error.
//! Watches nothing. Changes that process and the file that names it.

use std::ffi::OsString;
use std::net::{IpAddr, TcpListener, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use pintle_shim::SMALL_HEAP;
use rustix::process::{
    Pid, PidfdFlags, PidfdGetfdFlags, Signal, pidfd_getfd, pidfd_open, pidfd_send_signal,
};
use tokio::process::Command;

/// How long a new process may take to write its PID file.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// How the sockets outlive an agent.
#[derive(Clone, Debug)]
pub struct KeeperConfig {
    /// Command line that becomes the process, normally `[/proc/self/exe, "keep-sockets"]`.
    pub command: Vec<OsString>,
    /// The file that names the process.
    pub file: PathBuf,
}

/// A process that keeps an agent's sockets.
#[derive(Debug)]
pub(super) struct Keeper(OwnedFd);

impl Keeper {
    /// The one that a file names, if it is there.
    pub(super) fn find(file: &Path) -> Option<Self> {
        let number = read_pid(file)?;
        let process = pidfd_open(Pid::from_raw(number.cast_signed())?, PidfdFlags::empty()).ok()?;
        // Read when it cannot become another's any more: a number is used again.
        let line = fs::read(format!("/proc/{number}/cmdline")).ok()?;
        let mut words = line.split(|byte| *byte == 0);
        let is_ours = words.any(|word| word == file.as_os_str().as_bytes());
        is_ours.then_some(Self(process))
    }

    /// What it keeps, if that is at a port of this address.
    pub(super) fn sockets(&self, at: IpAddr) -> Option<(UdpSocket, TcpListener)> {
        let take = |descriptor| pidfd_getfd(&self.0, descriptor, PidfdGetfdFlags::empty());
        let (udp, tcp) = (take(0).ok()?, take(1).ok()?);
        let (udp, tcp) = (UdpSocket::from(udp), TcpListener::from(tcp));
        let addresses = [udp.local_addr().ok()?, tcp.local_addr().ok()?];
        (addresses.map(|address| address.ip()) == [at; 2]).then_some((udp, tcp))
    }

    pub(super) fn end(self) {
        if let Err(error) = pidfd_send_signal(&self.0, Signal::KILL) {
            tracing::debug!(%error, "the process that holds the DNS sockets had already exited");
        }
    }
}

impl KeeperConfig {
    /// Starts one, which lives a while longer than what this returns. Blocks for the few milliseconds until it has
    /// written its PID file: [`Keeper::find`] cannot see it before, and a shutdown must not cancel the wait.
    pub(super) fn start(&self, udp: impl AsFd, tcp: impl AsFd) -> io::Result<io::PipeWriter> {
        let (until, agent) = io::pipe()?;
        let mut words = self.command.iter();
        let program = words.next().ok_or(io::ErrorKind::InvalidInput)?;
        let mut process = Command::new(program)
            .args(words)
            .arg(&self.file)
            .env_clear()
            .env(SMALL_HEAP.0, SMALL_HEAP.1)
            .current_dir("/")
            .stdin(Stdio::from(udp.as_fd().try_clone_to_owned()?))
            .stdout(Stdio::from(tcp.as_fd().try_clone_to_owned()?))
            .stderr(Stdio::from(until))
            // What ends the agent from a terminal is not for it.
            .process_group(0)
            .spawn()?;
        let deadline = Instant::now() + START_TIMEOUT;
        while read_pid(&self.file) != process.id() {
            if let Some(status) = process.try_wait()? {
                return Err(io::Error::other(format!("the keeper ended with {status}")));
            }
            if Instant::now() > deadline {
                process.start_kill()?;
                return Err(io::ErrorKind::TimedOut.into());
            }
            thread::sleep(Duration::from_millis(1));
        }
        // The runtime looks after its end.
        drop(process);
        Ok(agent)
    }
}

fn read_pid(file: &Path) -> Option<u32> {
    let pid: i32 = fs::read_to_string(file).ok()?.trim().parse().ok()?;
    pid.try_into().ok()
}

/// Lets go of the sockets that are kept for the next agent: there is to be none.
pub fn release(file: &Path) {
    if let Some(keeper) = Keeper::find(file) {
        keeper.end();
    }
}
