//! The time in Pintle's BPF programs, from the kernel's statistics.
//!
//! Collecting them costs two clock readings per run of a program, so they have trials of their own.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

use super::lab::{Host, Lab};
use super::meter::Meter;
use super::table::{Cell, Row, Table};
use super::trial::Work;
use crate::command::output;

/// Repeats the trials of each table's first column, which is Pintle's.
pub(super) fn measure(lab: &Lab, meter: &mut Meter, tables: &[Table]) -> Result<Table> {
    let _enabled = pintle_lab::enable_bpf_stats().context("failed to enable BPF statistics")?;
    let programs = find()?;
    let mut result = Table::new(
        "in BPF programs",
        &["ns per packet", "runs per packet", "ns per run"],
    );
    result.ratios.clear();
    for table in tables {
        for row in &table.rows {
            // Frames pass no IP stack that would count them.
            let trial = row.cells[0].trial.as_ref();
            let Some(trial) = trial.filter(|it| it.work != Work::Frames) else {
                continue;
            };
            let read = || {
                anyhow::Ok([
                    total(&programs, "run_time_ns")?,
                    total(&programs, "run_cnt")?,
                    packets(&trial.client)?,
                ])
            };
            let mut cells: [Cell; 3] = Default::default();
            for _ in 0..if trial.work.is_short() { 3 } else { 1 } {
                let before = read()?;
                trial.run(lab, meter)?;
                let after = read()?;
                let [nanos, runs, packets] = [0, 1, 2].map(|at| (after[at] - before[at]) as f64);
                ensure!(
                    runs > 0.0,
                    "no BPF program ran for {}, {}",
                    row.figure,
                    row.case
                );
                for (cell, sample) in
                    cells
                        .iter_mut()
                        .zip([nanos / packets, runs / packets, nanos / runs])
                {
                    cell.samples.push(sample);
                }
            }
            let case = format!("{} ({})", row.case, table.title);
            result
                .rows
                .push(Row::new(trial.work.name(), &case, cells.into()));
        }
    }
    Ok(result)
}

/// One fdinfo file for each program that an agent has loaded. The sandbox's /proc shows no other users of BPF.
fn find() -> Result<Vec<PathBuf>> {
    let mut programs = BTreeMap::new();
    for process in fs::read_dir("/proc")?.flatten() {
        for file in fs::read_dir(process.path().join("fdinfo"))
            .into_iter()
            .flatten()
            .flatten()
        {
            let info = fs::read_to_string(file.path()).unwrap_or_default();
            // A link has a `prog_id` too, but no counters.
            if let Some(id) = field(&info, "run_cnt").and(field(&info, "prog_id")) {
                programs.insert(id, file.path());
            }
        }
    }
    Ok(programs.into_values().collect())
}

fn total(programs: &[PathBuf], name: &str) -> Result<u64> {
    let read = |path: &PathBuf| {
        let value = fs::read_to_string(path)
            .ok()
            .and_then(|info| field(&info, name));
        value.with_context(|| format!("failed to read {name} from {}", path.display()))
    };
    programs.iter().map(read).sum()
}

fn field(info: &str, name: &str) -> Option<u64> {
    info.lines().find_map(|line| {
        line.strip_prefix(name)?
            .strip_prefix(':')?
            .trim()
            .parse()
            .ok()
    })
}

/// The IP packets that a host has sent and received. A GSO packet counts once.
fn packets(host: &Host) -> Result<u64> {
    let snmp = output(host.command("cat").arg("/proc/net/snmp"))?;
    count_packets(&snmp).context("invalid /proc/net/snmp: expected InReceives and OutRequests")
}

fn count_packets(snmp: &str) -> Option<u64> {
    let mut lines = snmp.lines().filter_map(|line| line.strip_prefix("Ip: "));
    let counters: BTreeMap<_, _> = lines
        .next()?
        .split(' ')
        .zip(lines.next()?.split(' '))
        .collect();
    let count = |name| counters.get(name)?.parse::<u64>().ok();
    Some(count("InReceives")? + count("OutRequests")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_found_by_name() {
        let snmp =
            "Ip: Forwarding InReceives InDelivers OutRequests\nIp: 2 30 29 12\nIcmp: InMsgs\n";
        assert_eq!(count_packets(snmp), Some(42));
        assert_eq!(count_packets("Ip: InReceives\nIp: 1\n"), None);
        let info = "prog_id:\t7\nrun_time_ns:\t900\nrun_cnt:\t3\n";
        assert_eq!(
            ["run_cnt", "run"].map(|it| field(info, it)),
            [Some(3), None]
        );
    }
}
