//! Usage from /proc: the host, network interfaces and processes.

use std::fs;
use std::path::Path;

use pintle_util::procfs::{self, Meminfo, kib_field};

use super::{Cpu, Interface, Io, Memory, Traffic, Usage};
use crate::cgroup::stats::{devices, keyed, pressure};

/// `USER_HZ` is 100 on every supported architecture.
const NANOS_PER_TICK: u64 = 10_000_000;

fn file(path: &str) -> String {
    // The name of an interface or a process need not be UTF-8.
    let bytes = fs::read(format!("/proc/{path}")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

fn numbers(text: &str) -> Vec<u64> {
    let words = text.split_whitespace();
    words.map_while(|word| word.parse().ok()).collect()
}

/// When the host booted, in nanoseconds since the epoch.
pub fn boot_time() -> Option<i64> {
    let nanos = keyed(&file("stat"), "btime")?.checked_mul(1_000_000_000)?;
    nanos.try_into().ok()
}

/// Usage of the whole host, computed as cAdvisor does for the root cgroup.
pub fn host(root_cgroup: &Path) -> Usage {
    let (stat, timestamp) = (file("stat"), crate::now_nanos());
    let stalls = |resource: &str| pressure(&file(&format!("pressure/{resource}")));
    Usage {
        timestamp,
        cpu: Cpu {
            pressure: stalls("cpu"),
            ..host_cpu(&stat).unwrap_or_default()
        },
        memory: Memory {
            pressure: stalls("memory"),
            ..procfs::meminfo().map_or_default(|meminfo| host_memory(&meminfo, &file("vmstat")))
        },
        io: Io {
            devices: devices(root_cgroup),
            pressure: stalls("io"),
        },
        processes: None,
        threads: procfs::threads(),
        thread_limit: None,
    }
}

fn host_cpu(stat: &str) -> Option<Cpu> {
    let ticks = numbers(stat.strip_prefix("cpu ")?);
    let &[user, nice, system, _idle, _iowait, irq, softirq, ..] = &ticks[..] else {
        return None;
    };
    let (user, system) = (user + nice, system + irq + softirq);
    Some(Cpu {
        usage_nanos: (user + system).checked_mul(NANOS_PER_TICK),
        user_nanos: user.checked_mul(NANOS_PER_TICK),
        system_nanos: system.checked_mul(NANOS_PER_TICK),
        ..Cpu::default()
    })
}

/// The usage is anonymous memory and page cache, without the kernel's memory and huge page pools (runc's
/// `rootStatsFromMeminfo`).
fn host_memory(meminfo: &Meminfo, vmstat: &str) -> Memory {
    let cache = meminfo.cached + meminfo.buffers + meminfo.swap_cached;
    let usage = meminfo.anon_pages.map(|anonymous| anonymous + cache);
    Memory {
        usage,
        working_set: usage
            .zip(meminfo.inactive_file)
            .map(|(usage, inactive)| usage.saturating_sub(inactive)),
        rss: meminfo.anon_pages,
        cache: Some(cache),
        active_file: meminfo.active_file,
        inactive_file: meminfo.inactive_file,
        mapped_file: Some(meminfo.mapped),
        swap: Some(meminfo.swap_total.saturating_sub(meminfo.swap_free)),
        limit: Some(meminfo.mem_total),
        swap_limit: Some(meminfo.swap_total),
        page_faults: keyed(vmstat, "pgfault"),
        major_page_faults: keyed(vmstat, "pgmajfault"),
        oom_kills: keyed(vmstat, "oom_kill"),
        ..Memory::default()
    }
}

/// The interfaces of this process's network namespace, except `lo`.
pub fn host_network() -> Vec<Interface> {
    network("self")
}

/// The interfaces of a process's network namespace, except `lo`.
pub(super) fn network(process: &str) -> Vec<Interface> {
    interfaces(&file(&format!("{process}/net/dev")))
}

fn interfaces(table: &str) -> Vec<Interface> {
    let traffic = |counters: &[u64]| match *counters {
        [bytes, packets, errors, dropped, ..] => Some(Traffic {
            bytes,
            packets,
            errors,
            dropped,
        }),
        _ => None,
    };
    let interface = |line: &str| {
        let (name, counters) = line.split_once(':')?;
        let counters = numbers(counters);
        Some(Interface {
            name: name.trim().to_owned(),
            rx: traffic(&counters)?,
            tx: traffic(counters.get(8..)?)?,
        })
    };
    let all = table.lines().filter_map(interface);
    all.filter(|interface| interface.name != "lo").collect()
}

/// Adds the processes' proportional shares, so that pages which they share count once.
pub(super) fn add_memory(pids: &[u32], memory: &mut Memory) {
    for pid in pids {
        let rollup = file(&format!("{pid}/smaps_rollup"));
        for (sum, name) in [
            (&mut memory.working_set, "Pss"),
            (&mut memory.rss, "Pss_Anon"),
            (&mut memory.mapped_file, "Pss_File"),
            (&mut memory.swap, "SwapPss"),
        ] {
            if let Some(bytes) = kib_field(&rollup, name) {
                *sum.get_or_insert(0) += bytes;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_is_busy_except_when_idle_waiting_or_preempted() {
        let cpu = host_cpu("cpu  1 2 4 1000 2000 8 16 3000 0 0\ncpu0 1 1 1 1 1 1 1\n").unwrap();
        assert_eq!(cpu.usage_nanos, Some(310_000_000));
        assert_eq!(cpu.user_nanos, Some(30_000_000));
        assert_eq!(host_cpu(""), None);
    }

    #[test]
    fn the_hosts_usage_excludes_slab_and_huge_page_pools() {
        let mut meminfo = procfs::meminfo().unwrap();
        meminfo.mem_total = 1000 << 10;
        meminfo.buffers = 8 << 10;
        meminfo.cached = 90 << 10;
        meminfo.swap_cached = 2 << 10;
        meminfo.inactive_file = Some(20 << 10);
        meminfo.swap_total = 64 << 10;
        meminfo.swap_free = 60 << 10;
        meminfo.anon_pages = Some(70 << 10);
        meminfo.slab = 130 << 10;
        meminfo.hugetlb = Some(400 << 10);
        let memory = host_memory(&meminfo, "pgfault 7\n");
        assert_eq!(memory.cache, Some(100 << 10));
        assert_eq!(memory.working_set, Some(150 << 10));
        assert_eq!(memory.available(), Some(850 << 10));
        assert_eq!(memory.swap_available(), Some(60 << 10));
        assert_eq!((memory.page_faults, memory.oom_kills), (Some(7), None));
    }

    #[test]
    fn interfaces_are_listed_without_loopback() {
        let table = "Inter-|   Receive |  Transmit\n face |bytes    packets errs drop\n    \
                     lo: 1 1 0 0 0 0 0 0 1 1 0 0 0 0 0 0\n  eth0:12345678901 2 3 4 0 0 0 0 5 6 7 8 0 0 0 0\n";
        let traffic = |bytes, packets, errors, dropped| Traffic {
            bytes,
            packets,
            errors,
            dropped,
        };
        let expected = Interface {
            name: "eth0".to_owned(),
            rx: traffic(12_345_678_901, 2, 3, 4),
            tx: traffic(5, 6, 7, 8),
        };
        assert_eq!(interfaces(table), [expected]);
    }
}
