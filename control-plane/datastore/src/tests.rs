//! What a datastore promises, asked of Pintle's own store and of a real etcd; and what only an
//! etcd can do to one.

mod claims;
mod members;
mod outages;
mod restores;
mod server;
mod servers;
mod stalls;

use std::time::Duration;

use bytes::Bytes;
use pintle_store::{
    Compare, CompareOp, CompareTarget, EventKind, Op, OpResponse, RangeRequest, Rejection,
    Revision, Store, StoreConfig, StoreError, Txn, TxnResponse, WatchError, WatchRequest,
    prefix_end,
};

use self::server::Etcd;
use crate::{Datastore, EtcdAddress, EtcdConfig, EtcdStore, EtcdTls, OpenError, Watcher};

impl Etcd {
    async fn open(&self) -> EtcdStore {
        self.open_with("etcd", None, Duration::from_mins(1))
            .await
            .unwrap()
    }

    async fn open_with(
        &self,
        scheme: &str,
        tls: Option<EtcdTls>,
        patience: Duration,
    ) -> Result<EtcdStore, OpenError> {
        open_at(self.address(scheme), tls, patience).await
    }
}

async fn open_at(
    address: EtcdAddress,
    tls: Option<EtcdTls>,
    patience: Duration,
) -> Result<EtcdStore, OpenError> {
    EtcdStore::open(EtcdConfig {
        address,
        tls,
        patience,
        history: Duration::from_mins(5),
        components: pintle_supervisor::Registry::default(),
    })
    .await
}

async fn put(store: &Datastore, key: &str, value: &str) -> Revision {
    let txn = Txn {
        success: vec![Op::put(key.to_owned(), value.to_owned())],
        ..Txn::default()
    };
    store.txn(txn).await.unwrap().revision
}

async fn delete(store: &Datastore, key: &str) -> Revision {
    let txn = Txn {
        success: vec![Op::delete(key.to_owned())],
        ..Txn::default()
    };
    store.txn(txn).await.unwrap().revision
}

/// Writes `key` if nobody wrote it after `revision`.
async fn replace(store: &Datastore, key: &str, revision: Revision, value: &str) -> TxnResponse {
    let txn = Txn {
        compares: vec![Compare::mod_revision(key.to_owned(), revision)],
        success: vec![Op::put(key.to_owned(), value.to_owned())],
        failure: vec![Op::get(key.to_owned())],
    };
    store.txn(txn).await.unwrap()
}

async fn compact(store: &Datastore, revision: Revision) {
    match store {
        Datastore::Own(store) => store.compact(revision).await.unwrap(),
        Datastore::Etcd(store) => store.compact(revision).await.unwrap(),
    }
}

fn value(store: &Datastore, key: &str) -> Option<Bytes> {
    store.get(key.as_bytes()).unwrap().map(|kv| kv.value)
}

fn watch(store: &Datastore, prefix: &str, from: Revision) -> Result<Watcher, StoreError> {
    store.watch(WatchRequest {
        start: Bytes::copy_from_slice(prefix.as_bytes()),
        end: prefix_end(prefix.as_bytes()),
        from_revision: Some(from),
        progress: false,
        prev_kv: true,
    })
}

/// The next `count` events, as `+KEY=VALUE` or `-KEY`, with what they replaced.
async fn events(watcher: &mut Watcher, count: usize) -> Vec<String> {
    let mut seen = Vec::new();
    let mut last = 0;
    while seen.len() < count {
        let batch = watcher.next().await.unwrap().unwrap();
        assert!(batch.revision > last, "revisions grow");
        last = batch.revision;
        for event in batch.events {
            let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
            let key = text(&event.kv.key);
            let prev = event.prev.map_or_else(String::new, |kv| text(&kv.value));
            seen.push(match event.kind {
                EventKind::Put => format!("+{key}={}({prev})", text(&event.kv.value)),
                EventKind::Delete => format!("-{key}({prev})"),
            });
        }
    }
    seen
}

/// Every promise, in one story.
async fn keeps_its_promises(store: &Datastore) {
    keys(store).await;
    transactions(store).await;
    watches(store).await;
    leases(store).await;
    compaction(store).await;
}

async fn keys(store: &Datastore) {
    let first = put(store, "/keys/a", "1").await;
    put(store, "/keys/b", "2").await;
    let last = put(store, "/keys/a", "3").await;
    assert!(last > first);
    assert_eq!(value(store, "/keys/a").unwrap(), "3", "readable at once");
    assert!(store.linearizable().await.unwrap() >= last);

    let range = store.range(&RangeRequest::prefix("/keys/")).await.unwrap();
    let found: Vec<_> = range
        .kvs
        .iter()
        .map(|kv| (&kv.key[..], kv.version))
        .collect();
    assert_eq!(found, [(&b"/keys/a"[..], 2), (b"/keys/b", 1)]);
    assert!(range.revision >= last && !range.more);

    let before = RangeRequest {
        revision: Some(first),
        ..RangeRequest::prefix("/keys/")
    };
    let range = store.range(&before).await.unwrap();
    assert_eq!((range.kvs.len(), &range.kvs[0].value[..]), (1, &b"1"[..]));

    let page = RangeRequest {
        limit: 1,
        keys_only: true,
        ..RangeRequest::prefix("/keys/")
    };
    let range = store.range(&page).await.unwrap();
    assert!(range.more && range.kvs[0].value.is_empty());
    assert_eq!((range.kvs.len(), range.count), (1, 2));

    delete(store, "/keys/a").await;
    assert_eq!(value(store, "/keys/a"), None);
    let future = RangeRequest {
        revision: Some(last + 1_000_000),
        ..RangeRequest::key("/keys/a")
    };
    let future = store.range(&future).await.unwrap_err();
    assert!(
        matches!(future, StoreError::FutureRevision { .. }),
        "{future}"
    );
}

async fn transactions(store: &Datastore) {
    let made = replace(store, "/txn/a", 0, "1").await;
    assert!(made.succeeded);
    let late = replace(store, "/txn/a", 0, "2").await;
    assert!(!late.succeeded);
    let OpResponse::Range(found) = &late.responses[0] else {
        panic!("{late:?}")
    };
    assert_eq!(found.kvs[0].mod_revision, made.revision);
    let next = replace(store, "/txn/a", made.revision, "2").await;
    assert_eq!(next.responses[0], OpResponse::Put);

    // All or nothing, at one revision; conditions of every kind.
    let txn = Txn {
        compares: vec![
            Compare {
                key: Bytes::from_static(b"/txn/a"),
                end: Bytes::new(),
                target: CompareTarget::CreateRevision(made.revision),
                op: CompareOp::Equal,
            },
            Compare {
                key: Bytes::from_static(b"/txn/a"),
                end: Bytes::new(),
                target: CompareTarget::Version(1),
                op: CompareOp::Greater,
            },
            Compare::absent("/txn/b"),
        ],
        success: vec![Op::put("/txn/b", "x"), Op::delete("/txn/a")],
        failure: Vec::new(),
    };
    let done = store.txn(txn).await.unwrap();
    assert!(done.succeeded);
    let b = store.get(b"/txn/b").unwrap().unwrap();
    assert_eq!(b.mod_revision, done.revision);
    assert_eq!(value(store, "/txn/a"), None);
}

async fn watches(store: &Datastore) {
    let from = put(store, "/watch/a", "1").await;
    put(store, "/elsewhere", "x").await;
    put(store, "/watch/a", "2").await;
    let mut watcher = watch(store, "/watch/", from).unwrap();
    delete(store, "/watch/a").await;
    put(store, "/watch/b", "3").await;
    assert_eq!(
        events(&mut watcher, 4).await,
        [
            "+/watch/a=1()",
            "+/watch/a=2(1)",
            "-/watch/a(2)",
            "+/watch/b=3()"
        ]
    );
}

async fn leases(store: &Datastore) {
    let bind = async |key: &str, lease| {
        let txn = Txn {
            success: vec![Op::Put {
                key: Bytes::copy_from_slice(key.as_bytes()),
                value: Bytes::new(),
                lease,
            }],
            ..Txn::default()
        };
        store.txn(txn).await
    };
    let ttl = Duration::from_mins(1);
    let lease = store.grant_lease(0, ttl).await.unwrap();
    bind("/lease/a", lease).await.unwrap();
    assert_eq!(store.get(b"/lease/a").unwrap().unwrap().lease, lease);
    assert_eq!(store.keep_lease_alive(lease).await.unwrap(), ttl);
    let mut watcher = watch(store, "/lease/", store.revision() + 1).unwrap();
    store.revoke_lease(lease).await.unwrap();
    assert_eq!(events(&mut watcher, 1).await, ["-/lease/a()"]);
    for gone in [
        bind("/lease/a", lease).await.map(drop),
        store.keep_lease_alive(lease).await.map(drop),
        store.revoke_lease(lease).await,
    ] {
        let error = gone.unwrap_err();
        assert!(
            matches!(error, StoreError::Rejected(Rejection::LeaseNotFound { id }) if id == lease),
            "{error:?}"
        );
    }
    // One that nobody keeps alive ends by itself.
    let short = store.grant_lease(0, Duration::from_secs(5)).await.unwrap();
    let from = bind("/lease/b", short).await.unwrap().revision;
    let mut watcher = watch(store, "/lease/", from + 1).unwrap();
    assert_eq!(events(&mut watcher, 1).await, ["-/lease/b()"]);
}

async fn compaction(store: &Datastore) {
    let old = put(store, "/old", "1").await;
    put(store, "/old", "2").await;
    let now = put(store, "/old", "3").await;
    compact(store, now).await;
    let past = RangeRequest {
        revision: Some(old),
        ..RangeRequest::key("/old")
    };
    let refused = store.range(&past).await.unwrap_err();
    assert!(
        matches!(refused, StoreError::Compacted { requested, .. } if requested == old),
        "{refused:?}"
    );
    let refused = watch(store, "/old", old).unwrap_err();
    assert!(
        matches!(refused, StoreError::Compacted { compacted, .. } if compacted == now),
        "{refused:?}"
    );
    assert_eq!(value(store, "/old").unwrap(), "3");
    let mut watcher = watch(store, "/old", now + 1).unwrap();
    put(store, "/old", "4").await;
    assert_eq!(events(&mut watcher, 1).await, ["+/old=4(3)"]);
}

#[tokio::test]
async fn pintles_own_store_is_one() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(StoreConfig {
        data_dir: dir.path().to_owned(),
        ..StoreConfig::default()
    });
    let store = Datastore::from(store.await.unwrap());
    keeps_its_promises(&store).await;
    store.shutdown().await;
}

#[tokio::test]
async fn etcd_is_one() {
    let Some(etcd) = Etcd::start() else { return };
    let store = Datastore::from(etcd.open().await);
    keeps_its_promises(&store).await;
    store.shutdown().await;
}

#[tokio::test]
async fn a_late_watcher_reads_etcds_own_history() {
    let Some(etcd) = Etcd::start() else { return };
    let first = Datastore::from(etcd.open().await);
    let from = put(&first, "/a", "1").await;
    put(&first, "/a", "2").await;
    delete(&first, "/a").await;
    // Another server, whose mirror begins here.
    let second = Datastore::from(etcd.open().await);
    let mut watcher = watch(&second, "/a", from).unwrap();
    put(&first, "/a", "3").await;
    assert_eq!(
        events(&mut watcher, 4).await,
        ["+/a=1()", "+/a=2(1)", "-/a(2)", "+/a=3()"]
    );
    // One that is compacted away while nobody told this server so.
    let now = put(&first, "/a", "4").await;
    compact(&first, now).await;
    let mut watcher = watch(&second, "/a", from).unwrap();
    let ended = watcher.next().await.unwrap().unwrap_err();
    assert_eq!(ended, WatchError::Compacted { compacted: now });
    assert!(watcher.next().await.is_none());
    let refused = watch(&second, "/a", now).unwrap_err();
    assert!(matches!(refused, StoreError::Compacted { .. }));
}
