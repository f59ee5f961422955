//! The leader's task that keeps each volume's failure annotation in step with the ledger.
//!
//! Watches claims, volumes, and the damage that `pintle backup verify` marks in the destination.
//! Who reacts next: the status and metrics of every server, and `pintle why`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolume;
use pintle_backup::{DAMAGED, Entry, State};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::storage::BACKUP_FAILURE;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::VolumeBackups;

const LIST_TIMEOUT: Duration = Duration::from_mins(1);

impl VolumeBackups {
    /// Runs until it is dropped. Without a destination, it returns after one complete pass.
    pub async fn note_failures(&self) {
        self.synced().await;
        while !self.update_notes().await || self.config.key_file.is_some() {
            sleep(self.config.damage_interval()).await;
        }
    }

    /// Returns whether every write succeeded.
    pub(super) async fn update_notes(&self) -> bool {
        // Read first: a backup that ends after this changes the resourceVersion, and so refuses a stale note.
        let volumes = self.client.informer::<PersistentVolume>().list();
        let ledger = self.ledger();
        let mut damaged = BTreeSet::new();
        if ledger.with(State::Saved).next().is_some() {
            let listed = self.at_repository("damage", |it, cluster, _| it.damaged(cluster));
            // A destination that is down is reported by the next backup.
            if let Ok(Ok(names)) = timeout(LIST_TIMEOUT, listed).await {
                damaged = names;
            }
        }
        let mut notes = BTreeMap::new();
        for entry in &ledger.claims {
            // A cluster that never had a destination needs no writes: `pintle why` sees that no snapshot is named.
            if self.config.key_file.is_some() || entry.saved.is_some() {
                notes.insert(entry.volume.as_deref(), note(entry, &damaged));
            }
        }
        let mut is_complete = true;
        for volume in volumes {
            let (meta, name) = (&volume.metadata, volume.metadata.name.as_deref());
            let note = notes.get(&name).copied().flatten();
            if note != meta.annotation(BACKUP_FAILURE) {
                let metadata = json!({"resourceVersion": meta.resource_version, "annotations": {BACKUP_FAILURE: note}});
                is_complete &= self.patch(name.unwrap_or_default(), metadata).await.is_ok();
            }
        }
        is_complete
    }
}

fn note<'a>(entry: &'a Entry, damaged: &BTreeSet<String>) -> Option<&'a str> {
    match entry.state {
        State::Excluded => entry.is_left_out().then(|| entry.why()),
        State::Failed => Some(entry.why()),
        State::Saved => (damaged.contains(&entry.saved.as_ref()?.repository)).then_some(DAMAGED),
    }
}
