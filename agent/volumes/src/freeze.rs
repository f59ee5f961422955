//! Freezes pods with `cgroup.freeze` (Linux 5.2) while their volume is copied.
//!
//! The kernel keeps a cgroup frozen after the agent dies. So each freeze first starts a [`watchdog`] process, which
//! thaws the pods when the agent exits or overruns the timeout. If both are killed, the next agent calls [`thaw`].

use std::collections::HashMap;
use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::locks::{Held, Locks};

/// The first argument with which this program must call [`watchdog`].
pub const WATCHDOG_COMMAND: &str = "thaw-pods";
/// How long the end of a freeze is kept for the probes that overlapped it.
const HISTORY: Duration = Duration::from_hours(1);

/// The node's freezes. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Freezer {
    /// A pod may have several volumes, and one copy must not thaw it under another.
    pods: Locks,
    /// When each pod was thawed, by UID; `None` while it is frozen.
    thawed: Arc<Mutex<HashMap<String, Option<Instant>>>>,
}

/// Thaws its pods when dropped.
pub(crate) struct Frozen {
    freezer: Freezer,
    pods: Vec<(String, PathBuf)>,
    watchdog: Child,
    /// The watchdog thaws the pods no earlier than this.
    pub(crate) deadline: Instant,
    _held: Held,
}

impl Freezer {
    /// Whether a pod has been frozen at any moment from `since` until now.
    pub fn was_frozen(&self, pod_uid: &str, since: Instant) -> bool {
        let thawed = self.thawed.lock().get(pod_uid).copied();
        thawed.is_some_and(|at| at.is_none_or(|at| at >= since))
    }

    /// Freezes pods, given as UID and cgroup, for at most `timeout`. Blocks until all their processes have stopped.
    pub(crate) fn freeze(
        &self,
        pods: Vec<(String, PathBuf)>,
        timeout: Duration,
    ) -> io::Result<Frozen> {
        let held = self.pods.lock(pods.iter().map(|it| it.0.clone()).collect());
        let deadline = Instant::now() + timeout;
        let watchdog = Command::new("/proc/self/exe")
            .arg0("pintle")
            .args([WATCHDOG_COMMAND, &timeout.as_millis().to_string()])
            .args(pods.iter().map(|it| &it.1))
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            // A terminal's signals go to the agent's group.
            .process_group(0)
            .spawn()?;
        let frozen = Frozen {
            freezer: self.clone(),
            pods,
            watchdog,
            deadline,
            _held: held,
        };
        for (uid, cgroup) in &frozen.pods {
            self.thawed.lock().insert(uid.clone(), None);
            set(cgroup, "1")?;
        }
        while !frozen.all_show("cgroup.events", "frozen 1")? {
            if Instant::now() >= deadline {
                return Err(ErrorKind::TimedOut.into());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(frozen)
    }
}

impl Frozen {
    /// Whether no pod was thawed or got a new cgroup.
    pub(crate) fn has_held(&self) -> io::Result<bool> {
        self.all_show("cgroup.freeze", "1")
    }

    fn all_show(&self, file: &str, line: &str) -> io::Result<bool> {
        for (_, cgroup) in &self.pods {
            match std::fs::read_to_string(cgroup.join(file)) {
                Ok(text) if !text.lines().any(|it| it == line) => return Ok(false),
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(true)
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        for (uid, cgroup) in &self.pods {
            thaw(cgroup);
            let mut thawed = self.freezer.thawed.lock();
            thawed.retain(|_, at| at.is_none_or(|at| at.elapsed() < HISTORY));
            thawed.insert(uid.clone(), Some(Instant::now()));
        }
        // It must be gone before the next freeze of these pods.
        if let Err(error) = self.watchdog.kill().and_then(|()| self.watchdog.wait()) {
            tracing::warn!(%error, "failed to stop the freezer's watchdog");
        }
    }
}

/// Succeeds if the pod has ended.
fn set(cgroup: &Path, value: &str) -> io::Result<()> {
    match std::fs::write(cgroup.join("cgroup.freeze"), value) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        written => written,
    }
}

/// Stops the processes of a pod that is about to be killed. No watchdog thaws them.
pub fn halt(cgroup: &Path) {
    if let Err(error) = set(cgroup, "1") {
        tracing::error!(cgroup = %cgroup.display(), %error, "failed to freeze a pod");
    }
}

/// Lets the processes of a pod's cgroup run.
pub fn thaw(cgroup: &Path) {
    if let Err(error) = set(cgroup, "0") {
        tracing::error!(cgroup = %cgroup.display(), %error, "failed to thaw a pod");
    }
}

/// `pintle thaw-pods MILLISECONDS CGROUP…` thaws the cgroups after that time, and when its standard input closes.
pub fn watchdog(mut args: impl Iterator<Item = OsString>) -> ExitCode {
    let millis = args.next().and_then(|it| it.to_str()?.parse().ok());
    let timeout = millis.and_then(|it| Timespec::try_from(Duration::from_millis(it)).ok());
    let cgroups: Vec<_> = args.map(PathBuf::from).collect();
    let stdin = io::stdin();
    for timeout in [timeout.as_ref(), None] {
        let waited = poll(&mut [PollFd::new(&stdin, PollFlags::IN)], timeout);
        for cgroup in &cgroups {
            thaw(cgroup);
        }
        if waited.is_err() {
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}
