//! Which of a pod's files count against its storage limits, and which against a full file system.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::rank::Usage;
use super::threshold::Signal;
use crate::runtime::{ContainerState, ContainerStatus};

/// The `f_type` of btrfs and ZFS, whose subvolumes and datasets have their own device numbers but share free space.
const POOLED: [i128; 2] = [0x9123_683e, 0x2fc1_2fc1];

/// The files to count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// A pod's ephemeral storage, which excludes containers that do not run (`removeTerminatedContainers`).
    Ephemeral,
    /// All that an eviction frees.
    All,
    /// Logs and volumes.
    NodeFs,
    /// Writable layers.
    ImageFs,
}

impl Scope {
    /// The files on the file system of a disk signal (`buildSignalToRankFunc`).
    pub fn of(signal: Signal, data_dir: &Path, images_dir: &Path) -> Self {
        match signal {
            _ if is_shared(data_dir, images_dir) => Self::All,
            Signal::ImageFs | Signal::ImageFsInodes => Self::ImageFs,
            _ => Self::NodeFs,
        }
    }
}

/// Whether two directories draw on the same free space. One that does not exist yet does.
pub fn is_shared(one: &Path, other: &Path) -> bool {
    let device = |dir| fs::metadata(dir).ok().map(|it| it.dev());
    let is_pooled =
        |dir| rustix::fs::statfs(dir).is_ok_and(|it| POOLED.contains(&it.f_type.into()));
    let devices = device(one).zip(device(other));
    devices.is_none_or(|(one, other)| one == other) || (is_pooled(one) && is_pooled(other))
}

/// Where a pod's files are.
pub(super) struct Trees {
    /// Each container with its writable layer.
    pub(super) containers: Vec<(PathBuf, ContainerState)>,
    pub(super) log_dir: PathBuf,
    pub(super) pod_dir: PathBuf,
}

impl Trees {
    pub(super) fn usage(&self, scope: Scope, size: impl Fn(&Path) -> u64) -> Usage {
        let unless = |other, path: &Path| if scope == other { 0 } else { size(path) };
        let on_node_fs = |path: &Path| unless(Scope::ImageFs, path);
        let mut usage = Usage::default();
        for (layer, container) in &self.containers {
            if scope != Scope::Ephemeral || container.state == ContainerStatus::Running {
                let logs = || on_node_fs(&self.log_dir.join(&container.name));
                let used = usage.containers.entry(container.name.clone());
                *used.or_insert_with(logs) += unless(Scope::NodeFs, layer);
            }
        }
        // Besides the volumes, containers can write to their termination logs and /etc/hosts.
        for name in ["containers", "etc-hosts", "hostname", "resolv.conf"] {
            usage.total += on_node_fs(&self.pod_dir.join(name));
        }
        let volumes = fs::read_dir(self.pod_dir.join("volumes"));
        for volume in volumes.into_iter().flatten().flatten() {
            let name = volume.file_name().to_string_lossy().into_owned();
            usage.volumes.insert(name, on_node_fs(&volume.path()));
        }
        let parts = usage.containers.values().chain(usage.volumes.values());
        usage.total += parts.sum::<u64>();
        usage
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_count_running_containers_and_pressure_the_full_file_system() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("volumes/scratch")).unwrap();
        let container = |name: &str, state| {
            let container = ContainerState {
                name: name.to_owned(),
                state,
                ..ContainerState::default()
            };
            (Path::new("layers").join(name), container)
        };
        let trees = Trees {
            containers: vec![
                container(
                    "init",
                    ContainerStatus::Exited(crate::runtime::Exit::default()),
                ),
                container("app", ContainerStatus::Running),
            ],
            log_dir: "logs".into(),
            pod_dir: dir.path().to_owned(),
        };
        let sizes = [
            ("layers/init", 10_000),
            ("layers/app", 2000),
            ("logs/init", 300),
            ("logs/app", 40),
            ("volumes/scratch", 5),
        ];
        let size = |path: &Path| {
            let known = sizes.iter().find(|(end, _)| path.ends_with(end));
            known.map_or(0, |(_, size)| *size)
        };
        for (scope, total) in [
            (Scope::Ephemeral, 2045),
            (Scope::All, 12_345),
            (Scope::NodeFs, 345),
            (Scope::ImageFs, 12_000),
        ] {
            assert_eq!(trees.usage(scope, size).total, total, "{scope:?}");
        }
    }

    #[test]
    fn signals_have_their_own_files_only_on_separate_file_systems() {
        let dir = tempfile::tempdir().unwrap();
        let (same, absent) = (dir.path(), dir.path().join("absent"));
        for (signal, images, scope) in [
            (Signal::NodeFs, same, Scope::All),
            (Signal::ImageFs, same, Scope::All),
            (Signal::NodeFs, &absent, Scope::All),
            (Signal::NodeFs, Path::new("/proc"), Scope::NodeFs),
            (Signal::ImageFsInodes, Path::new("/proc"), Scope::ImageFs),
        ] {
            assert_eq!(Scope::of(signal, same, images), scope, "{signal:?}");
        }
    }
}
