//! Counts what a server holds, apart from memory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use pintle_lab::{Instance, Node, Request, cgroup};
use serde_json::{Value, json};

use super::until_returned;
use crate::bench::Figure;

/// These depend on the work in flight, such as a heartbeat, and may be this much higher.
const IN_FLIGHT: [&str; 4] = ["descriptors", "threads", "server tasks", "node tasks"];
const IN_FLIGHT_SLACK: usize = 4;
/// Maps that keep closed connections until they are evicted, within their own limits.
const EVICTING_MAPS: [&str; 3] = ["CONNECTIONS", "POLICY_FLOWS", "VERDICTS"];
/// Below the machine's directory: the log's segments rotate, and the logs of failed pods are history.
const HISTORY_DIRECTORIES: [&str; 2] = ["data/control-plane/wal", "data/agent/failures"];
const CLUSTER_CONFIG: &str = "/apis/config.pintle.io/v1alpha1/clusterconfigs/cluster";

/// Counts by name.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Census(BTreeMap<String, usize>);

impl Census {
    /// The counts once no cleanup is left that would lower them.
    pub(super) fn once_steady(node: &Node) -> Result<Self> {
        let mut last: Option<Self> = None;
        until_returned().retry("steady counts", || {
            let earlier = last.replace(Self::take(node)?).context("no earlier one")?;
            let changed = earlier.above(last.as_ref().unwrap_or(&earlier));
            ensure!(changed.is_empty(), "still falling: {changed:?}");
            Ok(())
        })?;
        last.context("no census")
    }

    /// The counts once none is above its limit, or else at the timeout.
    pub(super) fn once_back_to(node: &Node, before: &Self) -> Result<Self> {
        let returned = until_returned().retry("the earlier counts", || {
            let census = Self::take(node)?;
            ensure!(census.above(before).is_empty(), "some are higher");
            Ok(census)
        });
        returned.or_else(|_timeout| Self::take(node))
    }

    /// The counts, with those of `before` as their limits.
    pub(super) fn figures(&self, before: &Self) -> Vec<Figure> {
        let shown = self.0.iter().filter(|(_, count)| **count > 0);
        let figures = shown.map(|(name, count)| Figure {
            must: Some(before.limit(name) as f64),
            ..Figure::new(name, "", vec![*count as f64])
        });
        figures.collect()
    }

    fn limit(&self, name: &str) -> usize {
        let slack = usize::from(IN_FLIGHT.contains(&name)) * IN_FLIGHT_SLACK;
        self.0.get(name).copied().unwrap_or_default() + slack
    }

    /// The names of the counts that exceed the limits of `other`.
    fn above(&self, other: &Self) -> Vec<String> {
        let above = (self.0.iter()).filter(|(name, count)| **count > other.limit(name));
        above.map(|(name, _)| name.clone()).collect()
    }

    fn take(node: &Node) -> Result<Self> {
        let machine = &node.machine;
        let process = Path::new("/proc").join(node.pid()?.to_string());
        // Other tests' mounts are in the same table.
        let own = format!("{}/", machine.dir().display());
        let mounts = fs::read_to_string(process.join("mountinfo"))?;
        let cgroups = cgroup::walk(machine.cgroup());
        let processes = cgroups.iter().map(|cgroup| {
            let members = fs::read_to_string(cgroup.join("cgroup.procs"));
            members.map_or(0, |members| members.lines().count())
        });
        let ip = |line| anyhow::Ok(machine.netns().ip(line)?.lines().count());
        let mut api = node.api()?;
        let server = api.text("/metrics")?;
        let agent = api.text(&format!("/api/v1/nodes/{}/proxy/metrics", node.name()))?;
        let counts = [
            ("descriptors", fs::read_dir(process.join("fd"))?.count()),
            ("threads", fs::read_dir(process.join("task"))?.count()),
            ("server tasks", gauge(&server, "pintle_runtime_tasks")?),
            ("node tasks", gauge(&agent, "pintle_runtime_tasks")?),
            (
                "mounts",
                mounts.lines().filter(|line| line.contains(&own)).count(),
            ),
            (
                "network namespaces",
                Instance::pod_namespaces(&machine.dir().join("run")).len(),
            ),
            ("cgroups", cgroups.len()),
            ("processes", processes.sum()),
            ("links", ip("-o link show")?),
            ("routes", ip("-o route show table all")?),
            ("files", files(machine.dir(), machine.dir())),
            (
                "series of churned objects",
                churned_series(&server) + churned_series(&agent),
            ),
        ];
        let mut counts: BTreeMap<_, _> =
            counts.map(|(name, count)| (name.to_owned(), count)).into();
        let maps = map_entries(&agent);
        ensure!(!maps.is_empty(), "the node reports no BPF map");
        counts.extend(maps);
        Ok(Self(counts))
    }
}

/// The store's keys other than Events and history, once they are at most `expected`, or else at the timeout.
pub(super) fn store_keys(node: &Node, expected: usize) -> Result<usize> {
    let retain = |retention: Value| {
        let patch = json!({"spec": {"historyRetention": retention}});
        let request =
            Request::patch(CLUSTER_CONFIG, &patch).content_type("application/merge-patch+json");
        node.api()?.call(&request).map(drop)
    };
    let file = tempfile::NamedTempFile::new()?;
    let count = || {
        let path = file.path().to_string_lossy();
        let saved = node.pintle(&["snapshot", "save", &path, "--plaintext", "-o", "json"])?;
        let keys = serde_json::from_str::<Value>(&saved)?["keys"].as_u64();
        let keys = usize::try_from(keys.context("the snapshot has no count of keys")?)?;
        let metrics = node.api()?.text("/metrics")?;
        let events = gauge(&metrics, r#"apiserver_storage_objects{resource="events"}"#)?;
        anyhow::Ok(keys.saturating_sub(events))
    };
    retain("0s".into())?;
    // The history is deleted in the background.
    let mut counts = BTreeSet::new();
    let settled = until_returned().retry("the earlier number of keys", || {
        let keys = count()?;
        ensure!(!counts.insert(keys) && keys <= expected, "{keys} keys");
        Ok(keys)
    });
    let keys = settled.or_else(|_timeout| count())?;
    retain(Value::Null)?;
    Ok(keys)
}

fn gauge(page: &str, series: &str) -> Result<usize> {
    let mut values = page
        .lines()
        .filter_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
    Ok(values
        .next()
        .with_context(|| format!("no series {series}"))?
        .parse()?)
}

fn map_entries(page: &str) -> Vec<(String, usize)> {
    let entries = page.lines().filter_map(|line| {
        let series = line.strip_prefix("pintle_net_map_entries{map=\"")?;
        let (map, count) = series.split_once("\"} ")?;
        let name = format!("entries of the BPF map {map}");
        (!EVICTING_MAPS.contains(&map)).then_some((name, count.parse().ok()?))
    });
    entries.collect()
}

/// The series with a label that names an object, namespace or API group of a round.
fn churned_series(page: &str) -> usize {
    let names_one = |line: &&str| line.contains(&format!("\"{}", super::round::PREFIX));
    page.lines().filter(names_one).count()
}

/// Files and directories. One that is removed meanwhile counts as empty.
fn files(root: &Path, directory: &Path) -> usize {
    if HISTORY_DIRECTORIES
        .iter()
        .any(|name| root.join(name) == directory)
    {
        return 0;
    }
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let counts = entries.map(|entry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => 1 + files(root, &entry.path()),
        _ => 1,
    });
    counts.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_counts_of_work_in_flight_may_be_slightly_higher() {
        let census = |threads, mounts, page| {
            let counts = [
                ("threads".to_owned(), threads),
                ("mounts".to_owned(), mounts),
            ];
            Census(counts.into_iter().chain(map_entries(page)).collect())
        };
        let before = census(10, 2, "");
        let tracked = r#"pintle_net_map_entries{map="CONNECTIONS"} 70"#;
        assert!(census(14, 1, tracked).above(&before).is_empty());
        let leaked = r#"pintle_net_map_entries{map="PODS"} 1"#;
        assert_eq!(
            census(15, 3, leaked).above(&before),
            ["entries of the BPF map PODS", "mounts", "threads"]
        );
    }
}
