//! Keeps the BPF tables that never evict: grows them when the programs raise the alarm, sweeps them, and reports those
//! that are crowded.

use std::error::Error;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use aya::maps::MapError;
use pintle_ebpf_abi::table::{self, Counter};
use pintle_supervisor::Supervisor;
use pintle_util::error::chain;
use pintle_view::View;
use pintle_view::health::Subsystem;
use tokio::io::Interest;
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::observe::LiveMaps;
use crate::observe::crowding::{self, Crowded, Refusals};
use crate::service::tables::{SPECS, Tables, Usage};
use crate::sys;

/// The reason of Node Events about maps and tables that are full, or nearly.
pub(super) const MAP_FULL: &str = "DataPathMapFull";
/// That of Node and Service Events about a table that refuses entries.
const TABLE_FULL: &str = "ConnectionTableFull";
/// The time between two rounds while a table is more than half full and cannot grow,
const CROWDED: Duration = Duration::from_secs(2);
/// and otherwise. It is also the least time between two sweeps of a table,
const INTERVAL: Duration = Duration::from_secs(15);
/// which is also at least so many times as long as its scan takes. Removals do not count: to defer them saves nothing.
const REST: u32 = 100;
/// How often a table that counts as empty is swept. It may have evictable records, which no counter includes.
const THOROUGH: Duration = Duration::from_mins(10);

type Failure = Box<dyn Error + Send + Sync>;

pub(super) fn start(bpffs_dir: PathBuf, view: View, supervisor: &Supervisor) {
    let component = supervisor.component("node/tables").graceful();
    component.restart_with(
        (bpffs_dir, view, supervisor.shutdown()),
        |state| async move {
            let (bpffs_dir, view, shutdown) = &*state;
            run(bpffs_dir, view, shutdown).await
        },
    );
}

/// The blocking part of a round.
#[derive(Clone)]
struct Keeper {
    tables: Tables,
    next_thorough_round: Instant,
    /// For each of [`SPECS`].
    next_sweeps: Vec<Instant>,
}

impl Keeper {
    fn round(&mut self) -> Result<Vec<Usage>, MapError> {
        let tables = &self.tables;
        // Growth comes first: new connections wait for it.
        SPECS.iter().try_for_each(|spec| tables.resize(spec))?;
        let is_thorough = Instant::now() >= self.next_thorough_round;
        if is_thorough {
            self.next_thorough_round = Instant::now() + THOROUGH;
        }
        for (spec, next) in SPECS.iter().zip(&mut self.next_sweeps) {
            let begun = Instant::now();
            if begun >= *next && (is_thorough || tables.usage(spec)?.of(Counter::Total) > 0) {
                let removals = tables.sweep(spec.table)?;
                *next = begun + INTERVAL.max(begun.elapsed().saturating_sub(removals) * REST);
            }
        }
        SPECS.iter().map(|spec| tables.usage(spec)).collect()
    }
}

async fn run(bpffs_dir: &Path, view: &View, shutdown: &CancellationToken) -> Result<(), Failure> {
    let mut alarms = LiveMaps::open(bpffs_dir)?.ring(table::ALARMS)?;
    let watched = sys::watch(alarms.as_fd().try_clone_to_owned()?, Interest::READABLE)?;
    let now = Instant::now();
    let mut keeper = Keeper {
        tables: Tables::at(bpffs_dir),
        // Not at once, which would compete with the start of the node.
        next_thorough_round: now + INTERVAL,
        next_sweeps: vec![now; SPECS.len()],
    };
    let mut reporter = Reporter::default();
    loop {
        while alarms.next().is_some() {}
        let busy = pintle_supervisor::busy();
        let usage;
        (usage, keeper) = spawn_blocking(move || (keeper.round(), keeper)).await?;
        drop(busy);
        let is_alarmed = match usage {
            Ok(usage) => reporter.report(&usage, view),
            Err(error) => {
                let problem = format!("failed to maintain the BPF tables: {}", chain(&error));
                tracing::warn!("{problem}");
                view.health.fail(Subsystem::MapPressure, problem);
                false
            }
        };
        tokio::select! {
            () = shutdown.cancelled() => return Ok(()),
            () = tokio::time::sleep(if is_alarmed { CROWDED } else { INTERVAL }) => {}
            ready = watched.readable() => ready?.clear_ready(),
        }
    }
}

#[derive(Default)]
struct Reporter {
    refusals: Vec<Refusals>,
    /// When Events were recorded last, and whether a table was refusing then.
    told: Option<(Instant, bool)>,
}

impl Reporter {
    /// Sets the health and records Events, which `pintle why` takes for current as long as they recur. Returns whether
    /// the programs would raise no alarm about a change.
    fn report(&mut self, usage: &[Usage], view: &View) -> bool {
        let now = Instant::now();
        self.refusals.resize_with(usage.len(), Refusals::default);
        let (mut crowded, mut is_any_refusing) = (Vec::<Crowded>::new(), false);
        for (usage, refusals) in usage.iter().zip(&mut self.refusals) {
            let is_refusing = refusals.note(usage, now);
            is_any_refusing |= is_refusing;
            crowded.extend(crowding::describe(usage, is_refusing, || {
                view.state.cluster()
            }));
        }
        let messages: Vec<&str> = crowded.iter().map(|it| it.message.as_str()).collect();
        let problem = (!messages.is_empty()).then(|| messages.join("; "));
        view.health.set(Subsystem::MapPressure, problem.into());
        let is_due = |(at, was_refusing): (Instant, bool)| {
            now - at >= crowding::RECENT || is_any_refusing && !was_refusing
        };
        if !crowded.is_empty() && self.told.is_none_or(is_due) {
            self.told = Some((now, is_any_refusing));
            for Crowded { message, service } in crowded {
                let reason = if is_any_refusing {
                    TABLE_FULL
                } else {
                    MAP_FULL
                };
                if let Some((service, message)) = service.filter(|_| is_any_refusing) {
                    view.events.warning(&*service, reason, message);
                }
                view.warn(reason, message);
            }
        }
        usage.iter().any(|it| it.room.alarmed != 0)
    }
}
