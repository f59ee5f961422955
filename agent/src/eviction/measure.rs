//! Reads the eviction signals from the kernel, and what each pod uses. Changes nothing.

use std::path::{Path, PathBuf};

use k8s_openapi::jiff::Timestamp;
use pintle_kube_types::storage::pod_claims;
use pintle_util::sort::CollectTree as _;
use pintle_volumes::Volumes;

use super::cgroup;
use super::disk::{Scope, Trees};
use super::monitor::{Observation, Observations};
use super::rank::Usage;
use super::threshold::{Resource, Signal};
use super::volumes::VolumeUsage;
use crate::host;
use crate::pod::PodEntry;
use crate::runtime::Runtime;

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
        if let Ok(memory) = pintle_util::procfs::meminfo() {
            observe(Signal::Memory, memory.mem_available, Some(memory.mem_total));
        }
        if let Some(limit) = self.pods_memory {
            let available = cgroup::available_memory(self.runtime.cgroups().root(), limit);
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
        let available = limit.zip(pintle_util::procfs::threads());
        let available = available.map(|(limit, tasks)| limit.saturating_sub(tasks));
        observe(Signal::Pids, available, limit);
        observations
    }

    /// What a pod uses of a signal's resource; `None` while it has no sandbox. May block for long.
    pub fn usage(&self, signal: Signal, entry: &PodEntry) -> Option<Usage> {
        let size = |path: &Path| self.runtime.disk().measure(path);
        match signal.resource() {
            resource @ (Resource::Memory | Resource::Pids) => {
                let pod = self.runtime.cgroups().find_pod(entry.uid())?;
                let all = entry.containers.iter();
                let running = all.filter_map(|it| Some((it.name.as_str(), it.running.as_deref()?)));
                let mut usage = cgroup::usage(resource, &pod, running);
                if resource == Resource::Memory {
                    usage.total += self.volumes.memory_usage(&entry.pod);
                }
                Some(usage)
            }
            Resource::Storage => self.files(entry, self.scope(signal), |it| size(it).bytes),
            Resource::Inodes => self.files(entry, self.scope(signal), |it| size(it).inodes),
        }
    }

    /// What the built-in volumes use of a signal's resource. May block for long.
    pub(super) fn built_in_volumes(&self, signal: Signal) -> VolumeUsage {
        let full = match signal {
            Signal::NodeFs | Signal::NodeFsInodes => &self.data_dir,
            Signal::ImageFs | Signal::ImageFsInodes => &self.images_dir,
            _ => return VolumeUsage::default(),
        };
        let now = Timestamp::now().as_second();
        VolumeUsage::measure(&self.data_dir, full, signal.resource(), now)
    }

    /// Adds the recent writes to a pod's built-in volumes to its usage.
    pub(super) fn charge(
        &self,
        volumes: &VolumeUsage,
        entry: &PodEntry,
        mut usage: Usage,
    ) -> Usage {
        if volumes.recent.is_empty() {
            return usage;
        }
        let written = pod_claims(&entry.pod).filter_map(|(volume, claim)| {
            let path = self.volumes.writable_path(&entry.pod, &volume.name)?;
            Some((claim, *volumes.recent.get(&path)?))
        });
        usage.claims = written.collect_tree();
        usage.total += usage.claims.values().sum::<u64>();
        usage
    }

    /// The files that a disk signal measures.
    pub fn scope(&self, signal: Signal) -> Scope {
        Scope::of(signal, &self.data_dir, &self.images_dir)
    }

    /// The bytes that count against a pod's storage limits. May block for long.
    pub fn disk(&self, entry: &PodEntry) -> Option<Usage> {
        let disk = self.runtime.disk();
        self.files(entry, Scope::Ephemeral, |it| disk.measure(it).bytes)
    }

    /// The directory of a container's writable layer.
    pub fn writable_layer(&self, container_id: &str) -> PathBuf {
        let container = self.images_dir.join("containers").join(container_id);
        container.join("upper")
    }

    /// The sizes of a pod's writable layers, logs and `emptyDir` volumes.
    pub fn files(
        &self,
        entry: &PodEntry,
        scope: Scope,
        size: impl Fn(&Path) -> u64,
    ) -> Option<Usage> {
        let all = self.runtime.sandbox(entry.uid())?.containers.into_iter();
        let trees = Trees {
            containers: all.map(|it| (self.writable_layer(&it.id), it)).collect(),
            log_dir: entry.log_dir.clone(),
            pod_dir: self.volumes.pod_dir(entry.uid()),
        };
        Some(trees.usage(scope, size))
    }
}
