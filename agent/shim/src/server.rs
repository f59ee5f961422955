//! The shim's event loop: owns the sandbox's containers and everyone's view of them.
//!
//! Watches the agent's connections, the children, their output and the clock;
//! changes processes, log files and `state.json`. The agent reacts to replies
//! and events. One thread; nothing here blocks on a container.

mod attached;
mod calls;
mod container;
mod reap;

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write as _};
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::time::Instant;

use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use pintle_util::atomic::{self, Durability};
use pintle_util::sort::CollectTree as _;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::clock;
use crate::connection::{Closed, Connection};
use crate::error::{StartError, start_step};
use crate::log::Source;
use crate::namespaces::{self, Namespaces};
use crate::protocol::{
    Answer, Call, CallError, Event, FdRole, Message, REVISION, SOCKET, STATE_FILE, Sandbox,
    SandboxState,
};
use container::Container;

/// A sandbox's shim.
pub(crate) struct Server {
    dir: PathBuf,
    sandbox: Sandbox,
    listener: OwnedFd,
    signals: SignalFd,
    namespaces: Namespaces,
    connections: BTreeMap<u64, Connection>,
    next_connection: u64,
    setups: Vec<Setup>,
    containers: BTreeMap<String, Container>,
    execs: Vec<ExecProcess>,
    /// Process ids of the hook runners.
    runners: Vec<i32>,
    created_at: i64,
    start_time: u64,
    shutdown: Option<Caller>,
    /// The machine is shutting down: when the remaining containers are killed.
    kill_at: Option<Instant>,
}

/// Whom to answer.
#[derive(Debug, Clone, Copy)]
struct Caller {
    connection: u64,
    request: u64,
}

/// A process between clone and exec.
struct Setup {
    pid: i32,
    pidfd: OwnedFd,
    channel: OwnedFd,
    caller: Caller,
    terminal: Option<OwnedFd>,
    kind: SetupKind,
}

enum SetupKind {
    Container(Box<Container>),
    Exec {
        container: String,
        exec_id: String,
        fds: Vec<(FdRole, OwnedFd)>,
    },
}

/// A process that an exec started.
struct ExecProcess {
    container: String,
    exec_id: String,
    pid: i32,
    pidfd: OwnedFd,
}

/// What a descriptor in the poll set belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Token {
    Signals,
    Listener,
    Connection(u64),
    Setup(i32),
    Output(String, Source),
}

impl Server {
    pub(crate) fn new(
        dir: PathBuf,
        sandbox: Sandbox,
        listener: OwnedFd,
        namespaces: Namespaces,
    ) -> Result<Self, StartError> {
        let mut mask = SigSet::empty();
        mask.add(Signal::SIGCHLD);
        // The shim ends with its sandbox, on SIGKILL, and on init's SIGTERM.
        for signal in [Signal::SIGHUP, Signal::SIGINT, Signal::SIGTERM] {
            mask.add(signal);
        }
        mask.thread_block().map_err(start_step("block signals"))?;
        let flags = SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK;
        let signals = SignalFd::with_flags(&mask, flags).map_err(start_step("watch signals"))?;
        let own_pid = i32::try_from(std::process::id()).unwrap_or_default();
        let server = Self {
            dir,
            sandbox,
            listener,
            signals,
            namespaces,
            connections: BTreeMap::new(),
            next_connection: 0,
            setups: Vec::new(),
            containers: BTreeMap::new(),
            execs: Vec::new(),
            runners: Vec::new(),
            created_at: clock::now_nanos(),
            start_time: container::start_time(own_pid),
            shutdown: None,
            kill_at: None,
        };
        server.save().map_err(start_step("write state.json"))?;
        Ok(server)
    }

    /// Serves until the sandbox is shut down.
    pub(crate) fn run(mut self) {
        while !self.finished() {
            if let Err(error) = self.turn() {
                complain(&format!("event loop: {error}"));
            }
        }
        self.namespaces.kill_init();
        let _gone_already = fs::remove_file(self.dir.join(SOCKET));
        if let Some(caller) = self.shutdown {
            return self.reply(caller, Ok(Answer::Done), Vec::new());
        }
        // No agent removes the cgroups, and what hooks left may ignore SIGTERM.
        for cgroup in [&self.sandbox.cgroup, &self.sandbox.shim_cgroup] {
            if let Err(error) = fs::write(cgroup.join("cgroup.kill"), "1") {
                complain(&format!("failed to kill {}: {error}", cgroup.display()));
            }
        }
    }

    fn finished(&self) -> bool {
        (self.shutdown.is_some() || self.kill_at.is_some())
            && self.setups.is_empty()
            && self.runners.is_empty()
            && self
                .containers
                .values()
                .all(|container| container.state.exit.is_some())
    }

    /// Waits for something and handles everything that is ready.
    fn turn(&mut self) -> rustix::io::Result<()> {
        let ready = self.wait()?;
        for (token, flags) in ready {
            match token {
                Token::Signals => self.reap(),
                Token::Listener => self.accept(),
                Token::Connection(id) => self.serve(id, flags),
                Token::Setup(pid) => self.advance_setup(pid),
                Token::Output(id, source) => {
                    if let Some(container) = self.containers.get_mut(&id) {
                        container.advance_output(source);
                    }
                }
            }
        }
        let now = Instant::now();
        for container in self.containers.values_mut() {
            if let Some(deadline) = self.kill_at {
                container.kill_by(deadline);
            }
            container.kill_when_due(now);
        }
        Ok(())
    }

    fn wait(&self) -> rustix::io::Result<Vec<(Token, PollFlags)>> {
        let mut tokens = Vec::with_capacity(8);
        let mut fds = Vec::with_capacity(8);
        let mut watch = |token, fd, flags| {
            tokens.push(token);
            fds.push(PollFd::from_borrowed_fd(fd, flags));
        };
        watch(Token::Signals, self.signals.as_fd(), PollFlags::IN);
        watch(Token::Listener, self.listener.as_fd(), PollFlags::IN);
        for (id, connection) in &self.connections {
            let mut flags = PollFlags::IN;
            if connection.wants_write() {
                flags |= PollFlags::OUT;
            }
            watch(Token::Connection(*id), connection.fd(), flags);
        }
        for setup in &self.setups {
            watch(
                Token::Setup(setup.pid),
                setup.channel.as_fd(),
                PollFlags::IN,
            );
        }
        for (id, container) in &self.containers {
            for (source, fd, flags) in container.output_fds() {
                watch(Token::Output(id.clone(), source), fd, flags);
            }
        }
        let timeout = self
            .containers
            .values()
            .filter_map(Container::deadline)
            .min()
            .map(|deadline| deadline.saturating_duration_since(Instant::now()))
            .map(|left| Timespec {
                tv_sec: i64::try_from(left.as_secs()).unwrap_or(i64::MAX),
                tv_nsec: i64::from(left.subsec_nanos()),
            });
        match poll(&mut fds, timeout.as_ref()) {
            Ok(_) => {}
            Err(rustix::io::Errno::INTR) => return Ok(Vec::new()),
            Err(error) => return Err(error),
        }
        let ready: Vec<PollFlags> = fds.iter().map(PollFd::revents).collect();
        Ok(tokens
            .into_iter()
            .zip(ready)
            .filter(|(_, flags)| !flags.is_empty())
            .collect())
    }

    fn accept(&mut self) {
        use rustix::net::SocketFlags;
        while let Ok(socket) =
            rustix::net::accept_with(&self.listener, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK)
        {
            self.connections
                .insert(self.next_connection, Connection::new(socket));
            self.next_connection += 1;
        }
    }

    fn serve(&mut self, id: u64, flags: PollFlags) {
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        let mut alive = Ok(());
        if flags.contains(PollFlags::OUT) {
            alive = connection.flush();
        }
        let requests = match alive {
            Ok(()) if flags.intersects(PollFlags::IN | PollFlags::HUP | PollFlags::ERR) => {
                connection.receive()
            }
            Ok(()) => Ok(Vec::new()),
            Err(closed) => Err(closed),
        };
        match requests {
            Ok(requests) => {
                for request in requests {
                    self.call(
                        Caller {
                            connection: id,
                            request: request.id,
                        },
                        request.call,
                    );
                }
            }
            Err(closed) => {
                if matches!(closed, Closed::Malformed) {
                    complain("dropped a connection that sent no valid request");
                }
                self.connections.remove(&id);
            }
        }
    }

    fn reply(
        &mut self,
        caller: Caller,
        result: Result<Answer, CallError>,
        fds: Vec<(FdRole, OwnedFd)>,
    ) {
        let (roles, fds): (Vec<FdRole>, Vec<OwnedFd>) = fds.into_iter().unzip();
        let message = Message::Reply {
            id: caller.request,
            fds: roles,
            result,
        };
        let Some(connection) = self.connections.get_mut(&caller.connection) else {
            return;
        };
        if connection.send(&message, fds).is_err() {
            self.connections.remove(&caller.connection);
        }
    }

    fn publish(&mut self, event: &Event) {
        let message = Message::Event(event.clone());
        self.connections.retain(|_, connection| {
            !connection.subscribed || connection.send(&message, Vec::new()).is_ok()
        });
    }

    fn state(&self) -> SandboxState {
        SandboxState {
            pod_uid: self.sandbox.spec.id.clone(),
            revision: Some(REVISION),
            shim_pid: i32::try_from(std::process::id()).unwrap_or_default(),
            shim_start_time: self.start_time,
            created_at: self.created_at,
            containers: self
                .containers
                .iter()
                .map(|(id, container)| (id.clone(), container.state.clone()))
                .collect_tree(),
        }
    }

    /// Leaves the state for whoever comes when this process is dead. The run
    /// directory does not outlive the kernel, so nothing is synced.
    fn save(&self) -> io::Result<()> {
        let state = serde_json::to_vec(&self.state())?;
        atomic::write(
            &self.dir.join(STATE_FILE),
            &state,
            0o666,
            Durability::Unsynced,
        )
    }

    fn record(&self) {
        if let Err(error) = self.save() {
            complain(&format!("failed to write state.json: {error}"));
        }
    }
}

/// Diagnostics go to shim.log in the sandbox's directory.
fn complain(text: &str) {
    /// The file is in memory, and with a full disk every line of a container's output causes an error.
    const MAX_BYTES: i64 = 256 << 10;
    if rustix::fs::fstat(io::stderr()).is_ok_and(|it| it.st_size < MAX_BYTES) {
        let _run_directory_full = writeln!(io::stderr(), "{text}");
    }
}

impl Server {
    fn call(&mut self, caller: Caller, call: Call) {
        let result = match call {
            Call::Subscribe => {
                if let Some(connection) = self.connections.get_mut(&caller.connection) {
                    connection.subscribed = true;
                }
                let state = self.state();
                self.reply(caller, Ok(Answer::State(state)), Vec::new());
                // The agent now sets the network up; the first container will
                // find this done.
                let modes = namespaces::modes(&self.sandbox.spec, None, None);
                if let Err(error) = self.namespaces.prepare(&modes) {
                    complain(&error.to_string());
                }
                return;
            }
            Call::Create { cgroup, spec } => match self.create(caller, cgroup, spec) {
                Ok(()) => return,
                Err(error) => Err(error),
            },
            Call::Exec {
                exec_id,
                container,
                spec,
            } => match self.exec(caller, exec_id, container, &spec) {
                Ok(()) => return,
                Err(error) => Err(error),
            },
            Call::Attach {
                container,
                output_only,
                with_tails,
            } => match self.attach(&container, output_only, with_tails) {
                Ok(fds) => return self.reply(caller, Ok(Answer::Done), fds),
                Err(error) => Err(error),
            },
            Call::Stop {
                container,
                signal,
                grace_millis,
            } => match self.stop(caller, &container, signal, grace_millis) {
                Ok(None) => return,
                Ok(Some(exit)) => Ok(Answer::Stopped(exit)),
                Err(error) => Err(error),
            },
            Call::Signal {
                container,
                exec_id,
                signal,
            } => self
                .signal(&container, exec_id.as_deref(), signal)
                .map(|()| Answer::Done),
            Call::Remove { container } => self.remove(&container).map(|()| Answer::Done),
            Call::ReopenLog { container } => self.reopen_log(&container).map(|()| Answer::Done),
            Call::Shutdown => return self.begin_shutdown(caller),
        };
        self.reply(caller, result, Vec::new());
    }
}
