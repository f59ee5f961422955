//! Reads usage from a cgroup's files.

use std::fs;
use std::path::Path;

use crate::usage::{BlockIo, Cpu, Io, Memory, Pressure, Stall, Tasks, Usage};

fn file(cgroup: &Path, name: &str) -> String {
    fs::read_to_string(cgroup.join(name)).unwrap_or_default()
}

/// The value of a file with one number; `None` also for `max`.
fn number(cgroup: &Path, name: &str) -> Option<u64> {
    file(cgroup, name).trim().parse().ok()
}

/// What the cgroup's own files tell; `None` if it does not exist.
pub fn read(cgroup: &Path) -> Option<Usage> {
    // This file is there without the cpu controller too.
    let stat = fs::read_to_string(cgroup.join("cpu.stat")).ok()?;
    let timestamp = crate::now_nanos();
    let nanos = |key| keyed(&stat, key)?.checked_mul(1000);
    let max = file(cgroup, "cpu.max");
    let mut max = max.split_whitespace().map(|word| word.parse().ok());
    let (quota, period) = (max.next().flatten(), max.next().flatten());
    Some(Usage {
        timestamp,
        cpu: Cpu {
            usage_nanos: nanos("usage_usec"),
            user_nanos: nanos("user_usec"),
            system_nanos: nanos("system_usec"),
            quota,
            period,
            weight: number(cgroup, "cpu.weight"),
            periods: keyed(&stat, "nr_periods"),
            throttled_periods: keyed(&stat, "nr_throttled"),
            throttled_nanos: nanos("throttled_usec"),
            pressure: pressure(&file(cgroup, "cpu.pressure")),
        },
        memory: Memory {
            swap: number(cgroup, "memory.swap.current"),
            limit: number(cgroup, "memory.max"),
            swap_limit: number(cgroup, "memory.swap.max"),
            reservation: number(cgroup, "memory.min"),
            peak: number(cgroup, "memory.peak"),
            oom_kills: keyed(&file(cgroup, "memory.events"), "oom_kill"),
            pressure: pressure(&file(cgroup, "memory.pressure")),
            ..memory(cgroup)
        },
        io: Io {
            devices: devices(cgroup),
            pressure: pressure(&file(cgroup, "io.pressure")),
        },
        processes: None,
        threads: None,
        thread_limit: number(cgroup, "pids.max"),
    })
}

/// The figures of `memory.current` and `memory.stat`.
pub(super) fn memory(cgroup: &Path) -> Memory {
    let (usage, stat) = (
        number(cgroup, "memory.current"),
        file(cgroup, "memory.stat"),
    );
    let inactive = keyed(&stat, "inactive_file");
    Memory {
        usage,
        working_set: usage.map(|bytes| bytes.saturating_sub(inactive.unwrap_or_default())),
        active_file: keyed(&stat, "active_file"),
        inactive_file: inactive,
        rss: keyed(&stat, "anon"),
        cache: keyed(&stat, "file"),
        mapped_file: keyed(&stat, "file_mapped"),
        page_faults: keyed(&stat, "pgfault"),
        major_page_faults: keyed(&stat, "pgmajfault"),
        ..Memory::default()
    }
}

/// A cgroup's usage less its page cache and reclaimable slab; `None` without the memory controller.
///
/// The cache is that on the file LRU lists, as for `MemAvailable`. It includes dirty pages, and unlike `file`
/// excludes tmpfs, shared memory and locked pages.
pub fn unreclaimable_memory(cgroup: &Path) -> Option<u64> {
    // Cache that is freed or filled between two reads must not count as used, so the lower usage applies.
    let before = number(cgroup, "memory.current")?;
    let stat = file(cgroup, "memory.stat");
    let usage = before.min(number(cgroup, "memory.current")?);
    let mut reclaimable = ["active_file", "inactive_file", "slab_reclaimable"].into_iter();
    reclaimable.try_fold(usage, |rest, key| {
        Some(rest.saturating_sub(keyed(&stat, key)?))
    })
}

/// The tasks of a cgroup and its descendants.
pub fn tasks(cgroup: &Path) -> Tasks {
    let charged = number(cgroup, "pids.current");
    let (mut pids, mut threads) = (Vec::new(), charged.unwrap_or_default());
    let mut open = vec![cgroup.to_owned()];
    while let Some(cgroup) = open.pop() {
        let procs = file(&cgroup, "cgroup.procs");
        pids.extend(procs.lines().filter_map(|pid| pid.parse::<u32>().ok()));
        if charged.is_none() {
            threads += file(&cgroup, "cgroup.threads").lines().count() as u64;
        }
        open.extend(super::files::children(&cgroup));
    }
    Tasks { pids, threads }
}

/// The block devices that a cgroup has used.
pub(crate) fn devices(cgroup: &Path) -> Vec<BlockIo> {
    file(cgroup, "io.stat").lines().filter_map(device).collect()
}

/// The value of `key` in a flat keyed file.
pub(crate) fn keyed(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let (name, value) = line.split_once(' ')?;
        (name == key).then(|| value.trim().parse().ok())?
    })
}

/// The value of `key` in a line of a nested keyed file.
fn nested<T: std::str::FromStr>(line: &str, key: &str) -> Option<T> {
    let mut pairs = line.split(' ');
    pairs.find_map(|pair| pair.strip_prefix(key)?.strip_prefix('=')?.parse().ok())
}

/// Parses a PSI file.
pub(crate) fn pressure(text: &str) -> Option<Pressure> {
    let stall = |kind: &str| {
        let line = text.lines().find(|line| line.starts_with(kind))?;
        Some(Stall {
            total_nanos: nested::<u64>(line, "total")?.checked_mul(1000)?,
            avg10: nested(line, "avg10")?,
            avg60: nested(line, "avg60")?,
            avg300: nested(line, "avg300")?,
        })
    };
    Some(Pressure {
        some: stall("some")?,
        full: stall("full")?,
    })
}

/// Parses a line of `io.stat`.
fn device(line: &str) -> Option<BlockIo> {
    let (major, minor) = line.split(' ').next()?.split_once(':')?;
    Some(BlockIo {
        major: major.parse().ok()?,
        minor: minor.parse().ok()?,
        reads: nested(line, "rios")?,
        writes: nested(line, "wios")?,
        read_bytes: nested(line, "rbytes")?,
        written_bytes: nested(line, "wbytes")?,
    })
}

#[cfg(test)]
mod tests {
    use super::keyed;

    #[test]
    fn keyed_finds_whole_names_only() {
        let text = "oom 1\noom_kill 3\noom_group_kill 0\n";
        assert_eq!(keyed(text, "oom_kill"), Some(3));
        assert_eq!(keyed(text, "kill"), None);
    }
}
