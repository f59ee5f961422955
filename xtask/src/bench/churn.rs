//! `cargo xtask bench churn`: what a server keeps after objects of many kinds have come and gone.
//!
//! Every count of the [`census`] must return to its value before the churn. Memory cannot, because Events stay for an
//! hour, so it is compared with that of a restart on the same data. It is anonymous memory, because the kernel reclaims
//! the binary's pages at any time, which would hide a leak in the PSS.

mod census;
mod round;

use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use nix::sys::signal::Signal;
use pintle_lab::{Node, Wait};

use self::census::Census;
use super::journey::alone;
use super::memory::anonymous_mib;
use super::{Figure, report};
use crate::{images, setup};

/// Rounds that run at the same time.
const CLIENTS: usize = 3;
/// Longest wait for the counts to return.
const RETURN_TIMEOUT: Duration = Duration::from_mins(1);
/// Lets a restarted server finish its start, and the allocator return what that has freed.
const RESTART_REST: Duration = Duration::from_secs(15);
/// Of the memory after the churn over that after a restart.
const TARGET_RATIO: f64 = 1.3;
/// Above what fragmentation explains: the objects that stay are spread over the slabs of those that were freed.
const MAX_RATIO: f64 = 2.5;

/// The length of a run.
#[derive(Clone, Copy, clap::Args)]
pub(crate) struct Load {
    /// How long the churn lasts
    #[arg(long, value_name = "N", default_value_t = Load::FULL.seconds)]
    seconds: u64,
    /// Seconds from its end until the memory is read; the watch cache keeps events for up to 90
    #[arg(long, value_name = "N", default_value_t = Load::FULL.rest)]
    rest: u64,
}

impl Load {
    /// That of `cargo xtask test --full`.
    pub(crate) const FULL: Self = Self {
        seconds: 900,
        rest: 100,
    };
}

/// Measures and reports.
pub(crate) fn run(workspace: &Path, pintle: &Path, load: Load) -> Result<()> {
    setup::run_setup(workspace)?;
    let (mut node, _) = alone::start(workspace, pintle)?;
    node.import(&images::run(workspace)?)?;
    let empty = memory(&node)?;
    // Much is created at its first use, and stays.
    let rounds = AtomicU32::new(0);
    churn(&node, &rounds, Duration::ZERO)?;
    let before = Census::once_steady(&node)?;
    let keys_before = census::store_keys(&node, usize::MAX)?;

    churn(&node, &rounds, Duration::from_secs(load.seconds))?;
    let busy = memory(&node)?;
    println!("churn: {} rounds, {busy:.1} MiB", rounds.into_inner());
    thread::sleep(Duration::from_secs(load.rest));
    let rested = memory(&node)?;
    let after = Census::once_back_to(&node, &before)?;
    node.restart(Signal::SIGTERM)?;
    thread::sleep(RESTART_REST);
    let restarted = memory(&node)?;
    // Last, because it reads the whole store and deletes the history.
    let keys_after = census::store_keys(&node, keys_before)?;

    let mib = |name, value| Figure::new(name, "MiB", vec![value]);
    let mut figures = vec![
        mib("anonymous memory, empty", empty),
        mib("anonymous memory, at the end of the churn", busy),
        mib("anonymous memory, after the rest", rested),
        mib("anonymous memory, after a restart", restarted),
        Figure {
            aim: Some(TARGET_RATIO),
            must: Some(MAX_RATIO),
            ..Figure::new(
                "after the rest / after a restart",
                "times",
                vec![rested / restarted],
            )
        },
        Figure {
            must: Some(keys_before as f64),
            ..Figure::new("store keys", "", vec![keys_after as f64])
        },
    ];
    figures.extend(after.figures(&before));
    report(workspace, "churn", &figures)
}

fn memory(node: &Node) -> Result<f64> {
    anonymous_mib(node.pid()?.as_raw().try_into()?)
}

/// Each client runs at least one round, and begins further ones for this long.
fn churn(node: &Node, rounds: &AtomicU32, length: Duration) -> Result<()> {
    let began = Instant::now();
    let client = || loop {
        let number = rounds.fetch_add(1, Ordering::Relaxed);
        round::run(node, number).with_context(|| format!("round {number} failed"))?;
        if began.elapsed() >= length {
            return Ok(());
        }
    };
    thread::scope(|scope| {
        let clients = [(); CLIENTS].map(|()| scope.spawn(client));
        clients.into_iter().try_for_each(|client| {
            let joined = client.join();
            joined.unwrap_or_else(|_panic| Err(anyhow!("a client panicked")))
        })
    })
}

fn until_returned() -> Wait {
    Wait::up_to(RETURN_TIMEOUT).every(Duration::from_secs(2))
}
