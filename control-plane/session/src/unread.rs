//! Fills a delta with the data of large ConfigMaps and Secrets, which is only in the store.
//!
//! An object that cannot be read does not hold up the delta. It is sent as [`UNREAD`], which is not JSON, so agents
//! of every release keep the version that they have. It is sent again once a read succeeds.

use std::collections::BTreeSet;

use bytes::Bytes;
use tokio::task::JoinSet;

use super::batch::{Batch, Item};
use super::board::data::{RETRY_INTERVAL, Unreadable};
use super::view::View;
use super::watched::Entry;

/// Stands for an object whose data has not been read.
pub(super) const UNREAD: &[u8] = b"unread";

/// Reads an object's whole JSON; `None` if it does not exist.
pub(super) trait Data: Clone + Send + Sync + 'static {
    fn load(&self, entry: &Entry)
    -> impl Future<Output = Result<Option<Bytes>, Unreadable>> + Send;
}

/// The objects of one session that were unreadable.
#[derive(Default)]
pub(super) struct Unread {
    entries: BTreeSet<Entry>,
    /// One for each entry, which ends when that is readable.
    retries: JoinSet<Entry>,
}

impl Unread {
    /// Reads the objects of a delta that `view` has composed.
    pub(super) async fn fill(&mut self, batch: &mut Batch, view: &mut View, data: &impl Data) {
        for item in batch.items.iter_mut().filter(|item| item.object == UNREAD) {
            let entry = item.entry.clone();
            if let Ok(json) = data.load(&entry).await {
                *item = Item::new(entry, json.unwrap_or_default());
                continue;
            }
            view.forget_version(&entry);
            if self.entries.insert(entry.clone()) {
                self.retries.spawn(until_readable(entry, data.clone()));
            }
        }
        if batch.head.snapshot {
            batch.items.retain(|item| !item.object.is_empty());
        }
    }

    /// Waits for an object that is readable again. Cancelling loses nothing.
    pub(super) async fn recovered(&mut self) -> Entry {
        while let Some(ended) = self.retries.join_next().await {
            if let Ok(entry) = ended {
                self.entries.remove(&entry);
                return entry;
            }
        }
        std::future::pending().await
    }
}

async fn until_readable(entry: Entry, data: impl Data) -> Entry {
    loop {
        pintle_progress::sleep(RETRY_INTERVAL).await;
        if data.load(&entry).await.is_ok() {
            return entry;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use pintle_client::PodView;

    use super::*;
    use crate::view::{Current, News, Source};
    use crate::watched::Watched;

    /// A pod that uses the large ConfigMaps `a/bad` and `a/good`.
    #[derive(Clone, Default)]
    struct World {
        is_repaired: Arc<AtomicBool>,
    }

    impl Source for World {
        fn pod(&self, _: &str) -> Option<Arc<PodView>> {
            Some(Arc::new(
                serde_json::from_str(r#"{"metadata":{}}"#).unwrap(),
            ))
        }

        fn current(&self, kind: Watched, _: &str) -> Option<Current> {
            let object = if kind == Watched::Pod { b"{}" } else { UNREAD };
            Some(Current {
                version: "1".to_owned(),
                object: object.into(),
            })
        }

        fn edges(&self, _: Watched, _: &str) -> BTreeSet<Entry> {
            let keys = ["a/bad", "a/good"];
            keys.map(|key| (Watched::ConfigMap, key.into())).into()
        }

        fn holds(&self, _: &str) -> bool {
            false
        }
    }

    impl Data for World {
        async fn load(&self, (_, key): &Entry) -> Result<Option<Bytes>, Unreadable> {
            let is_readable = &**key == "a/good" || self.is_repaired.load(Ordering::Relaxed);
            is_readable.then(|| Some("data".into())).ok_or(Unreadable)
        }
    }

    async fn next(unread: &mut Unread, view: &mut View, world: &World) -> Vec<String> {
        view.update_edges(Watched::Pod, world);
        let is_snapshot = view.revision() == 0;
        let delta = view.compose(world, News::default(), 1, is_snapshot);
        let mut delta = delta.unwrap_or_default();
        unread.fill(&mut delta, view, world).await;
        delta.shown()
    }

    #[tokio::test(start_paused = true)]
    async fn an_unreadable_object_holds_up_no_other_and_follows_when_it_is_readable() {
        let (mut unread, mut view, world) = (Unread::default(), View::default(), World::default());
        view.touch(Watched::Pod, "a/p", &world);
        let snapshot = next(&mut unread, &mut view, &world).await;
        assert_eq!(snapshot, ["a/bad=unread", "a/good=data", "a/p={}"]);
        assert!(!view.is_dirty());
        let early = tokio::time::timeout(RETRY_INTERVAL * 5, unread.recovered());
        early.await.unwrap_err();

        // A session that resumes tries it again.
        view.touch_all_sent();
        let resumed = next(&mut unread, &mut view, &world).await;
        assert_eq!(resumed, ["a/bad=unread"]);
        assert_eq!(unread.retries.len(), 1);

        world.is_repaired.store(true, Ordering::Relaxed);
        let (kind, key) = unread.recovered().await;
        view.touch(kind, &key, &world);
        assert_eq!(next(&mut unread, &mut view, &world).await, ["a/bad=data"]);
    }
}
