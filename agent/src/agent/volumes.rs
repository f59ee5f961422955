//! The volume manager with its plugins, and the release of volumes by `pintle down`.

use std::sync::Arc;
use std::time::Duration;

use pintle_proto::admin::{Check, Health};

use super::removal::{Progress, stop_all};
use super::{Agent, volume_config};
use crate::config::AgentConfig;
use crate::describe;
use crate::supervisor::{Kind, Supervisor};
use crate::volume::csi::Csi;
use crate::volume::disk::Disk;
use crate::volume::host_path::HostPath;
use crate::volume::local::Local;
use crate::volume::manager::ManagerConfig;
use crate::volume::nfs::Nfs;
use crate::volume::plugin::{VolumePlugin, blocking};

/// How long `pintle down` waits for the plugins before it unmounts without them.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(20);

/// The plugins; the first that supports a volume provides it.
pub(super) fn plugins(
    config: &AgentConfig,
    local: Local,
    csi: Arc<Csi>,
) -> Vec<Arc<dyn VolumePlugin>> {
    let dir = &config.kubelet_dir;
    vec![
        Arc::new(local),
        Arc::new(Disk(dir.clone())),
        Arc::new(HostPath(dir.clone())),
        Arc::new(Nfs(dir.clone())),
        csi,
    ]
}

pub(super) fn manager_config(config: &AgentConfig) -> ManagerConfig {
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    ManagerConfig {
        records_dir: config.agent_dir().join("mounts"),
        kubelet_dir: config.kubelet_dir.clone(),
        memory_dir: volume_config(config).memory_dir,
        boot_id: boot_id.unwrap_or_default().trim().to_owned(),
    }
}

impl Agent {
    pub(super) fn start_volumes(&self, supervisor: &Supervisor) {
        let node_info = self.inner.csi.clone().run(supervisor.shutdown());
        supervisor.spawn("csi", Kind::Essential, node_info);
        let (manager, shutdown) = (self.inner.volume_manager.clone(), supervisor.shutdown());
        supervisor.spawn("volumes", Kind::Essential, async move {
            shutdown.run_until_cancelled(manager.run()).await;
        });
    }

    pub(super) fn start_reclaiming(&self, supervisor: &Supervisor) {
        let (manager, shutdown) = (self.inner.volume_manager.clone(), supervisor.shutdown());
        let (local, uses) = (self.inner.local_volumes.clone(), manager.changes());
        supervisor.spawn("reclaim", Kind::Essential, async move {
            let reclaim = Box::pin(local.reclaim(|name| manager.is_in_use(name), uses));
            shutdown.run_until_cancelled(reclaim).await;
        });
    }

    /// One line of `pintle status` for each built-in volume that has no PersistentVolume.
    pub(super) fn orphan_checks(&self) -> Vec<Check> {
        let check = |detail, hint: &str| Check {
            component: "node".to_owned(),
            name: "volumes".to_owned(),
            health: Health::Degraded.into(),
            detail,
            hint: hint.to_owned(),
        };
        let hint = "delete the directory, or create a PersistentVolume of its name";
        match self.inner.local_volumes.orphans() {
            Ok(orphans) => (orphans.iter())
                .map(|orphan| check(format!("no PersistentVolume for {orphan}"), hint))
                .collect(),
            Err(error) => vec![check(describe::chain(&error), "")],
        }
    }

    /// Stops the pods that have volumes and releases those, while the drivers' pods and the session
    /// still run.
    pub(super) async fn release_volumes(&self, progress: Progress<'_>) {
        let inner = &self.inner;
        let manager = &inner.volume_manager;
        if !*inner.running.borrow() || manager.is_empty() {
            return;
        }
        // Workers would restart the containers, or report their pods as completed.
        inner.stop_workers.cancel();
        let workers = tokio::time::timeout(RELEASE_TIMEOUT, inner.workers_stopped.cancelled());
        if workers.await.is_err() {
            return;
        }
        let (mut sandboxes, pods) = (inner.runtime.list(), manager.pods());
        sandboxes.retain(|sandbox| pods.contains(&sandbox.spec.pod_uid));
        progress(format!("unmounting the volumes of {} pods", pods.len()));
        stop_all(&inner.runtime, sandboxes).await;
        let released = async {
            for uid in pods {
                // That also ends a container that was just being created.
                if let Err(error) = inner.runtime.remove_sandbox(&uid).await {
                    return Err(describe::chain(&error));
                }
                let volumes = inner.volumes.clone();
                let unmounted = blocking(move || Ok(volumes.unmount_sub_paths(&uid))).await;
                if let Ok(Err(error)) = unmounted {
                    return Err(describe::chain(&error));
                }
            }
            manager.release_all().await;
            // Otherwise the volumes could not be detached from this node.
            let mut health = inner.health.watch();
            drop(health.wait_for(|it| !it.has_stored_volumes).await);
            Ok(())
        };
        match tokio::time::timeout(RELEASE_TIMEOUT, released).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(error, "failed to release the volumes"),
            Err(_) => tracing::warn!("timed out waiting for the volumes to be released"),
        }
    }
}
