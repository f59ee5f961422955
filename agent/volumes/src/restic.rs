//! Runs `restic` on the repository of one volume. Every call blocks.
//!
//! restic gets an environment of its own, so no setting or credential of the host applies. Without S3 keys it would
//! query a cloud metadata service, so it is never started without them.

mod labels;
mod opening;
mod repair;
mod space;
mod sparse;
#[cfg(test)]
mod tests;

use std::fmt;
use std::fs::{self, DirBuilder};
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::SignedDuration;
use pintle_host::remove;
use pintle_proto::node::ResticRepository;
use pintle_reason::{BACKUP_DESTINATION_FULL, RESTIC_FAILED, RESTIC_STALLED};
use pintle_util::restic::Cause;
use pintle_util::sort::Order as _;
use serde::Deserialize;
use tokio_util::sync::CancellationToken;

use crate::helper::Helper;
use crate::plugin::PluginError;
use crate::sys::child;

const MIN_VERSION: (u32, u32) = (0, 17);
/// Several current distributions package an older version.
const SOURCE: &str =
    "restic 0.17 or later, such as the binary from https://github.com/restic/restic/releases";
/// For the first command, while it receives no data. By itself, restic retries an unreachable endpoint for 15 minutes.
const OPEN_TIMEOUT: Duration = Duration::from_mins(1);
/// For the later commands of a backup, while they read nothing. On S3 it outlasts a short outage.
const DIRECTORY_STALL_TIMEOUT: Duration = Duration::from_secs(90);
const S3_STALL_TIMEOUT: Duration = Duration::from_mins(5);
const POLL: Duration = Duration::from_millis(50);
/// Reading less than this is no progress: a retry reads a few bytes too.
const PROGRESS_BYTES: u64 = 4 << 10;
const MAX_OUTPUT: u64 = 16 << 20;
/// Characters of restic's messages that go into an error, from their start and from their end.
const EXCERPT: usize = 250;
/// No backup takes this long from naming a snapshot to being listed.
const SUPERSEDED_AFTER: SignedDuration = SignedDuration::from_hours(24);
const NO_SPACE: [&str; 2] = ["no space left on device", "disk quota exceeded"];
const INHERITED: [&str; 8] = [
    "HTTPS_PROXY",
    "HTTP_PROXY",
    "NO_PROXY",
    "https_proxy",
    "http_proxy",
    "no_proxy",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
];

/// Why restic failed or was not started.
#[derive(Debug, thiserror::Error)]
pub enum ResticError {
    /// It is not on the `PATH`.
    #[error(transparent)]
    Missing(PluginError),
    /// It is too old, or another program.
    #[error("unsupported restic version {0:?}: expected 0.17 or later; hint: install {SOURCE}")]
    Version(String),
    /// The request names another backend.
    #[error("invalid restic repository: expected an absolute path, or S3")]
    Repository,
    /// The request lacks the keys for S3, and this machine has none of its own.
    #[error(
        "this node lacks an access key and a secret key for S3: set backup.volumes.credentialsFile on the servers"
    )]
    NoCredentials,
    /// The server has created the directory, so this machine has another file system there.
    #[error(
        "{0} does not exist on this machine: mount the backup directory on every node, or use S3"
    )]
    NotShared(String),
    /// The directory exists, but is not the server's.
    #[error(
        "{0} is another directory than on the server: mount the same file system on every node, or use S3"
    )]
    OtherDirectory(String),
    /// The destination has no space for the volume.
    #[error("{}", BACKUP_DESTINATION_FULL.with([.0]))]
    Full(String),
    /// The guard has ended a command.
    #[error("{0}")]
    Stopped(String),
    /// A command failed.
    #[error("{}", RESTIC_FAILED.with([.command, .outcome, .output]))]
    Command {
        /// Its name.
        command: String,
        /// Its exit status, or why it was killed.
        outcome: String,
        /// An excerpt of its messages.
        output: String,
        /// What all of its messages indicate.
        cause: Cause,
    },
    /// A command printed something unexpected.
    #[error("failed to decode the output of restic")]
    Output(#[from] serde_json::Error),
    /// A system call failed.
    #[error("failed to run restic")]
    Io(#[from] io::Error),
}

impl ResticError {
    /// The cause on which a server acts.
    pub fn kind(&self) -> Cause {
        match self {
            Self::Full(_) => Cause::Full,
            Self::Command { cause, .. } => *cause,
            _ => Cause::Other,
        }
    }
}

#[derive(Deserialize)]
struct Snapshot {
    id: String,
    time: Time,
    /// The snapshot that a repair has replaced by this one.
    original: Option<String>,
}

#[derive(Deserialize)]
struct Summary {
    snapshot_id: String,
    /// The files whose data comes from the parent snapshot.
    #[serde(default)]
    files_unmodified: u64,
}

type Guard = dyn Fn() -> Result<(), String> + Send + Sync;
type Complete = dyn Fn(&mut ResticRepository) -> Result<(), String> + Send + Sync;

/// Adds a server's own S3 credentials to a request without any, so that they never leave its machine. A worker has none.
#[derive(Clone, Default)]
pub struct OwnCredentials(Option<Arc<Complete>>);

impl OwnCredentials {
    /// `complete` blocks.
    pub fn new(
        complete: impl Fn(&mut ResticRepository) -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        Self(Some(Arc::new(complete)))
    }

    pub(crate) fn complete(&self, repository: &mut ResticRepository) -> Result<(), String> {
        self.0.as_ref().map_or(Ok(()), |it| it(repository))
    }
}

impl fmt::Debug for OwnCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OwnCredentials").finish_non_exhaustive()
    }
}

/// restic and one repository.
pub struct Restic {
    program: PathBuf,
    version: (u32, u32),
    repository: ResticRepository,
    scratch: PathBuf,
    cancel: CancellationToken,
    keep_free: u64,
    guard: Option<Box<Guard>>,
    verifies_restores: bool,
}

impl Restic {
    /// `scratch` holds the cache and temporary files. It is emptied now and deleted with this.
    pub fn new(
        repository: ResticRepository,
        scratch: PathBuf,
        cancel: CancellationToken,
    ) -> Result<Self, ResticError> {
        let program = Helper::find("restic", SOURCE).map_err(ResticError::Missing)?;
        Self::with_program(program.0, repository, scratch, cancel)
    }

    fn with_program(
        program: PathBuf,
        repository: ResticRepository,
        scratch: PathBuf,
        cancel: CancellationToken,
    ) -> Result<Self, ResticError> {
        let location = &repository.location;
        if location.starts_with('/') {
            if !Path::new(location).is_dir() {
                return Err(ResticError::NotShared(repository.location));
            }
        } else if !location.starts_with("s3:") {
            return Err(ResticError::Repository);
        } else if repository.access_key_id.is_empty() || repository.secret_access_key.is_empty() {
            return Err(ResticError::NoCredentials);
        }
        remove::tree(&scratch)?;
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&scratch)?;
        let mut this = Self {
            program,
            version: MIN_VERSION,
            repository,
            scratch,
            cancel,
            keep_free: 0,
            guard: None,
            verifies_restores: false,
        };
        fs::write(this.scratch.join("ca.pem"), &this.repository.ca_pem)?;
        let printed = this.run(&mut this.command(&["version"]), OPEN_TIMEOUT)?;
        let version = printed.split_whitespace().nth(1).unwrap_or_default();
        let mut numbers = version.split('.').map_while(|number| number.parse().ok());
        this.version = numbers.next().zip(numbers.next()).unwrap_or_default();
        if this.version < MIN_VERSION {
            return Err(ResticError::Version(excerpt(version)));
        }
        Ok(this)
    }

    /// Fails unless the directory has the file that the server has put there. It is then on this node's own disk.
    pub(crate) fn expect_witness(&self, witness: &str) -> Result<(), ResticError> {
        match self.directory() {
            Some(directory) if !directory.join(witness).exists() => Err(
                ResticError::OtherDirectory(self.repository.location.clone()),
            ),
            _ => Ok(()),
        }
    }

    /// Creates the repository, or removes the locks and temporary files of processes that were killed.
    pub(crate) fn prepare(&self, is_new: bool) -> Result<(), ResticError> {
        self.delete_temporary()?;
        let mut command = self.command(&[if is_new { "init" } else { "unlock" }]);
        self.run(&mut command, OPEN_TIMEOUT).map(drop)
    }

    /// From now on, a command ends as soon as `guard` fails.
    pub(crate) fn guard(&mut self, guard: impl Fn() -> Result<(), String> + Send + Sync + 'static) {
        self.guard = Some(Box::new(guard));
    }

    /// From now on, a restore reads its files back and compares them with the snapshot.
    pub(crate) fn verify_restores(&mut self) {
        self.verifies_restores = true;
    }

    /// Reads every file of a directory, stores it under its file name, and returns the snapshot's ID.
    pub(crate) fn back_up(&self, directory: &Path, host: &str) -> Result<String, ResticError> {
        Ok(self.store(directory, host, &["--force"])?.snapshot_id)
    }

    /// Takes the data of each file with the inode, size and mtime that it has in `parent` from there. Unless exactly
    /// `unchanged` files are like that, the snapshot has wrong data, and is deleted.
    pub(crate) fn back_up_changes(
        &self,
        directory: &Path,
        host: &str,
        parent: &str,
        unchanged: u64,
    ) -> Result<Option<String>, ResticError> {
        let flags = ["--ignore-ctime", &format!("--parent={parent}")];
        let summary = self.store(directory, host, &flags)?;
        if summary.files_unmodified == unchanged {
            return Ok(Some(summary.snapshot_id));
        }
        let mut command = self.command(&["forget", "--", &summary.snapshot_id]);
        self.run(&mut command, self.stall_timeout()).map(|_| None)
    }

    fn store(&self, directory: &Path, host: &str, flags: &[&str]) -> Result<Summary, ResticError> {
        let mut command = self.command(&["backup", "--no-scan", "--json", "--host", host]);
        command.current_dir(directory.parent().unwrap_or(directory));
        command.args(flags).args(directory.file_name());
        let printed = self.or_roll_back(|| self.run(&mut command, self.stall_timeout()))?;
        Ok(serde_json::from_str(
            printed.lines().last().unwrap_or_default(),
        )?)
    }

    /// Checks that all data of every snapshot exists. With `reads_sample`, also reads a random part of it.
    pub(crate) fn check(&self, reads_sample: bool) -> Result<(), ResticError> {
        let mut command = self.command(&["check"]);
        command.args(reads_sample.then_some("--read-data-subset=5%"));
        self.run(&mut command, self.stall_timeout()).map(drop)
    }

    /// Deletes the [`expired`] snapshots. With `reclaims`, it deletes unfinished uploads even
    /// if none is, and repacks nothing, which would need space.
    pub(crate) fn prune(&self, kept: &[String], reclaims: bool) -> Result<(), ResticError> {
        let timeout = self.stall_timeout();
        if reclaims {
            self.prepare(false)?;
        }
        let listed = self.run(&mut self.command(&["snapshots", "--json"]), timeout)?;
        let all: Vec<Snapshot> = serde_json::from_str(&listed)?;
        let expired = expired(&all, kept);
        if !expired.is_empty() {
            let mut command = self.command(&["forget"]);
            command.args((!reclaims).then_some("--prune"));
            self.run(command.arg("--").args(expired), timeout)?;
        }
        if reclaims {
            self.run(
                &mut self.command(&["prune", "--max-repack-size=0"]),
                timeout,
            )?;
        }
        Ok(())
    }

    fn stall_timeout(&self) -> Duration {
        self.directory()
            .map_or(S3_STALL_TIMEOUT, |_| DIRECTORY_STALL_TIMEOUT)
    }

    /// Extracts a snapshot into `target`.
    pub(crate) fn restore(&self, snapshot: &str, target: &Path) -> Result<(), ResticError> {
        self.find(snapshot)?;
        // Without a lock, neither one of a lost machine nor read-only credentials are in the way.
        let mut command = self.command(&["restore", "--no-lock", "--sparse", "--target"]);
        self.keep_labels(command.arg(target), target)?;
        command.args(self.verifies_restores.then_some("--verify"));
        self.write_sparse(snapshot, target)?;
        self.run(command.args(["--", snapshot]), Duration::MAX)?;
        Ok(sparse::punch_holes(target)?)
    }

    /// Reads and authenticates all data of a snapshot. Only the cause [`Cause::CheckFailed`] means damage.
    pub fn verify(&self, snapshot: &str) -> Result<(), ResticError> {
        self.find(snapshot)?;
        let mut command = self.command(&["dump", "--no-lock", "--", snapshot, "/"]);
        let mut result = self.run(command.stdout(Stdio::null()), Duration::MAX);
        // `dump` fails in the same way for every cause.
        if let Err(ResticError::Command { cause, .. }) = &mut result {
            let mut check = self.command(&["check", "--no-lock", "--read-data"]);
            let checked = self.run(&mut check, self.stall_timeout());
            if checked.is_err_and(|it| it.kind() == Cause::CheckFailed) {
                *cause = Cause::CheckFailed;
            }
        }
        result.map(drop)
    }

    fn find(&self, snapshot: &str) -> Result<(), ResticError> {
        let mut command = self.command(&["cat", "--no-lock", "--", "snapshot", snapshot]);
        self.run(&mut command, OPEN_TIMEOUT).map(drop)
    }

    fn command(&self, args: &[&str]) -> Command {
        let repository = &self.repository;
        let mut command = Command::new(&self.program);
        command
            .args(args.first())
            .arg("--quiet")
            .args(args.iter().skip(1))
            .env_clear()
            .envs(std::env::vars_os().filter(|(name, _)| INHERITED.iter().any(|it| name == it)))
            .envs(["HOME", "TMPDIR", "RESTIC_CACHE_DIR"].map(|name| (name, &self.scratch)))
            .env("RESTIC_REPOSITORY", &repository.location)
            .env("RESTIC_PASSWORD", &repository.password)
            .env("AWS_ACCESS_KEY_ID", &repository.access_key_id)
            .env("AWS_SECRET_ACCESS_KEY", &repository.secret_access_key)
            .env("AWS_SESSION_TOKEN", &repository.session_token)
            .env("AWS_DEFAULT_REGION", &repository.region)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        if !repository.ca_pem.is_empty() {
            command.env("RESTIC_CACERT", self.scratch.join("ca.pem"));
        }
        // An orphan would write into the directory of the next restore.
        child::tie_to_thread(&mut command);
        // A pod waits for a restore.
        if matches!(
            args.first(),
            Some(&("backup" | "check" | "forget" | "prune" | "repair"))
        ) {
            child::lower_priority(&mut command);
        }
        command
    }

    /// Returns the standard output of a command that succeeded.
    fn run(&self, command: &mut Command, timeout: Duration) -> Result<String, ResticError> {
        self.check_space()?;
        let mut child = command.spawn()?;
        // It must not inherit the agent's protection from the OOM killer.
        let _exited = fs::write(format!("/proc/{}/oom_score_adj", child.id()), "1000");
        let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
        let (mut printed, mut messages) = (Vec::new(), Vec::new());
        let status = thread::scope(|scope| {
            let first = thread::Builder::new().spawn_scoped(scope, || drain(stdout, &mut printed));
            let second =
                thread::Builder::new().spawn_scoped(scope, || drain(stderr, &mut messages));
            let status = (first.and(second).map_err(ResticError::from))
                .and_then(|_| self.wait(&mut child, timeout));
            child.kill().and_then(|()| child.wait())?;
            status
        })?;
        let is_stalled = status.is_none() && !self.cancel.is_cancelled();
        let outcome = match status {
            Some(status) if status.success() => {
                return Ok(String::from_utf8_lossy(&printed).into_owned());
            }
            Some(status) => status.to_string(),
            None if is_stalled => RESTIC_STALLED.with([&format!("{timeout:?}")]),
            None => "cancelled".to_owned(),
        };
        let messages = String::from_utf8_lossy(&messages);
        for message in messages
            .lines()
            .filter(|it| it.contains(&self.repository.location))
        {
            if let Some(why) = NO_SPACE.into_iter().find(|it| message.contains(it)) {
                return Err(ResticError::Full(why.to_owned()));
            }
        }
        let name = command.get_args().next().unwrap_or_default();
        let command = name.display().to_string();
        Err(ResticError::Command {
            cause: Cause::of(&command, is_stalled, &messages),
            command,
            outcome,
            output: excerpt(&messages),
        })
    }

    fn wait(
        &self,
        child: &mut Child,
        timeout: Duration,
    ) -> Result<Option<ExitStatus>, ResticError> {
        let (mut quiet, mut read) = (Duration::ZERO, 0);
        loop {
            let status = child.try_wait()?;
            if status.is_some() || self.cancel.is_cancelled() || quiet > timeout {
                return Ok(status);
            }
            self.check_space()?;
            if let Some(guard) = &self.guard {
                guard().map_err(ResticError::Stopped)?;
            }
            thread::sleep(POLL);
            // A pause of this machine counts as one poll.
            quiet += POLL;
            if let Some(now) = bytes_read(child).filter(|now| *now >= read + PROGRESS_BYTES) {
                (quiet, read) = (Duration::ZERO, now);
            }
        }
    }
}

impl Drop for Restic {
    fn drop(&mut self) {
        if let Err(error) = remove::tree(&self.scratch) {
            tracing::warn!(%error, "failed to delete restic's cache");
        }
    }
}

/// From files and sockets.
fn bytes_read(child: &Child) -> Option<u64> {
    let counters = fs::read_to_string(format!("/proc/{}/io", child.id())).ok()?;
    let line = counters.lines().next()?;
    line.strip_prefix("rchar: ")?.parse().ok()
}

/// The snapshots that are not `kept`, except the recent ones, which may belong to another server's backup in progress.
/// One old backup that is kept, such as a manual one, must not hold all that follow it.
fn expired<'a>(all: &'a [Snapshot], kept: &[String]) -> Vec<&'a str> {
    let is_kept =
        |it: &Snapshot| kept.contains(&it.id) || it.original.iter().any(|id| kept.contains(id));
    let mut times: Vec<_> = all
        .iter()
        .filter(|it| is_kept(it))
        .map(|it| it.time.0)
        .collect();
    times.order();
    let Some(newest) = times.pop() else {
        return Vec::new();
    };
    let previous = times.pop().unwrap_or(newest);
    let is_old =
        |it: &Snapshot| it.time.0 < previous || newest.duration_since(it.time.0) > SUPERSEDED_AFTER;
    let expired = all.iter().filter(|it| is_old(it) && !is_kept(it));
    expired.map(|it| it.id.as_str()).collect()
}

fn drain(pipe: Option<impl Read>, into: &mut Vec<u8>) -> io::Result<()> {
    if let Some(mut pipe) = pipe {
        pipe.by_ref().take(MAX_OUTPUT).read_to_end(into)?;
        io::copy(&mut pipe, &mut io::sink())?;
    }
    Ok(())
}

/// One short line. restic quotes file names, which tenants choose.
fn excerpt(text: &str) -> String {
    let mut text = text.trim().replace(char::is_control, " ");
    let mut offsets = text.char_indices().map(|(offset, _)| offset);
    if let (Some(start), Some(end)) = (offsets.nth(EXCERPT), offsets.nth_back(EXCERPT)) {
        text.replace_range(start..end, " … ");
    }
    text
}
