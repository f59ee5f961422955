//! `/metrics/cadvisor`: usage under cAdvisor's names and labels.
//!
//! As on a kubelet, the node has the `id` "/", and a pod's own series have an empty `container` and `image`.
//! There is no pause container, so the network series are the pod's.

use std::collections::HashMap;

use pintle_util::sort::Order as _;

use super::exposition::Number::{Integer, Nanos};
use super::exposition::{Exposition, Number, time};
use super::sampler::{Measured, Snapshot};
use crate::runtime::stats::{BlockIo, Interface, Usage};

type Labels<'a> = [(&'a str, &'a str); 6];
type Family<T> = (&'static str, &'static str, fn(&T) -> Option<Number>);

#[rustfmt::skip]
const USAGE: &[Family<Usage>] = &[
    ("container_cpu_user_seconds_total", "CPU time in user mode.", |it| it.cpu.user_nanos.map(Nanos)),
    ("container_cpu_system_seconds_total", "CPU time in kernel mode.", |it| it.cpu.system_nanos.map(Nanos)),
    ("container_cpu_cfs_periods_total", "Elapsed periods of the CPU limit.", |it| it.cpu.quota.and(it.cpu.periods).map(Integer)),
    ("container_cpu_cfs_throttled_periods_total", "Periods with throttling.", |it| it.cpu.quota.and(it.cpu.throttled_periods).map(Integer)),
    ("container_cpu_cfs_throttled_seconds_total", "Time spent throttled.", |it| it.cpu.quota.and(it.cpu.throttled_nanos).map(Nanos)),
    ("container_spec_cpu_quota", "CPU limit in microseconds per period.", |it| it.cpu.quota.map(Integer)),
    ("container_spec_cpu_period", "Period of the CPU limit in microseconds.", |it| it.cpu.period.map(Integer)),
    ("container_spec_cpu_shares", "CPU weight, converted to shares.", |it| it.cpu.weight.map(shares)),
    ("container_spec_memory_limit_bytes", "Memory limit, or 0.", |it| limit(it.memory.limit, it.memory.usage)),
    ("container_spec_memory_swap_limit_bytes", "Swap limit, or 0.", |it| limit(it.memory.swap_limit, it.memory.usage)),
    ("container_spec_memory_reservation_limit_bytes", "Memory protected from reclaim.", |it| limit(it.memory.reservation, it.memory.usage)),
    ("container_memory_max_usage_bytes", "Highest memory usage.", |it| it.memory.peak.map(Integer)),
    ("container_memory_total_active_file_bytes", "Active page cache.", |it| it.memory.active_file.map(Integer)),
    ("container_memory_total_inactive_file_bytes", "Inactive page cache.", |it| it.memory.inactive_file.map(Integer)),
    ("container_memory_usage_bytes", "Memory in use, including the page cache.", |it| it.memory.usage.map(Integer)),
    ("container_memory_working_set_bytes", "Working set.", |it| it.memory.working_set.map(Integer)),
    ("container_memory_rss", "Anonymous memory in bytes.", |it| it.memory.rss.map(Integer)),
    ("container_memory_cache", "Page cache in bytes.", |it| it.memory.cache.map(Integer)),
    ("container_memory_mapped_file", "Mapped files in bytes.", |it| it.memory.mapped_file.map(Integer)),
    ("container_memory_swap", "Swap in use, in bytes.", |it| it.memory.swap.map(Integer)),
    ("container_oom_events_total", "Processes killed by the OOM killer.", |it| it.memory.oom_kills.map(Integer)),
    ("container_processes", "Number of processes.", |it| it.processes.map(Integer)),
    ("container_threads", "Number of threads.", |it| it.threads.map(Integer)),
    ("container_threads_max", "Thread limit, or 0.", |it| limit(it.thread_limit, it.threads)),
    ("container_pressure_cpu_waiting_seconds_total", "Time in which a task waited for a CPU.", |it| Some(Nanos(it.cpu.pressure?.some.total_nanos))),
    ("container_pressure_cpu_stalled_seconds_total", "Time in which all tasks waited for a CPU.", |it| Some(Nanos(it.cpu.pressure?.full.total_nanos))),
    ("container_pressure_memory_waiting_seconds_total", "Time in which a task waited for memory.", |it| Some(Nanos(it.memory.pressure?.some.total_nanos))),
    ("container_pressure_memory_stalled_seconds_total", "Time in which all tasks waited for memory.", |it| Some(Nanos(it.memory.pressure?.full.total_nanos))),
    ("container_pressure_io_waiting_seconds_total", "Time in which a task waited for I/O.", |it| Some(Nanos(it.io.pressure?.some.total_nanos))),
    ("container_pressure_io_stalled_seconds_total", "Time in which all tasks waited for I/O.", |it| Some(Nanos(it.io.pressure?.full.total_nanos))),
    ("container_last_seen", "When the usage was read, in Unix time.", |it| time(it.timestamp)),
];

#[rustfmt::skip]
const BLOCK_IO: &[Family<BlockIo>] = &[
    ("container_fs_reads_total", "Read operations.", |it| Some(Integer(it.reads))),
    ("container_fs_writes_total", "Write operations.", |it| Some(Integer(it.writes))),
    ("container_fs_reads_bytes_total", "Bytes read.", |it| Some(Integer(it.read_bytes))),
    ("container_fs_writes_bytes_total", "Bytes written.", |it| Some(Integer(it.written_bytes))),
];

#[rustfmt::skip]
const NETWORK: &[Family<Interface>] = &[
    ("container_network_receive_bytes_total", "Bytes received.", |it| Some(Integer(it.rx.bytes))),
    ("container_network_receive_packets_total", "Packets received.", |it| Some(Integer(it.rx.packets))),
    ("container_network_receive_errors_total", "Receive errors.", |it| Some(Integer(it.rx.errors))),
    ("container_network_receive_packets_dropped_total", "Packets dropped while receiving.", |it| Some(Integer(it.rx.dropped))),
    ("container_network_transmit_bytes_total", "Bytes transmitted.", |it| Some(Integer(it.tx.bytes))),
    ("container_network_transmit_packets_total", "Packets transmitted.", |it| Some(Integer(it.tx.packets))),
    ("container_network_transmit_errors_total", "Transmit errors.", |it| Some(Integer(it.tx.errors))),
    ("container_network_transmit_packets_dropped_total", "Packets dropped while transmitting.", |it| Some(Integer(it.tx.dropped))),
];

/// cAdvisor's `convertCPUWeightToCPULimit`, which is linear even where the weight came from runc's curve.
fn shares(weight: u64) -> Number {
    Integer(2 + (weight.clamp(1, 10_000) - 1) * 262_142 / 9999)
}

/// A resource that is accounted but unlimited has the limit 0 (cAdvisor's `specMemoryValue`).
fn limit(limit: Option<u64>, usage: Option<u64>) -> Option<Number> {
    limit.or(usage.and(Some(0))).map(Integer)
}

fn row<'a>(
    measured: &'a Measured,
    [namespace, pod]: [&'a str; 2],
    [container, image, name]: [&'a str; 3],
) -> (Labels<'a>, &'a Measured) {
    let labels = [
        ("container", container),
        ("id", measured.cgroup.as_str()),
        ("image", image),
        ("name", name),
        ("namespace", namespace),
        ("pod", pod),
    ];
    (labels, measured)
}

fn with<'a>(labels: &Labels<'a>, more: &[(&'a str, &'a str)]) -> Vec<(&'a str, &'a str)> {
    let mut all = [&labels[..], more].concat();
    all.order();
    all
}

/// `/dev/sda`, or the numbers of a device that sysfs does not list.
fn device_name(major: u32, minor: u32) -> String {
    let numbers = format!("{major}:{minor}");
    let uevent = std::fs::read_to_string(format!("/sys/dev/block/{numbers}/uevent"));
    let uevent = uevent.unwrap_or_default();
    let name = uevent.lines().find_map(|it| it.strip_prefix("DEVNAME="));
    name.map_or(numbers, |name| format!("/dev/{name}"))
}

/// Blocks.
pub(super) fn page(snapshot: &Snapshot, cpus: u64) -> String {
    let mut rows = vec![row(&snapshot.node, [""; 2], [""; 3])];
    rows.extend(snapshot.all_pods.iter().map(|it| row(it, [""; 2], [""; 3])));
    for pod in &snapshot.pods {
        let summary = &pod.entry.summary;
        let names = [summary.namespace.as_str(), &summary.name];
        rows.push(row(&pod.measured, names, [""; 3]));
        for it in &pod.containers {
            rows.push(row(&it.measured, names, [&it.name, &it.image, &it.id]));
        }
    }
    let mut page = Exposition::default();
    page.family("container_cpu_usage_seconds_total", "CPU time used.");
    for (labels, it) in &rows {
        let labels = with(labels, &[("cpu", "total")]);
        page.sample(&labels, it.usage.cpu.usage_nanos.map(Nanos));
    }
    for &(name, help, value) in USAGE {
        page.family(name, help);
        for (labels, it) in &rows {
            page.sample(labels, value(&it.usage));
        }
    }
    page.family("container_memory_failures_total", "Page faults.");
    for (labels, it) in &rows {
        let memory = &it.usage.memory;
        for (kind, count) in [
            ("pgfault", memory.page_faults),
            ("pgmajfault", memory.major_page_faults),
        ] {
            for scope in ["container", "hierarchy"] {
                let labels = with(labels, &[("failure_type", kind), ("scope", scope)]);
                page.sample(&labels, count.map(Integer));
            }
        }
    }
    page.family("container_start_time_seconds", "Start, in Unix time.");
    for (labels, it) in &rows {
        page.sample(labels, time(it.started_at));
    }
    let mut devices = HashMap::new();
    for &(name, help, value) in BLOCK_IO {
        page.family(name, help);
        for (labels, it) in &rows {
            for io in &it.usage.io.devices {
                let device = devices.entry((io.major, io.minor));
                let device = device.or_insert_with(|| device_name(io.major, io.minor));
                page.sample(&with(labels, &[("device", device.as_str())]), value(io));
            }
        }
    }
    for &(name, help, value) in NETWORK {
        page.family(name, help);
        for (labels, it) in &rows {
            for interface in &it.network {
                let labels = with(labels, &[("interface", &interface.name)]);
                page.sample(&labels, value(interface));
            }
        }
    }
    page.family("machine_cpu_cores", "Number of logical CPUs.");
    page.sample(&[], Some(Integer(cpus)));
    page.family("machine_memory_bytes", "Memory of the machine.");
    page.sample(&[], snapshot.node.usage.memory.limit.map(Integer));
    page.family("machine_swap_bytes", "Swap space of the machine.");
    page.sample(&[], snapshot.node.usage.memory.swap_limit.map(Integer));
    page.finish()
}
