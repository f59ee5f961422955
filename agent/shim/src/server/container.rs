//! One container as the shim holds it: its process, streams, log and end.

use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rustix::event::PollFlags;
use rustix::fs::OFlags;
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{Signal, pidfd_send_signal};

use super::attached::Attached;
use super::{Caller, complain};
use crate::log::{Lines, Log, Source};
use crate::protocol::{ContainerState, Exit};
use crate::spec::ContainerSpec;
use crate::stdio::Stdio;
use crate::sys;
use crate::user::Identity;

/// A container, running or exited.
pub(super) struct Container {
    pub(super) spec: Box<ContainerSpec>,
    pub(super) state: ContainerState,
    /// As resolved for the first process. The container may rewrite its /etc/passwd afterwards.
    pub(super) identity: Option<Identity>,
    pub(super) cgroup: PathBuf,
    pub(super) pidfd: Option<OwnedFd>,
    /// The kernel does not kill the rest when the first process ends.
    pub(super) shared_pids: bool,
    pub(super) log: Log,
    pub(super) stdin: Option<OwnedFd>,
    pub(super) terminal: Option<OwnedFd>,
    pub(super) outputs: Vec<Output>,
    pub(super) stop: Option<Stop>,
}

/// One output stream.
pub(super) struct Output {
    pub(super) source: Source,
    /// None at its end.
    pub(super) fd: Option<OwnedFd>,
    pub(super) lines: Lines,
    pub(super) attached: Vec<Attached>,
}

/// A stop in progress.
pub(super) struct Stop {
    /// None once it has been killed.
    pub(super) deadline: Option<Instant>,
    pub(super) waiting: Vec<Caller>,
}

impl Output {
    pub(super) fn new(source: Source, fd: OwnedFd) -> Self {
        Self {
            source,
            fd: Some(fd),
            lines: Lines::new(source),
            attached: Vec::new(),
        }
    }
}

impl Container {
    /// What each stream waits for: a client that is behind, or else more output.
    pub(super) fn output_fds(&self) -> impl Iterator<Item = (Source, BorrowedFd<'_>, PollFlags)> {
        self.outputs.iter().filter_map(|out| {
            Some(match out.blocked() {
                Some(pipe) => (out.source, pipe, PollFlags::OUT),
                None => (out.source, out.fd.as_ref()?.as_fd(), PollFlags::IN),
            })
        })
    }

    /// Handles the readiness of a descriptor from [`Self::output_fds`].
    pub(super) fn advance_output(&mut self, source: Source) {
        let output = self.outputs.iter_mut().find(|out| out.source == source);
        if let Some(output) = output.filter(|out| out.blocked().is_some()) {
            output.attached.retain_mut(|client| client.send(&[]));
        } else {
            self.read_output(source);
        }
    }

    /// Moves one read's worth of output to the log and to who is attached.
    fn read_output(&mut self, source: Source) -> bool {
        let Some(output) = self.outputs.iter_mut().find(|out| out.source == source) else {
            return false;
        };
        let Some(fd) = &output.fd else { return false };
        let mut buffer = [0; 16 * 1024];
        match rustix::io::read(fd, &mut buffer) {
            Err(rustix::io::Errno::AGAIN | rustix::io::Errno::INTR) => false,
            // A terminal without a process on the other side answers EIO.
            Ok(0) | Err(_) => {
                output.close(&mut self.log);
                false
            }
            Ok(length) => {
                let bytes = buffer.get(..length).unwrap_or_default();
                if let Err(error) = output.lines.push(bytes, &mut self.log) {
                    complain(&format!("log of {}: {error}", self.state.id));
                }
                output.attached.retain_mut(|client| client.send(bytes));
                true
            }
        }
    }

    /// Logs what is left, once the last writer is dead.
    pub(super) fn drain(&mut self) {
        /// More than a full pipe takes. Another container of the pod may hold the pipe and never stop writing.
        const MAX_READS: u32 = 256;
        for source in [Source::Stdout, Source::Stderr] {
            for _ in 0..MAX_READS {
                if !self.read_output(source) {
                    break;
                }
            }
        }
        for output in &mut self.outputs {
            output.close(&mut self.log);
        }
        self.outputs = Vec::new();
        self.stdin = None;
        self.terminal = None;
    }

    pub(super) fn signal(&self, number: i32) -> rustix::io::Result<()> {
        let Some(signal) = Signal::from_named_raw(number).or_else(|| realtime(number)) else {
            return Err(rustix::io::Errno::INVAL);
        };
        match &self.pidfd {
            Some(pidfd) => pidfd_send_signal(pidfd, signal),
            None => Err(rustix::io::Errno::SRCH),
        }
    }

    /// Kills every process of the container.
    pub(super) fn kill(&self) {
        let whole = fs::OpenOptions::new()
            .write(true)
            .open(self.cgroup.join("cgroup.kill"))
            .and_then(|mut file| io::Write::write_all(&mut file, b"1"));
        let first = self.signal(libc::SIGKILL);
        if let (Err(error), Err(_)) = (whole, first) {
            complain(&format!("failed to kill {}: {error}", self.state.id));
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.stop.as_ref()?.deadline
    }

    pub(super) fn kill_when_due(&mut self, now: Instant) {
        if self.deadline().is_some_and(|deadline| deadline <= now) {
            self.kill();
            if let Some(stop) = &mut self.stop {
                stop.deadline = None;
            }
        }
    }

    /// Sets a deadline without sending a signal. One that the agent set stays.
    pub(super) fn kill_by(&mut self, deadline: Instant) {
        if self.state.exit.is_none() {
            self.stop.get_or_insert(Stop {
                deadline: Some(deadline),
                waiting: Vec::new(),
            });
        }
    }

    /// Asks the container to end; the first signal is sent once.
    pub(super) fn begin_stop(&mut self, signal: i32, grace: Duration, caller: Caller) {
        /// Longer than any host is up, and far from what the clock can hold.
        const LONGEST: Duration = Duration::from_hours(87_600);
        let deadline = Instant::now() + grace.min(LONGEST);
        if let Some(stop) = &mut self.stop {
            stop.waiting.push(caller);
            stop.deadline = stop.deadline.map(|present| present.min(deadline));
            return;
        }
        if !grace.is_zero()
            && let Err(error) = self.signal(signal)
        {
            complain(&format!(
                "failed to send signal {signal} to {}: {error}",
                self.state.id
            ));
        }
        self.stop = Some(Stop {
            deadline: Some(deadline),
            waiting: vec![caller],
        });
    }

    pub(super) fn set_exit(&mut self, exit: Exit) -> Vec<Caller> {
        self.state.exit = Some(exit);
        self.pidfd = None;
        // Only an exec needs it, and a pod can have many init containers with large environments.
        *self.spec = ContainerSpec::default();
        self.stop.take().map_or_default(|stop| stop.waiting)
    }
}

impl Output {
    fn blocked(&self) -> Option<BorrowedFd<'_>> {
        self.attached.iter().find_map(Attached::blocked)
    }

    fn close(&mut self, log: &mut Log) {
        self.fd = None;
        for client in self.attached.drain(..) {
            if let Err(error) = client.finish() {
                complain(&format!("failed to flush attached output: {error}"));
            }
        }
        if let Err(error) = self.lines.finish(log) {
            complain(&format!("log: {error}"));
        }
    }
}

/// Signals without a name of their own (SIGRTMIN+n as an image's stop signal).
fn realtime(number: i32) -> Option<Signal> {
    let name = sys::realtime_signal(number)?;
    Some(name)
}

/// The shim's side of a process's standard streams.
pub(super) struct Pipes {
    pub(super) stdin: Option<OwnedFd>,
    pub(super) stdout: OwnedFd,
    pub(super) stderr: OwnedFd,
}

pub(super) fn pipes(with_stdin: bool) -> io::Result<(Stdio, Pipes)> {
    let (stdin, our_stdin) = pipe_with(PipeFlags::CLOEXEC)?;
    let (our_stdout, stdout) = pipe_with(PipeFlags::CLOEXEC)?;
    let (our_stderr, stderr) = pipe_with(PipeFlags::CLOEXEC)?;
    let theirs = Stdio {
        stdin,
        stdout,
        stderr,
        has_input: with_stdin,
    };
    let ours = Pipes {
        stdin: with_stdin.then_some(our_stdin),
        stdout: our_stdout,
        stderr: our_stderr,
    };
    Ok((theirs, ours))
}

/// Makes reads of a descriptor return instead of waiting.
pub(super) fn nonblocking(fd: &OwnedFd) -> io::Result<()> {
    let flags = rustix::fs::fcntl_getfl(fd)?;
    Ok(rustix::fs::fcntl_setfl(fd, flags | OFlags::NONBLOCK)?)
}

/// Start time of a process in clock ticks after boot; 0 when it is gone.
pub(super) fn start_time(pid: i32) -> u64 {
    fs::read_to_string(format!("/proc/{pid}/stat"))
        .ok()
        .and_then(|text| {
            // The name in field 2 may hold anything, parentheses included.
            let rest = text.rsplit_once(')')?.1;
            rest.split_whitespace().nth(19)?.parse().ok()
        })
        .unwrap_or_default()
}
