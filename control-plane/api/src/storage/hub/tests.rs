//! The hub on a store that stands still, and informers that fall behind it.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use jiff::Timestamp;
use pintle_client::transport::Source;
use pintle_client::{Informers, PodView};
use pintle_datastore::{Datastore, EtcdAddress, EtcdConfig, EtcdStore};
use pintle_kube_types::GroupVersionResource;
use pintle_store::{Op, Store, StoreConfig, Txn};
use pintle_supervisor::{Registry, Supervisor};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::select::tests::change;
use super::*;
use crate::clock::{Clock, SystemClock};
use crate::storage::lister::HubSource;
use crate::storage::timeline::{PODS, Step};

#[path = "../../../../datastore/src/tests/server.rs"]
mod etcd;

/// What the hub has not seen is compacted away, and the store has not heard of it either.
#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_lags_behind_is_waited_for() {
    let Some(etcd) = etcd::Etcd::start() else {
        return;
    };
    let open = || {
        EtcdStore::open(EtcdConfig {
            address: etcd.address("etcd"),
            tls: None,
            patience: Duration::from_mins(1),
            history: Duration::from_mins(5),
            components: Registry::default(),
        })
    };
    let (store, other) = (open().await.unwrap(), open().await.unwrap());
    let hub = Arc::new(
        Hub::load(&store.clone().into(), Keyring::default())
            .await
            .unwrap(),
    );
    store.shutdown().await;
    let put = Txn {
        success: vec![Op::put("/a", "1")],
        ..Txn::default()
    };
    let written = Datastore::from(other).txn(put).await.unwrap().revision;
    store.compact(written).await.unwrap();

    let shutdown = CancellationToken::new();
    let (running, stop) = (Arc::clone(&hub), shutdown.clone());
    let running =
        tokio::spawn(async move { running.run(store.into(), Arc::new(SystemClock), stop).await });
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(!running.is_finished() && !hub.failed());
    shutdown.cancel();
    running.await.unwrap();
}

/// Seconds that pass only when the test says so.
#[derive(Debug, Default)]
struct Stalls(AtomicI64);

impl Clock for Stalls {
    fn now(&self) -> Timestamp {
        Timestamp::from_second(self.0.load(Ordering::Relaxed)).unwrap()
    }
}

/// Commits from before the hub followed the store, or from while it was stalled or cut off, arrive late.
#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_has_no_commit_times() {
    let Some(mut etcd) = etcd::Etcd::start() else {
        return;
    };
    let store = EtcdStore::open(EtcdConfig {
        address: etcd.address("etcd"),
        tls: None,
        patience: Duration::from_mins(1),
        history: Duration::from_mins(5),
        components: Registry::default(),
    });
    let store = Datastore::from(store.await.unwrap());
    let write = async || loop {
        let put = Txn {
            success: vec![Op::put("/a", "1")],
            ..Txn::default()
        };
        if let Ok(written) = store.txn(put).await {
            break written.revision;
        }
    };
    let stalls = Arc::new(Stalls::default());
    let clock = CommitClock::new(stalls.clone());
    let is_timed = |revision| clock.now().of(revision) != Step::Unknown;
    let until_timing = |timing| pintle_wait::until(move || is_timed(u64::MAX) == timing);
    let before = write().await;
    let scenario = async {
        until_timing(true).await;
        let live = write().await;
        assert!(!is_timed(before) && is_timed(live));
        stalls.0.fetch_add(6, Ordering::Relaxed);
        pintle_wait::until(|| !is_timed(live)).await;
        until_timing(true).await;
        let live = write().await;
        assert!(is_timed(live));
        etcd.kill();
        until_timing(false).await;
        etcd.up();
        until_timing(true).await;
        assert!(!is_timed(live) && is_timed(write().await));
    };
    tokio::select! {
        () = clock.track(&store, tokio::sync::watch::channel(0).1) => unreachable!(),
        done = tokio::time::timeout(Duration::from_mins(1), scenario) => done.unwrap(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_member_keeps_its_commit_times_after_a_stall() {
    /// Counts its readings, each of which is a minute after the one before.
    #[derive(Debug, Default)]
    struct Starved(watch::Sender<i64>);

    impl Clock for Starved {
        fn now(&self) -> Timestamp {
            self.0.send_modify(|readings| *readings += 1);
            Timestamp::from_second(60 * *self.0.borrow()).unwrap()
        }
    }

    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(StoreConfig {
        data_dir: directory.path().to_owned(),
        ..StoreConfig::default()
    });
    let store = Datastore::from(store.await.unwrap());
    let (starved, commits) = (Arc::new(Starved::default()), watch::Sender::new(0));
    let (clock, mut readings) = (CommitClock::new(starved.clone()), starved.0.subscribe());
    let tracking = clock.track(&store, commits.subscribe());
    let scenario = async {
        let mut revision = 0;
        // A commit starts one check for a stall, which reads the clock twice.
        for expected in [2, 4] {
            let put = Txn {
                success: vec![Op::put("/a", "1")],
                ..Txn::default()
            };
            revision = store.txn(put).await.unwrap().revision;
            commits.send_replace(revision);
            readings.wait_for(|it| *it >= expected).await.unwrap();
        }
        assert_ne!(clock.now().of(revision), Step::Unknown);
    };
    tokio::select! {
        () = tracking => unreachable!(),
        done = tokio::time::timeout(Duration::from_mins(1), scenario) => done.unwrap(),
    }
}

pub(super) fn empty_hub() -> Arc<Hub> {
    Arc::new(Hub {
        resources: RwLock::default(),
        revision: watch::Sender::new(0),
        floor: AtomicU64::new(0),
        usage: Mutex::default(),
        history_read: Mutex::default(),
        failed: AtomicBool::new(false),
        keyring: Keyring::default(),
        bodies: None,
    })
}

/// Writes a pod, or deletes it if `node` is `None`.
pub(super) fn write(hub: &Hub, name: &str, node: Option<&str>) {
    let revision = hub.revision() + 1;
    let mut event = change(&format!("{PODS}a/{name}"), node, revision);
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": {"nodeName": node, "containers": [{"name": "c"}]}});
    event.kv.value = Encoded::encode(&Object::from_value(pod).unwrap()).stored();
    hub.apply(revision, vec![event], Arrival::default());
}

#[tokio::test]
async fn an_informer_that_lost_the_history_decodes_only_what_changed() {
    let hub = empty_hub();
    let supervisor = Supervisor::new(Registry::default(), CancellationToken::new());
    let source = Arc::new(HubSource::start(hub.clone(), &supervisor));
    let mut feed = source.feed(&GroupVersionResource::of("", "v1", "pods"));
    let mut relisted = async || {
        let batch = feed.next().await.unwrap();
        assert!(batch.relist);
        batch.changes.filter(|(_, json)| json.is_some()).count()
    };
    let overrun = || (0..=HISTORY_EVENTS).for_each(|_| write(&hub, "busy", Some("n2")));
    for name in ["busy", "deleted", "kept"] {
        write(&hub, name, Some("n1"));
    }
    let pods = Informers::new(source).typed::<PodView>();
    pods.synced().await;
    assert_eq!(relisted().await, 3);

    write(&hub, "new", Some("n3"));
    write(&hub, "deleted", None);
    overrun();
    assert_eq!(relisted().await, 2);
    pintle_wait::until(|| pods.resource_version() >= hub.revision()).await;
    let pods = pods.list();
    let specs = || pods.iter().filter_map(|pod| pod.spec.as_ref());
    assert!(
        specs()
            .filter_map(|it| it.node_name.as_ref())
            .eq(["n2", "n1", "n3"])
    );
    let entry = &hub.resource(PODS).snapshot("").entries[0];
    assert_eq!(
        pods[0].json(),
        entry.resident().json_unmanaged(entry.revision())
    );

    hub.resource(PODS).inner.write().reloads += 1;
    overrun();
    assert_eq!(relisted().await, 3, "after a reload");
}

#[tokio::test(start_paused = true)]
async fn a_protobuf_message_is_shared_while_in_use_and_then_freed() {
    let hub = empty_hub();
    write(&hub, "idle", Some("n1"));
    write(&hub, "polled", Some("n1"));
    let entries = hub.resource(PODS).snapshot("").entries;
    // An entry keeps the first message that it was given.
    let read = |at: usize, given: u8| entries[at].protobuf(|_| Ok(vec![given])).unwrap();
    let wait = |sweeps| tokio::time::sleep(protobuf::SWEEP_INTERVAL * sweeps);
    let scenario = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let [idle, polled] = [0, 1].map(|at| read(at, 1));
        for is_freed in [false, true, true] {
            wait(1).await;
            assert_eq!(idle.is_unique(), is_freed);
            assert_eq!(read(1, 2)[..], [1]);
        }
        wait(3).await;
        assert!(polled.is_unique());
        let again = read(0, 3);
        assert_eq!((&again[..], again.is_unique()), (&[3][..], false));
        wait(2).await;
        assert!(again.is_unique());
    };
    tokio::select! {
        () = hub.expire_protobuf() => unreachable!(),
        () = scenario => {}
    }
}

#[test]
fn a_released_cache_is_gone_and_its_successor_claims_none_of_its_history() {
    let hub = empty_hub();
    write(&hub, "a", Some("n1"));
    write(&hub, "a", Some("a-longer-name"));
    hub.release(PODS);
    let live = hub.usage().live;
    let stored = hub.resource(PODS).snapshot("").entries[0].stored_len();
    assert_eq!((live.objects, live.bytes), (1, stored as u64));
    assert_eq!(
        hub.largest(Size::disk).unwrap().namespace,
        Some(("a".into(), live))
    );

    write(&hub, "a", None);
    assert_eq!(hub.usage().live, Size::default());
    let in_use = hub.resource(PODS);
    hub.release(PODS);
    assert_eq!(hub.prefixes().len(), 1);
    drop(in_use);
    hub.release(PODS);
    assert!(hub.prefixes().is_empty());
    let mut cursor = hub.resource(PODS).cursor();
    for (position, lost_at) in [(2, Some(2)), (3, None)] {
        cursor.seek(position);
        assert_eq!(cursor.lost_at(PODS), lost_at);
    }
}

#[test]
fn the_history_grows_with_the_number_of_objects() {
    let hub = empty_hub();
    for name in 0..2 * HISTORY_OBJECTS + 2 * HISTORY_EVENTS {
        write(&hub, &name.to_string(), Some(""));
    }
    assert_eq!(
        hub.resource(PODS).inner.read().history.len(),
        2 * HISTORY_EVENTS
    );
}
