//! Volume data survives: in the end each pod of the StatefulSet `db` reads every file that a pod of its name synced.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::chaos::client::Site;
use crate::chaos::lock;

/// Leads to the pod on the same node.
const NODE_PORT: u16 = 30081;

#[derive(Debug, Default)]
pub(super) struct Observed {
    /// The time, the pod and the file's content.
    synced: Vec<(Duration, String, u32)>,
    last_reads: BTreeMap<String, BTreeSet<u32>>,
}

pub(super) fn write(observed: &Mutex<Observed>, site: &Site, node: usize) -> Result<()> {
    let number = site.number();
    let pod = site.fetch(node, NODE_PORT, &format!("/cgi-bin/write?{number}"))?;
    ensure!(!pod.is_empty(), "the write failed");
    lock(observed)
        .synced
        .push((site.timeline.now(), pod, number));
    Ok(())
}

pub(super) fn read(observed: &Mutex<Observed>, site: &Site, node: usize) -> Result<()> {
    let body = site.fetch(node, NODE_PORT, "/cgi-bin/read")?;
    let mut words = body.split_whitespace();
    let pod = words.next().context("empty response")?.to_owned();
    lock(observed)
        .last_reads
        .insert(pod, words.flat_map(str::parse).collect());
    Ok(())
}

pub(super) fn check(observed: &Observed) -> Result<String> {
    ensure!(!observed.synced.is_empty(), "observed no synced file");
    for (at, pod, number) in &observed.synced {
        let files = observed
            .last_reads
            .get(pod)
            .with_context(|| format!("observed no final read of {pod}"))?;
        ensure!(
            files.contains(number),
            "{pod} lost the file {number}, synced at {at:.1?}"
        );
    }
    Ok(format!(
        "{} files in {} volumes",
        observed.synced.len(),
        observed.last_reads.len()
    ))
}

#[cfg(test)]
mod tests {
    use super::super::assert_fails;
    use super::*;

    #[test]
    fn a_lost_file_or_an_unread_volume_fails() {
        let with = |pod: &str, file| {
            check(&Observed {
                synced: vec![(Duration::ZERO, "db-0".into(), 7)],
                last_reads: [(pod.into(), [file].into())].into(),
            })
        };
        with("db-0", 7).unwrap();
        assert_fails(with("db-0", 8), "db-0 lost the file 7");
        assert_fails(with("db-1", 7), "no final read of db-0");
    }
}
