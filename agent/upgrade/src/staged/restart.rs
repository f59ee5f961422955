//! Runs a binary with this node's command line, in this process or as its child.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use crate::error::{Error, Result, ensure};

pub(crate) const OWN_BINARY: &str = "/proc/self/exe";
const VARIABLE: &str = "PINTLE_UPGRADE_MODE";
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(30);

/// The node is stopping so that this process can become the watchdog of a trial.
pub(crate) static TRIAL_REQUESTED: AtomicBool = AtomicBool::new(false);

/// The node is stopping so that this process can start it again, in another role.
pub static RESTART_REQUESTED: AtomicBool = AtomicBool::new(false);

/// Why one binary started another. The names are shared between releases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Validate the settings and exit.
    Check,
    /// Become the watchdog of a trial.
    Trial,
    /// Tie this process to the watchdog's life and execute the staged binary.
    Child,
    /// Run the node, as the staged binary.
    Watched,
    /// Run the node, whatever the record says.
    Installed,
}

impl Mode {
    /// The mode of this process, if an upgrade started it.
    pub fn current() -> Option<Self> {
        let name = std::env::var(VARIABLE).ok()?;
        let modes = [
            Self::Check,
            Self::Trial,
            Self::Child,
            Self::Watched,
            Self::Installed,
        ];
        modes
            .into_iter()
            .find(|it| name.eq_ignore_ascii_case(&format!("{it:?}")))
    }

    pub(crate) fn command(self, binary: &Path) -> Command {
        let mut command = Command::new(binary);
        let mut args = std::env::args_os();
        command.arg0(args.next().unwrap_or_default());
        command.env(VARIABLE, format!("{self:?}"));
        if matches!(self, Self::Child | Self::Watched) {
            command.args(args);
        } else {
            command.args(without_join(args)).env_remove("PINTLE_TOKEN");
        }
        command
    }

    /// Returns only if it fails.
    pub(crate) fn exec(self, binary: &Path) -> Error {
        Error::File("execute", binary.into(), self.command(binary).exec())
    }
}

/// A restart needs neither flag, and their values may have become invalid since the first start.
fn without_join(mut args: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut kept = Vec::new();
    while let Some(arg) = args.next() {
        let text = arg.to_string_lossy();
        if !matches!(text.split('=').next(), Some("--join" | "--token")) {
            kept.push(arg);
        } else if !text.contains('=') {
            args.next();
        }
    }
    kept
}

/// Fails if the config file was edited so that `binary` would not start.
pub(crate) async fn check_settings(binary: &Path) -> Result<()> {
    let checked = output(Mode::Check.command(binary)).await.map(drop);
    checked.map_err(|it| Error::Settings(binary.into(), it.into()))
}

/// The standard output of a command that succeeds in time.
pub(crate) async fn output(command: Command) -> Result<Vec<u8>> {
    let program = PathBuf::from(command.get_program());
    let mut command = tokio::process::Command::from(command);
    command.stdin(Stdio::null()).env_remove("NOTIFY_SOCKET");
    let output = tokio::time::timeout(OUTPUT_TIMEOUT, command.kill_on_drop(true).output())
        .await
        .map_err(|it| Error::Hung(program.clone(), it))?
        .map_err(Error::file("execute", &program))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure(
        output.status.success(),
        Error::Exited(output.status, reason(&errors).to_owned()),
    )?;
    Ok(output.stdout)
}

/// The first line of a command's error. The dynamic loader may warn before it.
fn reason(stderr: &str) -> &str {
    let mut lines = stderr.lines().filter(|line| !line.is_empty());
    let first = lines.find(|line| !line.starts_with("ERROR: ld.so: object"));
    first.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_warning_does_not_hide_the_reason_of_a_refusal() {
        let printed = "ERROR: ld.so: object 'a.so' from /etc/ld.so.preload cannot be preloaded: ignored.\n\
            pintle: invalid setting\n 1 | token: secret";
        let mut command = Command::new("sh");
        command.args(["-c", "echo \"$0\" >&2; exit 1", printed]);
        let error = output(command).await.unwrap_err();
        assert_eq!(error.to_string(), "exit status: 1: pintle: invalid setting");
    }

    #[test]
    fn a_restart_drops_only_the_join_flags() {
        let args = "agent --join h:1 --config c --token=a=b --node-name=n".split(' ');
        assert_eq!(
            without_join(args.map(OsString::from)),
            ["agent", "--config", "c", "--node-name=n"]
        );
    }
}
