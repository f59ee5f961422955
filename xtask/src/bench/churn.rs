//! `cargo xtask bench churn`: whether a node's memory levels off while its pods come and go.
//!
//! Each round scales a Deployment up and back to zero, and then reads the memory of `pintle up`.
//! The watch caches and the store's history fill during the first rounds, so growth is judged
//! between the last two thirds. It is that of anonymous memory, because the kernel reclaims the binary's
//! pages at any time, which would hide a leak in the PSS.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use pintle_lab::{Node, Wait};

use super::journey::alone;
use super::memory::anonymous_mib;
use super::{Figure, report};
use crate::{images, setup};

/// Longest wait for all pods to start or to disappear.
const SCALE_TIMEOUT: Duration = Duration::from_mins(5);
/// Lets the allocator return freed memory.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// The size of a run.
#[derive(Clone, Copy, clap::Args)]
pub(crate) struct Load {
    /// How often the pods are created and deleted
    #[arg(long, value_name = "N", default_value_t = 30)]
    rounds: usize,
    /// Pods per round
    #[arg(long, value_name = "N", default_value_t = 110)]
    pods: usize,
    /// Delete each round's Events (the default)
    #[arg(long, conflicts_with = "keep_events")]
    delete_events: bool,
    /// Let Events accumulate, as they do for an hour; memory growth then has no limit
    #[arg(long)]
    keep_events: bool,
}

/// Measures and reports.
pub(crate) fn run(workspace: &Path, pintle: &Path, load: Load) -> Result<()> {
    let Load { rounds, pods, .. } = load;
    let delete_events = load.delete_events || !load.keep_events;
    ensure!(rounds >= 3, "invalid --rounds: expected at least 3");
    setup::run_setup(workspace)?;
    let (node, _) = alone::start(workspace, pintle)?;
    node.import(&images::run(workspace)?)?;
    node.kubectl("create deployment churn --image=nginx:1.27")?;
    let pid = node.pid()?.as_raw().try_into()?;
    let (mut memory, mut files) = (Vec::new(), Vec::new());
    for round in 1..=rounds {
        let began = Instant::now();
        scale(&node, pods)?;
        let peak = anonymous_mib(pid)?;
        scale(&node, 0)?;
        if delete_events {
            node.kubectl("delete --raw /api/v1/namespaces/default/events")?;
        }
        std::thread::sleep(SETTLE_TIME);
        let level = anonymous_mib(pid)?;
        let open = std::fs::read_dir(format!("/proc/{pid}/fd"))?.count();
        println!(
            "round {round}: {peak:.1} MiB with {pods} pods, {level:.1} MiB and {open} open files without ({:.0?})",
            began.elapsed()
        );
        memory.push(level);
        files.push(open as f64);
    }
    let figure = |name: &str, unit, samples, must| Figure {
        must,
        ..Figure::new(name, unit, samples)
    };
    let (grown, opened) = (vec![growth(&memory)], vec![growth(&files)]);
    let figures = [
        figure("anonymous memory after each round", "MiB", memory, None),
        figure(
            "memory growth per round",
            "MiB",
            grown,
            delete_events.then_some(0.5),
        ),
        figure("open files growth per round", "files", opened, Some(0.5)),
    ];
    report(workspace, "churn", &figures)
}

/// The slope between the means of the last two thirds.
fn growth(samples: &[f64]) -> f64 {
    let third = samples.len() / 3;
    let mut sums = samples.rchunks(third).map(|it| it.iter().sum::<f64>());
    let (last, before) = (sums.next().unwrap_or(0.0), sums.next().unwrap_or(0.0));
    (last - before) / (third * third) as f64
}

/// Waits until there are exactly so many pods, all running.
fn scale(node: &Node, pods: usize) -> Result<()> {
    node.kubectl(&format!("scale deployment churn --replicas={pods}"))?;
    let wait = Wait::up_to(SCALE_TIMEOUT).every(Duration::from_millis(500));
    wait.retry(&format!("{pods} running pods"), || {
        let phases = node.kubectl("get pods -o jsonpath={.items[*].status.phase}")?;
        ensure!(phases.split_whitespace().eq(vec!["Running"; pods]), phases);
        Ok(())
    })
}
