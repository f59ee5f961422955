//! The protobuf form of a revision. It is made at first use, shared by all clients, and freed once they stop using it:
//! most controllers list only when they start.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use pintle_kube_types::status::Status;

use super::{Entry, Hub};

/// A message is freed between one and two of these after its last use.
pub(super) const SWEEP_INTERVAL: Duration = Duration::from_mins(5);

/// How many messages this process has made. While that stays the same and none is left, no sweep is needed.
static ENCODED: AtomicU64 = AtomicU64::new(0);

#[derive(Debug, Default)]
pub(super) struct Slot(Mutex<Option<Kept>>);

#[derive(Debug)]
struct Kept {
    message: Bytes,
    /// Whether it was used since the last sweep.
    is_used: bool,
}

impl Slot {
    /// Frees an unused message, and returns whether one is left.
    fn sweep(&self) -> bool {
        let mut slot = self.0.lock();
        slot.take_if(|kept| !std::mem::take(&mut kept.is_used));
        slot.is_some()
    }
}

impl Entry {
    /// The object's protobuf message, which `encode` makes of its JSON unless it is cached.
    pub(crate) fn protobuf(
        &self,
        encode: impl FnOnce(&[u8]) -> Result<Vec<u8>, Status>,
    ) -> Result<Bytes, Status> {
        // Held while encoding, so that the watchers of a new revision encode it once.
        let mut slot = self.derived().protobuf.0.lock();
        if let Some(kept) = &mut *slot {
            kept.is_used = true;
            return Ok(kept.message.clone());
        }
        let message = Bytes::from(encode(&self.json()?)?.into_boxed_slice());
        ENCODED.fetch_add(1, Ordering::Relaxed);
        let kept = slot.insert(Kept {
            message,
            is_used: true,
        });
        Ok(kept.message.clone())
    }
}

impl Hub {
    /// Frees the unused messages of present objects, and never returns. Those of older revisions leave with the
    /// history, which is bounded.
    pub(super) async fn expire_protobuf(&self) {
        let (mut seen, mut has_messages) = (0, false);
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            let encoded = ENCODED.load(Ordering::Relaxed);
            if has_messages || encoded != seen {
                (seen, has_messages) = (encoded, self.sweep_protobuf().await);
            }
        }
    }

    async fn sweep_protobuf(&self) -> bool {
        let caches: Vec<_> = self.resources.read().values().cloned().collect();
        let mut has_messages = false;
        for cache in caches {
            for entry in cache.snapshot("").entries {
                has_messages |= entry.derived.get().is_some_and(|it| it.protobuf.sweep());
                tokio::task::coop::consume_budget().await;
            }
        }
        has_messages
    }
}
