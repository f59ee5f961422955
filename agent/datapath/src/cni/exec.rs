//! Calls one plugin: a program that gets its configuration on standard input, answers on standard
//! output, and is given up with all that it started when it takes too long.

use std::io;
use std::path::PathBuf;
use std::process::{Output, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use pintle_progress::{RetryLimits, Stalled};
use pintle_reason::{NO_PLUGIN, PLUGIN_FAILED};
use serde_json::Value;
use tokio::io::AsyncWriteExt;

use super::PluginError;

/// What of a plugin's messages is shown.
const SHOWN: usize = 400;
/// By command, plugin and container.
static LIMITS: RetryLimits = RetryLimits::new();

/// A plugin that did not do what it was asked. Reads like what other runtimes say.
#[derive(Debug, thiserror::Error)]
#[error("{}", PLUGIN_FAILED.with([&plugin.escape_debug(), .command, .reason]))]
pub struct CallError {
    /// Its type.
    pub plugin: String,
    /// What was asked, in small letters.
    pub command: String,
    /// Why not.
    pub reason: CallFailure,
}

/// Why a plugin did not do what it was asked.
#[derive(Debug, thiserror::Error)]
pub enum CallFailure {
    /// There is no such program.
    #[error("{}", NO_PLUGIN.with([.0]))]
    Missing(String),
    /// The program cannot be started, or spoken to.
    #[error("failed to execute: {0}")]
    Run(io::Error),
    /// It took too long.
    #[error("timed out after {0:?}")]
    Late(Duration),
    /// It says why.
    #[error("{0}")]
    Refused(PluginError),
    /// It does not say why as it should.
    #[error("{status}: {said}")]
    Unclear {
        /// How it ended.
        status: String,
        /// What it printed.
        said: String,
    },
}

/// How plugins are called.
#[derive(Clone, Copy, Debug)]
pub struct Caller<'a> {
    /// Where they are.
    pub folders: &'a [PathBuf],
    /// Variables of the environment besides those of every call.
    pub variables: &'a [(&'static str, String)],
    /// How long each may take. A call that has timed out gets longer when it is retried.
    pub patience: Duration,
}

impl Caller<'_> {
    /// Whether there is such a plugin.
    pub fn check(&self, plugin: &str) -> Result<(), CallError> {
        let found = self.find(plugin);
        found.map(drop).map_err(|reason| CallError {
            plugin: plugin.to_owned(),
            command: "add".to_owned(),
            reason,
        })
    }

    fn find(&self, plugin: &str) -> Result<PathBuf, CallFailure> {
        let paths = self.folders.iter().map(|folder| folder.join(plugin));
        let mut paths = paths.filter(|path| path.is_file());
        paths
            .next()
            .ok_or_else(|| CallFailure::Missing(self.shown_folders().join(", ")))
    }

    fn shown_folders(&self) -> Vec<String> {
        let folders = self.folders.iter();
        folders.map(|folder| folder.display().to_string()).collect()
    }

    /// Calls a plugin; what it answers is `Null` when it says nothing.
    pub async fn call(
        &self,
        command: &str,
        plugin: &str,
        configuration: &Value,
    ) -> Result<Value, CallError> {
        let answered = self.try_call(command, plugin, configuration).await;
        answered.map_err(|reason| CallError {
            plugin: plugin.to_owned(),
            command: command.to_lowercase(),
            reason,
        })
    }

    async fn try_call(
        &self,
        command: &str,
        plugin: &str,
        configuration: &Value,
    ) -> Result<Value, CallFailure> {
        let program = self.find(plugin)?;
        let mut child = tokio::process::Command::new(program)
            .env("CNI_COMMAND", command)
            .env("CNI_PATH", self.shown_folders().join(":"))
            .envs(self.variables.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(CallFailure::Run)?;
        let group = child.id().and_then(|pid| i32::try_from(pid).ok());
        let input = child.stdin.take();
        let work = async {
            if let Some(mut input) = input {
                match input.write_all(configuration.to_string().as_bytes()).await {
                    // Who does not want to know all of it may still answer.
                    Err(error) if error.kind() != io::ErrorKind::BrokenPipe => return Err(error),
                    _ => {}
                }
            }
            child.wait_with_output().await
        };
        let container = self.variables.iter().find(|it| it.0 == "CNI_CONTAINERID");
        let key = format!("{command} {plugin} {}", container.map_or("", |it| &it.1));
        match LIMITS.timeout(&key, self.patience, Box::pin(work)).await {
            Ok(output) => answer(&output.map_err(CallFailure::Run)?),
            Err(Stalled(limit)) => {
                // Plugins start others, which would go on.
                if let Some(group) = group
                    && let Err(error) = killpg(Pid::from_raw(group), Signal::SIGKILL)
                {
                    tracing::debug!(plugin, %error, "failed to kill a CNI plugin that timed out");
                }
                Err(CallFailure::Late(limit))
            }
        }
    }
}

fn answer(output: &Output) -> Result<Value, CallFailure> {
    let document = serde_json::from_slice::<Value>(&output.stdout);
    if output.status.success() {
        let is_silent = output.stdout.trim_ascii().is_empty();
        return match document {
            Ok(document) => Ok(document),
            Err(_) if is_silent => Ok(Value::Null),
            Err(error) => Err(unclear(output, &format!("invalid JSON output ({error}): "))),
        };
    }
    let error = document.ok().and_then(|document| {
        let text = |key: &str| {
            document
                .get(key)
                .and_then(Value::as_str)
                .unwrap_or_default()
        };
        let code = document.get("code")?.as_u64()?;
        let error = PluginError::new(u32::try_from(code).ok()?, text("msg"));
        Some(error.with(text("details")))
    });
    Err(match error {
        Some(error) => CallFailure::Refused(error),
        None => unclear(output, ""),
    })
}

fn unclear(output: &Output, what: &str) -> CallFailure {
    let said = [&output.stderr, &output.stdout];
    let said = said.map(|bytes| String::from_utf8_lossy(bytes).trim().to_owned());
    let said = said.join(" ");
    let start = said.chars().count().saturating_sub(SHOWN);
    let end: String = said.chars().skip(start).collect();
    CallFailure::Unclear {
        status: output.status.to_string(),
        said: format!("{what}{}", end.trim()),
    }
}
