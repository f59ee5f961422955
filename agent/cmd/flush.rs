//! Flushes the file systems with built-in volumes. Those are bind mounts, whose unmount writes nothing.
//!
//! A child process makes the call: a process cannot exit while one of its threads waits for a hung disk.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::path::Path;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::process::Command;

/// The first argument with which this program must call [`main`].
pub(crate) const COMMAND: &str = "flush-file-system";
const TIMEOUT: Duration = Duration::from_mins(1);

/// The child process. A path that does not exist needs no flush.
pub(crate) fn main(path: Option<OsString>) -> ExitCode {
    let file = File::open(path.unwrap_or_default());
    match file.and_then(|it| Ok(nix::unistd::syncfs(&it)?)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
        _ => ExitCode::SUCCESS,
    }
}

/// Fails if a disk reports lost writes, or hangs.
pub(crate) async fn volumes(data_dir: &Path) -> Result<()> {
    // Each may have its own disk.
    let (volumes, agent) = (data_dir.join("volumes"), data_dir.join("agent"));
    let (volumes, agent) = tokio::join!(flush(&volumes), flush(&agent));
    volumes.and(agent)
}

async fn flush(path: &Path) -> Result<()> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("pintle").arg(COMMAND).arg(path);
    let flushed = run(command.stdin(Stdio::null())).await;
    flushed.with_context(|| format!("failed to flush {}", path.display()))
}

/// Leaves the child running after [`TIMEOUT`], so that a slow disk is still flushed.
async fn run(command: &mut Command) -> Result<()> {
    let output = pintle_progress::timeout(TIMEOUT, command.output()).await;
    let output = output.ok().context("timed out")??;
    let (cause, status) = (String::from_utf8_lossy(&output.stderr), output.status);
    ensure!(status.success(), "{} ({status})", cause.trim());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_hung_flush_times_out() {
        let (input, _open) = io::pipe().unwrap();
        let error = run(Command::new("cat").stdin(input)).await.unwrap_err();
        assert_eq!(error.to_string(), "timed out");
    }

    #[tokio::test]
    async fn a_failed_flush_names_its_cause() {
        let script = ["-c", "echo I/O error >&2; exit 1"];
        let error = run(Command::new("sh").args(script)).await.unwrap_err();
        assert_eq!(error.to_string(), "I/O error (exit status: 1)");
    }
}
