//! OCI hooks, with the state and the bundle that they read.
//!
//! `createContainer` and `startContainer` hooks are children of the container's process. The others
//! run in the node's namespaces, as children of one runner process per container, so the shim never
//! waits for a hook.
//!
//! ```text
//! container ── MOUNTED ─────────────────▶ runner: createRuntime
//!           ◀─ outcome ──────────────────
//!           ── FAILED, or EOF at exec ──▶         poststart
//!           ── exit (pidfd) ────────────▶         poststop, remove the bundle
//! ```

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{MemfdFlags, Mode};
use rustix::net::SendFlags;
use rustix::process::{Pid, PidfdFlags, Signal};
use serde_json::json;

use crate::error::{SetupError, step};
use crate::namespaces::Namespaces;
use crate::protocol::CallError;
use crate::spec::{ContainerSpec, Hook, HookStage, limits};
use crate::{clock, program, sys};

pub(crate) const OCI_VERSION: &str = "1.2.0";
const MOUNTED: u8 = b'm';
const FAILED: u8 = b'f';
/// Bytes of a failed hook's output that its error quotes.
const OUTPUT_LIMIT: u64 = 1024;

/// The hooks of one container, as its process or its runner holds them.
pub(crate) struct Hooks<'a> {
    spec: &'a ContainerSpec,
    bundle: PathBuf,
    peer: UnixStream,
}

impl<'a> Hooks<'a> {
    /// Writes the bundle. Returns the side of the container's process and that of the runner, or
    /// `None` for a container without hooks.
    pub(crate) fn prepare(
        spec: &'a ContainerSpec,
        sandbox_dir: &Path,
    ) -> Result<Option<(Self, Self)>, SetupError> {
        if spec.hooks.is_empty() {
            return Ok(None);
        }
        if spec.hooks.iter().any(|hook| !hook.path.is_absolute()) {
            return Err(SetupError::Text {
                what: "relative path of a hook",
            });
        }
        // A retry has the same id, and the runner of the failed start may still use its bundle.
        let bundle = sandbox_dir.join(format!("bundle-{}-{}", spec.id, clock::now_nanos()));
        // JSON cannot hold other bytes, and a hook must not act on an altered value.
        let env: Vec<&str> = spec.env.iter().filter_map(|it| it.to_str()).collect();
        let config = json!({
            "ociVersion": OCI_VERSION,
            "root": {"path": spec.rootfs.merged.to_string_lossy(), "readonly": spec.read_only_rootfs},
            "process": {"args": spec.args, "env": env, "cwd": spec.cwd.to_string_lossy()},
            "annotations": spec.annotations,
        });
        let (container, runner) = UnixStream::pair().map_err(step("create channel"))?;
        fs::create_dir(&bundle)
            .and_then(|()| fs::write(bundle.join("config.json"), config.to_string()))
            .map_err(step("write the bundle"))?;
        let side = |peer| Self {
            spec,
            bundle: bundle.clone(),
            peer,
        };
        Ok(Some((side(container), side(runner))))
    }

    /// In the container's process, before `pivot_root`: both kinds of create hooks.
    pub(crate) fn create(&self) -> Result<(), SetupError> {
        self.send(MOUNTED);
        let outcome: Result<(), CallError> = serde_json::from_reader(&self.peer)
            .map_err(io::Error::from)
            .map_err(step("wait for the createRuntime hooks"))?;
        outcome?;
        Ok(self.run_all(HookStage::CreateContainer, own_pid())?)
    }

    /// In the container's process, just before exec.
    pub(crate) fn start(&self) -> Result<(), SetupError> {
        Ok(self.run_all(HookStage::StartContainer, own_pid())?)
    }

    /// The socket between the container's process and the runner.
    pub(crate) fn peer(&self) -> BorrowedFd<'_> {
        self.peer.as_fd()
    }

    /// In the container's process: it will not reach exec.
    pub(crate) fn abort(&self) {
        self.send(FAILED);
    }

    /// Becomes the runner for the container's process `pid`.
    pub(crate) fn serve(&self, namespaces: &Namespaces, pid: i32, pidfd: BorrowedFd<'_>) -> ! {
        sys::set_name(c"pintle-hooks");
        // Hooks do not inherit the shim's protection from the OOM killer.
        let _refused = fs::write("/proc/self/oom_score_adj", "0");
        let joined = sys::reset_signals().and_then(|()| Ok(namespaces.join_node()?));
        sys::close_files_except([self.peer.as_fd(), pidfd]);
        match joined {
            Ok(()) => self.follow(pid, pidfd),
            Err(error) => eprintln!("failed to enter the node's namespaces: {error}"),
        }
        let _sandbox_removed = fs::remove_dir_all(&self.bundle);
        sys::exit_now(0)
    }

    fn follow(&self, pid: i32, pidfd: BorrowedFd<'_>) {
        if self.receive() != Some(MOUNTED) {
            return;
        }
        let outcome = self.run_all(HookStage::CreateRuntime, pid);
        let _container_gone = serde_json::to_vec(&outcome)
            .map_err(io::Error::from)
            .and_then(|bytes| Ok(rustix::net::send(&self.peer, &bytes, SendFlags::NOSIGNAL)?))
            .and_then(|_| self.peer.shutdown(Shutdown::Write));
        let run_and_log = |stage| {
            for error in self
                .hooks(stage)
                .filter_map(|hook| self.run(hook, pid).err())
            {
                eprintln!("container {}: {error}", self.spec.id);
            }
        };
        if self.receive().is_none() {
            run_and_log(HookStage::Poststart);
        }
        if self.hooks(HookStage::Poststop).next().is_some() && exits(pidfd, None).is_ok() {
            run_and_log(HookStage::Poststop);
        }
    }

    fn send(&self, byte: u8) {
        let _runner_gone = rustix::net::send(&self.peer, &[byte], SendFlags::NOSIGNAL);
    }

    fn receive(&self) -> Option<u8> {
        let mut byte = [0];
        (&self.peer).read_exact(&mut byte).ok().map(|()| byte[0])
    }

    fn hooks(&self, stage: HookStage) -> impl Iterator<Item = &'a Hook> {
        let spec = self.spec;
        spec.hooks.iter().filter(move |hook| hook.stage == stage)
    }

    fn run_all(&self, stage: HookStage, pid: i32) -> Result<(), CallError> {
        self.hooks(stage).try_for_each(|hook| self.run(hook, pid))
    }

    fn run(&self, hook: &Hook, pid: i32) -> Result<(), CallError> {
        let (stage, status) = match hook.stage {
            HookStage::CreateRuntime => ("createRuntime", "creating"),
            HookStage::CreateContainer => ("createContainer", "creating"),
            HookStage::StartContainer => ("startContainer", "created"),
            HookStage::Poststart => ("poststart", "running"),
            HookStage::Poststop => ("poststop", "stopped"),
        };
        let state = json!({
            "ociVersion": OCI_VERSION,
            "id": self.spec.id,
            "status": status,
            "pid": if hook.stage == HookStage::Poststop { 0 } else { pid },
            "bundle": self.bundle.to_string_lossy(),
            "annotations": self.spec.annotations,
        });
        let umask = rustix::process::umask(Mode::from_raw_mode(0o022));
        let result = execute(hook, &state.to_string());
        rustix::process::umask(umask);
        let what = format!("{stage} hook {}", hook.path.display());
        result.map_err(|error| step(&what)(error).into())
    }
}

fn own_pid() -> i32 {
    rustix::process::getpid().as_raw_nonzero().get()
}

/// Runs one hook. Its streams are files in memory, so neither side can block on a pipe.
fn execute(hook: &Hook, state: &str) -> io::Result<()> {
    let memory_file = || rustix::fs::memfd_create("hook", MemfdFlags::CLOEXEC).map(File::from);
    let (mut input, mut output) = (memory_file()?, memory_file()?);
    input.write_all(state.as_bytes())?;
    input.rewind()?;
    let mut command = Command::new(&hook.path);
    if let Some((name, args)) = hook.args.split_first() {
        command.arg0(name).args(args);
    }
    let env = [program::DEFAULT_PATH].into_iter();
    let env = env.chain(hook.env.iter().map(String::as_str));
    let mut child = command
        .env_clear()
        .envs(env.filter_map(|variable| variable.split_once('=')))
        .stdin(input)
        .stdout(output.try_clone()?)
        .stderr(output.try_clone()?)
        .process_group(0)
        .spawn()?;
    let pid = Pid::from_child(&child);
    let seconds = hook.timeout_seconds.unwrap_or(limits::HOOK_TIMEOUT_SECONDS);
    let exited = rustix::process::pidfd_open(pid, PidfdFlags::empty())
        .and_then(|pidfd| exits(pidfd.as_fd(), Some(seconds)));
    if exited != Ok(true) {
        let _left_its_group = rustix::process::kill_process_group(pid, Signal::KILL);
        child.kill()?;
    }
    let status = child.wait()?;
    let mut message = match (exited?, status.success()) {
        (true, true) => return Ok(()),
        (true, false) => status.to_string(),
        (false, _) => format!("timed out after {seconds}s"),
    };
    let mut printed = Vec::new();
    output.rewind()?;
    output.take(OUTPUT_LIMIT).read_to_end(&mut printed)?;
    if !printed.is_empty() {
        message = format!("{message}: {}", String::from_utf8_lossy(&printed).trim());
    }
    Err(io::Error::other(message))
}

/// Waits for a process to exit; false after the timeout.
fn exits(pidfd: BorrowedFd<'_>, seconds: Option<u32>) -> rustix::io::Result<bool> {
    let timeout = seconds.map(|seconds| Timespec {
        tv_sec: seconds.into(),
        tv_nsec: 0,
    });
    let mut fds = [PollFd::from_borrowed_fd(pidfd, PollFlags::IN)];
    rustix::io::retry_on_intr(|| poll(&mut fds, timeout.as_ref())).map(|ready| ready > 0)
}
