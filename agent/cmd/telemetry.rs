//! Logs: one line per event on standard error, human by default, JSON on request.
//!
//! `PINTLE_LOG` filters as `tracing` does (`info`, `pintle_agent=debug,warn`); the default
//! shows warnings, and what an operator wants to see of Pintle itself.

mod raft;

use std::io::IsTerminal;
use std::sync::OnceLock;
use std::time::Duration;

use pintle_proto::admin::{Check, Health};
use tracing_appender::non_blocking::{ErrorCounter, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

const DEFAULT: &str = "warn,pintle=info";

/// A thread writes the log, which may be on a stalled disk. Lines beyond this backlog are dropped.
const BACKLOG_LINES: usize = 4096;
static DROPPED: OnceLock<ErrorCounter> = OnceLock::new();

/// Installs the process's log output. Called once, by commands that run a node. Dropping the result flushes it.
pub(crate) fn install() -> WorkerGuard {
    let (writer, guard) = NonBlockingBuilder::default()
        .buffered_lines_limit(BACKLOG_LINES)
        .thread_name("pintle-log")
        .finish(std::io::stderr());
    DROPPED.get_or_init(|| writer.error_counter());
    let given = std::env::var("PINTLE_LOG").unwrap_or_else(|_unset| DEFAULT.to_owned());
    let filter = EnvFilter::try_new(&given).unwrap_or_else(|error| {
        eprintln!("pintle: invalid PINTLE_LOG {given:?}: {error}; using {DEFAULT:?}");
        EnvFilter::new(DEFAULT)
    });
    let throttle =
        (!given.contains(raft::TARGET)).then(|| raft::Throttle::new(Duration::from_mins(1)));
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(writer)
        .with_ansi(std::io::stderr().is_terminal());
    let installed = if std::env::var_os("PINTLE_LOG_FORMAT").is_some_and(|form| form == "json") {
        builder.json().finish().with(throttle).try_init()
    } else {
        builder.finish().with(throttle).try_init()
    };
    if let Err(error) = installed {
        eprintln!("pintle: failed to set up logging: {error}");
    }
    guard
}

/// A line of `pintle status`, if the log is incomplete.
pub(crate) fn check() -> Option<Check> {
    let dropped = DROPPED.get()?.dropped_lines();
    (dropped > 0).then(|| Check {
        component: "node".to_owned(),
        name: "log".to_owned(),
        health: Health::Degraded.into(),
        detail: format!("{dropped} lines dropped while standard error was blocked"),
        hint: String::new(),
    })
}
