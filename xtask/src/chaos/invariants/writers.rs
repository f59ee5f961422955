//! No ordinal has two writers, and a watchdog resets only a machine that was frozen or cut off from all others.
//!
//! Each pod of the StatefulSet `writer` keeps appending its UID to the file of its ordinal, on storage that all machines
//! share and no fault reaches. A pod that writes after its successor has begun is a second writer.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;

use super::convergence::State;
use crate::chaos::client::{NAMES, Site, items, name, text};
use crate::chaos::faults::Active;
use crate::chaos::lock;
use crate::chaos::schedule::Kind;

/// Lines around a restore, which brings earlier pods back by design.
pub(crate) const RESTORE_BEGINS: &str = "restore-begins";
pub(crate) const RESTORE_ENDS: &str = "restore-ends";

#[derive(Debug, Default)]
pub(crate) struct Observed {
    /// For each ordinal, the lines of its file without repetitions.
    files: BTreeMap<String, Vec<String>>,
    /// The time, the machine, and whether the fault justifies it.
    resets: Vec<(Duration, &'static str, bool)>,
    /// The node and the time in its record.
    fences: BTreeSet<(String, String)>,
}

/// The shared storage.
pub(crate) fn directory(site: &Site) -> PathBuf {
    site.machine.dir().join("writers")
}

pub(crate) fn mark(site: &Site, line: &str) -> Result<()> {
    for entry in fs::read_dir(directory(site))? {
        let mut file = fs::File::options().append(true).open(entry?.path())?;
        file.write_all(format!("{line}\n").as_bytes())?;
    }
    Ok(())
}

pub(crate) fn add_reset(
    observed: &Mutex<Observed>,
    at: Duration,
    machine: usize,
    fault: Option<&Active>,
) {
    let is_justified = fault.is_some_and(|it| {
        it.victims.contains(&machine)
            && matches!(it.fault.kind, Kind::Pause | Kind::Partition | Kind::OneWay)
    });
    lock(observed)
        .resets
        .push((at, NAMES[machine], is_justified));
}

/// Fails until all writers run, and each one's node is armed with all others as its witnesses. A node whose writer has
/// moved away keeps only a pod that its volume ties to it, so it is not armed.
pub(crate) fn sample(observed: &Mutex<Observed>, state: &State) -> Result<()> {
    state.check_workloads(&[("writer", NAMES.len(), false)])?;
    for node in &state.nodes {
        let [record, report] = ["pintle.io/fencing", "pintle.io/fencing-report"].map(|key| {
            serde_json::from_str::<Value>(text(&node["metadata"]["annotations"][key]))
                .unwrap_or_default()
        });
        let fenced = record["fence"]["fenced"].as_str();
        (lock(observed).fences).extend(fenced.map(|it| (name(node).to_owned(), it.to_owned())));
        let has_writer = state.pods.iter().any(|it| {
            it["metadata"]["labels"]["app"] == "writer" && it["spec"]["nodeName"] == name(node)
        });
        let is_armed = items(&record["witnesses"]).len() == NAMES.len() - 1
            && record["ticket"] == report["ticket"];
        ensure!(
            is_armed || !has_writer,
            "{} is not armed: {record}, {report}",
            name(node)
        );
    }
    Ok(())
}

pub(super) fn read_all(observed: &Mutex<Observed>, site: &Site) -> Result<()> {
    for entry in fs::read_dir(directory(site))? {
        let entry = entry?;
        let content = fs::read_to_string(entry.path())?;
        let mut lines: Vec<_> = content.lines().map(str::to_owned).collect();
        lines.dedup();
        let ordinal = entry.file_name().to_string_lossy().into_owned();
        lock(observed).files.insert(ordinal, lines);
    }
    Ok(())
}

pub(super) fn check(observed: &Observed) -> Result<String> {
    let mut pods = 0;
    for (ordinal, lines) in &observed.files {
        let (mut earlier, mut is_restoring) = (BTreeSet::new(), false);
        for line in lines {
            if line == RESTORE_BEGINS || line == RESTORE_ENDS {
                is_restoring = line == RESTORE_BEGINS;
                earlier.clear();
            } else if !is_restoring {
                ensure!(
                    earlier.insert(line),
                    "{ordinal} had two writers: {line} wrote after its successor"
                );
                pods += 1;
            }
        }
    }
    ensure!(pods > 0, "observed no writer");
    for (at, machine, is_justified) in &observed.resets {
        ensure!(
            is_justified,
            "before {at:.1?} the watchdog reset {machine} needlessly"
        );
    }
    let (resets, fences) = (observed.resets.len(), observed.fences.len());
    Ok(format!("{pods} pods, {resets} resets and {fences} fences"))
}

#[cfg(test)]
mod tests {
    use super::super::assert_fails;
    use super::*;

    #[test]
    fn a_writer_that_outlives_its_successor_or_a_needless_reset_fails() {
        let with = |lines: &str, is_justified| {
            check(&Observed {
                files: [(
                    "writer-0".into(),
                    lines.split(' ').map(str::to_owned).collect(),
                )]
                .into(),
                resets: vec![(Duration::ZERO, "worker1", is_justified)],
                fences: BTreeSet::new(),
            })
        };
        with("a b restore-begins b a b restore-ends a c", true).unwrap();
        assert_fails(with("a b a", true), "writer-0 had two writers: a wrote");
        assert_fails(with("a", false), "reset worker1 needlessly");
    }
}
