//! Clusters saved, restored and recovered, in temporary directories.

use std::os::unix::fs::PermissionsExt as _;

use pintle_pki::{Pki, ServingNames};
use pintle_store::{Op, Store, StoreConfig, Txn};

use super::*;
use crate::cidr::Ipv4Net;

/// A cluster with something in it, and a snapshot of it.
struct Origin {
    dir: tempfile::TempDir,
    config: ControlPlaneConfig,
    info: SnapshotInfo,
}

fn config(data_dir: &Path) -> ControlPlaneConfig {
    ControlPlaneConfig {
        data_dir: data_dir.to_owned(),
        pod_cidr: Ipv4Net::new_assert([10, 99, 0, 0].into(), 16).into(),
        ..ControlPlaneConfig::default()
    }
}

async fn open(config: &ControlPlaneConfig) -> Result<Store, StoreError> {
    Store::open(StoreConfig {
        data_dir: config.state_dir(),
        ..StoreConfig::default()
    })
    .await
}

async fn put(store: &Store, key: &str, value: &str) {
    let txn = Txn {
        success: vec![Op::put(key.to_owned(), value.to_owned())],
        ..Txn::default()
    };
    store.txn(txn).await.unwrap();
}

fn pki(config: &ControlPlaneConfig) -> Pki {
    let names = ServingNames::new("cluster.local", "node", &[], &[]);
    Pki::open(&config.state_dir().join("pki"), names, SystemTime::now()).unwrap()
}

impl Origin {
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = config(&dir.path().join("data"));
        files::create_private_directory(&config.state_dir()).unwrap();
        pki(&config);
        let store = open(&config).await.unwrap();
        put(&store, "fruit", "apple").await;
        let mut file = std::fs::File::create(dir.path().join("snapshot")).unwrap();
        let files = files(&config, &config.state_dir().join("pki")).unwrap();
        let info = store
            .write_snapshot(SystemTime::now(), &files, &mut file)
            .unwrap();
        put(&store, "fruit", "pear").await;
        store.shutdown().await;
        Self { dir, config, info }
    }

    fn snapshot(&self) -> PathBuf {
        self.dir.path().join("snapshot")
    }

    fn restore(&self, data_dir: &Path) -> Result<Restored, SnapshotError> {
        restore(&self.snapshot(), data_dir, SystemTime::now())
    }
}

fn names(data_dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(data_dir).into_iter().flatten().flatten();
    let mut names: Vec<_> = entries
        .map(|entry| entry.file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

#[tokio::test]
async fn a_restored_cluster_has_its_state_keys_and_ranges() {
    let origin = Origin::new().await;
    let to = config(&origin.dir.path().join("to"));
    let restored = origin.restore(&to.data_dir).unwrap();
    assert_eq!(restored.info, origin.info);
    assert!(restored.revision >= origin.info.revision + RAISE);
    assert_eq!(names(&to.data_dir), ["control-plane"]);
    let mode = std::fs::metadata(to.state_dir())
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o700);
    assert_eq!(pki(&to).ca_hash(), pki(&origin.config).ca_hash());
    for name in [CA, SERVICE_ACCOUNT_KEY] {
        let of = |config: &ControlPlaneConfig| {
            std::fs::read(config.state_dir().join("pki").join(name)).unwrap()
        };
        assert_eq!(of(&to), of(&origin.config), "{name}");
    }
    let joined = Joined::load(&to.data_dir).unwrap().unwrap();
    assert_eq!(joined.pod_cidr, to.pod_cidr);
    assert_eq!(joined.joins(), None, "it is a group of its own");
    assert_eq!(joined.member_id, restored.member_id);
    let store = open(&to).await.unwrap();
    assert_eq!(store.member_id(), restored.member_id);
    assert_eq!(store.get(b"fruit").unwrap().unwrap().value, "apple");

    // A second restore of the same begins after what was written since the first.
    let series = Series::of(&store).unwrap();
    put(&store, "fruit", "plum").await;
    store.shutdown().await;
    let later = SystemTime::now() + std::time::Duration::from_secs(10);
    let again = restore(&origin.snapshot(), &origin.dir.path().join("again"), later).unwrap();
    assert!(again.revision > restored.revision + RAISE_PER_SECOND * 9);
    assert_ne!(again.member_id, restored.member_id);
    let store = open(&config(&origin.dir.path().join("again")))
        .await
        .unwrap();
    assert!(![Series::default(), series].contains(&Series::of(&store).unwrap()));
    assert_ne!(series, Series::default());
    store.shutdown().await;
}

#[tokio::test]
async fn a_restore_is_refused_where_a_cluster_is() {
    let origin = Origin::new().await;
    let data_dir = &origin.config.data_dir;
    let full = origin.restore(data_dir).unwrap_err();
    assert!(matches!(full, SnapshotError::NotEmpty { .. }), "{full}");
    assert!(full.to_string().contains("mv "), "{full}");
    let store = open(&origin.config).await.unwrap();
    let live = origin.restore(data_dir).unwrap_err();
    assert!(matches!(live, SnapshotError::Running(_)), "{live}");
    store.shutdown().await;
    assert_eq!(names(data_dir), ["control-plane"]);
}

#[tokio::test]
async fn keys_that_were_saved_must_be_the_snapshots() {
    let origin = Origin::new().await;
    let to = config(&origin.dir.path().join("to"));
    files::create_private_directory(&to.state_dir()).unwrap();
    pki(&to);
    let other = origin.restore(&to.data_dir).unwrap_err();
    assert!(matches!(other, SnapshotError::OtherKeys { .. }), "{other}");
    assert_eq!(names(&to.data_dir), ["control-plane"]);
    for name in [CA, SERVICE_ACCOUNT_KEY] {
        let path = |config: &ControlPlaneConfig| config.state_dir().join("pki").join(name);
        std::fs::copy(path(&origin.config), path(&to)).unwrap();
    }
    origin.restore(&to.data_dir).unwrap();
    assert_eq!(names(&to.data_dir), ["control-plane"]);
    open(&to).await.unwrap().shutdown().await;
}

#[tokio::test]
async fn what_an_interrupted_restore_left_is_no_obstacle() {
    let origin = Origin::new().await;
    let to = config(&origin.dir.path().join("to"));
    let left = to.data_dir.join("control-plane.new");
    std::fs::create_dir_all(left.join("wal")).unwrap();
    std::fs::write(left.join("identity.json"), "{").unwrap();
    let unfinished = check_restored(&to.data_dir).unwrap_err();
    assert!(
        matches!(unfinished, SnapshotError::Unfinished { .. }),
        "{unfinished}"
    );
    origin.restore(&to.data_dir).unwrap();
    check_restored(&to.data_dir).unwrap();
    assert_eq!(names(&to.data_dir), ["control-plane"]);
    open(&to).await.unwrap().shutdown().await;

    // A damaged file leaves nothing, not even the directory.
    let mut bytes = std::fs::read(origin.snapshot()).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(origin.snapshot(), bytes).unwrap();
    let fresh = origin.dir.path().join("fresh");
    let damaged = origin.restore(&fresh).unwrap_err();
    assert!(damaged.to_string().contains("corrupt"), "{damaged}");
    assert!(!fresh.exists());
}

#[test]
fn a_state_that_is_replaced_is_kept_also_by_a_command_that_is_killed() {
    let dir = tempfile::tempdir().unwrap();
    let (place, now) = (Place::take(dir.path()).unwrap(), SystemTime::now());
    let found = |folder: &Path| std::fs::read_to_string(folder.join("fruit")).unwrap();
    std::fs::create_dir(place.state()).unwrap();
    std::fs::write(place.state().join("fruit"), "apple").unwrap();
    let new = place.begin(now).unwrap();
    std::fs::write(new.join("fruit"), "pear").unwrap();
    let before = place.replace(now).unwrap();
    assert_eq!(found(&before), "apple");
    assert_eq!(found(&place.state()), "pear");

    // Killed before its last step.
    std::fs::rename(&before, &new).unwrap();
    place.begin(now).unwrap();
    assert_eq!(found(&before), "apple");
    place.undo();
    assert_eq!(names(dir.path()).len(), 2);
}

#[tokio::test]
async fn two_commands_do_not_meet() {
    let origin = Origin::new().await;
    let to = origin.dir.path().join("to");
    let place = Place::take(&to).unwrap();
    let busy = origin.restore(&to).unwrap_err();
    assert!(matches!(busy, SnapshotError::Busy(_)), "{busy}");
    drop(place);
    origin.restore(&to).unwrap();
}

#[tokio::test]
async fn a_snapshot_without_the_keys_is_refused() {
    let origin = Origin::new().await;
    let store = open(&origin.config).await.unwrap();
    let to = origin.dir.path().join("to");
    let attempt = |files: &[SnapshotFile]| {
        let mut file = std::fs::File::create(origin.snapshot()).unwrap();
        store
            .write_snapshot(SystemTime::now(), files, &mut file)
            .unwrap();
        let error = origin.restore(&to).unwrap_err();
        assert!(!to.exists());
        error
    };
    let mut all = files(&origin.config, &origin.config.state_dir().join("pki")).unwrap();
    all[0].name = "admin.pem".to_owned();
    let unknown = attempt(&all);
    assert!(matches!(unknown, SnapshotError::Unknown(_)), "{unknown}");
    let lacks = attempt(&all[1..]);
    assert!(matches!(lacks, SnapshotError::Incomplete(CA)), "{lacks}");
    store.shutdown().await;
}

#[tokio::test]
async fn only_a_server_whose_group_is_lost_recovers() {
    let origin = Origin::new().await;
    let now = SystemTime::now();
    let nobody = recover(&origin.dir.path().join("nobody"), now, |_| true).unwrap_err();
    assert!(matches!(nobody, SnapshotError::NoServer(_)), "{nobody}");
    let data_dir = &origin.config.data_dir;
    let store = open(&origin.config).await.unwrap();
    let running = recover(data_dir, now, |_| true).unwrap_err();
    assert!(matches!(running, SnapshotError::Running(_)), "{running}");
    store.shutdown().await;
    let needless = recover(data_dir, now, |_| true).unwrap_err();
    assert!(needless.to_string().contains("start it"), "{needless}");
    assert_eq!(names(data_dir), ["control-plane"]);
}

#[test]
fn samples_of_the_cluster_settings() {
    for cluster in pintle_samples::of(formats::CLUSTER, "json").open(|json| {
        let files = [CA, SERVICE_ACCOUNT_KEY, CLUSTER].map(|name| SnapshotFile {
            name: name.to_owned(),
            contents: Bytes::copy_from_slice(json),
        });
        Held::sort(files.into()).map(|held| held.cluster)
    }) {
        let values = cluster.options().map(|(_, value)| value);
        assert_eq!(values, ["cluster.local", "10.96.0.0/16", "10.244.0.0/16"]);
    }
}
