//! The output of an exec process, which ends with the process.
//!
//! Background children inherit its pipes or terminal and may keep them open for ever. After a
//! cutoff, a reader therefore takes only what is buffered.

use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio_util::sync::CancellationToken;

use super::{ExecSpec, Runtime, RuntimeError};
use pintle_host::sys::Terminal;

/// Bytes read after the cutoff, at most: the largest pipe that an unprivileged process can make.
const BUFFERED_LIMIT: usize = 1 << 20;
/// Output of a probe or hook that is kept.
const KEPT_LIMIT: usize = 10 * 1024;

/// Where a process writes to.
#[derive(Debug)]
pub enum OutputSource<'a> {
    /// Standard output or standard error.
    Pipe(pipe::Receiver),
    /// Its terminal.
    Terminal(&'a Terminal),
}

/// A reader that stops waiting at a cutoff.
#[derive(Debug)]
pub struct Output<'a> {
    source: OutputSource<'a>,
    cutoff: &'a CancellationToken,
    left: usize,
}

impl<'a> Output<'a> {
    /// Reads `source` until its end, or until `cutoff` is cancelled and nothing is buffered.
    pub fn new(source: OutputSource<'a>, cutoff: &'a CancellationToken) -> Self {
        Self {
            source,
            cutoff,
            left: BUFFERED_LIMIT,
        }
    }

    /// The next bytes; `None` at the end.
    pub async fn read<'b>(&mut self, buffer: &'b mut [u8]) -> Option<&'b [u8]> {
        let source = &mut self.source;
        let waiting = async {
            match source {
                OutputSource::Pipe(pipe) => pipe.read(buffer).await,
                OutputSource::Terminal(terminal) => terminal.read(buffer).await,
            }
        };
        let length = match self.cutoff.run_until_cancelled(waiting).await {
            Some(read) => read.ok()?,
            None if self.left == 0 => 0,
            None => {
                // Directly: the reactor may not have seen the last write yet.
                let read = match &self.source {
                    OutputSource::Pipe(pipe) => rustix::io::read(pipe, &mut *buffer),
                    OutputSource::Terminal(terminal) => rustix::io::read(terminal, &mut *buffer),
                };
                let length = read.ok()?;
                self.left = self.left.saturating_sub(length);
                length
            }
        };
        (length > 0).then(|| &buffer[..length])
    }
}

/// How a command in a container went.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandResult {
    /// Exit code; `None`: it did not end in time.
    pub code: Option<i32>,
    /// What it printed, both streams.
    pub output: String,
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
        let spec = ExecSpec {
            args: command.to_vec(),
            ..ExecSpec::default()
        };
        let session = self.exec(pod_uid, id, spec).await?;
        let cutoff = CancellationToken::new();
        let exit = async {
            let exit = tokio::time::timeout(timeout, session.exit).await;
            if exit.is_err() {
                let kill = self.signal_exec(pod_uid, id, &session.exec_id, libc::SIGKILL);
                if let Err(error) = kill.await {
                    tracing::debug!(pod_uid, %error, "failed to kill a command that timed out");
                }
            }
            cutoff.cancel();
            exit.ok()
        };
        let (mut output, errors, exit) = tokio::join!(
            beginning(session.stdout, &cutoff),
            beginning(session.stderr, &cutoff),
            exit
        );
        let exit = exit.transpose().map_err(|_closed| RuntimeError::ShimGone {
            pod_uid: pod_uid.to_owned(),
        })?;
        output.extend(errors);
        output.truncate(KEPT_LIMIT);
        Ok(CommandResult {
            code: exit.map(|exit| exit.code),
            output: String::from_utf8_lossy(&output).into_owned(),
        })
    }
}

/// Reads to the end, keeps the beginning.
async fn beginning(pipe: Option<pipe::Receiver>, cutoff: &CancellationToken) -> Vec<u8> {
    let mut kept = Vec::new();
    let Some(pipe) = pipe else { return kept };
    let mut output = Output::new(OutputSource::Pipe(pipe), cutoff);
    let mut buffer = vec![0; 4096];
    while let Some(bytes) = output.read(&mut buffer).await {
        kept.extend_from_slice(bytes);
        kept.truncate(KEPT_LIMIT);
    }
    kept
}
