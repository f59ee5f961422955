//! Where the files of ConfigMap, Secret, downward API and projected volumes are stored, and whether they fit.
//!
//! ConfigMaps are on disk, as with the kubelet, and bound at the path in memory that every release updates. The rest is
//! in the pod's [own file system](crate::memory). No cgroup of the pod is charged for that, so it may not use up the
//! node's memory.

use std::path::Path;

use k8s_openapi::api::core::v1::{Pod, Volume};
use parking_lot::Mutex;
use pintle_kube_types::access::prelude::*;
use pintle_view::pod::volumes;

use super::payload::Payload;
use super::{atomic, is_payload_volume};
use crate::directory::make_directory;
use crate::memory::{self, Fallback};
use crate::ownership::fs_group;
use crate::{VolumeError, Volumes, mounted};

/// Keeps the pod's file system mounted while it has no sandbox. No volume's name has a dot.
const USER: &str = ".volumes";
/// The most that is kept free. Less than ten times this keeps a tenth.
const MAX_RESERVE: u64 = 256 << 20;

/// Held from the check of the free space to the end of the write.
static GROWING: Mutex<()> = Mutex::new(());

/// What a pod's volumes in memory draw on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pool {
    /// The node's memory.
    Memory,
    /// The run directory's file system, for a pod that a release before 0.7.0 started.
    RunDirectory,
}

impl Pool {
    fn name(self) -> &'static str {
        match self {
            Self::Memory => "the node's memory",
            Self::RunDirectory => "the run directory, which a recreated pod does not use",
        }
    }

    /// What a pod gets even from the reserve, so that a neighbour cannot keep it from starting.
    fn allowance(self) -> u64 {
        match self {
            Self::Memory => 1 << 20,
            Self::RunDirectory => 64 << 10,
        }
    }

    /// The free bytes above the reserve.
    fn spare(self, directory: &Path) -> Result<u64, VolumeError> {
        let (free, total) = match self {
            Self::Memory => {
                let memory = pintle_util::procfs::meminfo()
                    .map_err(VolumeError::file("read", Path::new("/proc/meminfo")))?;
                (memory.mem_available.unwrap_or_default(), memory.mem_total)
            }
            Self::RunDirectory => {
                let info = rustix::fs::statvfs(directory)
                    .map_err(|error| VolumeError::file("inspect", directory)(error.into()))?;
                (info.f_bavail * info.f_frsize, info.f_blocks * info.f_frsize)
            }
        };
        Ok(free.saturating_sub(MAX_RESERVE.min(total / 10)))
    }
}

/// Whether a volume has ConfigMaps, and nothing that must stay off the disk.
fn belongs_on_disk(volume: &Volume) -> bool {
    let sources = || (volume.projected.iter()).flat_map(|it| it.sources.iter().flatten());
    let has_credentials = sources().any(|it| {
        it.secret.is_some() || it.service_account_token.is_some() || it.pod_certificate.is_some()
    });
    volume.config_map.is_some() || (sources().any(|it| it.config_map.is_some()) && !has_credentials)
}

impl Volumes {
    /// Gives each pod its own file system, which takes the right to mount.
    #[must_use]
    pub fn with_mounts(mut self) -> Self {
        self.may_mount = true;
        self
    }

    /// Mounts the pod's file system. Idempotent.
    pub(super) fn mount_memory(&self, pod: &Pod, uid: &str) -> Result<(), VolumeError> {
        if !self.may_mount || volumes(pod).next().is_none() {
            return Ok(());
        }
        let has_user_namespace = pod.spec.as_ref().and_then(|it| it.host_users) == Some(false);
        let fallback = Fallback::of_pod(has_user_namespace);
        memory::join(&self.config.memory_dir.join(uid), USER, fallback)
    }

    /// Writes a volume's files. `in_memory` is the size of the pod's volumes in memory so far.
    pub(super) fn write(
        &self,
        pod: &Pod,
        volume: &Volume,
        payload: &Payload,
        in_memory: &mut u64,
    ) -> Result<(), VolumeError> {
        let uid = pod.uid();
        let directory = self.memory_path(uid, &volume.name);
        make_directory(&directory, 0o777)?;
        if self.may_mount && belongs_on_disk(volume) && mounted::is_vacant(&directory)? {
            let on_disk = self.pod_dir(uid).join("volumes").join(&volume.name);
            make_directory(&on_disk, 0o777)?;
            mounted::bind(&on_disk, &directory)?;
        }
        let stamp = self.clock.now().as_nanosecond().to_string();
        let write = || atomic::write(&directory, payload, fs_group(pod), &stamp).map(drop);
        if mounted::is_mount_point(&directory)? {
            return write();
        }
        let pool = if mounted::is_mount_point(&self.config.memory_dir.join(uid))? {
            Pool::Memory
        } else {
            Pool::RunDirectory
        };
        let size = atomic::size_of(payload);
        let total = *in_memory + size;
        let may_not_fit = total > pool.allowance() && size > atomic::size(&directory);
        let _one_at_a_time = may_not_fit.then(|| GROWING.lock());
        if may_not_fit && size > pool.spare(&directory)? {
            let pool = pool.name();
            return Err(VolumeError::NoSpace { size, pool });
        }
        *in_memory = total;
        write()
    }

    /// The bytes of memory that the node holds for a pod's volumes, outside the pod's cgroup.
    pub fn memory_usage(&self, pod: &Pod) -> u64 {
        let uid = pod.uid();
        let payloads = volumes(pod).filter(|it| is_payload_volume(it));
        (payloads.map(|it| self.memory_path(uid, &it.name)))
            .filter(|path| mounted::is_mount_point(path).is_ok_and(|it| !it))
            .map(|path| atomic::size(&path))
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use pintle_kube_codec::Codec;
    use pintle_view::{Clock, ClusterState};
    use rustix::mount::{MountFlags, mount};
    use serde_json::json;

    use super::super::payload::File;
    use super::*;
    use crate::VolumeConfig;
    use crate::kubelet_dir::KubeletDir;
    use crate::logs::LogDir;

    const MIB: usize = 1 << 20;

    /// Volumes whose run directory has 4 MiB.
    fn bench(dir: &Path) -> Volumes {
        let run = dir.join("run");
        fs::create_dir(&run).unwrap();
        mount(
            "tmpfs",
            &run,
            "tmpfs",
            MountFlags::empty(),
            Some(c"size=4m"),
        )
        .unwrap();
        let config = VolumeConfig {
            pods_dir: dir.join("pods"),
            memory_dir: run.join("volumes"),
            kubelet_dir: KubeletDir::new(&dir.join("kubelet")),
            log_dir: LogDir::default(),
            cluster_domain: String::new(),
            cluster_dns: [192, 0, 2, 1].into(),
        };
        let api = pintle_view::testing::control_plane(|_| unreachable!());
        let volumes = Volumes::build(config, ClusterState::new(), api, Clock::system());
        volumes.unwrap().with_mounts()
    }

    fn pod() -> Pod {
        let map = json!({"configMap": {"name": "c"}});
        let volumes = json!([
            {"name": "map", "configMap": {"name": "c"}},
            {"name": "maps", "projected": {"sources": [map, {"downwardAPI": {}}]}},
            {"name": "secret", "secret": {"secretName": "s"}},
            {"name": "mixed", "projected": {"sources": [map, {"secret": {"name": "s"}}]}},
            {"name": "token", "projected": {"sources": [map, {"serviceAccountToken": {"path": "t"}}]}},
        ]);
        let spec = json!({"containers": [], "volumes": volumes});
        Pod::from_json_value(&json!({"metadata": {"uid": "uid"}, "spec": spec})).unwrap()
    }

    fn write(bench: &Volumes, name: &str, byte: u8, length: usize) -> Result<(), VolumeError> {
        let pod = pod();
        let file = File {
            content: vec![byte; length],
            mode: 0o644,
            owner: None,
        };
        let volume = volumes(&pod).find(|it| it.name == name).unwrap();
        bench.mount_memory(&pod, "uid")?;
        bench.write(&pod, volume, &[("key".to_owned(), file)].into(), &mut 0)
    }

    #[test]
    fn config_maps_are_on_disk_and_no_volume_is_in_the_run_directory() {
        mounted::in_mount_namespace(|dir| {
            let (bench, pod) = (bench(dir), pod());
            for byte in [1, 2] {
                for volume in volumes(&pod) {
                    let name = &volume.name;
                    write(&bench, name, byte, 5 * MIB).unwrap();
                    let read = fs::read(bench.memory_path("uid", name).join("key"));
                    assert_eq!(read.unwrap()[0], byte, "{name}");
                    let is_on_disk = dir.join("pods/uid/volumes").join(name).join("key").exists();
                    assert_eq!(is_on_disk, name.starts_with("map"), "{name}");
                }
            }
            let run = rustix::fs::statvfs(dir.join("run")).unwrap();
            assert_eq!(run.f_bfree, run.f_blocks);
            assert_eq!(bench.memory_usage(&pod) >> 20, 15);
        });
    }

    #[test]
    fn a_pod_of_an_earlier_release_gets_updates_until_they_would_fill_the_run_directory() {
        mounted::in_mount_namespace(|dir| {
            let bench = bench(dir);
            let volume = bench.memory_path("uid", "map");
            fs::create_dir_all(volume.join("..0")).unwrap();
            let held = fs::File::open(&volume).unwrap();
            let seen = format!(
                "/proc/self/fd/{}/key",
                std::os::fd::AsRawFd::as_raw_fd(&held)
            );
            write(&bench, "map", 1, MIB).unwrap();
            let error = write(&bench, "map", 2, 11 * MIB / 4).unwrap_err();
            assert!(matches!(error, VolumeError::NoSpace { .. }), "{error}");
            assert_eq!(fs::read(&seen).unwrap()[0], 1);
            // The reserve is there for updates that do not grow, and for small volumes.
            fs::write(dir.join("run/other"), vec![0; 7 * MIB / 4]).unwrap();
            write(&bench, "map", 3, MIB).unwrap();
            assert_eq!(fs::read(&seen).unwrap()[0], 3);
            fs::write(dir.join("run/more"), vec![0; MIB]).unwrap();
            write(&bench, "token", 1, 1024).unwrap();
        });
    }
}
