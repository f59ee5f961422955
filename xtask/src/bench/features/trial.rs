//! One row at one size on one cluster.

use std::path::Path;

use anyhow::{Context, Result};

use super::client::Client;
use super::results::{Quantity, Results, Series, Side};
use super::site::{Cost, Site};
use super::table::{Row, Size, Step};

/// Runs a row's steps, and adds a sample to each of its series.
pub(super) fn run(
    workspace: &Path,
    site: &Site,
    row: &Row,
    size: Size,
    side: Side,
    results: &mut Results,
) -> Result<()> {
    let count = row.count(size);
    let client = Client::new(workspace, site, &row.name, count)?;
    let mut api = site.connect()?;
    let mut is_settled = false;
    let mut run_step = |step: &Step| -> Result<()> {
        match step {
            Step::Measure(measure) => {
                let mut record = |side, Cost { cpu, seconds }| {
                    let series = |quantity| Series::new(row, &measure.name, side, size, quantity);
                    results.add(series(Quantity::Cpu), cpu);
                    results.add(series(Quantity::Time), seconds);
                };
                if !is_settled {
                    site.settle()?;
                }
                record(side, site.cost(|| client.run(&mut api, &measure.steps, 0))?);
                is_settled = true;
                if let Some(script) = measure.plain.as_ref().filter(|_| side == Side::Pintle) {
                    record(Side::Peer, client.plain(script)?);
                }
            }
            // Readings are of Pintle's files and processes.
            Step::Read(_) if side == Side::Peer => {}
            Step::Read(reading) => {
                let printed = client.output(&reading.sh, 0)?;
                let value = (printed.trim().parse())
                    .with_context(|| format!("invalid reading {printed:?}: expected a number"))?;
                let series = Series::new(row, &reading.name, side, size, Quantity::Reading);
                results.add(series, value);
            }
            _ => {
                is_settled = false;
                client.run(&mut api, std::slice::from_ref(step), 0)?;
            }
        }
        Ok(())
    };
    for (step, number) in row.steps.iter().zip(1..) {
        run_step(step).with_context(|| format!("step {number} with {count} {}", row.unit))?;
    }
    Ok(())
}
