//! The anonymous memory of a cgroup's processes, for a host without the memory controller.
//!
//! The kernel could not reclaim that memory under a limit, so a container that has more of it than its limit would have
//! been killed.

use std::cmp::{Ordering, Reverse};
use std::fs;
use std::path::Path;

use pintle_util::procfs::kib_field;
use pintle_util::sort::Order as _;

use crate::runtime::stats;
use crate::sys::process::compare_address_spaces;

/// Processes are read one after another, while they fork, exit and hand memory over. Each counts with its lowest reading.
const READINGS: usize = 3;

/// A task through which a process's memory can be read.
#[derive(Clone, Copy, Debug)]
struct Task {
    id: u32,
    resident: u64,
}

/// Processes at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct Processes(Vec<Task>);

fn read(task: u32, file: &str) -> String {
    // A process's name need not be UTF-8, and one that has exited has no memory.
    let bytes = fs::read(format!("/proc/{task}/{file}")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

impl Task {
    /// After its main thread has exited, only a process's other threads show its memory.
    fn of(pid: u32) -> Option<Self> {
        let task = |id| {
            let resident = kib_field(&read(id, "status"), "RssAnon")?;
            Some(Self { id, resident })
        };
        task(pid).or_else(|| {
            let mut threads = fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten();
            threads.find_map(|it| task(it.file_name().to_str()?.parse().ok()?))
        })
    }
}

/// A process's share of the pages that it maps, without those that it has given up with `MADV_FREE`.
fn share(rollup: &str) -> u64 {
    let field = |name| kib_field(rollup, name).unwrap_or_default();
    field("Pss_Anon").saturating_sub(field("LazyFree"))
}

impl Processes {
    /// Those of a cgroup and its descendants. This reads only counters, and never waits for a process.
    pub(crate) fn of(cgroup: &Path) -> Self {
        Self::with_ids(stats::tasks(cgroup).pids)
    }

    fn with_ids(pids: Vec<u32>) -> Self {
        Self(pids.into_iter().filter_map(Task::of).collect())
    }

    /// Adds those of another cgroup.
    pub(crate) fn add(&mut self, other: &Self) {
        self.0.extend(&other.0);
    }

    /// The most that they can have: a shared page counts for each process.
    pub(crate) fn upper_bound(&self) -> u64 {
        self.0.iter().map(|it| it.resident).sum()
    }

    /// What they have at least, if that is above `limit`. A shared page counts once. Unless the upper bound settles it,
    /// this walks their page tables, and waits for a process that is stalled in a page fault.
    pub(crate) fn above(&self, limit: u64) -> Option<u64> {
        if self.upper_bound() <= limit {
            return None;
        }
        lowest_above(&self.address_spaces(), limit, |task| {
            share(&read(task, "smaps_rollup"))
        })
    }

    /// One task for each address space. In doubt, the smaller task is left out.
    fn address_spaces(&self) -> Vec<u32> {
        let (mut tasks, mut distinct) = (self.0.clone(), Vec::new());
        tasks.order_by_key(|it| Reverse(it.resident));
        for Task { id, .. } in tasks {
            let order = |known: &u32| compare_address_spaces(*known, id).unwrap_or(Ordering::Equal);
            if let Err(index) = distinct.binary_search_by(order) {
                distinct.insert(index, id);
            }
        }
        distinct
    }
}

fn lowest_above(tasks: &[u32], limit: u64, mut read: impl FnMut(u32) -> u64) -> Option<u64> {
    let (mut lowest, mut total) = (vec![u64::MAX; tasks.len()], 0);
    for _ in 0..READINGS {
        for (task, lowest) in tasks.iter().zip(&mut lowest) {
            *lowest = read(*task).min(*lowest);
        }
        total = lowest.iter().sum();
        if total <= limit {
            return None;
        }
    }
    Some(total)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn pages_that_forked_workers_share_count_once() {
        // All six exit when their input ends.
        let script = "exec 3<&0; x=$(head -c 8388608 /dev/zero | tr '\\0' x); all=$$; \
            for _ in 1 2 3 4 5; do read -r _ <&3 & all=\"$all $!\"; done; echo $all; read -r _; wait";
        let mut shell = Command::new("sh");
        let shell = shell.args(["-c", script]).stdin(Stdio::piped());
        let mut shell = shell.stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        let mut output = BufReader::new(shell.stdout.take().unwrap());
        output.read_line(&mut line).unwrap();
        let pids = line.split_whitespace().map(|it| it.parse().unwrap());
        let processes = Processes::with_ids(pids.collect());
        let (bound, used) = (processes.upper_bound(), processes.above(7 * MIB));
        let at_half = processes.above(bound / 2);
        shell.wait().unwrap();
        assert!(bound > 42 * MIB, "{bound}");
        assert!(used.is_some_and(|it| it < bound / 4), "{used:?} of {bound}");
        assert_eq!(at_half, None);
    }

    #[test]
    fn tasks_with_one_address_space_count_once() {
        std::thread::spawn(|| {
            let thread = rustix::thread::gettid().as_raw_nonzero().get();
            let gone = u32::MAX >> 1;
            let tasks = vec![std::process::id(), thread.unsigned_abs(), gone];
            let processes = Processes::with_ids(tasks);
            assert_eq!(
                (processes.0.len(), processes.address_spaces().len()),
                (2, 1)
            );
        })
        .join()
        .unwrap();
    }

    #[test]
    fn memory_that_moves_during_the_readings_does_not_count_twice() {
        for (readings, expected) in [
            // The first process exits after its reading, and leaves its share to the second.
            (&[50, 100, 0, 100][..], None),
            // The first frees its buffer before the second fills its own.
            (&[90, 90, 90, 90, 5, 90], None),
            (&[60, 50, 70, 50, 80, 45], Some(105)),
        ] {
            let mut readings = readings.iter();
            let read = |_| *readings.next().unwrap();
            assert_eq!(lowest_above(&[1, 2], 100, read), expected);
        }
    }

    #[test]
    fn files_and_freed_pages_do_not_count() {
        let rollup = "Pss: 900 kB\nPss_Anon: 300 kB\nPss_File: 500 kB\nPss_Shmem: 100 kB\nLazyFree: 200 kB\n";
        assert_eq!(share(rollup), 100 << 10);
    }
}
