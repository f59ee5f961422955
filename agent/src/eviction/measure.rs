//! Reads the eviction signals from the kernel, and what each pod uses. Changes nothing.

use std::fs;
use std::path::{Path, PathBuf};

use super::monitor::{Observation, Observations};
use super::rank::Usage;
use super::threshold::{Resource, Signal};
use crate::node::host;
use crate::pod::worker::PodEntry;
use crate::runtime::{Runtime, stats};
use crate::volume::Volumes;

/// Where the node's resources are measured.
#[derive(Debug)]
pub struct Meter {
    /// On `nodefs`.
    pub data_dir: PathBuf,
    /// On `imagefs`.
    pub images_dir: PathBuf,
    /// The memory limit of all pods together, if there is one.
    pub pods_memory: Option<u64>,
    /// Knows the containers and their cgroups.
    pub runtime: Runtime,
    /// Knows the pods' directories.
    pub volumes: Volumes,
}

impl Meter {
    /// The current value of every signal that the machine has.
    pub fn signals(&self) -> Observations {
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let mut observations = Observations::new();
        let mut observe = |signal, available: Option<u64>, capacity: Option<u64>| {
            // A file system without an inode limit, such as btrfs, reports zero for both.
            if let (Some(available), Some(capacity @ 1..)) = (available, capacity) {
                let observation = Observation {
                    available,
                    capacity,
                };
                observations.insert(signal, observation);
            }
        };
        let meminfo = read("/proc/meminfo");
        let field = |name| host::meminfo(&meminfo, name);
        observe(Signal::Memory, field("MemAvailable"), field("MemTotal"));
        if let Some(limit) = self.pods_memory {
            let cgroups = self.runtime.cgroups();
            let used = cgroups.memory(cgroups.root()).working_set;
            let available = used.map(|used| limit.saturating_sub(used));
            observe(Signal::AllocatableMemory, available, Some(limit));
        }
        for (dir, space, inodes) in [
            (&self.data_dir, Signal::NodeFs, Signal::NodeFsInodes),
            (&self.images_dir, Signal::ImageFs, Signal::ImageFsInodes),
        ] {
            if let Ok(info) = rustix::fs::statvfs(dir) {
                let bytes = |blocks: u64| blocks.checked_mul(info.f_frsize);
                observe(space, bytes(info.f_bavail), bytes(info.f_blocks));
                observe(inodes, Some(info.f_ffree), Some(info.f_files));
            }
        }
        let limit = host::task_limit();
        let available = limit.zip(stats::host_threads());
        let available = available.map(|(limit, tasks)| limit.saturating_sub(tasks));
        observe(Signal::Pids, available, limit);
        observations
    }

    /// What a pod uses of a resource; `None` while it has no sandbox. May block for long.
    pub fn usage(&self, resource: Resource, entry: &PodEntry) -> Option<Usage> {
        match resource {
            Resource::Memory | Resource::Pids => self.processes(resource, entry),
            Resource::Storage => self.disk(entry),
            Resource::Inodes => self.files(entry, |it| self.runtime.disk().measure(it).inodes),
        }
    }

    /// The bytes of a pod's writable layers, logs and `emptyDir` volumes. May block for long.
    pub fn disk(&self, entry: &PodEntry) -> Option<Usage> {
        self.files(entry, |it| self.runtime.disk().measure(it).bytes)
    }

    /// The directory of a container's writable layer.
    pub fn writable_layer(&self, container_id: &str) -> PathBuf {
        let container = self.images_dir.join("containers").join(container_id);
        container.join("upper")
    }

    /// The sizes of the trees that count as a pod's ephemeral storage.
    pub fn files(&self, entry: &PodEntry, size: impl Fn(&Path) -> u64) -> Option<Usage> {
        let sandbox = self.runtime.sandbox(entry.uid())?;
        let mut usage = Usage::default();
        for container in sandbox.containers {
            let layer = self.writable_layer(&container.id);
            let logs = entry.log_dir.join(&container.name);
            let used = usage.containers.entry(container.name);
            *used.or_insert_with(|| size(&logs)) += size(&layer);
        }
        // Besides the volumes, containers can write to their termination logs and /etc/hosts.
        let pod_dir = self.volumes.pod_dir(entry.uid());
        for name in ["containers", "etc-hosts", "hostname", "resolv.conf"] {
            usage.total += size(&pod_dir.join(name));
        }
        let volumes = fs::read_dir(pod_dir.join("volumes"));
        for volume in volumes.into_iter().flatten().flatten() {
            let name = volume.file_name().to_string_lossy().into_owned();
            usage.volumes.insert(name, size(&volume.path()));
        }
        let parts = usage.containers.values().chain(usage.volumes.values());
        usage.total += parts.sum::<u64>();
        Some(usage)
    }

    fn processes(&self, resource: Resource, entry: &PodEntry) -> Option<Usage> {
        let cgroups = self.runtime.cgroups();
        let pod = cgroups.find_pod(entry.uid())?;
        let mut usage = Usage::default();
        let containers = entry.containers.iter();
        for (name, id) in containers.filter_map(|it| Some((&it.name, it.running.as_ref()?))) {
            let cgroup = pod.join(id);
            let used = if resource == Resource::Memory {
                let working_set = cgroups.memory(&cgroup).working_set;
                working_set.unwrap_or_else(|| anonymous_memory(&cgroup))
            } else {
                let threads = fs::read_to_string(cgroup.join("cgroup.threads"));
                threads.map_or(0, |ids| ids.lines().count() as u64)
            };
            usage.containers.insert(name.clone(), used);
            usage.total += used;
        }
        if resource == Resource::Memory {
            // The pod's cgroup also has the tmpfs files of containers that have exited.
            let working_set = cgroups.memory(&pod).working_set;
            usage.total = working_set.unwrap_or(usage.total);
        }
        Some(usage)
    }
}

/// Stands in for the working set on a host without the memory controller.
fn anonymous_memory(cgroup: &Path) -> u64 {
    let pids = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
    let of_process = |pid| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        host::meminfo(&status, "RssAnon")
    };
    pids.lines().filter_map(of_process).sum()
}
