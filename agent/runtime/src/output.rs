//! The collected output of a probe, a hook or `ExecSync`, which ends with the process.
//!
//! Background children inherit its pipes and may keep them open for ever. After a
//! cutoff, a reader therefore takes only what is buffered.

use std::os::fd::AsFd as _;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio_util::sync::CancellationToken;

use super::{ExecSession, ExecSpec, Runtime, RuntimeError};

/// Bytes read after the cutoff, at most: the largest pipe that an unprivileged process can make.
const BUFFERED_LIMIT: usize = 1 << 20;
/// Output of a probe or hook that is kept.
const KEPT_LIMIT: usize = 10 * 1024;
/// Output of [`Runtime::exec_sync`] that is kept: what a CRI client accepts in one message, less
/// room for its framing.
const SYNC_LIMIT: usize = 16 * 1024 * 1024 - 1024;
/// How long a killed command may take to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

/// How a command in a container went.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandResult {
    /// Exit code; `None`: it did not end in time.
    pub code: Option<i32>,
    /// What it printed, both streams.
    pub output: String,
}

/// The outcome of [`Runtime::exec_sync`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExecOutput {
    /// Exit code; `None` when it timed out and was killed.
    pub code: Option<i32>,
    /// Standard output.
    pub stdout: Vec<u8>,
    /// Standard error.
    pub stderr: Vec<u8>,
}

impl Runtime {
    /// Runs a command in a container until it exits, or kills it after `timeout`.
    pub async fn run_in(
        &self,
        pod_uid: &str,
        id: &str,
        command: &[String],
        timeout: Duration,
    ) -> Result<CommandResult, RuntimeError> {
        // A hook that is no longer awaited keeps running.
        let never = CancellationToken::new();
        let session = self.exec(pod_uid, id, command_spec(command)).await?;
        let deadline = Deadline(Some(timeout), &never);
        // Only for hooks, which have no timeout: a probe could leave two pipes open in each period.
        let pipes = [&session.stdout, &session.stderr].into_iter().flatten();
        let copies = pipes
            .filter(|_| timeout == Duration::MAX)
            .map(|it| it.as_fd().try_clone_to_owned());
        let copies: Vec<_> = copies.flatten().collect();
        let ended = self
            .collect(pod_uid, id, session, deadline, KEPT_LIMIT)
            .await?;
        for pipe in copies.into_iter().flat_map(pipe::Receiver::from_owned_fd) {
            tokio::spawn(discard(pipe));
        }
        let mut output = [ended.stdout, ended.stderr].concat();
        output.truncate(KEPT_LIMIT);
        Ok(CommandResult {
            code: ended.code,
            output: String::from_utf8_lossy(&output).into_owned(),
        })
    }

    /// Runs a command in a container and returns up to 16 MiB of its output. Its process group is
    /// killed after `timeout`, and when the caller stops waiting.
    pub async fn exec_sync(
        &self,
        pod_uid: &str,
        id: &str,
        command: &[String],
        timeout: Option<Duration>,
    ) -> Result<ExecOutput, RuntimeError> {
        let abandoned = CancellationToken::new();
        let _on_drop = abandoned.clone().drop_guard();
        let (runtime, spec) = (self.clone(), command_spec(command));
        let (sandbox, id) = (pod_uid.to_owned(), id.to_owned());
        let task = tokio::spawn(async move {
            let session = runtime.exec(&sandbox, &id, spec).await?;
            let deadline = Deadline(timeout, &abandoned);
            runtime
                .collect(&sandbox, &id, session, deadline, SYNC_LIMIT)
                .await
        });
        let mut output = task
            .await
            .map_err(|_shutting_down| RuntimeError::ShimGone {
                pod_uid: pod_uid.to_owned(),
            })??;
        output.stderr.truncate(SYNC_LIMIT - output.stdout.len());
        Ok(output)
    }

    /// Waits for a process, and keeps the first `limit` bytes of each stream.
    async fn collect(
        &self,
        pod_uid: &str,
        id: &str,
        mut session: ExecSession,
        Deadline(timeout, abandoned): Deadline<'_>,
        limit: usize,
    ) -> Result<ExecOutput, RuntimeError> {
        let cutoff = CancellationToken::new();
        let exit = async {
            let exit = tokio::time::timeout(timeout.unwrap_or(Duration::MAX), &mut session.exit);
            let exit = abandoned
                .run_until_cancelled(exit)
                .await
                .and_then(Result::ok);
            if exit.is_none() {
                let kill = self.signal_exec(pod_uid, id, &session.exec_id, libc::SIGKILL);
                if let Err(error) = kill.await {
                    tracing::debug!(pod_uid, %error, "failed to kill a command that timed out");
                }
                let _stuck = tokio::time::timeout(KILL_TIMEOUT, &mut session.exit).await;
            }
            cutoff.cancel();
            exit
        };
        let (stdout, stderr, exit) = tokio::join!(
            beginning(session.stdout, &cutoff, limit),
            beginning(session.stderr, &cutoff, limit),
            exit
        );
        let exit = exit.transpose().map_err(|_closed| RuntimeError::ShimGone {
            pod_uid: pod_uid.to_owned(),
        })?;
        Ok(ExecOutput {
            code: exit.map(|exit| exit.code),
            stdout,
            stderr,
        })
    }
}

/// A command is killed after this time, or when the token is cancelled.
struct Deadline<'a>(Option<Duration>, &'a CancellationToken);

fn command_spec(command: &[String]) -> ExecSpec {
    ExecSpec {
        args: command.to_vec(),
        ..ExecSpec::default()
    }
}

/// Reads what a command's background processes write, which a closed pipe would kill. The pause limits its CPU use.
async fn discard(mut pipe: pipe::Receiver) {
    let mut buffer = vec![0; 16 << 10];
    while pipe.read(&mut buffer).await.is_ok_and(|length| length > 0) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Reads to the end, keeps the beginning.
async fn beginning(
    pipe: Option<pipe::Receiver>,
    cutoff: &CancellationToken,
    limit: usize,
) -> Vec<u8> {
    let mut kept = Vec::new();
    let Some(mut pipe) = pipe else { return kept };
    let (mut buffer, mut left) = (vec![0; 4096], BUFFERED_LIMIT);
    while left > 0 {
        let waiting = cutoff.run_until_cancelled(pipe.read(&mut buffer)).await;
        let read = waiting.unwrap_or_else(|| {
            // Directly: the reactor may not have seen the last write yet.
            let length = rustix::io::read(&pipe, &mut buffer[..])?;
            left = left.saturating_sub(length);
            Ok(length)
        });
        let Ok(length @ 1..) = read else { break };
        kept.extend_from_slice(&buffer[..length]);
        kept.truncate(limit);
    }
    kept
}
