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

    /// Whether the node has run before. It then needs neither `--join` nor a token, which may have become invalid.
    pub fn is_restart(self) -> bool {
        !matches!(self, Self::Child | Self::Watched)
    }

    pub(crate) fn command(self, binary: &Path) -> Command {
        let mut command = Command::new(binary);
        let mut args = std::env::args_os();
        command.arg0(args.next().unwrap_or_default());
        command.env(VARIABLE, format!("{self:?}"));
        if self.is_restart() {
            command.args(without_flags(args, &["--join"]));
        } else {
            command.args(args);
        }
        command
    }

    /// Returns only if it fails.
    pub(crate) fn exec(self, binary: &Path) -> Error {
        Error::File("execute", binary.into(), self.command(binary).exec())
    }
}

/// The arguments without these flags and their values.
pub fn without_flags(mut args: impl Iterator<Item = OsString>, flags: &[&str]) -> Vec<OsString> {
    let mut kept = Vec::new();
    while let Some(arg) = args.next() {
        let text = arg.to_string_lossy();
        if !flags.contains(&text.split('=').next().unwrap_or_default()) {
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
    fn only_the_named_flags_are_dropped() {
        let args = "agent --join h:1 --config c --token=a=b --node-name=n".split(' ');
        assert_eq!(
            without_flags(args.map(OsString::from), &["--join", "--token"]),
            ["agent", "--config", "c", "--node-name=n"]
        );
    }
}
