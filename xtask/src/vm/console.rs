//! Runs a VM and reads the results from its console.
//!
//! | the guest prints | meaning |
//! |---|---|
//! | `vm: pass NAME`, `vm: fail NAME` | the result of a check |
//! | `vm: reboot` | the script of `--systemd` continues in another boot |
//! | `vm: done` | the script ran to its end |

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};

const GUEST_TIMEOUT: Duration = Duration::from_mins(30);

#[derive(Default)]
pub(super) struct Report {
    passed: usize,
    failed: Vec<String>,
    pub(super) reboot: bool,
    done: bool,
}

impl Report {
    pub(super) fn record(&mut self, line: &str) {
        // The firmware and the kernel share the console, and may leave a line unfinished.
        let Some((_, message)) = line.split_once("vm: ") else {
            return;
        };
        self.failed
            .extend(message.strip_prefix("fail ").map(str::to_owned));
        self.passed += usize::from(message.starts_with("pass "));
        self.reboot |= message == "reboot";
        self.done |= message == "done";
    }

    pub(super) fn verdict(&self) -> Result<usize> {
        ensure!(self.failed.is_empty(), "failed: {}", self.failed.join(", "));
        ensure!(self.done, "the guest did not finish");
        Ok(self.passed)
    }
}

/// Boots the machine, and fails unless every check passed.
pub(super) fn run(qemu: &mut Command, log: &Path) -> Result<()> {
    let mut file = File::create(log)?;
    let context = || format!("VM test (console in {})", log.display());
    let deadline = Instant::now() + GUEST_TIMEOUT;
    let mut report = Report::default();
    println!("vm: booting under emulation, console in {}", log.display());
    boot(qemu, deadline, &mut report, &mut file).with_context(context)?;
    let passed = report.verdict().with_context(context)?;
    println!("vm: {passed} passed, 0 failed");
    Ok(())
}

/// The lines of QEMU's standard output, until it exits.
pub(super) fn lines(child: &mut Child) -> Result<Receiver<String>> {
    let console = BufReader::new(child.stdout.take().context("QEMU has no console")?);
    let (send, lines) = mpsc::channel();
    std::thread::spawn(move || {
        for line in console.split(b'\n').map_while(Result::ok) {
            // The firmware's escape sequences would clear the user's terminal.
            let line = String::from_utf8_lossy(&line)
                .trim_end()
                .replace('\x1b', "");
            if send.send(line).is_err() {
                break;
            }
        }
    });
    Ok(lines)
}

fn boot(qemu: &mut Command, deadline: Instant, report: &mut Report, log: &mut File) -> Result<()> {
    qemu.stdin(Stdio::null()).stdout(Stdio::piped());
    let mut child = qemu.spawn().context("failed to start QEMU")?;
    let lines = lines(&mut child)?;
    let result = loop {
        match lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Err(RecvTimeoutError::Disconnected) => break Ok(()),
            Ok(line) if Instant::now() < deadline => {
                println!("  {line}");
                report.record(&line);
                if let Err(error) = writeln!(log, "{line}") {
                    break Err(error.into());
                }
            }
            _ => break Err(anyhow!("timed out after {GUEST_TIMEOUT:?}")),
        }
    };
    drop(child.kill());
    drop(child.wait());
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(guest: &str) -> Result<(), String> {
        let dir = tempfile::tempdir().unwrap();
        let mut shell = Command::new("sh");
        shell.args(["-c", guest]).current_dir(&dir);
        run(&mut shell, &dir.path().join("log")).map_err(|error| error.root_cause().to_string())
    }

    #[test]
    fn guest_must_finish_without_a_failure() {
        assert_eq!(outcome("echo vm: pass a; echo vm: done"), Ok(()));
        assert_eq!(
            outcome("echo noise vm: fail a; echo vm: done").unwrap_err(),
            "failed: a"
        );
        assert_eq!(
            outcome("echo vm: pass a; echo panic").unwrap_err(),
            "the guest did not finish"
        );
    }
}
