//! What idle machines use: all their processes, pods included, their BPF maps and their disks.
//!
//! Other kernel memory, such as page tables, sockets, conntrack and nftables, is counted for no machine.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::stat::{major, minor};
use pintle_lab::{Machine, cgroup};

use super::maps::Bpftool;
use crate::bench::memory::{cgroup_cpu, pss_mib};
use crate::bench::stats::number;

/// The process name of the pods' program.
const WORKLOAD: &str = "nginx";
/// A host is busy if other work takes more cores than this.
const BUSY: f64 = 0.15;

#[derive(Clone, Copy, Default)]
pub(super) struct Footprint {
    /// The PSS of all processes plus the BPF maps, in MiB.
    pub(super) memory: f64,
    /// The part of that in the processes of [`WORKLOAD`].
    pub(super) workload: f64,
    /// In percent of a core.
    pub(super) cpu: f64,
    /// In KiB/s.
    pub(super) writes: f64,
}

pub(super) struct Meter {
    bpftool: Bpftool,
    window: Duration,
    /// The maps that existed before the first machine.
    old_maps: BTreeSet<u32>,
    /// The most of the newer ones that no machine held.
    stray_maps: usize,
    /// The most cores that were used outside the machines.
    other_load: f64,
    /// The [`reclaimed`] pages before the first machine.
    reclaimed: u64,
}

impl Meter {
    /// Call it before the first node starts.
    pub(super) fn new(workspace: &Path, window: Duration) -> Result<Self> {
        let bpftool = Bpftool::install(workspace)?;
        Ok(Self {
            old_maps: bpftool.all()?,
            bpftool,
            window,
            stray_maps: 0,
            other_load: 0.0,
            reclaimed: reclaimed()?,
        })
    }

    /// Measures both named machines over the same period, which starts no earlier than `settled`. Each runs `pods` pods of [`WORKLOAD`].
    pub(super) fn measure(
        &mut self,
        machines: [(&str, &Machine); 2],
        pods: usize,
        settled: Instant,
    ) -> Result<[Footprint; 2]> {
        let read = || {
            let counters = |at: usize| {
                let machine = machines[at].1;
                anyhow::Ok((written(machine)?, cgroup_cpu(machine.cgroup())?))
            };
            anyhow::Ok(([counters(0)?, counters(1)?], host_cpu()?, Instant::now()))
        };
        std::thread::sleep(self.window / 4);
        std::thread::sleep(settled.saturating_duration_since(Instant::now()));
        let (before, host_before, started) = read()?;
        std::thread::sleep(self.window);
        let (after, host_after, ended) = read()?;
        let seconds = (ended - started).as_secs_f64();

        let mut other_load = (host_after - host_before) / seconds;
        let mut stray_maps = &self.bpftool.all()? - &self.old_maps;
        let mut footprints = [Footprint::default(); 2];
        for (at, (name, machine)) in machines.into_iter().enumerate() {
            let (pids, programs) = processes(machine)?;
            let (count, workload) = programs.get(WORKLOAD).copied().unwrap_or_default();
            ensure!(
                count >= pods,
                "the cgroup of {name} has {count} {WORKLOAD} processes for {pods} pods"
            );
            let maps = self.bpftool.held_by(&pids)?;
            stray_maps.retain(|id| !maps.contains_key(id));
            let maps = maps.values().sum::<u64>() as f64 / 1_048_576.0;
            let parts = programs
                .iter()
                .map(|(program, (count, mib))| format!("{count} {program} {}, ", number(*mib)));
            let parts = parts.collect::<Vec<_>>().concat();
            println!(
                "  {name} with {pods} pods, in MiB: {parts}BPF maps {}",
                number(maps)
            );
            let cores = (after[at].1 - before[at].1) / seconds;
            other_load -= cores;
            footprints[at] = Footprint {
                memory: maps + programs.values().map(|(_, mib)| mib).sum::<f64>(),
                workload,
                cpu: 100.0 * cores,
                writes: (after[at].0 - before[at].0) / 1024.0 / seconds,
            };
        }
        self.other_load = self.other_load.max(other_load);
        self.stray_maps = self.stray_maps.max(stray_maps.len());
        Ok(footprints)
    }

    /// Prints the reasons to distrust the figures.
    pub(super) fn warn(&self) -> Result<()> {
        if self.other_load > BUSY {
            let cores = number(self.other_load);
            println!("warning: other work on this host used up to {cores} cores; repeat the run");
        }
        if self.stray_maps > 0 {
            let count = self.stray_maps;
            println!("warning: {count} new BPF maps were held by neither node and are not counted");
        }
        let pages = reclaimed()? - self.reclaimed;
        if pages > 0 {
            println!("warning: the kernel reclaimed {pages} file pages, which can lower the PSS");
        }
        Ok(())
    }
}

/// The PSS of a machine's processes plus their BPF maps, in MiB.
pub(in crate::bench) fn memory(bpftool: &Bpftool, machine: &Machine) -> Result<f64> {
    let (pids, programs) = processes(machine)?;
    let maps = bpftool.held_by(&pids)?.values().sum::<u64>() as f64 / 1_048_576.0;
    Ok(maps + programs.values().map(|(_, mib)| mib).sum::<f64>())
}

/// Waits a few seconds at most for the host to become idle. The kernel removes a machine in the background.
pub(super) fn wait_quiet() -> Result<()> {
    const PERIOD: Duration = Duration::from_millis(500);
    for _ in 0..16 {
        let before = host_cpu()?;
        std::thread::sleep(PERIOD);
        if host_cpu()? - before < BUSY * PERIOD.as_secs_f64() {
            break;
        }
    }
    Ok(())
}

/// The pages that the kernel has taken from the page cache since its boot, and so from running programs too.
fn reclaimed() -> Result<u64> {
    let stat = fs::read_to_string("/proc/vmstat")?;
    let pages = stat.lines().find_map(|it| it.strip_prefix("pgsteal_file "));
    Ok(pages.context("/proc/vmstat has no pgsteal_file")?.parse()?)
}

fn host_cpu() -> Result<f64> {
    cgroup_cpu(&cgroup::root()?)
}

/// By process name, the number of processes and their PSS in MiB.
type Programs = BTreeMap<String, (usize, f64)>;

/// The IDs of a machine's processes, and their memory.
fn processes(machine: &Machine) -> Result<(Vec<u32>, Programs)> {
    let (mut pids, mut programs) = (Vec::new(), Programs::new());
    let mut cgroups = cgroup::walk(machine.cgroup());
    cgroups.push(machine.cgroup().to_owned());
    for cgroup in cgroups {
        for line in fs::read_to_string(cgroup.join("cgroup.procs"))?.lines() {
            let pid = line.parse()?;
            let read = |file| fs::read_to_string(format!("/proc/{pid}/{file}"));
            let (name, pss) = (read("comm"), pss_mib(pid));
            // A process that has exited since the listing has no memory.
            if read("status").is_ok_and(|it| it.contains("VmRSS:")) {
                let (count, mib) = programs.entry(name?.trim().to_owned()).or_default();
                *count += 1;
                *mib += pss?;
                pids.push(pid);
            }
        }
    }
    Ok((pids, programs))
}

/// The bytes written to the machine's block device, after a sync.
fn written(machine: &Machine) -> Result<f64> {
    let data = File::open(machine.dir().join("data"))?;
    nix::unistd::syncfs(&data)?;
    let device = data.metadata()?.dev();
    let stat = fs::read_to_string(format!(
        "/sys/dev/block/{}:{}/stat",
        major(device),
        minor(device)
    ))?;
    let sectors: f64 = stat
        .split_whitespace()
        .nth(6)
        .context("invalid block statistics")?
        .parse()?;
    Ok(sectors * 512.0)
}
