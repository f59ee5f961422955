//! The reserve keeps room for deletions.

use std::fs::File;
use std::io;

use super::*;
use crate::raft::status::MemberHealth;

async fn write(store: &Store, key: &str, priority: Priority) -> Result<(), StoreError> {
    let txn = Txn {
        success: vec![Op::put(key.to_owned(), "x".repeat(1000))],
        ..Txn::default()
    };
    let written = timeout(EVENTUALLY, store.txn_with(txn, priority)).await;
    written.unwrap().map(drop)
}

#[tokio::test]
async fn cleanup_has_room_beside_a_writer_that_takes_every_free_block() {
    let name =
        "store::disks::reserve::cleanup_has_room_beside_a_writer_that_takes_every_free_block";
    let Some(root) = pintle_needs::small_disk(name) else {
        return;
    };
    let root = Path::new(&root);
    let open = async || {
        let config = StoreConfig {
            segment_bytes: 1 << 20,
            // So that reads reach the file.
            cache_bytes: 64 << 10,
            ..config(&root.join("data"), 2 << 20)
        };
        Store::open(config).await.unwrap()
    };
    let mut store = open().await;
    // More than the reserve can take into the state database.
    let large = "y".repeat(10_000);
    for at in 0..390 {
        put(&store, &format!("k{at}"), &large).await.unwrap();
    }
    let mut ballast = File::create(root.join("ballast")).unwrap();
    let mut take_all = move || drop(io::copy(&mut io::repeat(1), &mut ballast));
    take_all();
    while write(&store, "heartbeat", Priority::Update).await.is_ok() {
        take_all();
    }
    for at in 0..300 {
        if at % 100 == 99 {
            store.shutdown().await;
            take_all();
            store = open().await;
        }
        take_all();
        let key = format!("k{at}");
        assert_eq!(local(&store, &key).as_ref(), Some(&large));
        write(&store, &key, Priority::Normal).await.unwrap_err();
        write(&store, &key, Priority::Cleanup).await.unwrap();
    }
    drop(take_all);
    std::fs::remove_file(root.join("ballast")).unwrap();
    put_again(&store, "again").await;
    assert!(root.join("data/reserve.15").exists());
    store.shutdown().await;
    let store = open().await;
    for at in 0..390 {
        let length = local(&store, &format!("k{at}")).unwrap().len();
        assert_eq!(length, if at < 300 { 1000 } else { 10_000 });
    }
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn full_followers_that_the_quorum_needs_keep_their_reserve() {
    let three = Three::start().await;
    for id in [2, 3] {
        three.disks[&id].limit(0);
    }
    let store = &three.stores[&1];
    let is_full = |error: StoreError| error.to_string().contains("no space left");
    let filled = async { while !is_full(fill(store, 0).await.1) {} };
    timeout(EVENTUALLY, filled).await.unwrap();
    // Alone or in one batch with a refused write, and through any member.
    for store in three.stores.values() {
        let (normal, cleanup) = tokio::join!(
            write(store, "a", Priority::Normal),
            write(store, "b", Priority::Cleanup)
        );
        normal.unwrap_err();
        cleanup.unwrap();
    }
    assert_eq!(
        store.member_statuses().await[2].health,
        MemberHealth::DiskFull
    );
    three.disks[&2].unlimit();
    three.put_somehow(1, "c").await;
    let refused = store.remove_member(2).await.unwrap_err().to_string();
    assert!(refused.contains("member 3: disk-full"), "{refused}");
    three.shutdown().await;
}

#[tokio::test]
async fn a_disk_that_the_store_filled_is_freed_by_deletions() {
    let name = "store::disks::reserve::a_disk_that_the_store_filled_is_freed_by_deletions";
    let Some(root) = pintle_needs::small_disk(name) else {
        return;
    };
    let config = StoreConfig {
        segment_bytes: 512 << 10,
        checkpoint_bytes: 1 << 20,
        checkpoint_delay: Duration::from_millis(100),
        history_retention: Some(Duration::from_millis(100)),
        ..config(&Path::new(&root).join("data"), 6 << 20)
    };
    let store = Store::open(config.clone()).await.unwrap();
    put(&store, "kept", "1").await.unwrap();
    let (large, mut count) = ("y".repeat(70_000), 0);
    while put(&store, &format!("k{count}"), &large).await.is_ok() {
        count += 1;
        // With a long log, its purge would free enough without a shrink.
        if count % 8 == 0 && store.health().full.is_none() {
            store.inner.engine.checkpoint().await.unwrap();
        }
    }
    assert!(store.health().full.is_some());
    let delete = Txn {
        success: (0..=count).map(|at| Op::delete(format!("k{at}"))).collect(),
        ..Txn::default()
    };
    store.txn(delete).await.unwrap();
    put_again(&store, "again").await;
    let state = std::fs::metadata(config.data_dir.join("state.redb")).unwrap();
    assert!(state.len() < 3 << 20, "{state:?}");
    store.shutdown().await;
    let store = Store::open(config).await.unwrap();
    let found = ["kept", "k0", "again"].map(|key| local(&store, key).is_some());
    assert_eq!(found, [true, false, true]);
    store.shutdown().await;
}

#[tokio::test]
async fn writes_that_outrun_the_checkpoints_leave_room_for_one() {
    let name = "store::disks::reserve::writes_that_outrun_the_checkpoints_leave_room_for_one";
    let Some(root) = pintle_needs::small_disk(name) else {
        return;
    };
    // Until a checkpoint, redb keeps the flushed pages in memory.
    let config = StoreConfig {
        checkpoint_delay: Duration::from_hours(1),
        ..config(&Path::new(&root).join("data"), 2 << 20)
    };
    let store = Store::open(config).await.unwrap();
    let (count, _) = fill_with(&store, 0, 70_000).await;
    // At most a third of the 22 MiB beside the reserve.
    assert!((50..115).contains(&count), "{count}");
    put_again(&store, "again").await;
    assert!(local(&store, &format!("k{}", count - 1)).is_some());
    store.shutdown().await;
}
