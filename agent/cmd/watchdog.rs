//! Chooses the binary that runs the node, and watches the new one until its upgrade is finalized.
//!
//! The watchdog is the installed binary, in the process that systemd or the user started. It needs nothing from its
//! child or from the cluster to go back: it deletes the staged binary and executes the installed one.

use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pintle_proto::admin::StatusRequest;
use tokio::net::UnixDatagram;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};

use crate::flags::Instance;
use crate::node::{self, RunDir};
use crate::staged::Slot;
use crate::staged::build::Build;
use crate::staged::protocol::{self, Phase, Record};
use crate::staged::restart::{self, Mode, OWN_BINARY, TRIAL_REQUESTED};
use crate::{admin, duration, notify, telemetry};

/// How long the new binary must stay healthy.
const SETTLE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// From SIGTERM to SIGKILL, for a healthy node and for a failed one.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);
const FAILED_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// What the process does next.
enum Next {
    RunNode,
    Exec(Mode),
    Exit,
}

/// Calls `run_node`, unless the staged binary is to run the node.
pub(crate) fn launch(
    instance: &Instance,
    run_node: impl FnOnce(notify::Ready) -> Result<()>,
) -> Result<()> {
    let (slot, mode) = (Slot::of(&instance.data_dir), Mode::current());
    if mode == Some(Mode::Child) {
        nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
        return Err(Mode::Watched.exec(&slot.binary()));
    }
    if mode.is_some() {
        reap_inherited_children();
    }
    let log = telemetry::install();
    // Now, because the link changes when the file is replaced.
    let installed = std::env::current_exe().unwrap_or_else(|_| OWN_BINARY.into());
    let next = match mode {
        None | Some(Mode::Trial) if slot.dir.exists() => {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = runtime.enable_all().build()?;
            runtime.block_on(Box::pin(resume(&slot, &instance.run_dir, mode.is_some())))?
        }
        _ => Next::RunNode,
    };
    let mode = match next {
        Next::Exit => return Ok(()),
        Next::Exec(mode) => mode,
        Next::RunNode => {
            let outcome = run_node(notify::Ready::from_environment());
            if !TRIAL_REQUESTED.load(Ordering::SeqCst) {
                return outcome;
            }
            Mode::Trial
        }
    };
    if slot.is_stopping() {
        return Ok(());
    }
    drop(log);
    eprintln!("pintle: {:#}", mode.exec(&installed));
    Err(mode.exec(Path::new(OWN_BINARY)))
}

/// An exec keeps the children, such as the keeper of the DNS sockets, but not the runtime that would reap them.
fn reap_inherited_children() {
    let children = fs::read_to_string("/proc/thread-self/children").unwrap_or_default();
    for pid in children.split_whitespace().filter_map(|it| it.parse().ok()) {
        let reap = move || nix::sys::wait::waitpid(Pid::from_raw(pid), None);
        drop(std::thread::Builder::new().spawn(reap));
    }
}

/// No failure to read or write the record may keep the node down.
fn logged<T>(result: Result<T>) -> Option<T> {
    result.inspect_err(|it| tracing::error!("{it:#}")).ok()
}

async fn resume(slot: &Slot, run_dir: &Path, is_trial: bool) -> Result<Next> {
    // A second start by mistake must not count as a failure of the upgrade.
    let lock = File::open(&slot.dir).ok();
    if !is_trial {
        drop(RunDir::take(run_dir).await?);
        slot.set_stopping(false);
    }
    let locked = timeout(node::ANSWER, async {
        while let Some(Err(fs::TryLockError::WouldBlock)) = lock.as_ref().map(File::try_lock) {
            sleep(POLL_INTERVAL).await;
        }
    });
    if locked.await.is_err() {
        return Err(node::StartError::RunDirInUse(run_dir.display().to_string()).into());
    }
    match logged(select(slot, &Build::own()?, is_trial)).flatten() {
        Some(record) => watch(slot, &record, run_dir).await,
        None => Ok(Next::RunNode),
    }
}

/// Updates the record at a start of the installed binary, and returns it if the staged binary is to run.
fn select(slot: &Slot, own: &Build, is_trial: bool) -> Result<Option<Record>> {
    let Some(record) = logged(slot.load()).flatten() else {
        return slot.clear().map(|()| None);
    };
    let is_unchanged = *own == record.from;
    match record.phase {
        Phase::Healthy if is_unchanged => return Ok(Some(record)),
        Phase::Trial if is_unchanged && is_trial => return Ok(Some(record)),
        Phase::Trial if is_unchanged => {
            let reason = "the machine or Pintle restarted before it was healthy";
            tracing::error!(reason, "upgrade failed; going back");
            slot.fail(&record, reason.to_owned())?;
        }
        Phase::Staged | Phase::Failed(_) if is_unchanged => {}
        _ if *own == record.to || (!is_unchanged && own.is_same_release(&record.to)) => {
            slot.save(&record, Phase::Installed)?;
        }
        _ => {
            tracing::warn!(
                "{own} was installed; discarding the upgrade to {}",
                record.to
            );
            slot.clear()?;
        }
    }
    Ok(None)
}

async fn watch(slot: &Slot, record: &Record, run_dir: &Path) -> Result<Next> {
    // The OOM killer must not prefer this process to its child.
    pintle_agent::node::process::protect();
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tracing::info!(from = %record.from, to = %record.to, "starting the staged binary");
    let mut child = match spawn(slot) {
        Ok(child) => child,
        Err(error) => return Ok(go_back(slot, record, format!("{error:#}"))),
    };
    logged(notify::release_stdout());
    let mut trial = Box::pin(trial(record, run_dir));
    let (mut is_healthy, mut is_stopping) = (record.phase == Phase::Healthy, false);
    let failure = loop {
        tokio::select! {
            biased;
            _ = terminate.recv() => {
                is_stopping = true;
                send(&child, Signal::SIGTERM);
            }
            _ = interrupt.recv() => {
                is_stopping = true;
                send(&child, Signal::SIGINT);
            }
            status = child.wait() => {
                let status = status?;
                let is_clean = status.success() || status.signal() == Some(Signal::SIGTERM as i32);
                if is_stopping || slot.is_stopping() || (is_healthy && is_clean) {
                    return Ok(Next::Exit);
                }
                let reason = format!("it exited ({status})");
                if is_healthy {
                    // A mistake in the config file is no reason to go back.
                    restart::check_settings(&record.installed).await.context(reason.clone())?;
                }
                break Some(reason);
            }
            verdict = &mut trial, if !is_healthy => {
                if let Err(error) = verdict.and_then(|()| slot.save(record, Phase::Healthy)) {
                    break Some(format!("{error:#}"));
                }
                tracing::info!(to = %record.to, "the staged binary is healthy");
                is_healthy = true;
            }
            () = sleep(POLL_INTERVAL) => if !slot.binary().exists() {
                break None;
            },
        }
    };
    let (next, limit) = match failure {
        Some(reason) => (go_back(slot, record, reason), FAILED_DRAIN_TIMEOUT),
        None => (Next::Exec(Mode::Installed), DRAIN_TIMEOUT),
    };
    tracing::info!("restarting from the installed binary");
    send(&child, Signal::SIGTERM);
    if timeout(limit, child.wait()).await.is_err() {
        logged(child.kill().await.context("failed to kill the node"));
    }
    Ok(tokio::select! {
        biased;
        _ = terminate.recv() => Next::Exit,
        _ = interrupt.recv() => Next::Exit,
        () = std::future::ready(()) => if is_stopping { Next::Exit } else { next },
    })
}

fn go_back(slot: &Slot, record: &Record, reason: String) -> Next {
    // Once it is installed there is nothing to go back to.
    if !matches!(slot.load(), Ok(Some(now)) if now.phase == Phase::Installed) {
        tracing::error!(reason, "upgrade failed; going back");
        logged(slot.fail(record, reason));
    }
    Next::Exec(Mode::Installed)
}

fn send(child: &Child, signal: Signal) {
    if let Some(pid) = child.id() {
        let _exited = kill(Pid::from_raw(pid.cast_signed()), signal);
    }
}

fn spawn(slot: &Slot) -> Result<Child> {
    let mut command = Command::from(Mode::Child.command(Path::new(OWN_BINARY)));
    // systemd accepts notifications only from the process that it started.
    if std::env::var_os("NOTIFY_SOCKET").is_some() {
        let path = std::path::absolute(slot.dir.join("notify"))?;
        let _absent = fs::remove_file(&path);
        let socket = UnixDatagram::bind(&path)
            .with_context(|| format!("failed to listen on {}", path.display()))?;
        command.env("NOTIFY_SOCKET", path);
        tokio::spawn(async move {
            let mut message = vec![0; 4096];
            while let Ok(length) = socket.recv(&mut message).await {
                logged(notify::send(&String::from_utf8_lossy(&message[..length])));
            }
        });
    }
    command.spawn().context("failed to start it")
}

/// Returns once the node has been healthy for [`SETTLE`].
async fn trial(record: &Record, run_dir: &Path) -> Result<()> {
    let started = Instant::now();
    let (mut last_response, mut last_problem) = (started, started);
    // A node that does not even respond serves no DNS either.
    let silence = record.timeout / 3;
    loop {
        sleep(POLL_INTERVAL).await;
        let status = timeout(node::ANSWER, async {
            let mut client = admin::connect(run_dir).await.ok()??;
            client.status(StatusRequest::default()).await.ok()
        });
        let problem = if let Ok(Some(status)) = status.await {
            last_response = Instant::now();
            protocol::problem(status.get_ref(), &record.tolerated)
        } else if last_response.elapsed() < silence {
            Some("it does not respond".to_owned())
        } else {
            anyhow::bail!("it did not respond for {}", duration::show(silence));
        };
        match problem {
            None if last_problem.elapsed() >= SETTLE => return Ok(()),
            None => {}
            Some(_) if started.elapsed() < record.timeout => last_problem = Instant::now(),
            Some(problem) => {
                anyhow::bail!(
                    "it was not healthy after {}: {problem}",
                    duration::show(record.timeout)
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build(commit: &str) -> Build {
        Build {
            commit: commit.to_owned(),
            ..Build::own().unwrap()
        }
    }

    fn stage(data_dir: &Path, phase: Phase) -> Slot {
        let slot = Slot::of(data_dir);
        fs::create_dir_all(&slot.dir).unwrap();
        fs::write(slot.binary(), "").unwrap();
        let record = Record {
            phase: Phase::Staged,
            installed: "/pintle".into(),
            from: build("old"),
            to: build("new"),
            sha256: String::new(),
            timeout: Duration::ZERO,
            tolerated: Vec::new(),
        };
        slot.save(&record, phase).unwrap();
        slot
    }

    #[test]
    fn a_boot_runs_the_staged_binary_only_if_it_was_healthy_and_nothing_else_is_installed() {
        let dir = tempfile::tempdir().unwrap();
        for (phase, installed, runs_staged, after) in [
            (Phase::Staged, "old", false, "Staged"),
            (Phase::Trial, "old", false, "Failed"),
            (Phase::Healthy, "old", true, "Healthy"),
            (Phase::Healthy, "new", false, "Installed"),
            (Phase::Healthy, "other", false, "None"),
            (Phase::Installed, "new", false, "Installed"),
            (Phase::Installed, "old", false, "None"),
        ] {
            let slot = stage(dir.path(), phase);
            for _boot in 0..2 {
                let selected = select(&slot, &build(installed), false).unwrap();
                let phase = format!("{:?}", slot.load().unwrap().map(|it| it.phase));
                assert!(phase.contains(after), "{installed}: {phase}, not {after}");
                assert_eq!(selected.is_some(), runs_staged, "{installed}: {after}");
            }
        }
    }

    #[test]
    fn a_missing_binary_or_a_damaged_record_selects_the_installed_binary() {
        let dir = tempfile::tempdir().unwrap();
        let slot = stage(dir.path(), Phase::Healthy);
        fs::remove_file(slot.binary()).unwrap();
        assert!(select(&slot, &build("old"), false).unwrap().is_none());
        assert!(slot.check().unwrap().detail.contains("went back"));
        let slot = stage(dir.path(), Phase::Healthy);
        fs::write(slot.dir.join("record.json"), "{").unwrap();
        assert!(select(&slot, &build("old"), false).unwrap().is_none());
        assert!(!slot.dir.exists());
    }
}
