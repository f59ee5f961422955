//! Resource usage of the host, of sandboxes and of containers.
//!
//! Reads cgroup files and /proc when called, and blocks meanwhile. Changes nothing. A figure that the kernel does
//! not provide is `None`.
//!
//! - [`procfs`]: the host, network interfaces, and the processes of a cgroup that lacks a controller.
//! - [`disk`]: sizes of directory trees, with a cache.

mod disk;
mod procfs;

use std::collections::BTreeMap;
use std::path::Path;

use pintle_util::sort::CollectTree as _;

pub use disk::{DiskMeter, DiskUsage};
pub use procfs::{boot_time, host, host_network};

pub use crate::cgroup::stats::{read, tasks, unreclaimable_memory};
pub use crate::usage::{BlockIo, Cpu, Io, Memory, Pressure, Stall, Tasks, Usage};
use crate::{ContainerStatus, SandboxState};

/// Usage of a sandbox.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SandboxUsage {
    /// The pod as a whole.
    pub pod: Usage,
    /// Its running containers, by ID.
    pub containers: BTreeMap<String, Usage>,
    /// Its interfaces except `lo`; none in the host's network namespace.
    pub network: Vec<Interface>,
}

/// The counters of a network interface.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Interface {
    /// Its name.
    pub name: String,
    /// Received.
    pub rx: Traffic,
    /// Transmitted.
    pub tx: Traffic,
}

/// One direction of an interface.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Bytes.
    pub bytes: u64,
    /// Packets.
    pub packets: u64,
    /// Errors.
    pub errors: u64,
    /// Dropped packets.
    pub dropped: u64,
}

impl SandboxState {
    /// Usage of the sandbox and its running containers; `None` unless it is alive. Blocks.
    pub fn usage(&self) -> Option<SandboxUsage> {
        let sandbox = self.sandbox.as_ref()?;
        let all = self.containers.iter();
        let running = all.filter(|it| it.state == ContainerStatus::Running);
        let ids: Vec<_> = running.map(|it| it.id.as_str()).collect();
        let (pod, containers) = of_pod(&sandbox.cgroup, &ids)?;
        let network = if self.spec.host_network {
            Vec::new()
        } else {
            procfs::network(&sandbox.shim_pid.to_string())
        };
        Some(SandboxUsage {
            pod,
            containers,
            network,
        })
    }

    /// Usage of one container; `None` if it has no cgroup or the sandbox is not alive. Blocks.
    pub fn container_usage(&self, container_id: &str) -> Option<Usage> {
        let container = self.containers.iter().find(|it| it.id == container_id)?;
        of_container(&self.sandbox.as_ref()?.cgroup.join(&container.id))
    }
}

/// A pod's cgroup and those of its containers, by ID. Each process is read once.
fn of_pod(cgroup: &Path, ids: &[&str]) -> Option<(Usage, BTreeMap<String, Usage>)> {
    let mut pod = read(cgroup)?;
    let child = |&id: &&str| Some((id.to_owned(), of_container(&cgroup.join(id))?));
    let children: BTreeMap<_, _> = ids.iter().filter_map(child).collect_tree();
    let sum = |value: fn(&Usage) -> Option<u64>| {
        let known = children.values().filter_map(value);
        known.reduce(u64::saturating_add)
    };
    pod.processes = sum(|it| it.processes);
    pod.threads = sum(|it| it.threads);
    if pod.memory.working_set.is_none() {
        pod.memory.working_set = sum(|it| it.memory.working_set);
        pod.memory.rss = sum(|it| it.memory.rss);
        pod.memory.mapped_file = sum(|it| it.memory.mapped_file);
        pod.memory.swap = sum(|it| it.memory.swap);
    }
    Some((pod, children))
}

/// A container's cgroup. Without the memory controller only gauges come from its processes: a sum of their
/// counters would fall whenever one exits.
fn of_container(cgroup: &Path) -> Option<Usage> {
    let mut usage = read(cgroup)?;
    let Tasks { pids, threads } = tasks(cgroup);
    usage.processes = Some(pids.len() as u64);
    usage.threads = Some(threads);
    if usage.memory.working_set.is_none() {
        procfs::add_memory(&pids, &mut usage.memory);
    }
    Some(usage)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn cgroup(path: &Path, files: &[(&str, &str)]) {
        fs::create_dir_all(path).unwrap();
        for (name, text) in files {
            fs::write(path.join(name), text).unwrap();
        }
    }

    #[test]
    fn a_cgroup_with_all_controllers() {
        let dir = tempfile::tempdir().unwrap();
        let cpu = "usage_usec 9\nuser_usec 6\nsystem_usec 3\nnr_periods 5\nnr_throttled 2\nthrottled_usec 7\n";
        let memory = "anon 100\nfile 800\nfile_mapped 50\ninactive_file 300\nactive_file 500\npgfault 11\npgmajfault 1\n";
        let pressure = "some avg10=1.50 avg60=0.25 avg300=0.00 total=12\nfull avg10=0.00 avg60=0.00 avg300=0.00 total=4\n";
        let files = [
            ("cpu.stat", cpu),
            ("cpu.max", "50000 100000\n"),
            ("cpu.pressure", pressure),
            ("cpu.weight", "59\n"),
            ("memory.min", "0\n"),
            ("memory.peak", "2000\n"),
            ("memory.swap.current", "24\n"),
            ("memory.swap.max", "1024\n"),
            ("pids.max", "64\n"),
            ("memory.current", "1000\n"),
            ("memory.max", "4096\n"),
            ("memory.stat", memory),
            ("memory.events", "oom 4\noom_kill 2\n"),
            ("io.stat", "7:0 \n254:16 rbytes=1 wbytes=2 rios=3 wios=4\n"),
            ("cgroup.procs", "1\n"),
            ("cgroup.threads", "1\n2\n"),
        ];
        cgroup(dir.path(), &files);
        let nested = [("cgroup.procs", "3\n"), ("cgroup.threads", "3\n")];
        cgroup(&dir.path().join("nested"), &nested);
        let usage = of_container(dir.path()).unwrap();
        let stall = |total_nanos, avg10, avg60| Stall {
            total_nanos,
            avg10,
            avg60,
            avg300: 0.0,
        };
        let cpu = Cpu {
            usage_nanos: Some(9000),
            user_nanos: Some(6000),
            system_nanos: Some(3000),
            quota: Some(50_000),
            period: Some(100_000),
            weight: Some(59),
            periods: Some(5),
            throttled_periods: Some(2),
            throttled_nanos: Some(7000),
            pressure: Some(Pressure {
                some: stall(12_000, 1.5, 0.25),
                full: stall(4000, 0.0, 0.0),
            }),
        };
        assert_eq!(usage.cpu, cpu);
        let memory = Memory {
            usage: Some(1000),
            working_set: Some(700),
            rss: Some(100),
            cache: Some(800),
            mapped_file: Some(50),
            limit: Some(4096),
            active_file: Some(500),
            inactive_file: Some(300),
            swap: Some(24),
            swap_limit: Some(1024),
            reservation: Some(0),
            peak: Some(2000),
            page_faults: Some(11),
            major_page_faults: Some(1),
            oom_kills: Some(2),
            ..Memory::default()
        };
        assert_eq!(usage.memory, memory);
        assert_eq!(usage.memory.available(), Some(3396));
        let device = BlockIo {
            major: 254,
            minor: 16,
            read_bytes: 1,
            written_bytes: 2,
            reads: 3,
            writes: 4,
        };
        assert_eq!(usage.io.devices, [device]);
        assert_eq!((usage.processes, usage.threads), (Some(2), Some(3)));
        assert_eq!(usage.thread_limit, Some(64));

        cgroup(
            dir.path(),
            &[("cpu.max", "max 100000\n"), ("pids.current", "9\n")],
        );
        let Usage { cpu, threads, .. } = of_container(dir.path()).unwrap();
        assert_eq!(
            (cpu.quota, cpu.period, threads),
            (None, Some(100_000), Some(9))
        );
    }

    #[test]
    fn without_controllers_memory_is_that_of_the_processes() {
        let dir = tempfile::tempdir().unwrap();
        let cpu = ("cpu.stat", "usage_usec 9\n");
        // No process has the second ID.
        let procs = format!("{}\n{}\n", std::process::id(), u32::MAX);
        cgroup(dir.path(), &[cpu]);
        cgroup(&dir.path().join("a"), &[cpu, ("cgroup.procs", &procs)]);
        cgroup(&dir.path().join("exited"), &[cpu]);
        cgroup(&dir.path().join("shim"), &[cpu, ("cgroup.procs", &procs)]);
        let held = std::hint::black_box(vec![1_u8; 16 << 20]);
        let (pod, children) = of_pod(dir.path(), &["a", "exited"]).unwrap();
        let memory = &children["a"].memory;
        assert!(memory.rss >= Some(held.len() as u64), "{memory:?}");
        assert!(memory.working_set > memory.rss, "{memory:?}");
        assert_eq!((memory.cache, memory.page_faults), (None, None));
        assert_eq!(children["exited"].memory, Memory::default());
        assert_eq!(pod.memory, *memory);
        assert_eq!((pod.cpu.usage_nanos, pod.cpu.periods), (Some(9000), None));
        assert_eq!(of_pod(&dir.path().join("removed"), &[]), None);
    }
}
