//! The volumes' part of a node's teardown: through the plugins while an agent runs, and otherwise from the records.
//!
//! Nothing here deletes data. The empty UID stands for the pods that are gone while their volumes are still staged.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::join_all;
use parking_lot::Mutex;
use pintle_kube_types::storage::LOCAL_DRIVER;
use pintle_util::error::chain;
use pintle_util::mountinfo::Mount;

use super::record::{Record, RecordedUse};
use super::{ManagerConfig, VolumeManager, directories, remove_aliases};
use crate::plugin::{PluginError, Volume, blocking};
use crate::{VolumeError, bind, mounted};

/// The volumes of each pod, by its UID.
pub type Uses = BTreeMap<String, Vec<Arc<Volume>>>;

fn add<'a>(uses: &mut Uses, volume: &Arc<Volume>, users: impl Iterator<Item = &'a RecordedUse>) {
    let mut uids: Vec<_> = users.map(|it| it.publication.pod_uid.clone()).collect();
    if uids.is_empty() {
        uids.push(String::new());
    }
    for uid in uids {
        uses.entry(uid).or_default().push(volume.clone());
    }
}

/// Whether a volume needs a driver or a server, which may run in a pod.
pub fn has_server(volume: &Volume) -> bool {
    let spec = volume.source.persistent();
    volume.plugin != LOCAL_DRIVER
        && spec.is_none_or(|it| it.local.is_none() && it.host_path.is_none())
}

/// Unmounts a pod's subPaths and ConfigMaps, which keep their disks busy, and the aliases of its ephemeral volumes.
pub async fn unmount_binds(config: ManagerConfig, uid: &str) -> Result<(), VolumeError> {
    let uid = uid.to_owned();
    let unmounted = blocking(move || {
        let own = config.memory_dir.join(&uid);
        let sub_paths = Path::new(crate::subpath::DIRECTORY);
        // The others are file systems in memory, and images.
        let is_bind = |below: &Path, mount: &Mount| {
            below.starts_with(sub_paths) || mount.root != Path::new("/")
        };
        Ok(mounted::unmount_some_below(&own, is_bind).and_then(|()| remove_aliases(&config, &uid)))
    });
    unmounted.await?
}

impl VolumeManager {
    /// The volumes that pods have or wait for.
    pub fn uses(&self) -> Uses {
        let mut uses = Uses::new();
        for entry in self.0.state.lock().volumes.values() {
            add(&mut uses, &entry.machine.volume, entry.machine.uses());
        }
        uses
    }

    /// Unpublishes a pod's volumes, which this manager will not give to it again. Then waits until those of `volumes`
    /// that no other pod uses are unstaged. The pod's containers must have ended.
    pub async fn close(&self, uid: &str, volumes: &[Arc<Volume>]) {
        let mut progress = self.0.progress.subscribe();
        self.0.state.lock().closed.insert(uid.to_owned());
        if !volumes.is_empty() {
            // A backoff can be longer than the teardown.
            self.wake(true);
        }
        while !self.give_up(uid).is_empty() || self.is_unstaging(volumes) {
            if progress.changed().await.is_err() {
                return;
            }
        }
    }

    fn is_unstaging(&self, volumes: &[Arc<Volume>]) -> bool {
        let state = self.0.state.lock();
        let mut entries = (volumes.iter()).filter_map(|it| state.volumes.get(&it.unique_name));
        entries.any(|it| it.machine.uses().next().is_none())
    }
}

/// The recorded volumes, for unmounting them without their plugins. The records stay, so that an agent has the plugins
/// finish.
#[derive(Debug)]
pub struct Recorded {
    config: ManagerConfig,
    /// The volumes and publications that have not been unmounted.
    left: Mutex<Vec<Record>>,
}

impl Recorded {
    /// Reads the records.
    pub fn load(config: ManagerConfig) -> Result<Self, VolumeError> {
        let records = config.records().load()?.into_iter();
        let left = Mutex::new(records.map(|(record, _)| record).collect());
        Ok(Self { config, left })
    }

    /// The volumes that may be mounted.
    pub fn uses(&self) -> Uses {
        let mut uses = Uses::new();
        for record in &*self.left.lock() {
            add(
                &mut uses,
                &Arc::new(record.volume.clone()),
                record.uses.iter(),
            );
        }
        uses
    }

    /// Unmounts a pod's volumes, and then the staging paths of those that no pod has any more, which it returns.
    pub async fn unmount(&self, uid: &str) -> Result<Vec<Volume>, VolumeError> {
        self.unmount_all(self.targets(uid)).await?;
        let unused = self.forget(uid);
        let paths: Vec<_> = unused
            .iter()
            .filter_map(|it| it.staging_path.clone())
            .collect();
        self.unmount_all(paths).await?;
        Ok(unused)
    }

    fn targets(&self, uid: &str) -> Vec<PathBuf> {
        let mut targets = Vec::new();
        for Record { volume, uses, .. } in &*self.left.lock() {
            let own = uses.iter().find(|it| it.publication.pod_uid == uid);
            targets.extend(own.and_then(|it| self.config.mount_point(volume, &it.publication)));
        }
        targets
    }

    fn forget(&self, uid: &str) -> Vec<Volume> {
        let mut left = self.left.lock();
        let unused = left.extract_if(.., |record| {
            let is_own = uid.is_empty() || !record.uses.is_empty();
            record.uses.retain(|it| it.publication.pod_uid != uid);
            is_own && record.uses.is_empty()
        });
        unused.map(|record| record.volume).collect()
    }

    async fn unmount_all(&self, paths: Vec<PathBuf>) -> Result<(), PluginError> {
        let unmounts = paths.into_iter().map(|path| {
            let config = self.config.clone();
            blocking(move || unmount(&config, &path))
        });
        join_all(unmounts).await.into_iter().collect()
    }
}

/// Unmounts a target or staging path, and removes it if it is empty.
pub(super) fn unmount(config: &ManagerConfig, path: &Path) -> Result<(), PluginError> {
    // A driver may mount below its staging path.
    if !bind::is_mounted(path)? {
        mounted::unmount_below(path).map_err(|error| PluginError::Failed(chain(&error)))?;
    }
    directories::remove(config, path)
}
