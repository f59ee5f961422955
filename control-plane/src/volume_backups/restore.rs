//! The leader's task that restores volumes.
//!
//! Watches PersistentVolumes with the restore annotation, has their nodes fetch the data, and removes the annotation.
//! Who reacts next: the node, whose pods have waited for the directory.

use std::collections::BTreeSet;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::PersistentVolume;
use pintle_client::InformerEvent;
use pintle_kube_types::storage::RESTORE_REQUESTED;
use pintle_proto::node::volume_target::Action;
use pintle_util::backoff::Backoff;
use tokio::time::{Instant, sleep};

use super::{CONNECT_GRACE, Volume, VolumeBackups, VolumeError};

/// Up to five minutes, because each attempt can download the whole volume.
const RETRY: Backoff = Backoff::from_millis(2_000, 300_000);

impl VolumeBackups {
    /// Runs until it is dropped.
    pub(crate) async fn restore(&self) {
        let informer = self.client.informer::<PersistentVolume>();
        let mut events = informer.subscribe();
        let (mut names, mut running) = (BTreeSet::new(), FuturesUnordered::new());
        loop {
            tokio::select! {
                event = events.next() => match event {
                    Some(InformerEvent::Added(new) | InformerEvent::Updated { new, .. }) => {
                        if let Some(volume) = Volume::of(&new)
                            && volume.is_restoring
                            && names.insert(volume.name.clone())
                        {
                            running.push(Box::pin(self.retry(volume.name)));
                        }
                    }
                    Some(_) => {}
                    None => return,
                },
                Some(name) = running.next() => {
                    names.remove(&name);
                }
            }
        }
    }

    async fn retry(&self, name: String) -> String {
        let mut delay = RETRY.first;
        while let Some(volume) = self.current(&name).filter(|it| it.is_restoring) {
            let result = Box::pin(self.fetch(&volume)).await;
            if let Err(error) = &result {
                self.report("VolumeRestoreFailed", "restore", &volume, error);
            }
            if matches!(result, Ok(()) | Err(VolumeError::NotConnected(_))) {
                delay = RETRY.first;
            }
            sleep(delay).await;
            delay = RETRY.after(delay);
        }
        name
    }

    async fn fetch(&self, volume: &Volume) -> Result<(), VolumeError> {
        volume.format?;
        let saved = volume.saved.as_ref().ok_or(VolumeError::NoBackup)?;
        let (_, mut request) = self.request(Action::Restore, volume, Some(&saved.repository))?;
        request.snapshots = vec![saved.snapshot.clone()];
        let (reason, message) = match self
            .call(volume, request, Instant::now() + CONNECT_GRACE)
            .await?
        {
            Some(_) => (
                "VolumeRestored",
                format!("Restored {volume} as of {:.0}", saved.time),
            ),
            None => ("VolumeKept", format!("Kept the existing data of {volume}")),
        };
        self.events
            .record(volume.regarding.clone(), "Normal", reason, message);
        Ok(self.annotate(volume, RESTORE_REQUESTED, None).await?)
    }
}
