//! The parts of `bench compare` that need one `pintle up` of each binary.

use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;

use super::loads::{self, ROWS, Size};
use super::server::Server;
use super::{FULL, QUICK, pods, scheduler};
use crate::bench::journey::footprint;
use crate::bench::journey::maps::Bpftool;
use crate::bench::memory::{anonymous_mib, pss_mib};
use crate::bench::place::Place;
use crate::bench::round::Better::{Higher, Lower};
use crate::bench::round::Round;
use crate::bench::store;
use crate::setup;

/// The Nodes of the loads send no heartbeats.
const NO_HEARTBEATS: &str = "nodeMonitorGracePeriod: 1h\n";
/// By then a ready node has built its OpenAPI documents and released the code of its start, and the allocator has returned
/// the start's memory. Any of these would count for a whole row, which takes a fraction of a second.
const END_OF_START: Duration = Duration::from_millis(5_500);

struct Side<'a> {
    place: &'a Place,
    /// Its idle CPU is not subtracted: a build that uses more is worse.
    server: Server<'a>,
    process: u32,
}

fn on_pair(
    workspace: &Path,
    round: &mut Round,
    config: &str,
    work: impl FnOnce(&mut Round, [&Side<'_>; 2]) -> Result<()>,
) -> Result<()> {
    setup::require(&[("ip", "iproute2")])?;
    let side = |place| {
        anyhow::Ok(Side {
            place,
            server: Server::pintle(place)?,
            process: Place::pid(place)?,
        })
    };
    let first = Place::start(workspace, "compare-a", &round.binaries[0], config)?;
    let second = Place::start(workspace, "compare-b", &round.binaries[1], config)?;
    if !round.quick {
        sleep(END_OF_START);
    }
    work(round, [&side(&first)?, &side(&second)?])
}

pub(in crate::bench) fn memory(workspace: &Path, round: &mut Round) -> Result<()> {
    let bpftool = Bpftool::install(workspace)?;
    on_pair(workspace, round, "", |round, sides| {
        let metrics = [
            ("PSS (MiB)", Lower),
            ("anonymous memory (MiB)", Lower),
            ("all processes and BPF maps (MiB)", Lower),
        ];
        round.measure("idle node", metrics, 1, |at, _| {
            Ok([
                pss_mib(sides[at].process)?,
                anonymous_mib(sides[at].process)?,
                footprint::memory(&bpftool, &sides[at].place.node().machine)?,
            ])
        })
    })
}

pub(in crate::bench) fn pods(workspace: &Path, round: &mut Round) -> Result<()> {
    on_pair(workspace, round, "", |round, sides| {
        for side in sides {
            pods::import_busybox(workspace, side.place)?;
            pods::start(&side.server, "warm-up")?;
        }
        let time = ("until Running (ms)", Lower);
        round.measure("one pod", [time], 11, |at, repetition| {
            let name = format!("one-{repetition}");
            Ok([pods::start(&sides[at].server, &name)?])
        })?;
        let count = if round.quick { 3 } else { 15 };
        let metrics = [time, ("CPU per pod (ms)", Lower)];
        round.measure(
            &format!("{count} pods at once"),
            metrics,
            3,
            |at, repetition| pods::burst(&sides[at].server, &format!("burst-{repetition}"), count),
        )
    })
}

pub(in crate::bench) fn requests(workspace: &Path, round: &mut Round) -> Result<()> {
    // The rows are as long as those of `bench api`. In shorter ones, the page faults of a first use would show.
    let (pods, writes, watchers) = if round.quick {
        (50, 20, QUICK.watchers)
    } else {
        (2_000, FULL.writes, FULL.watchers)
    };
    let size = Size {
        pods,
        writes,
        watchers,
        lists: 10,
        ..QUICK
    };
    on_pair(workspace, round, NO_HEARTBEATS, |round, sides| {
        for side in sides {
            loads::fill(&side.server, &size)?;
        }
        ROWS.iter()
            .filter(|row| row.is_compared)
            .try_for_each(|row| {
                round.measure(row.name, [("CPU (ms)", Lower)], 1, |at, _| {
                    Ok([(row.run)(&sides[at].server, &size)?])
                })
            })
    })
}

pub(in crate::bench) fn scheduler(workspace: &Path, round: &mut Round) -> Result<()> {
    let nodes = if round.quick { 10 } else { 200 };
    on_pair(workspace, round, NO_HEARTBEATS, |round, sides| {
        for side in sides {
            scheduler::add_nodes(&side.server, nodes)?;
        }
        for part in [scheduler::Part::Plain, scheduler::Part::Spread] {
            let load = scheduler::Load::new(part, nodes);
            let metrics = [("pods/s", Higher), ("CPU per pod (ms)", Lower)];
            round.measure(
                &format!("{}, {nodes} nodes", load.name),
                metrics,
                1,
                |at, _| {
                    let measured = load.measure(&sides[at].server)?;
                    Ok([measured.pods_per_second, measured.cpu_ms])
                },
            )?;
        }
        Ok(())
    })
}

pub(in crate::bench) fn store(workspace: &Path, round: &mut Round, load: &Path) -> Result<()> {
    let config = format!("etcdListen: {}\n", store::PINTLE_URL);
    on_pair(workspace, round, &config, |round, sides| {
        store::paired(round, sides.map(|side| side.place), load)
    })
}
