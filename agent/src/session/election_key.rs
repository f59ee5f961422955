//! The key that authenticates the elections of announced addresses. It is stored beside the node's identity, so that a
//! node which starts while all servers are down takes part.

use std::path::{Path, PathBuf};

use hex::FromHex as _;
use pintle_util::error::chain;
use tokio::sync::watch;

use super::identity;

/// `None` until a server has sent one.
pub(super) type Key = Option<[u8; 16]>;

pub(super) struct ElectionKey {
    path: PathBuf,
    key: watch::Sender<Key>,
}

impl std::fmt::Debug for ElectionKey {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("ElectionKey")
            .finish_non_exhaustive()
    }
}

/// A damaged file counts as missing: the next session replaces it.
fn read(path: &Path) -> Key {
    <[u8; 16]>::from_hex(identity::read(path).ok()??).ok()
}

impl ElectionKey {
    pub(super) fn load(identity_dir: &Path) -> Self {
        let path = identity_dir.join("election.key");
        Self {
            key: watch::Sender::new(read(&path)),
            path,
        }
    }

    pub(super) fn watch(&self) -> watch::Receiver<Key> {
        self.key.subscribe()
    }

    /// Takes the key of a Welcome.
    pub(super) fn set(&self, received: &[u8]) {
        let Ok(key) = <[u8; 16]>::try_from(received) else {
            return;
        };
        if read(&self.path) != Some(key)
            && let Err(error) = identity::write(&self.path, hex::encode(key).as_bytes())
        {
            tracing::warn!(error = chain(&error), "failed to store the election key");
        }
        self.key
            .send_if_modified(|known| known.replace(key) != Some(key));
    }
}
