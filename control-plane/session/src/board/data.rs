//! Reads ConfigMaps and Secrets, whose data may be only in the store.

use std::time::Duration;

use bytes::Bytes;
use pintle_client::{Cached, Informer, Kind};

use super::Informers;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Informers {
    /// The whole JSON of an object; `None` if it does not exist. A failed read is repeated, because a node must not take
    /// it for a deletion.
    pub(crate) async fn read<K: Kind>(
        &self,
        from: &Informer<Cached<K>>,
        key: &str,
    ) -> Option<Bytes> {
        loop {
            let cached = from.get(key)?;
            match self.client.load_json(&cached).await {
                Ok(json) => return json,
                Err(status) => tracing::warn!(key, %status, "failed to read a {}", K::KIND),
            }
            pintle_progress::sleep(RETRY_INTERVAL).await;
        }
    }
}
