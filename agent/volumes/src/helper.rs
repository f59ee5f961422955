//! Runs the host's storage programs: `mount`, `mount.nfs`, `blkid`, `mkfs.*`.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::{Output, Stdio};

use crate::bind::{failed, uncertain};
use crate::plugin::PluginError;

/// Searched after `PATH`, which under `sudo` or an init system may lack them.
const SYSTEM_PATH: &str = "/usr/sbin:/sbin:/usr/bin:/bin";
/// Characters of a program's output that go into an Event.
const OUTPUT_LIMIT: usize = 512;

/// A program on the host.
#[derive(Clone, Debug)]
pub(super) struct Helper(pub(super) PathBuf);

impl Helper {
    /// Finds a program; the error names the `package` that has it.
    pub(super) fn find(name: &str, package: &str) -> Result<Self, PluginError> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        std::env::split_paths(&path)
            .chain(std::env::split_paths(SYSTEM_PATH))
            .map(|directory| directory.join(name))
            .find(|program| program.is_absolute() && program.is_file())
            .map(Self)
            .ok_or_else(|| {
                PluginError::Failed(format!(
                    "{name} is not installed on the node; hint: install {package}"
                ))
            })
    }

    /// Runs it to its end, whatever its status. It is killed if the future is dropped.
    pub(super) async fn output(&self, args: &[&OsStr]) -> Result<Output, PluginError> {
        let what = format!("run {}", self.0.display());
        let child = tokio::process::Command::new(&self.0)
            .args(args)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(failed(&what))?;
        child.wait_with_output().await.map_err(uncertain(&what))
    }

    /// Runs it and expects success.
    pub(super) async fn run(&self, args: &[&OsStr]) -> Result<(), PluginError> {
        let output = self.output(args).await?;
        if output.status.success() {
            return Ok(());
        }
        Err(self.failure(&output))
    }

    /// The error for a run that did not succeed.
    pub(super) fn failure(&self, output: &Output) -> PluginError {
        let printed = [&output.stderr[..], &output.stdout].concat();
        let printed: String = String::from_utf8_lossy(&printed)
            .trim()
            .chars()
            .take(OUTPUT_LIMIT)
            .map(|letter| if letter.is_control() { ' ' } else { letter })
            .collect();
        let (program, status) = (self.0.display(), output.status);
        PluginError::Uncertain(format!("{program} failed ({status}): {printed}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_program_names_its_package() {
        let error = Helper::find("mount.absent", "absent-utils").unwrap_err();
        assert_eq!(
            error.to_string(),
            "mount.absent is not installed on the node; hint: install absent-utils"
        );
    }
}
