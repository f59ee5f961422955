//! Asks a portal for a target's group tag, and gives up on a silent portal once it is no longer needed.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use pintle_progress::Progress;
use tokio_util::sync::CancellationToken;

use super::admin::{Admin, Chap, NO_RECORD, group_tag};
use super::borrowed::Borrowed;
use super::lun::Lun;
use super::owned::Owned;
use crate::plugin::PluginError;

/// The key of the file with the saved values of a discovery record.
const SAVED: &str = "saved-discovery";

/// The discoveries at one portal. They share its record, so they run in turn.
#[derive(Default)]
struct Queue {
    turn: tokio::sync::Mutex<()>,
    finished: Progress,
}

fn queue(portal: SocketAddr) -> Arc<Queue> {
    static QUEUES: Mutex<BTreeMap<SocketAddr, Weak<Queue>>> = Mutex::new(BTreeMap::new());
    let mut queues = QUEUES.lock();
    queues.retain(|_, it| it.strong_count() > 0);
    let queue = queues
        .get(&portal)
        .and_then(Weak::upgrade)
        .unwrap_or_default();
    queues.insert(portal, Arc::downgrade(&queue));
    queue
}

/// After `start`, a discovery ends once its portal has been silent for `grace`. A long queue alone does not end it.
pub(super) struct Cutoff {
    pub(super) start: CancellationToken,
    pub(super) grace: Duration,
}

impl Cutoff {
    pub(super) fn new(grace: Duration) -> Self {
        Self {
            start: CancellationToken::new(),
            grace,
        }
    }

    async fn limit<T>(
        &self,
        queue: &Queue,
        work: impl Future<Output = T>,
    ) -> Result<T, PluginError> {
        let silence = async {
            self.start.cancelled().await;
            queue.finished.stalled(self.grace).await;
        };
        tokio::select! {
            biased;
            done = work => Ok(done),
            () = silence => Err(PluginError::Failed("the portal does not respond".to_owned())),
        }
    }
}

fn record(address: &str) -> [&str; 6] {
    ["-m", "discoverydb", "-t", "sendtargets", "-p", address]
}

/// The discoveries of one volume.
pub(super) struct Discovery<'a> {
    pub(super) admin: &'a Admin,
    pub(super) owned: &'a Owned,
    pub(super) lun: &'a Lun,
}

impl Discovery<'_> {
    fn borrowed<'a>(&'a self, record: &'a [&'a str], portal: SocketAddr) -> Borrowed<'a> {
        Borrowed {
            admin: self.admin,
            lun: self.lun,
            record,
            owned: self.owned,
            file: (SAVED.to_owned(), portal),
        }
    }

    /// Creates no node records, which the host might log in to at boot.
    pub(super) async fn group_tag(
        &self,
        portal: SocketAddr,
        chap: &Chap,
        cutoff: &Cutoff,
    ) -> Result<u16, PluginError> {
        let Self { admin, lun, .. } = *self;
        let (queue, address) = (queue(portal), portal.to_string());
        let _turn = cutoff.limit(&queue, queue.turn.lock()).await?;
        let record = record(&address);
        let borrowed = self.borrowed(&record, portal);
        borrowed.restore().await?;
        // Only credentials need a record.
        let has_chap = !chap.discovery.is_empty();
        let is_new = has_chap && admin.show(lun, &record).await?.is_empty();
        let listing = Box::pin(async {
            if is_new {
                admin.run(lun, &record, &["-o", "new"], &[]).await?;
            }
            if has_chap {
                let shown = admin.show(lun, &record).await?;
                borrowed.change(&shown, &chap.discovery).await?;
            }
            // Only this command is cut off: it waits for the network. One that is killed while it writes a record
            // leaves the database locked.
            let action = ["-I", &lun.interface, "-o", "nonpersistent", "--discover"];
            let listing = cutoff
                .limit(&queue, admin.run(lun, &record, &action, &[NO_RECORD]))
                .await?;
            queue.finished.advance();
            listing
        });
        let listing = listing.await;
        borrowed.restore().await?;
        if is_new {
            admin
                .run(lun, &record, &["-o", "delete"], &[NO_RECORD])
                .await?;
        }
        group_tag(&listing?, portal, &lun.iqn).ok_or_else(|| {
            PluginError::Failed(format!(
                "the portal does not offer {} to this node",
                lun.iqn
            ))
        })
    }

    /// Restores the records that a crash has left changed. A discovery in flight restores its own.
    pub(super) async fn recover(&self) -> Result<(), PluginError> {
        for portal in self.owned.portals(SAVED)? {
            let (queue, address) = (queue(portal), portal.to_string());
            if let Ok(_turn) = queue.turn.try_lock() {
                self.borrowed(&record(&address), portal).restore().await?;
            }
        }
        Ok(())
    }
}
