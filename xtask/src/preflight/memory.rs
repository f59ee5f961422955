//! How many compilers fit into the machine's memory.

use std::path::Path;
use std::{env, fs};

use anyhow::{Context, Result, ensure};

use super::GIB;

/// The peak of the largest crate's compiler in a release build.
const FIRST_JOB_GIB: f64 = 2.4;
/// What a second compiler added to that peak.
const FURTHER_JOB_GIB: f64 = 1.6;

pub(super) struct Memory {
    pub(super) available_gib: f64,
    swap_gib: f64,
}

impl Memory {
    /// What the machine has available, or the limit of this process's cgroup if that is less.
    pub(super) fn read() -> Result<Self> {
        let meminfo =
            fs::read_to_string("/proc/meminfo").context("failed to read /proc/meminfo")?;
        let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let limit = cgroup_limit_gib(Path::new("/sys/fs/cgroup"), &cgroups);
        Self::parse(&meminfo, limit).context("invalid /proc/meminfo: expected MemAvailable")
    }

    fn parse(meminfo: &str, limit_gib: f64) -> Option<Self> {
        let gib = |field: &str| {
            let value = meminfo.lines().find_map(|line| line.strip_prefix(field))?;
            let kib: f64 = value.split_whitespace().next()?.parse().ok()?;
            Some(kib * 1024.0 / GIB)
        };
        Some(Self {
            available_gib: gib("MemAvailable:")?.min(limit_gib),
            swap_gib: gib("SwapFree:").unwrap_or(0.0),
        })
    }

    /// Fails if not even one compiler fits.
    pub(super) fn check(&self) -> Result<()> {
        let total = self.available_gib + self.swap_gib;
        ensure!(
            total >= FIRST_JOB_GIB,
            "the build needs {FIRST_JOB_GIB} GiB of memory, and {total:.1} GiB are available; hint: stop other programs, or add swap"
        );
        Ok(())
    }

    /// The jobs that fit, if they are fewer than Cargo's default and the user has set no number.
    pub(super) fn job_limit(&self) -> Option<u16> {
        if env::var_os("CARGO_BUILD_JOBS").is_some() {
            return None;
        }
        let cpus = std::thread::available_parallelism().ok()?.get();
        Some(self.jobs()).filter(|jobs| usize::from(*jobs) < cpus)
    }

    fn jobs(&self) -> u16 {
        let fits = |further: &u16| {
            FIRST_JOB_GIB + f64::from(*further) * FURTHER_JOB_GIB <= self.available_gib
        };
        (1..u16::MAX).take_while(fits).last().unwrap_or(0) + 1
    }
}

/// The lowest limit from the process's cgroup up to the root, in cgroup v2 or v1.
fn cgroup_limit_gib(mount: &Path, cgroups: &str) -> f64 {
    let mut lowest = f64::INFINITY;
    for (prefix, hierarchy, file) in [
        ("0::/", "", "memory.max"),
        (":memory:/", "memory", "memory.limit_in_bytes"),
    ] {
        let own = cgroups.lines().find_map(|line| line.split_once(prefix));
        for cgroup in own.iter().flat_map(|(_, path)| Path::new(path).ancestors()) {
            let text = fs::read_to_string(mount.join(hierarchy).join(cgroup).join(file));
            if let Ok(bytes) = text.unwrap_or_default().trim().parse::<f64>() {
                lowest = lowest.min(bytes / GIB);
            }
        }
    }
    lowest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(available_mib: u32, swap_mib: u32, limit_gib: f64) -> Memory {
        let (available, swap) = (available_mib * 1024, swap_mib * 1024);
        let meminfo =
            format!("MemTotal: 1 kB\nMemAvailable:  {available} kB\nSwapFree: {swap} kB\n");
        Memory::parse(&meminfo, limit_gib).unwrap()
    }

    #[test]
    fn little_memory_means_fewer_jobs_and_too_little_a_refusal() {
        for (available, swap, jobs, builds) in [
            (7000, 0, 3, true),
            (4200, 0, 2, true),
            (3300, 8000, 1, true),
            (1500, 2000, 1, true),
            (1500, 0, 1, false),
        ] {
            let memory = machine(available, swap, f64::INFINITY);
            assert_eq!((memory.jobs(), memory.check().is_ok()), (jobs, builds));
        }
    }

    #[test]
    fn the_limit_of_a_parent_cgroup_counts() {
        let mount = tempfile::tempdir().unwrap();
        fs::create_dir_all(mount.path().join("a/b")).unwrap();
        fs::write(mount.path().join("a/b/memory.max"), "max\n").unwrap();
        fs::write(mount.path().join("a/memory.max"), "4294967296\n").unwrap();
        let jobs = |cgroups| machine(7000, 0, cgroup_limit_gib(mount.path(), cgroups)).jobs();
        assert_eq!((jobs("0::/a/b\n"), jobs("0::/c\n")), (2, 3));
    }
}
