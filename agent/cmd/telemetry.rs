//! Logs: one line per event on standard error, human by default, JSON on request.
//!
//! `PINTLE_LOG` filters as `tracing` does (`info`, `pintle_agent=debug,warn`); the default
//! shows warnings, and what an operator wants to see of Pintle itself.

mod raft;

use std::io::IsTerminal;
use std::sync::OnceLock;
use std::time::Duration;

use pintle_proto::admin::{Check, Health};
use pintle_util::sort::Order as _;
use tracing_appender::non_blocking::{ErrorCounter, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

const DEFAULT: &str = "warn,pintle=info";

/// A thread writes the log, which may be on a stalled disk. Lines beyond this backlog are dropped.
const BACKLOG_LINES: usize = 4096;
static DROPPED: OnceLock<ErrorCounter> = OnceLock::new();

/// Targets of earlier releases with their current names. A filter that covers the first also covers the second.
const ALIASES: &[(&str, &str)] = &[
    ("pintle::staged", "pintle_upgrade::staged"),
    ("pintle::upgrade_service", "pintle_upgrade"),
    ("pintle::watchdog", "pintle_upgrade::watchdog"),
    ("pintle_agent", "pintle_datapath"),
    ("pintle_agent", "pintle_view"),
    ("pintle_agent::agent", "pintle_datapath::reconcile"),
    (
        "pintle_agent::node::address",
        "pintle_datapath::links::node_address",
    ),
    ("pintle_agent::pod::manager", "pintle_agent::manager"),
    ("pintle_agent::pod::worker", "pintle_agent::worker"),
    ("pintle_agent::volume", "pintle_volumes"),
    ("pintle_api", "pintle_apiserver"),
    ("pintle_control_plane::etcd", "pintle_etcd"),
    ("pintle_control_plane::pki", "pintle_pki"),
    ("pintle_control_plane::session", "pintle_session"),
];

/// Installs the process's log output. Called once, by commands that run a node. Dropping the result flushes it.
pub(crate) fn install() -> WorkerGuard {
    let (writer, guard) = NonBlockingBuilder::default()
        .buffered_lines_limit(BACKLOG_LINES)
        .thread_name("pintle-log")
        .finish(std::io::stderr());
    DROPPED.get_or_init(|| writer.error_counter());
    let given = std::env::var("PINTLE_LOG").unwrap_or_else(|_unset| DEFAULT.to_owned());
    let filter = EnvFilter::try_new(with_aliases(&given)).unwrap_or_else(|error| {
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

/// Adds directives for [`ALIASES`] to a filter. Of two directives for one target the later wins.
fn with_aliases(filter: &str) -> String {
    let mut directives: Vec<_> = (filter.split(','))
        .map(|it| it.split_once('=').unwrap_or((it, "trace")))
        .filter(|(target, _)| target.starts_with("pintle_") || target.starts_with("pintle::"))
        .collect();
    directives.order_by_key(|(target, _)| target.len());
    let mut all = Vec::new();
    for (target, level) in directives {
        for (old, new) in ALIASES {
            if let Some(module) = target
                .strip_prefix(old)
                .or(old.starts_with(target).then_some(""))
            {
                all.push(format!("{new}{module}={level}"));
            }
        }
    }
    all.push(filter.to_owned());
    all.join(",")
}

#[cfg(test)]
mod tests {
    use tracing::{Level, enabled};

    use super::*;

    #[test]
    fn filters_of_earlier_releases_cover_moved_modules() {
        for (filter, expected) in [
            (DEFAULT, [false, false]),
            ("pintle_agent=debug,warn", [true, true]),
            ("pintle_agent::dns", [true, false]),
            (
                "pintle_agent::volume=warn,pintle_agent=debug",
                [true, false],
            ),
            ("pintle_datapath=warn,pintle_agent=debug", [false, true]),
        ] {
            let log = tracing_subscriber::registry().with(EnvFilter::new(with_aliases(filter)));
            let _guard = tracing::subscriber::set_default(log);
            let dns = enabled!(target: "pintle_datapath::dns", Level::DEBUG);
            let volumes = enabled!(target: "pintle_volumes::csi", Level::DEBUG);
            assert_eq!([dns, volumes], expected, "{filter}");
        }
        let moved = with_aliases("pintle_agent::agent::bgp=debug,pintle::watchdog=debug");
        for target in [
            "pintle_datapath::reconcile::bgp",
            "pintle_upgrade::watchdog",
        ] {
            assert!(moved.contains(&format!("{target}=debug")), "{moved}");
        }
    }
}
