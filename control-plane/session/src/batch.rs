//! A delta on its way to one node. It shares its objects with the board and with all other sessions.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use pintle_proto::node::{Change, Delta};
use pintle_proto::pieces::{DIGEST_BYTES, Pieces};
use sha2::{Digest as _, Sha256};

use super::watched::{Entry, Watched};

/// One version of an object, as nodes are sent it.
#[derive(Debug)]
pub(super) struct Item {
    pub(super) entry: Entry,
    /// JSON; empty if the object is deleted.
    pub(super) object: Bytes,
    digest: OnceLock<[u8; DIGEST_BYTES]>,
}

impl Item {
    pub(super) fn new(entry: Entry, object: Bytes) -> Arc<Self> {
        Arc::new(Self {
            entry,
            object,
            digest: OnceLock::new(),
        })
    }

    pub(super) fn kind(&self) -> Watched {
        self.entry.0
    }

    /// The [`digest`] of the object, which is computed once for all sessions.
    pub(super) fn digest(&self) -> [u8; DIGEST_BYTES] {
        *self.digest.get_or_init(|| digest(&self.object))
    }

    fn change(&self) -> Change {
        let (kind, key) = &self.entry;
        Change {
            group_resource: kind.group_resource().unwrap_or_default().to_owned(),
            resource: kind.resource().into(),
            key: (**key).to_owned(),
            object: self.object.clone(),
        }
    }
}

/// As in `Hello.known_objects`.
pub(super) fn digest(object: &[u8]) -> [u8; DIGEST_BYTES] {
    let mut digest = [0; DIGEST_BYTES];
    digest.copy_from_slice(&Sha256::digest(object)[..DIGEST_BYTES]);
    digest
}

/// See the module's description.
#[derive(Debug, Default)]
pub(super) struct Batch {
    /// The delta without its changes.
    pub(super) head: Delta,
    pub(super) items: Vec<Arc<Item>>,
}

impl Batch {
    /// The objects as `key=JSON`.
    #[cfg(test)]
    pub(super) fn shown(&self) -> Vec<String> {
        let items = self.items.iter();
        let shown = items.map(|item| format!("{}={}", item.entry.1, item.object.escape_ascii()));
        shown.collect()
    }
}

impl From<Batch> for Pieces {
    fn from(Batch { mut head, items }: Batch) -> Self {
        let items = Arc::new(items);
        let changes = (0..items.len()).map(move |index| Delta {
            changes: vec![items[index].change()],
            ..Delta::default()
        });
        let patches = Arc::new(std::mem::take(&mut head.slice_patches));
        let patches = (0..patches.len()).map(move |index| Delta {
            slice_patches: vec![patches[index].clone()],
            ..Delta::default()
        });
        Self::of_delta(head, changes.chain(patches))
    }
}
