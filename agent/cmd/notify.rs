//! Saying "ready" to whoever waits: the parent of `pintle up --detach`, and systemd.

use std::fs::{DirBuilder, File, Permissions};
use std::io::{BufRead, BufReader, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};

/// Environment variable of the detached child: "a pipe to tell is your standard output".
const DETACHED: &str = "PINTLE_DETACHED";
/// Starts a line of the detached child that is for the parent's standard error.
const WARNING: &str = "warning: ";

/// How this process tells that its node is Ready.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ready {
    detached: bool,
}

impl Ready {
    /// Reads from the environment who is waiting.
    pub(crate) fn from_environment() -> Self {
        Self {
            detached: std::env::var_os(DETACHED).is_some(),
        }
    }

    /// Logs a line, and shows it in `systemctl status` and on the terminal of `--detach`.
    pub(crate) fn warn(self, line: &str) {
        tracing::warn!("{line}");
        let _unheard = send(&format!("STATUS={line}"));
        if self.detached {
            let _interrupted = writeln!(std::io::stdout(), "{WARNING}{line}");
        }
    }

    /// Tells systemd (sd_notify(3)), with the kubeconfig where there is one; the detaching parent reads standard output itself.
    pub(crate) fn tell(self, kubeconfig: &str) -> Result<()> {
        tracing::info!(kubeconfig, detached = self.detached, "node is Ready");
        let mut message = "READY=1\nSTATUS=node is Ready".to_owned();
        if !kubeconfig.is_empty() {
            message.push_str(", kubeconfig ");
            message.push_str(kubeconfig);
        }
        send(&message)
    }
}

/// Shows one effect of a join, also to a command that has no log.
pub(crate) fn warn_of_join(effect: &str) {
    let effect = pintle_util::terminal::line(effect);
    let line = match effect.strip_prefix("note: ") {
        Some(note) => format!("after this join, {note}"),
        None => format!("this join: {effect}"),
    };
    if tracing::dispatcher::has_been_set() {
        Ready::from_environment().warn(&line);
    } else {
        eprintln!("{WARNING}{line}");
    }
}

/// Sends a message of sd_notify(3), if systemd listens.
pub(crate) fn send(message: &str) -> Result<()> {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else {
        return Ok(());
    };
    let address = match socket.as_encoded_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(&socket)?,
    };
    let sender = UnixDatagram::unbound().context("failed to create a datagram socket")?;
    sender
        .send_to_addr(message.as_bytes(), &address)
        .context("failed to notify systemd")?;
    Ok(())
}

/// Only root may read the log or enter a new data directory, as after a start in the foreground.
fn open_log(log: &Path) -> std::io::Result<File> {
    if let Some(dir) = log.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    }
    let file = File::options()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(log)?;
    // Earlier releases left the mode to the umask.
    let found = file.metadata()?;
    if found.is_file() && found.permissions().mode() & 0o004 != 0 {
        file.set_permissions(Permissions::from_mode(0o600))?;
    }
    Ok(file)
}

/// Starts this program again in a session of its own, with its log in `log`, and returns once it
/// has printed `ready`. When it ends before that, its last words become the error.
pub(crate) fn detach(log: &Path) -> Result<()> {
    let file = open_log(log).with_context(|| format!("failed to open {}", log.display()))?;
    let start = file
        .metadata()
        .context("failed to stat the log file")?
        .len();
    let args: Vec<_> = std::env::args_os()
        .skip(1)
        .filter(|arg| arg != "--detach")
        .collect();
    let (reader, writer) = std::io::pipe().context("failed to create a pipe")?;
    let mut command = Command::new("/proc/self/exe");
    command
        .args(args)
        .arg0("pintle")
        .env(DETACHED, "1")
        .stdin(Stdio::null())
        .stdout(writer)
        .stderr(file)
        .process_group(0);
    let mut child = command
        .spawn()
        .context("failed to start the background process")?;
    // Drop our copy of the pipe's write end: end-of-file then means the child ended.
    drop(command);
    let mut out = std::io::stdout().lock();
    for line in BufReader::new(reader).lines() {
        let line = line.context("failed to read from the background process")?;
        if line.starts_with(WARNING) {
            eprintln!("{line}");
            continue;
        }
        writeln!(out, "{line}")?;
        if line == "ready" {
            return Ok(());
        }
    }
    let status = child
        .wait()
        .context("failed to wait for the background process")?;
    let words = std::fs::read_to_string(log).unwrap_or_default();
    let words = words
        .get(usize::try_from(start).unwrap_or(0)..)
        .unwrap_or_default()
        .trim();
    bail!("the background process exited before its node was ready ({status}):\n{words}");
}

/// After `ready`, a detached process has nobody reading its standard output.
pub(crate) fn release_stdout() -> Result<()> {
    if std::env::var_os(DETACHED).is_none() {
        return Ok(());
    }
    let null: OwnedFd = File::options().write(true).open("/dev/null")?.into();
    nix::unistd::dup2_stdout(null.as_fd()).context("failed to redirect standard output")?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn others_cannot_read_the_log_of_a_detached_node() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("data/pintle.log");
        let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
        open_log(&log).unwrap();
        assert_eq!([mode(log.parent().unwrap()), mode(&log)], [0o700, 0o600]);
        for (before, after) in [(0o644, 0o600), (0o640, 0o640)] {
            std::fs::set_permissions(&log, Permissions::from_mode(before)).unwrap();
            open_log(&log).unwrap();
            assert_eq!(mode(&log), after);
        }
    }
}
