//! Reads the eviction signals from the kernel, and what each pod uses. Changes nothing.

use std::collections::HashSet;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};

use super::monitor::{Observation, Observations};
use super::rank::Usage;
use super::threshold::{Resource, Signal};
use crate::node::host;
use crate::pod::worker::PodEntry;
use crate::runtime::Runtime;
use crate::volume::Volumes;
use crate::walk;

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
            let used = cgroups.stats(cgroups.root()).memory_working_set;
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
        let available = limit.zip(tasks(&read("/proc/loadavg")));
        let available = available.map(|(limit, tasks)| limit.saturating_sub(tasks));
        observe(Signal::Pids, available, limit);
        observations
    }

    /// What a pod uses of a resource; `None` while it has no sandbox. May block for long.
    pub fn usage(&self, resource: Resource, entry: &PodEntry) -> Option<Usage> {
        match resource {
            Resource::Memory | Resource::Pids => self.processes(resource, entry),
            Resource::Storage => self.disk(entry),
            Resource::Inodes => self.files(entry, |_| 1),
        }
    }

    /// The bytes of a pod's writable layers, logs and `emptyDir` volumes. May block for long.
    pub fn disk(&self, entry: &PodEntry) -> Option<Usage> {
        self.files(entry, |file| file.blocks().saturating_mul(512))
    }

    fn files(&self, entry: &PodEntry, size: fn(&Metadata) -> u64) -> Option<Usage> {
        let sandbox = self.runtime.sandbox(entry.uid())?;
        let mut usage = Usage::default();
        for container in sandbox.containers {
            let layer = self.images_dir.join("containers").join(&container.id);
            let logs = entry.log_dir.join(&container.name);
            let used = usage.containers.entry(container.name);
            *used.or_insert_with(|| tree_size(&logs, size)) +=
                tree_size(&layer.join("upper"), size);
        }
        // Besides the volumes, containers can write to their termination logs and /etc/hosts.
        let pod_dir = self.volumes.pod_dir(entry.uid());
        for name in ["containers", "etc-hosts", "hostname", "resolv.conf"] {
            usage.total += tree_size(&pod_dir.join(name), size);
        }
        let volumes = fs::read_dir(pod_dir.join("volumes"));
        for volume in volumes.into_iter().flatten().flatten() {
            let name = volume.file_name().to_string_lossy().into_owned();
            usage.volumes.insert(name, tree_size(&volume.path(), size));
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
                let working_set = cgroups.stats(&cgroup).memory_working_set;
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
            let working_set = cgroups.stats(&pod).memory_working_set;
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

/// The number of processes and threads, from /proc/loadavg.
fn tasks(loadavg: &str) -> Option<u64> {
    let (_running, all) = loadavg.split_whitespace().nth(3)?.split_once('/')?;
    all.parse().ok()
}

/// Like `du`: follows no symbolic link and counts each inode once. A mount below `root`, which a pod
/// can propagate into an `emptyDir` and which may hang, is not touched.
fn tree_size(root: &Path, size: fn(&Metadata) -> u64) -> u64 {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let Ok(directory) = rustix::fs::open(root, flags, Mode::empty()) else {
        return fs::symlink_metadata(root).map_or(0, |file| size(&file));
    };
    let (mut linked, mut total) = (HashSet::new(), 0);
    walk::tree(directory, |file| {
        if let Ok(file) = file.metadata()
            && (file.is_dir() || file.nlink() == 1 || linked.insert(file.ino()))
        {
            total += size(&file);
        }
        Ok(())
    });
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_counts_each_inode_once_and_nothing_behind_a_link() {
        let [dir, outside] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        fs::write(outside.path().join("large"), vec![1; 9000]).unwrap();
        fs::create_dir(dir.path().join("sub")).unwrap();
        fs::write(dir.path().join("sub/file"), vec![1; 500]).unwrap();
        fs::hard_link(dir.path().join("sub/file"), dir.path().join("again")).unwrap();
        std::os::unix::fs::symlink(&outside, dir.path().join("link")).unwrap();
        let length = |file: &Metadata| if file.is_file() { file.len() } else { 0 };
        assert_eq!(tree_size(dir.path(), length), 500);
        assert_eq!(tree_size(dir.path(), |_| 1), 4);
        assert_eq!(tree_size(&dir.path().join("link"), length), 0);
        assert_eq!(tree_size(&dir.path().join("absent"), |_| 1), 0);
    }

    #[test]
    fn tasks_are_the_denominator_of_loadavg() {
        assert_eq!(tasks("0.20 0.18 0.12 1/80 11206\n"), Some(80));
        assert_eq!(tasks(""), None);
    }
}
