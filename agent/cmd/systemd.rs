//! `--systemd`: starts the machine's unit with the command's flags, and enables it.
//!
//! The unit itself bootstraps or joins, so the node starts once. It is enabled only after that: without the flags, a
//! reboot would make a joining server bootstrap a cluster of its own.

mod proxy;

use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use pintle_util::atomic::{self, Durability};

use crate::config::flags::{Agent, Up};
use crate::config::source::DEFAULT_FILE as CONFIG;
use crate::config::stored::Stored;
use crate::config::{InstanceRecord, Role, Settings, check};
use crate::flags::{DATA_DIR, Instance, RUN_DIR};
use crate::units::{self, Systemctl, is_booted, systemctl};
use crate::{identity, join_server, node, start_flags};

/// The path in the unit files, which also name [`CONFIG`].
const BINARY: &str = "/usr/local/bin/pintle";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Thirty seconds for a running instance to exit.
const EXIT_POLLS: u32 = 300;

pub(crate) struct Unit {
    pub(crate) name: &'static str,
    text: &'static str,
    role: Role,
}

pub(crate) const SERVER: Unit = Unit {
    name: units::SERVER,
    text: include_str!("../packaging/pintle.service"),
    role: Role::Server,
};
pub(crate) const AGENT: Unit = Unit {
    name: units::AGENT,
    text: include_str!("../packaging/pintle-agent.service"),
    role: Role::Agent,
};

/// `pintle up --systemd`.
pub(crate) fn server(instance: &Instance, mut up: Up) -> Result<()> {
    let stored = SERVER.check(instance)?;
    up.config = Path::new(CONFIG).exists().then(|| CONFIG.into());
    let token = join_server::token(up.token.as_deref())?;
    let joined = join_server::present(&instance.data_dir, up.join.as_deref(), token.as_ref())?;
    let first = Settings::resolve(instance, &up, joined.clone(), &stored)?;
    let plain = Up {
        config: up.config,
        ..Up::default()
    };
    check_lasting(
        &first,
        &Settings::resolve(
            instance,
            &plain,
            joined,
            &Stored(Some(first.record.clone())),
        )?
        .record,
    )?;
    SERVER.run(instance, up.token)?;
    Ok(writeln!(
        std::io::stdout(),
        "export KUBECONFIG={}\nready",
        first.kubeconfig.display()
    )?)
}

/// `pintle agent --systemd`.
pub(crate) fn agent(instance: &Instance, mut agent: Agent) -> Result<()> {
    let stored = AGENT.check(instance)?;
    agent.config = Path::new(CONFIG).exists().then(|| CONFIG.into());
    let first = check::before_join(instance, &agent, &stored)?;
    let plain = Agent {
        config: agent.config,
        ..Agent::default()
    };
    // A former server keeps its stored name, as the membership will make this agent do.
    let stored = Stored(Some(InstanceRecord {
        role: Role::Server,
        ..first.record.clone()
    }));
    check_lasting(
        &first,
        &check::before_join(instance, &plain, &stored)?.record,
    )?;
    AGENT.run(instance, agent.token)?;
    Ok(writeln!(std::io::stdout(), "ready")?)
}

/// Refuses a flag that the config file would override at the next start.
fn check_lasting(first: &InstanceRecord, next: &InstanceRecord) -> Result<()> {
    let (first, next) = (serde_json::to_value(first)?, serde_json::to_value(next)?);
    for (key, value) in first.as_object().into_iter().flatten() {
        ensure!(
            next[key] == *value,
            "--systemd: {CONFIG} would replace {value} with {} at the next start; edit the file instead",
            next[key]
        );
    }
    Ok(())
}

/// The arguments without the subcommand and `--systemd`, and with the token, which has left them.
fn forwarded(mut args: Vec<String>, token: Option<String>) -> Vec<String> {
    if let Some(index) = args
        .iter()
        .position(|it| matches!(it.as_str(), "up" | "server" | "agent"))
    {
        args.drain(..=index);
    }
    args.retain(|it| it != "--systemd");
    args.extend(token.map(|token| format!("--token={token}")));
    args
}

fn create(path: &Path, text: &str, mode: u32) -> Result<()> {
    let parent = path.parent().map_or(Ok(()), std::fs::create_dir_all);
    let written =
        parent.and_then(|()| atomic::write(path, text.as_bytes(), mode, Durability::Full));
    written.with_context(|| format!("failed to write {}", path.display()))
}

/// Ends an instance that runs outside the unit. Its pods keep running.
fn stop_instance(run_dir: &Path) -> Result<()> {
    if let Some(holder) = node::holder(run_dir) {
        kill(holder.pid, Signal::SIGTERM).context("failed to stop the running instance")?;
        let has_exited = (0..EXIT_POLLS).any(|_| {
            std::thread::sleep(POLL_INTERVAL);
            node::holder(run_dir).is_none()
        });
        ensure!(
            has_exited,
            "the running instance (PID {}) did not exit",
            holder.pid
        );
    }
    Ok(())
}

impl Unit {
    fn check(&self, instance: &Instance) -> Result<Stored> {
        let running = node::holder(&instance.run_dir);
        let data_dirs = running.iter().map(|it| &it.data_dir);
        ensure!(
            instance.run_dir == Path::new(RUN_DIR)
                && data_dirs
                    .chain([&instance.data_dir])
                    .all(|it| node::is_same(it, Path::new(DATA_DIR))),
            "--systemd: the units support only an instance in {DATA_DIR} and {RUN_DIR}"
        );
        ensure!(
            is_booted(),
            "--systemd: this machine does not run systemd; use --detach"
        );
        let stored = Stored::load(instance)?;
        ensure!(
            running.is_none()
                || InstanceRecord::load(instance)?.is_none_or(|last| last.role == self.role),
            "--systemd: Pintle is running in another role on this machine; see `pintle status`"
        );
        Ok(stored)
    }

    /// Adds the files that an installation without the package lacks.
    fn install(&self) -> Result<()> {
        proxy::install(Path::new("/etc"), self.name, |it| std::env::var(it).ok())?;
        crate::exclusions::install();
        systemctl(&["daemon-reload"])?;
        let path = Path::new("/etc/systemd/system").join(self.name);
        if !path.exists() && systemctl(&["cat", self.name]).is_err() {
            let own = std::env::current_exe()?;
            ensure!(
                node::is_same(&own, Path::new(BINARY)),
                "--systemd: the unit runs {BINARY}; run `install -m 755 {} {BINARY}`, then that copy",
                own.display()
            );
            create(&path, self.text, 0o644)?;
            systemctl(&["daemon-reload"])?;
        }
        if !Path::new(CONFIG).exists() {
            create(
                Path::new(CONFIG),
                include_str!("../packaging/config.yaml"),
                0o644,
            )?;
        }
        Ok(())
    }

    fn run(&self, instance: &Instance, token: Option<String>) -> Result<()> {
        let args = std::env::args_os()
            .skip(1)
            .map(std::ffi::OsString::into_string);
        let args = (args.collect::<Result<_, _>>())
            .map_err(|it| anyhow::anyhow!("invalid argument {}: expected UTF-8", it.display()))?;
        self.install()?;
        let (name, run_dir) = (self.name, &instance.run_dir);
        eprintln!("starting {name}; follow it with `journalctl -fu {name}`");
        if let Some(check) = identity::check(instance).filter(|_| token.is_none()) {
            eprintln!("{}; {}", check.detail, check.hint);
        }
        let since = format!(
            "--since=@{}",
            SystemTime::UNIX_EPOCH
                .elapsed()
                .unwrap_or_default()
                .as_secs()
        );
        let flags = forwarded(args, token);
        self.start(run_dir, &flags, &systemctl).inspect_err(|_| {
            let mut journal = Command::new("journalctl");
            journal.args([
                "--no-pager",
                "--output=cat",
                "--lines=15",
                "--unit",
                name,
                &since,
            ]);
            let _optional = journal.stdout(std::io::stderr()).status();
        })
    }

    fn start(&self, run_dir: &Path, flags: &[String], systemctl: Systemctl<'_>) -> Result<()> {
        let name = self.name;
        let was_active = systemctl(&["is-active", name]).is_ok();
        systemctl(&["stop", name])?;
        stop_instance(run_dir)?;
        node::directory("run-dir", run_dir)?;
        start_flags::write(run_dir, name, flags)?;
        if let Err(error) = systemctl(&["start", name]) {
            // The unit retries, and must not do so without the flags.
            systemctl(&["stop", name])?;
            start_flags::remove(run_dir)?;
            if !was_active {
                return Err(error.context("Pintle is not running"));
            }
            systemctl(&["start", "--no-block", name])?;
            return Err(error.context("the unit is restarting without these flags"));
        }
        let unread = start_flags::read(run_dir, name)?;
        start_flags::remove(run_dir)?;
        ensure!(
            unread.is_empty(),
            "{name} ignored the flags: it runs an older binary or another --run-dir; see `systemctl cat {name}`"
        );
        units::enable_only(name, systemctl)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::config::tests::resolve;

    #[test]
    fn the_unit_gets_the_flags_and_one_token() {
        for (line, expected) in [
            (
                "agent --systemd --node-name agent",
                "--node-name agent --token=t",
            ),
            ("--run-dir /run/pintle server --systemd", "--token=t"),
        ] {
            let args = line.split(' ').map(str::to_owned).collect();
            assert_eq!(forwarded(args, Some("t".to_owned())).join(" "), expected);
        }
    }

    #[test]
    fn only_a_unit_that_has_started_with_the_flags_is_enabled() {
        let dir = tempfile::tempdir().unwrap();
        let flags = ["--token=t".to_owned()];
        let pending = |unit: &Unit| start_flags::read(dir.path(), unit.name).unwrap();
        for (failing, reads, expected) in [
            (&["is-active"][..], true, "is-enabled, enable"),
            (&["is-active"], false, ""),
            (&["is-active", "start"], false, "stop"),
            (&["start"], false, "stop, start --no-block"),
        ] {
            let calls = RefCell::new(Vec::new());
            let started = SERVER.start(dir.path(), &flags, &|args| {
                let verb = args[..args.len() - 1].join(" ");
                calls.borrow_mut().push(verb.clone());
                if verb == "start" && reads {
                    assert_eq!(pending(&SERVER), flags);
                    assert!(pending(&AGENT).is_empty());
                    start_flags::remove(dir.path())?;
                }
                ensure!(!failing.contains(&verb.as_str()));
                Ok(String::new())
            });
            assert_eq!(calls.borrow()[3..].join(", "), expected);
            assert_eq!(started.is_ok(), reads);
            assert!(pending(&SERVER).is_empty());
        }
    }

    #[test]
    fn a_flag_that_would_not_last_is_refused() {
        let [first, next] = ["7443", "8443"].map(|port| resolve(&["--port", port]).unwrap());
        check_lasting(&first, &first).unwrap();
        let error = check_lasting(&first, &next).unwrap_err().to_string();
        assert!(error.contains("replace 7443 with 8443"), "{error}");
    }
}
