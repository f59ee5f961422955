//! Chooses the binary that runs the node, and watches the new one until its upgrade is finalized.
//!
//! The watchdog is the installed binary, in the process that systemd or the user started. It needs nothing from its
//! child or from the cluster to go back: it deletes the staged binary and executes the installed one.

use std::convert::Infallible;
use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pintle_progress::timeout;
use pintle_proto::admin::StatusResponse;
use pintle_util::duration;
use pintle_util::error::chain;
use tokio::net::UnixDatagram;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

use crate::error::{Error, HostError, Result};
use crate::staged::Slot;
use crate::staged::build::Build;
use crate::staged::protocol::{self, Phase, Record};
use crate::staged::restart::{self, Mode, OWN_BINARY, TRIAL_REQUESTED};

/// How long the new binary must stay healthy.
const SETTLE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// For a status, and for the previous watchdog to release its lock.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// From SIGTERM to SIGKILL, for a healthy node and for a failed one.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);
const FAILED_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The program around the watchdog.
#[tonic::async_trait(?Send)]
pub trait Host {
    /// The commit of this binary.
    fn commit(&self) -> &str;
    /// Returns once no other instance holds the run directory.
    async fn wait_for_run_dir(&self) -> Result<(), HostError>;
    /// The error for a second instance.
    fn in_use(&self) -> HostError;
    /// The status that the admin socket serves, if it does.
    async fn status(&self) -> Option<StatusResponse>;
    /// Sends a message of sd_notify(3).
    fn notify(&self, message: &str) -> Result<(), HostError>;
    /// Leaves the pipe of `--detach` to the child.
    fn release_stdout(&self) -> Result<(), HostError>;
}

/// What the process does next.
enum Next {
    RunNode,
    Exec(Mode),
    Exit,
}

/// Calls `run_node`, unless the staged binary is to run the node.
/// The guard that `start_log` returns is dropped before an exec.
pub fn launch<L, E: From<Error>>(
    slot: &Slot,
    host: &dyn Host,
    start_log: fn() -> L,
    run_node: impl FnOnce() -> Result<(), E>,
) -> Result<(), E> {
    let mode = Mode::current();
    if mode == Some(Mode::Child) {
        nix::sys::prctl::set_pdeathsig(Signal::SIGKILL).map_err(|it| Error::Io(it.into()))?;
        return Err(Mode::Watched.exec(&slot.binary()).into());
    }
    if mode.is_some() {
        reap_inherited_children();
    }
    let log = start_log();
    // Now, because the link changes when the file is replaced.
    let installed = std::env::current_exe().unwrap_or_else(|_| OWN_BINARY.into());
    let next = match mode {
        None | Some(Mode::Trial) if slot.dir.exists() => {
            block_on_resume(slot, host, mode.is_some())?
        }
        _ => Next::RunNode,
    };
    let mode = match next {
        Next::Exit => return Ok(()),
        Next::Exec(mode) => mode,
        Next::RunNode => {
            let outcome = run_node();
            if TRIAL_REQUESTED.load(Ordering::SeqCst) {
                Mode::Trial
            } else if restart::RESTART_REQUESTED.load(Ordering::SeqCst) {
                Mode::Installed
            } else {
                return outcome;
            }
        }
    };
    if slot.is_stopping() {
        return Ok(());
    }
    drop(log);
    eprintln!("pintle: {}", chain(&mode.exec(&installed)));
    Err(mode.exec(Path::new(OWN_BINARY)).into())
}

fn block_on_resume(slot: &Slot, host: &dyn Host, is_trial: bool) -> Result<Next> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build()?;
    runtime.block_on(Box::pin(resume(slot, host, is_trial)))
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
    result
        .inspect_err(|it| tracing::error!("{}", chain(it)))
        .ok()
}

async fn resume(slot: &Slot, host: &dyn Host, is_trial: bool) -> Result<Next> {
    // A second start by mistake must not count as a failure of the upgrade.
    let lock = File::open(&slot.dir).ok();
    if !is_trial {
        host.wait_for_run_dir().await.map_err(Error::Host)?;
        slot.set_stopping(false);
    }
    let locked = timeout(RESPONSE_TIMEOUT, async {
        while let Some(Err(fs::TryLockError::WouldBlock)) = lock.as_ref().map(File::try_lock) {
            sleep(POLL_INTERVAL).await;
        }
    });
    if locked.await.is_err() {
        return Err(Error::Host(host.in_use()));
    }
    match logged(select(slot, &Build::own(host.commit())?, is_trial)).flatten() {
        Some(record) => watch(slot, &record, host).await,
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

async fn watch(slot: &Slot, record: &Record, host: &dyn Host) -> Result<Next> {
    // The OOM killer must not prefer this process to its child.
    pintle_agent::node::process::protect();
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tracing::info!(from = %record.from, to = %record.to, "starting the staged binary");
    let (mut child, socket) = match spawn(slot) {
        Ok(spawned) => spawned,
        Err(error) => return Ok(go_back(slot, record, chain(&error))),
    };
    logged(host.release_stdout().map_err(Error::Host));
    let mut relay = Box::pin(relay(socket, host));
    let mut trial = Box::pin(trial(record, host));
    let (mut is_healthy, mut is_stopping) = (record.phase == Phase::Healthy, false);
    let failure = loop {
        tokio::select! {
            biased;
            never = &mut relay => match never {},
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
                    restart::check_settings(&record.installed).await.map_err(|it| it.at(&reason))?;
                }
                break Some(reason);
            }
            verdict = &mut trial, if !is_healthy => {
                if let Err(error) = verdict.and_then(|()| slot.save(record, Phase::Healthy)) {
                    break Some(chain(&error));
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
        logged(
            child
                .kill()
                .await
                .map_err(|it| Error::System("kill the node", it)),
        );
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

/// Starts the staged binary. The socket receives its notifications.
fn spawn(slot: &Slot) -> Result<(Child, Option<UnixDatagram>)> {
    let mut command = Command::from(Mode::Child.command(Path::new(OWN_BINARY)));
    let mut socket = None;
    if std::env::var_os("NOTIFY_SOCKET").is_some() {
        let path = std::path::absolute(slot.dir.join("notify"))?;
        let _absent = fs::remove_file(&path);
        socket = Some(UnixDatagram::bind(&path).map_err(Error::file("listen on", &path))?);
        command.env("NOTIFY_SOCKET", path);
    }
    let child = command
        .spawn()
        .map_err(|it| Error::System("start it", it))?;
    Ok((child, socket))
}

/// systemd accepts notifications only from the process that it started.
async fn relay(socket: Option<UnixDatagram>, host: &dyn Host) -> Infallible {
    let mut message = vec![0; 4096];
    while let Some(socket) = &socket
        && let Ok(length) = socket.recv(&mut message).await
    {
        let sent = host.notify(&String::from_utf8_lossy(&message[..length]));
        logged(sent.map_err(Error::Host));
    }
    std::future::pending().await
}

/// Returns once the node has been healthy for [`SETTLE`].
async fn trial(record: &Record, host: &dyn Host) -> Result<()> {
    let started = Instant::now();
    let (mut last_response, mut last_problem) = (started, started);
    // A node that does not even respond serves no DNS either.
    let silence = record.timeout / 3;
    loop {
        sleep(POLL_INTERVAL).await;
        let status = timeout(RESPONSE_TIMEOUT, host.status());
        let problem = if let Ok(Some(status)) = status.await {
            last_response = Instant::now();
            protocol::problem(&status, &record.tolerated)
        } else if last_response.elapsed() < silence {
            Some("it does not respond".to_owned())
        } else {
            return Err(Error::Silent(duration::show(silence)));
        };
        match problem {
            None if last_problem.elapsed() >= SETTLE => return Ok(()),
            None => {}
            Some(_) if started.elapsed() < record.timeout => last_problem = Instant::now(),
            Some(problem) => return Err(Error::Unhealthy(duration::show(record.timeout), problem)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build(commit: &str) -> Build {
        Build::own(commit).unwrap()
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
