//! Snapshots as files, restores, and a group that lost its quorum.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use tokio::time::sleep;

use super::simulation::{Cluster, get, put};
use super::*;
use crate::watch::WatchRequest;
use crate::{read_snapshot, recover_member, restore_snapshot, verify_snapshot};

const RAISE: u64 = 1_000_000;

async fn open(dir: &Path) -> Store {
    Store::open(StoreConfig {
        data_dir: dir.to_path_buf(),
        ..StoreConfig::default()
    })
    .await
    .unwrap()
}

fn keys() -> Vec<SnapshotFile> {
    vec![SnapshotFile {
        name: "ca.pem".to_owned(),
        contents: Bytes::from_static(b"a key"),
    }]
}

fn write(store: &Store, path: &Path) -> SnapshotInfo {
    let mut file = std::fs::File::create(path).unwrap();
    store
        .write_snapshot(SystemTime::UNIX_EPOCH, &keys(), &mut file)
        .unwrap()
}

async fn saved(dir: &Path) -> (PathBuf, SnapshotInfo) {
    let store = open(&dir.join("first")).await;
    for at in 0..200 {
        let value = at.to_string().repeat(2_000);
        put(&store, &format!("k{}", at % 150), &value)
            .await
            .unwrap();
    }
    let path = dir.join("snapshot");
    let info = write(&store, &path);
    assert_eq!(info.revision, store.revision());
    store.shutdown().await;
    (path, info)
}

fn empty(dir: &Path, name: &str) -> PathBuf {
    let path = dir.join(name);
    std::fs::create_dir(&path).unwrap();
    path
}

fn restore(path: &Path, to: &Path) -> Result<crate::Restored, StoreError> {
    restore_snapshot(path, to, RAISE)
}

/// A watch from a revision of before the raise says that it has to read anew.
fn must_read_anew(store: &Store, from: Revision) {
    let watch = WatchRequest {
        start: Bytes::from_static(b"k7"),
        from_revision: Some(from),
        ..WatchRequest::default()
    };
    let missed = store.watch(watch).map(drop).unwrap_err();
    assert!(matches!(missed, StoreError::Compacted { .. }), "{missed}");
}

#[tokio::test]
async fn a_snapshot_is_verified_and_restored() {
    let dir = tempfile::tempdir().unwrap();
    let (path, info) = saved(dir.path()).await;
    assert_eq!(info.keys, 150);
    assert_eq!(info.bytes, std::fs::metadata(&path).unwrap().len());
    assert_eq!(verify_snapshot(&path).unwrap(), info);

    let to = empty(dir.path(), "second");
    assert_eq!(read_snapshot(&path).unwrap(), (info.clone(), keys()));
    let restored = restore(&path, &to).unwrap();
    assert_eq!(restored.info, info);
    assert_eq!(restored.revision, info.revision + RAISE);
    let store = open(&to).await;
    assert_eq!(store.cluster_id(), info.cluster_id);
    assert_eq!(store.member_id(), restored.member_id);
    assert_ne!(store.member_id(), 1, "a new member");
    assert_eq!(store.revision(), restored.revision);
    assert_eq!(get(&store, "k7").await.unwrap(), Some("157".repeat(2_000)));
    must_read_anew(&store, info.revision + 5);
    put(&store, "k7", "new").await.unwrap();
    assert_eq!(store.revision(), restored.revision + 1);
    // On, over a restart and a checkpoint.
    store.shutdown().await;
    let store = open(&to).await;
    assert_eq!(get(&store, "k7").await.unwrap().as_deref(), Some("new"));
    store.shutdown().await;
}

/// It writes in a later term than the first, and only the log says in which it has voted.
#[tokio::test]
async fn a_restored_member_goes_on_without_its_log() {
    let dir = tempfile::tempdir().unwrap();
    let (path, _info) = saved(dir.path()).await;
    let to = empty(dir.path(), "second");
    restore(&path, &to).unwrap();
    let store = open(&to).await;
    put(&store, "k7", "new").await.unwrap();
    store.shutdown().await;

    std::fs::remove_file(to.join("wal/0000000001.wal")).unwrap();
    let config = StoreConfig {
        data_dir: to.clone(),
        ..StoreConfig::default()
    };
    let refused = Store::open(config).await.unwrap_err().to_string();
    assert!(refused.contains("no vote after term 0"), "{refused}");
    std::fs::write(to.join("salvage"), "").unwrap();
    let store = open(&to).await;
    assert_eq!(get(&store, "k7").await.unwrap().as_deref(), Some("new"));
    put(&store, "k7", "newer").await.unwrap();
    store.shutdown().await;
    let store = open(&to).await;
    assert_eq!(get(&store, "k7").await.unwrap().as_deref(), Some("newer"));
    store.shutdown().await;
}

#[tokio::test]
async fn a_snapshot_is_consistent_while_writes_go_on() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir.path().join("first")).await;
    for at in 0..100 {
        put(&store, &format!("a{at}"), &"0".repeat(9_000))
            .await
            .unwrap();
    }
    // Both keys always change together.
    let pair = |value: u64| Txn {
        success: ["left", "right"]
            .map(|key| crate::key_value::Op::put(key, value.to_string()))
            .to_vec(),
        ..Txn::default()
    };
    store.txn(pair(0)).await.unwrap();
    let (stop, writer) = (CancellationToken::new(), store.clone());
    let stopped = stop.clone();
    let writing = tokio::spawn(async move {
        let mut value = 0;
        while !stopped.is_cancelled() {
            value += 1;
            writer.txn(pair(value)).await.unwrap();
        }
        value
    });
    let path = dir.path().join("snapshot");
    let (saving, to) = (store.clone(), path.clone());
    let save = move || write(&saving, &to);
    let mut newest = 0;
    for round in 0..3 {
        let info = tokio::task::spawn_blocking(save.clone()).await.unwrap();
        assert!(info.revision >= newest);
        newest = info.revision;
        let to = empty(dir.path(), &format!("restored-{round}"));
        restore(&path, &to).unwrap();
        let restored = open(&to).await;
        let left = get(&restored, "left").await.unwrap();
        assert_eq!(left, get(&restored, "right").await.unwrap());
        let kv = restored.get(b"left").unwrap().unwrap();
        assert_eq!(kv.mod_revision, info.revision, "nothing later, all before");
        restored.shutdown().await;
    }
    stop.cancel();
    assert!(writing.await.unwrap() > 0);
    store.shutdown().await;
}

#[tokio::test]
async fn a_damaged_snapshot_is_refused_with_the_offset() {
    let dir = tempfile::tempdir().unwrap();
    let (path, info) = saved(dir.path()).await;
    let good = std::fs::read(&path).unwrap();
    let last = good.len() - 1;
    for at in [0, 9, 13, 17, 60, good.len() / 2, last] {
        let mut bad = good.clone();
        bad[at] ^= 0x10;
        std::fs::write(&path, &bad).unwrap();
        let error = verify_snapshot(&path).unwrap_err();
        let corrupt = matches!(
            error,
            StoreError::Corrupt {
                offset: Some(_),
                ..
            }
        );
        assert!(corrupt, "byte {at}: {error}");
    }
    for length in [0, 5, 12, 100, good.len() / 2, last] {
        std::fs::write(&path, &good[..length]).unwrap();
        let error = verify_snapshot(&path).unwrap_err();
        assert!(
            error.to_string().contains("the snapshot is truncated"),
            "{error}"
        );
    }
    let mut newer = good.clone();
    newer[..16].copy_from_slice(&backup::preamble(3));
    std::fs::write(&path, &newer).unwrap();
    let error = verify_snapshot(&path).unwrap_err();
    let too_new = matches!(
        error,
        StoreError::FormatTooNew {
            found: 3,
            supported: 2,
            ..
        }
    );
    assert!(too_new, "{error}");
    restore(&path, &empty(dir.path(), "second")).unwrap_err();
    let mut longer = good;
    longer.push(0);
    std::fs::write(&path, &longer).unwrap();
    let error = verify_snapshot(&path).unwrap_err();
    assert!(
        error.to_string().contains(&info.bytes.to_string()),
        "{error}"
    );
    let mut of_etcd = vec![0; 4096];
    of_etcd[16..20].copy_from_slice(&0xED0C_DAED_u32.to_le_bytes());
    std::fs::write(&path, &of_etcd).unwrap();
    let error = verify_snapshot(&path).unwrap_err();
    assert!(error.to_string().contains("etcdctl"), "{error}");
}

/// Chunks that are each whole, in another order or not all there.
#[tokio::test]
async fn a_snapshot_of_shuffled_chunks_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (path, _info) = saved(dir.path()).await;
    let good = std::fs::read(&path).unwrap();
    let mut frames = Vec::new();
    let mut at = 16;
    while at < good.len() {
        let length: [u8; 4] = good[at + 1..at + 5].try_into().unwrap();
        let end = at + 9 + u32::from_le_bytes(length) as usize;
        frames.push(&good[at..end]);
        at = end;
    }
    assert!(frames.len() > 6, "{}", frames.len());
    let with = |frames: &[&[u8]]| {
        std::fs::write(&path, [&good[..16], &frames.concat()].concat()).unwrap();
        verify_snapshot(&path)
    };
    with(&frames).unwrap();
    let mut swapped = frames.clone();
    swapped.swap(3, 4);
    let error = with(&swapped).unwrap_err();
    assert!(error.to_string().contains("is missing"), "{error}");
    let mut fewer = frames.clone();
    fewer.remove(3);
    with(&fewer).unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn one_of_three_goes_on_alone_and_refuses_the_others() {
    let mut cluster = Cluster::start(3, 5, |_| {}).await;
    for at in 0..50 {
        put(&cluster.stores[&2], "a", &at.to_string())
            .await
            .unwrap();
    }
    let revision = cluster.stores[&2].revision();
    cluster.settled(revision).await;
    let into = tempfile::tempdir().unwrap();
    let running = recover_member(cluster.directory(2), into.path(), RAISE).unwrap_err();
    assert!(matches!(running, StoreError::InUse { .. }), "{running}");
    for id in [1, 2, 3] {
        cluster.crash(id).await;
    }
    let (recovered, held) = recover_member(cluster.directory(2), into.path(), RAISE).unwrap();
    cluster.open(2).await.unwrap_err();
    drop(held);
    let alone = recovered.member_id;
    assert!(![1, 2, 3].contains(&alone));
    let others = [1, 3].map(|id| (id, format!("member-{id}:1"))).to_vec();
    assert_eq!((recovered.was, recovered.removed), (2, others));
    // Nothing was checkpointed: what the log holds is there.
    assert_eq!(recovered.last_revision, revision);
    assert_eq!(recovered.revision, revision + RAISE);

    // What it was made from is as before, and could be used again.
    cluster.open(2).await.unwrap();
    // Without the others it does not know whether the last entry of its log counts.
    assert!((revision - 1..=revision).contains(&cluster.stores[&2].revision()));
    cluster.crash(2).await;

    cluster.adopt(alone, into);
    cluster.open(alone).await.unwrap();
    let store = cluster.stores[&alone].clone();
    assert_eq!(store.revision(), recovered.revision);
    must_read_anew(&store, revision + 5);
    assert_eq!(get(&store, "a").await.unwrap().as_deref(), Some("49"));
    put(&store, "a", "alone").await.unwrap();
    assert_eq!(store.members().len(), 1);

    // One that comes back hears that it is none any more.
    cluster.open(3).await.unwrap();
    cluster.stores[&alone]
        .add_learner(3, "member-3:1")
        .await
        .unwrap_err();
    assert_eq!(get(&store, "a").await.unwrap().as_deref(), Some("alone"));
    cluster.crash(3).await;
    // The group grows again by new members, which get all of the state.
    cluster.join(7).await;
    cluster.stores[&alone].promote(7).await.unwrap();
    cluster.settled(store.revision()).await;
}

#[tokio::test(start_paused = true)]
async fn one_of_several_does_not_go_on_without_what_it_acknowledged() {
    let mut cluster = Cluster::start(3, 4, |_| {}).await;
    put(&cluster.stores[&1], "a", "1").await.unwrap();
    let second = cluster.stores[&2].clone();
    second.shutdown().await;
    cluster.crash(2).await;
    let salvage = cluster.directory(2).join("salvage");
    std::fs::write(&salvage, "").unwrap();
    let refused = cluster.open(2).await.unwrap_err().to_string();
    assert!(refused.contains("one of several"), "{refused}");
    assert!(refused.contains("pintle member remove"), "{refused}");
    std::fs::remove_file(&salvage).unwrap();
    cluster.open(2).await.unwrap();
    cluster.shutdown().await;
}

/// Spoils a byte among the newest entries of a member's log, and answers in which file.
fn damage(dir: &Path) -> PathBuf {
    let segment = dir.join("wal/0000000001.wal");
    let mut bytes = std::fs::read(&segment).unwrap();
    // After the last frame are only zeros, in which nothing can be lost.
    let newest = bytes.iter().rposition(|byte| *byte != 0).unwrap() * 3 / 4;
    bytes[newest] ^= 1;
    std::fs::write(&segment, &bytes).unwrap();
    segment
}

#[tokio::test(start_paused = true)]
async fn the_only_voter_goes_on_without_what_is_damaged_once_nobody_follows_it() {
    let mut cluster = Cluster::start(1, 6, |_| {}).await;
    cluster.join(2).await;
    for at in 0..50 {
        put(&cluster.stores[&1], "a", &at.to_string())
            .await
            .unwrap();
    }
    let first = cluster.stores[&1].clone();
    first.shutdown().await;
    cluster.crash(1).await;
    damage(cluster.directory(1));
    std::fs::write(cluster.directory(1).join("salvage"), "").unwrap();
    let refused = cluster.open(1).await.unwrap_err().to_string();
    assert!(refused.contains("pintle member recover"), "{refused}");

    // As it says.
    let into = tempfile::tempdir().unwrap();
    let (recovered, held) = recover_member(cluster.directory(1), into.path(), RAISE).unwrap();
    drop(held);
    assert_eq!(recovered.removed, [(2, "member-2:1".to_owned())]);
    cluster.adopt(recovered.member_id, into);
    cluster.open(recovered.member_id).await.unwrap();
    let alone = cluster.stores[&recovered.member_id].clone();
    assert_eq!(get(&alone, "a").await.unwrap().as_deref(), Some("49"));
    assert_eq!(alone.members().len(), 1);
    let follower = alone.add_learner(2, "member-2:1").await.unwrap_err();
    assert!(follower.to_string().contains("was removed"), "{follower}");
    cluster.shutdown().await;
}

/// All files of a member.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for dir in [dir.to_path_buf(), dir.join("wal")] {
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_file() {
                let bytes = std::fs::read(&path).unwrap();
                files.insert(path, bytes);
            }
        }
    }
    files
}

/// The operator may say no, and start it with its group again.
#[tokio::test(start_paused = true)]
async fn what_a_member_is_recovered_from_stays_as_it_is_also_when_it_is_damaged() {
    let mut cluster = Cluster::start(3, 7, |_| {}).await;
    // Everything is on disk then.
    sleep(Duration::from_mins(2)).await;
    for at in 0..50 {
        put(&cluster.stores[&1], "a", &at.to_string())
            .await
            .unwrap();
    }
    let revision = cluster.stores[&1].revision();
    cluster.settled(revision).await;
    for id in [1, 2, 3] {
        cluster.crash(id).await;
    }
    let old = cluster.directory(2).to_path_buf();
    let segment = damage(&old);
    let before = contents(&old);
    let into = tempfile::tempdir().unwrap();
    let refused = recover_member(&old, into.path(), RAISE).unwrap_err();
    let is_original = matches!(&refused, StoreError::Corrupt { path, .. } if *path == segment);
    assert!(is_original, "{refused}");
    assert!(contents(&old) == before, "refused, and changed");

    let salvage = old.join("salvage");
    std::fs::write(&salvage, "").unwrap();
    let into = tempfile::tempdir().unwrap();
    let (recovered, held) = recover_member(&old, into.path(), RAISE).unwrap();
    drop(held);
    assert!(recovered.last_revision < revision, "{recovered:?}");
    std::fs::remove_file(&salvage).unwrap();
    assert!(contents(&old) == before, "recovered, and changed");
    let refused = cluster.open(2).await.unwrap_err();
    assert!(matches!(refused, StoreError::Corrupt { .. }), "{refused}");

    // Nothing of it is in the way of the new member.
    cluster.adopt(recovered.member_id, into);
    cluster.open(recovered.member_id).await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_member_that_has_nothing_of_the_group_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let joining = Store::open(StoreConfig {
        data_dir: dir.path().join("joining"),
        node_id: 5,
        join: true,
        ..StoreConfig::default()
    });
    joining.await.unwrap().shutdown().await;
    let into = empty(dir.path(), "into");
    let nothing = recover_member(&dir.path().join("joining"), &into, RAISE).unwrap_err();
    assert!(nothing.to_string().contains("never received"), "{nothing}");
    let single = empty(dir.path(), "single");
    open(&single).await.shutdown().await;
    let needless = recover_member(&single, &empty(dir.path(), "into-2"), RAISE).unwrap_err();
    assert!(needless.to_string().contains("start it"), "{needless}");
    let nobody = recover_member(&dir.path().join("nobody"), &into, RAISE).unwrap_err();
    assert!(nobody.to_string().contains("identity.json"), "{nobody}");
    assert!(!dir.path().join("nobody").exists());
}

#[tokio::test]
async fn a_restored_group_gives_new_members_the_restored_state() {
    let dir = tempfile::tempdir().unwrap();
    let (path, info) = saved(dir.path()).await;
    let mut cluster = Cluster::empty(9);
    let to = tempfile::tempdir().unwrap();
    let id = restore(&path, to.path()).unwrap().member_id;
    cluster.adopt(id, to);
    cluster.open(id).await.unwrap();
    cluster.join(7).await;
    let seventh = cluster.stores[&7].clone();
    while seventh.revision() < info.revision + RAISE {
        sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(
        get(&seventh, "k7").await.unwrap(),
        Some("157".repeat(2_000))
    );
    assert_eq!(cluster.leader().await, id);
    cluster.shutdown().await;
}
