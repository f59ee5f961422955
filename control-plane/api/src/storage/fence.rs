//! Leadership as a condition of writes: what a leader that was deposed still writes is refused.
//!
//! Who begins to lead writes a key ([`Fence::raise`]); the revision of that write is what its
//! clients' transactions compare from then on. The next leader's write of the same key fails
//! them all, decided where every write is decided: when the store applies it. So it does not
//! matter how late the old leader learns that it leads no more, nor that its server forwards its
//! writes to the new one. (Fencing tokens: Kleppmann, "How to do distributed locking", 2016; in
//! etcd's own recipes the revision of the election's key.)

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use pintle_client::transport::FencingToken;
use pintle_datastore::Datastore;
use pintle_kube_types::Status;
use pintle_store::{Compare, KeyValue, Op, Priority, StoreError, Txn, WatchRequest};

/// Pause before a watch that ended is begun again.
const WATCH_PAUSE: Duration = Duration::from_secs(1);

tokio::task_local! {
    /// The fence of the client whose write this task is doing.
    static CURRENT: Fence;
}

/// What a leader's writes hang on. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fence {
    key: Bytes,
    revision: u64,
}

impl Fence {
    /// Ends the validity of every fence that was raised at `key` before.
    pub async fn raise(store: &Datastore, key: &str, leader: &str) -> Result<Self, StoreError> {
        let key = Bytes::from(key.to_owned());
        let put = Op::put(key.clone(), leader.to_owned());
        let txn = Txn {
            success: vec![put],
            ..Txn::default()
        };
        // Deletions need the controllers.
        let revision = store.txn_with(txn, Priority::Cleanup).await?.revision;
        Ok(Self { key, revision })
    }

    /// Deletes the fence, unless another one has replaced it.
    pub async fn lower(&self, store: &Datastore) {
        let txn = Txn {
            compares: vec![self.compare()],
            success: vec![Op::delete(self.key.clone())],
            ..Txn::default()
        };
        if let Err(error) = store.txn(txn).await {
            tracing::debug!(%error, "failed to delete the fence");
        }
    }

    /// Waits until somebody else has raised one at the same key: from then on this leader's
    /// writes are refused, whether or not it knows yet that it leads no more.
    pub async fn fallen(&self, store: &Datastore) {
        loop {
            let request = WatchRequest {
                start: self.key.clone(),
                ..WatchRequest::default()
            };
            if let Ok(mut changes) = store.watch(request) {
                // What happened before the watch began is seen here, the rest there.
                let stands =
                    |kv: Option<KeyValue>| kv.is_some_and(|kv| kv.mod_revision == self.revision);
                if store.get(&self.key).is_ok_and(|kv| !stands(kv)) {
                    return;
                }
                while let Some(Ok(batch)) = changes.next().await {
                    if !batch.events.is_empty() {
                        return;
                    }
                }
            }
            tokio::time::sleep(WATCH_PAUSE).await;
        }
    }

    /// Does `work`, whose writes succeed only as long as the fence stands.
    pub(crate) async fn around<T>(
        fence: Option<&FencingToken>,
        work: impl Future<Output = T>,
    ) -> T {
        match fence.cloned() {
            Some(FencingToken { key, revision }) => {
                CURRENT.scope(Self { key, revision }, work).await
            }
            None => work.await,
        }
    }

    /// The fence of the write that this task is doing.
    pub(crate) fn current() -> Option<Self> {
        CURRENT.try_with(Clone::clone).ok()
    }

    /// Whether its holder maintains a fixed set of objects, unlike the controllers and the scheduler.
    pub(super) fn is_of_own_records(&self) -> bool {
        !self.key.ends_with(b"/controllers") && !self.key.ends_with(b"/scheduler")
    }

    /// Holds as long as nobody raised another one.
    pub(crate) fn compare(&self) -> Compare {
        Compare::mod_revision(self.key.clone(), self.revision)
    }

    /// Reads what [`still_stands`](Self::still_stands) looks at.
    pub(crate) fn read(&self) -> Op {
        Op::get(self.key.clone())
    }

    /// From the answer to [`read`](Self::read).
    pub(crate) fn still_stands(&self, read: &pintle_store::OpResponse) -> bool {
        matches!(read, pintle_store::OpResponse::Range(range)
            if range.kvs.iter().any(|kv| kv.mod_revision == self.revision))
    }
}

/// What a deposed leader hears.
pub(crate) fn deposed() -> Status {
    Status::service_unavailable("the write was rejected: it comes from a former leader")
}

impl From<Fence> for FencingToken {
    fn from(Fence { key, revision }: Fence) -> Self {
        Self { key, revision }
    }
}
