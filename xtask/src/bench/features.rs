//! `cargo xtask bench features`: what each feature costs at a usual size and at ten times that.
//!
//! The rows are data, in `features/rows.yaml`. Pintle gets a new cluster for each row and size. The stock cluster takes
//! seconds to start, so its rows share one, after Pintle's have ended.

mod client;
mod results;
mod site;
mod table;
mod trial;

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};

use super::figure::conclude;
use crate::single::Contender;
use crate::stock::Programs;
use crate::{images, peers, setup};
use results::{Results, Side};
use site::Site;
use table::{Row, Size};

#[derive(clap::Args)]
pub(crate) struct Options {
    /// A binary built before, instead of a fresh release build
    #[arg(long, value_name = "FILE")]
    pintle: Option<PathBuf>,
    /// Also measure this binary, such as the last release
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// Only these rows of xtask/src/bench/features/rows.yaml
    #[arg(long, value_name = "ROW,…", value_delimiter = ',')]
    rows: Vec<String>,
    /// Each row's sizes, in percent of those in the table
    #[arg(long, value_name = "PERCENT", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..))]
    scale: u16,
    /// Leave out the stock cluster
    #[arg(long)]
    no_stock: bool,
    /// Repetitions of each row
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
}

/// One run of the benchmark.
struct Run<'a> {
    workspace: &'a Path,
    image: PathBuf,
    results: Results,
    failures: Vec<String>,
}

/// Measures and reports. A row that fails ends only itself, and fails the command in the end.
pub(crate) fn run(workspace: &Path, options: Options) -> Result<()> {
    let rows = table::read(workspace, &options.rows, options.scale)?;
    // Its rows may fail, so a mistyped path would otherwise pass.
    let baseline = options.baseline.map(std::fs::canonicalize).transpose();
    let baseline = baseline.context("failed to find the binary of --baseline")?;
    crate::cluster::need_root()?;
    setup::run_setup(workspace)?;
    setup::require(&[
        ("curl", "curl"),
        ("dnsmasq", "dnsmasq-base"),
        ("dnsperf", "dnsperf"),
        ("jq", "jq"),
        ("openssl", "openssl"),
    ])?;
    peers::kubectl(workspace)?;
    peers::restic(workspace)?;
    let has_stock = !options.no_stock && rows.iter().any(|row| row.stock.is_some());
    let programs = has_stock.then(|| Programs::install(workspace));
    let stock = programs.transpose()?.map(Box::new).map(Contender::Stock);
    let pintle = std::path::absolute(crate::binary(workspace, options.pintle)?)?;

    let mut run = Run {
        workspace,
        image: images::busybox(workspace)?,
        results: Results::default(),
        failures: Vec::new(),
    };
    for _ in 0..options.rounds {
        for row in &rows {
            run.on_pintle(row, Side::Pintle, &pintle);
            if let Some(baseline) = &baseline {
                run.on_pintle(row, Side::Baseline, baseline);
            }
        }
        if let Some(stock) = &stock {
            let mut shared = None;
            for row in rows.iter().filter(|row| row.stock.is_some()) {
                run.on_stock(row, stock, &mut shared);
            }
        }
    }
    let summary = run.results.summarize(&rows);
    println!("\n{}", summary.table());
    let verdict = conclude(workspace, "features", &summary.figures);
    let problems: Vec<_> = (run.failures.into_iter())
        .chain(verdict.err().map(|error| format!("{error:#}")))
        .collect();
    ensure!(problems.is_empty(), problems.join("; "));
    Ok(())
}

impl Run<'_> {
    fn on_pintle(&mut self, row: &Row, side: Side, binary: &Path) {
        self.attempt(row, side, |run| {
            Size::BOTH.into_iter().try_for_each(|size| {
                let site = Site::pintle(run.workspace, binary, &run.image, row)?;
                trial::run(run.workspace, &site, row, size, side, &mut run.results)
            })
        });
    }

    /// Leaves the cluster in `shared` if the next row can use it.
    fn on_stock(&mut self, row: &Row, stock: &Contender, shared: &mut Option<Site>) {
        self.attempt(row, Side::Peer, |run| {
            let site = match shared.take() {
                Some(site) => site,
                None => Site::stock(run.workspace, stock, &run.image)?,
            };
            for size in row.stock_sizes() {
                trial::run(
                    run.workspace,
                    &site,
                    row,
                    *size,
                    Side::Peer,
                    &mut run.results,
                )?;
            }
            *shared = site.is_reusable()?.then_some(site);
            Ok(())
        });
    }

    fn attempt(&mut self, row: &Row, side: Side, work: impl FnOnce(&mut Self) -> Result<()>) {
        let started = Instant::now();
        let outcome = work(self);
        let subject = format!("{} on {}", row.name, side.name());
        match outcome {
            Ok(()) => println!("bench features: {subject} took {:.1?}", started.elapsed()),
            Err(error) => {
                println!("bench features: {subject} FAILED: {error:#}");
                // An older binary lacks the newer features.
                if side != Side::Baseline {
                    self.failures.push(format!("{subject} failed"));
                }
            }
        }
    }
}
