//! Starts shims through their fork server, [`pintle_shim::spawner`].

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::process::Stdio;

use pintle_shim::spawner::{ARGUMENT, READY, request};
use pintle_shim::{SMALL_HEAP, SealedProgram};
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncReadExt, Interest};
use tokio::net::unix::pipe;
use tokio::sync::Mutex;

use crate::sandbox::MAX_NAME;
use crate::types::{RuntimeConfig, RuntimeError};

/// The fork server starts with the first sandbox, is replaced if it dies, and exits when this is dropped.
#[derive(Debug, Default)]
pub(crate) struct Spawner(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    program: Option<SealedProgram>,
    socket: Option<AsyncFd<OwnedFd>>,
}

impl Spawner {
    /// Starts the shim of the sandbox in `dir`, and returns when it serves.
    pub(crate) async fn spawn(
        &self,
        config: &RuntimeConfig,
        dir: &Path,
        pod_uid: &str,
    ) -> Result<(), RuntimeError> {
        let cgroup = config.cgroups.shim_path(pod_uid);
        let outcome = async {
            let mut report = self.0.lock().await.ask(config, dir, &cgroup).await?;
            let mut text = String::new();
            report.read_to_string(&mut text).await.map(|_| text)
        };
        let pod_uid = pod_uid.to_owned();
        let message = match outcome.await {
            Ok(text) if text == READY => return Ok(()),
            Ok(text) if text.is_empty() => "it or its spawner exited during the start".to_owned(),
            Ok(text) => text,
            Err(source) => return Err(RuntimeError::SpawnShim { pod_uid, source }),
        };
        Err(RuntimeError::ShimFailed { pod_uid, message })
    }
}

impl State {
    async fn ask(
        &mut self,
        config: &RuntimeConfig,
        dir: &Path,
        cgroup: &Path,
    ) -> io::Result<pipe::Receiver> {
        let cgroup = File::open(cgroup)?;
        let (ours, theirs) = io::pipe()?;
        let ours = pipe::Receiver::from_owned_fd(ours.into())?;
        let send = |socket: &OwnedFd| request(socket.as_fd(), dir, cgroup.as_fd(), theirs.as_fd());
        // A request that failed was not delivered, so repeating it cannot start a second shim.
        if let Some(socket) = &self.socket {
            match socket.async_io(Interest::WRITABLE, send).await {
                Ok(()) => return Ok(ours),
                Err(error) => tracing::warn!(%error, "restarting the shim spawner"),
            }
        }
        let socket = self.start(config, dir)?;
        send(self.socket.insert(socket).get_ref())?;
        Ok(ours)
    }

    fn start(&mut self, config: &RuntimeConfig, dir: &Path) -> io::Result<AsyncFd<OwnedFd>> {
        let command = config.shim_command.split_first();
        let (name, args) = command.ok_or(io::ErrorKind::InvalidInput)?;
        let program = match &mut self.program {
            Some(program) => program,
            none => none.insert(SealedProgram::open(Path::new(name))?),
        };
        let (ours, theirs) = rustix::net::socketpair(
            AddressFamily::UNIX,
            SocketType::SEQPACKET,
            SocketFlags::CLOEXEC,
            None,
        )?;
        let longest_dir = dir.with_file_name("").as_os_str().len() + MAX_NAME;
        // Tokio reaps a child that was dropped.
        tokio::process::Command::new(program.path())
            .arg0(name)
            .args(args)
            .arg(format!("{ARGUMENT:longest_dir$}"))
            .env_clear()
            .env(SMALL_HEAP.0, SMALL_HEAP.1)
            .current_dir("/")
            .process_group(0)
            .stdin(theirs)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        pintle_host::sys::watch(ours, Interest::WRITABLE)
    }
}
