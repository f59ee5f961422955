//! Disks that are full or stalled: nothing is lost, nothing hangs, and it passes.

mod reserve;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use pintle_proto::raft::{RaftRequest, RaftResponse};
use tokio::runtime::{self, Handle};
use tokio::time::{sleep, timeout};

use super::simulation::{local, put};
use super::*;
use crate::background::Background;
use crate::disk::faulty::FaultyDisk;
use crate::key_value::Op;
use crate::raft::group::LEASE;
use crate::raft::transport::{Peer, TransportError};

/// Long enough for anything to happen on a loaded machine.
const EVENTUALLY: Duration = Duration::from_mins(1);

async fn open_on(
    config: StoreConfig,
    disk: &FaultyDisk,
    transport: Arc<dyn Transport>,
    sync_here: bool,
) -> Store {
    let mut group = Group::default();
    if sync_here {
        group.background = Background::Here;
    }
    let disk = Arc::new(disk.clone());
    let opened = super::simulation::open_on(config, disk, transport, group).await;
    let (store, life) = opened.unwrap();
    tokio::spawn(life);
    store
}

fn config(dir: &Path, reserve_bytes: u64) -> StoreConfig {
    StoreConfig {
        data_dir: dir.to_path_buf(),
        reserve_bytes,
        segment_bytes: 32 << 10,
        ..StoreConfig::default()
    }
}

/// Puts until it is refused; answers how many were not, and why.
async fn fill(store: &Store, from: u64) -> (u64, StoreError) {
    fill_with(store, from, 1000).await
}

/// The timeout is for each write, because their number depends on the disk.
async fn fill_with(store: &Store, from: u64, value_bytes: usize) -> (u64, StoreError) {
    let value = "x".repeat(value_bytes);
    for at in from.. {
        let key = format!("k{at}");
        if let Err(error) = timeout(EVENTUALLY, put(store, &key, &value)).await.unwrap() {
            return (at, error);
        }
    }
    unreachable!("the numbers do not end")
}

async fn put_again(store: &Store, key: &str) {
    let written = async {
        while let Err(error) = put(store, key, "again").await {
            assert!(
                matches!(
                    error,
                    StoreError::DiskFull { .. } | StoreError::OutcomeUnknown { .. }
                ),
                "{error:?}"
            );
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(EVENTUALLY, written).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_refuses_writes_until_there_is_space() {
    let dir = tempfile::tempdir().unwrap();
    let disk = FaultyDisk::default();
    let open = || {
        open_on(
            config(dir.path(), 100_000),
            &disk,
            Arc::new(Unconnected),
            true,
        )
    };
    let store = open().await;
    put(&store, "first", "1").await.unwrap();
    disk.limit(20_000);
    let (written, full) = fill(&store, 0).await;
    assert!(written > 5, "{written}");
    assert!(matches!(full, StoreError::DiskFull { .. }), "{full:?}");
    assert!(store.health().full.is_some());
    assert!(store.health().failure.is_none());
    // It reads, forgets and deletes.
    assert_eq!(local(&store, "first").as_deref(), Some("1"));
    store.linearizable().await.unwrap();
    let delete = Txn {
        success: vec![Op::delete("first")],
        ..Txn::default()
    };
    store.txn(delete).await.unwrap();
    store.compact(store.revision()).await.unwrap();
    let refused = store.grant_lease(0, EVENTUALLY).await.unwrap_err();
    assert!(
        matches!(refused, StoreError::DiskFull { .. }),
        "{refused:?}"
    );
    sleep(Duration::from_secs(10)).await;
    assert!(store.health().full.is_some(), "nobody has made space");

    disk.unlimit();
    put_again(&store, "again").await;
    assert!(store.health().full.is_none());
    store.shutdown().await;
    let store = open().await;
    for at in 0..written {
        assert!(local(&store, &format!("k{at}")).is_some(), "{at}");
    }
    assert_eq!(local(&store, "again").as_deref(), Some("again"));
    assert_eq!(local(&store, "first"), None);
    store.shutdown().await;
}

/// Not even the reserve helps: what was begun waits, who asked for it does not.
#[tokio::test(start_paused = true)]
async fn no_space_at_all_is_waited_out() {
    let dir = tempfile::tempdir().unwrap();
    let disk = FaultyDisk::default();
    let open = || open_on(config(dir.path(), 0), &disk, Arc::new(Unconnected), true);
    for make_space in [true, false] {
        let store = open().await;
        disk.limit(3000);
        let (_, error) = fill(&store, 0).await;
        assert!(
            matches!(error, StoreError::OutcomeUnknown { .. }),
            "{error:?}"
        );
        let refused = put(&store, "more", "1").await.unwrap_err();
        assert!(
            matches!(refused, StoreError::DiskFull { .. }),
            "{refused:?}"
        );
        if make_space {
            disk.unlimit();
            put_again(&store, "again").await;
        }
        timeout(EVENTUALLY, store.shutdown()).await.unwrap();
        disk.unlimit();
    }
    let store = open().await;
    assert_eq!(local(&store, "again").as_deref(), Some("again"));
    store.shutdown().await;
}

/// Members that call each other directly. Each answers on threads of its own, as in life: one
/// that waits for its disk holds up nobody else.
#[derive(Clone, Default)]
struct Direct {
    services: Arc<Mutex<BTreeMap<u64, (PeerService, Handle)>>>,
}

impl Transport for Direct {
    fn call(
        &self,
        peer: Peer,
        request: RaftRequest,
    ) -> BoxFuture<'static, Result<RaftResponse, TransportError>> {
        let service = self.services.lock().get(&peer.id).cloned();
        async move {
            match service {
                Some((service, threads)) => threads
                    .spawn(async move { service.handle(request).await })
                    .await
                    .map_err(|error| TransportError::unanswered(&peer, error.to_string())),
                None => Err(TransportError::unsent(&peer, "it is not there")),
            }
        }
        .boxed()
    }
}

struct Three {
    stores: BTreeMap<u64, Store>,
    disks: BTreeMap<u64, FaultyDisk>,
    /// They go with it.
    dirs: Vec<tempfile::TempDir>,
}

impl Three {
    /// Three members with threads, clocks and disks as real as it gets here.
    async fn start() -> Self {
        let network = Direct::default();
        let mut three = Self {
            stores: BTreeMap::new(),
            disks: BTreeMap::new(),
            dirs: Vec::new(),
        };
        let mut identity = None;
        for id in 1..=3 {
            let dir = tempfile::tempdir().unwrap();
            let disk = FaultyDisk::default();
            let config = StoreConfig {
                node_id: id,
                peer_address: format!("member-{id}:1"),
                join: id != 1,
                cluster_id: identity.clone(),
                ..config(dir.path(), 100_000)
            };
            let threads = runtime::Builder::new_multi_thread()
                .worker_threads(2)
                .enable_all()
                .build()
                .unwrap();
            let handle = threads.handle().clone();
            // Its threads end with the process.
            std::mem::forget(threads);
            let opening = (handle.clone(), disk.clone(), Arc::new(network.clone()));
            let store = tokio::task::spawn_blocking(move || {
                let (handle, disk, transport) = opening;
                handle.block_on(open_on(config, &disk, transport, false))
            });
            let store = store.await.unwrap();
            let service = (store.peer_service(), handle);
            network.services.lock().insert(id, service);
            identity = Some(store.cluster_id().to_owned());
            if id != 1 {
                timeout(EVENTUALLY, three.add(id)).await.unwrap();
            }
            three.stores.insert(id, store);
            three.disks.insert(id, disk);
            three.dirs.push(dir);
        }
        three
    }

    async fn add(&self, id: u64) {
        loop {
            let leader = &self.stores[&self.leader_but(0).await];
            let added = leader.add_learner(id, &format!("member-{id}:1")).await;
            if added.is_ok() && leader.promote(id).await.is_ok() {
                return;
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// The member that leads, once one other than `but` does.
    async fn leader_but(&self, but: u64) -> u64 {
        let leads = |(id, store): &(&u64, &Store)| **id != but && *store.leadership().borrow();
        let found = pintle_wait::retry(async || self.stores.iter().find(leads).ok_or("no leader"));
        *timeout(EVENTUALLY, found).await.unwrap().0
    }

    async fn put_somehow(&self, through: u64, key: &str) {
        let is_written = async || put(&self.stores[&through], key, "1").await.is_ok();
        pintle_wait::within(EVENTUALLY, key, is_written).await;
    }

    async fn shutdown(self) {
        for store in self.stores.values() {
            timeout(EVENTUALLY, store.shutdown()).await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn another_member_leads_when_the_disk_stalls() {
    let three = Three::start().await;
    let first = three.leader_but(0).await;
    three.put_somehow(first, "a").await;
    three.disks[&first].stall(true);
    // Something has to be synced for anybody to notice.
    let stalled = three.stores[&first].clone();
    let hanging = tokio::spawn(async move { drop(put(&stalled, "b", "1").await) });
    let second = three.leader_but(first).await;
    three.put_somehow(second, "c").await;
    let mut leads = three.stores[&first].leadership();
    let deposed = timeout(EVENTUALLY, leads.wait_for(|leads| !leads)).await;
    drop(deposed.unwrap().unwrap());
    three.disks[&first].stall(false);
    timeout(EVENTUALLY, hanging).await.unwrap().unwrap();
    // It follows again, with everything.
    let caught_up = async || local(&three.stores[&first], "c").is_some();
    pintle_wait::within(EVENTUALLY, "the last write", caught_up).await;
    three.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn another_member_leads_when_the_disk_is_full() {
    let three = Three::start().await;
    let first = three.leader_but(0).await;
    three.put_somehow(first, "a").await;
    three.disks[&first].limit(5000);
    fill(&three.stores[&first], 0).await;
    let second = three.leader_but(first).await;
    three.put_somehow(second, "b").await;
    three.disks[&first].unlimit();
    three.put_somehow(first, "c").await;
    assert!(three.stores[&first].health().full.is_none());
    three.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn another_member_leads_when_the_disk_fails() {
    let three = Three::start().await;
    let first = three.leader_but(0).await;
    three.put_somehow(first, "a").await;
    three.disks[&first].fail_syncs(true);
    // It may be known by then to the others.
    drop(put(&three.stores[&first], "b", "1").await);
    let second = three.leader_but(first).await;
    three.put_somehow(second, "c").await;
    let failed = &three.stores[&first];
    timeout(EVENTUALLY, failed.leaderless(LEASE)).await.unwrap();
    assert!(failed.health().failure.is_some());
    assert!(!*failed.leadership().borrow());
    three.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_store_that_failed_sleeps() {
    let dir = tempfile::tempdir().unwrap();
    let group = Group::simulated(Background::Here, 1);
    let opened = simulation::open_on(
        config(dir.path(), 0),
        Arc::new(RealDisk),
        Arc::new(Unconnected),
        group,
    );
    let (store, life) = opened.await.unwrap();
    let mut life = Box::pin(life);
    let mut turns = 0;
    let life = tokio::spawn(poll_fn(move |context| {
        turns += 1;
        assert!(turns < 10_000, "it never sleeps");
        life.as_mut().poll(context)
    }));
    put(&store, "a", "1").await.unwrap();
    let broken = StoreError::Failed {
        cause: "the disk is broken".to_owned(),
    };
    store.inner.engine.failure().report(&broken);
    // There would be something to remove.
    store.compact(1).await.unwrap();
    sleep(Duration::from_mins(1)).await;
    assert!(!life.is_finished(), "{:?}", life.await);
    store.shutdown().await;
}

/// The real thing: a file system of its own, in a mount namespace of its own.
#[tokio::test]
async fn a_small_disk_fills_up_and_is_cleared() {
    let name = "store::disks::a_small_disk_fills_up_and_is_cleared";
    let Some(root) = pintle_needs::small_disk(name) else {
        return;
    };
    let ballast = root.join("ballast");
    std::fs::write(&ballast, vec![1; 8 << 20]).unwrap();
    let config = || config(&root.join("data"), 2 << 20);
    let store = Store::open(config()).await.unwrap();
    let mut written = 0;
    for round in 0..2 {
        let (filled, error) = fill_with(&store, written, 10_000).await;
        assert!(
            matches!(
                error,
                StoreError::DiskFull { .. } | StoreError::OutcomeUnknown { .. }
            ),
            "{error:?}"
        );
        assert!(filled > written, "round {round}");
        written = filled;
        assert!(local(&store, "k0").is_some());
        assert!(store.health().full.is_some());
        if round == 0 {
            std::fs::remove_file(&ballast).unwrap();
            put_again(&store, "again").await;
            assert!(store.health().full.is_none());
        }
    }
    timeout(EVENTUALLY, store.shutdown()).await.unwrap();
    let store = Store::open(config()).await.unwrap();
    for at in 0..written {
        assert!(local(&store, &format!("k{at}")).is_some(), "{at}");
    }
    store.shutdown().await;
}
