//! Reads ConfigMaps and Secrets, whose data may be only in the store.

use std::time::Duration;

use bytes::Bytes;
use pintle_client::{Cached, Informer, Kind};

use super::Informers;

/// After a failed read.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// An object exists, but this server has failed to read its data. A node must not take that for a deletion.
#[derive(Debug)]
pub(crate) struct Unreadable;

impl Informers {
    /// The whole JSON of an object; `None` if it does not exist. `pintle status` reports a failure that lasts.
    pub(crate) async fn read<K: Kind>(
        &self,
        from: &Informer<Cached<K>>,
        key: &str,
    ) -> Result<Option<Bytes>, Unreadable> {
        let load = async || match from.get(key) {
            Some(cached) => self.client.load_json(&cached).await,
            None => Ok(None),
        };
        let loaded = match load().await {
            // That version may just have been replaced and compacted.
            Err(_) => load().await,
            loaded => loaded,
        };
        loaded.map_err(|status| {
            tracing::warn!(key, %status, "failed to read a {}", K::KIND);
            let action = format!("read the {} {key} for its nodes", K::KIND);
            pintle_supervisor::retrying(&action, &status, RETRY_INTERVAL);
            Unreadable
        })
    }
}
