//! The plugin against a real directory and a control plane that holds one volume.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use bytes::Bytes;
use parking_lot::Mutex;
use pintle_kube_codec::Codec;
use pintle_kube_types::storage::LOCAL_FINALIZER;
use pintle_kube_types::volume_move::MOVE_NODES;
use pintle_proto::node::api_call::Verb;
use pintle_proto::node::request::Request;
use pintle_view::Clock;
use pintle_view::testing::control_plane;
use serde_json::Value;

use super::reclaim::Outcome;
use super::*;

const NAME: &str = "pvc-1";

struct Server {
    volume: Mutex<Value>,
    /// Whether the session breaks before a write.
    drops_writes: Mutex<bool>,
}

impl Server {
    fn respond(&self, request: Request) -> Result<Bytes, RequestError> {
        let Request::ApiCall(request) = request else {
            panic!("unexpected {request:?}")
        };
        let mut volume = self.volume.lock();
        if request.verb() == Verb::Patch {
            if *self.drops_writes.lock() {
                return Err(RequestError::Disconnected);
            }
            let patch: Value = serde_json::from_slice(&request.body).unwrap();
            match &patch["metadata"]["annotations"][LOCAL_CREATED] {
                Value::Null => {
                    volume["metadata"]["finalizers"] = patch["metadata"]["finalizers"].clone();
                }
                mark => volume["metadata"]["annotations"][LOCAL_CREATED] = mark.clone(),
            }
        }
        Ok(volume.to_string().into())
    }
}

struct Fixture {
    local: Local,
    server: Arc<Server>,
    /// As the manager recorded it before the first use.
    volume: Volume,
    directory: PathBuf,
    _data_dir: tempfile::TempDir,
}

fn typed(volume: &Value) -> PersistentVolume {
    PersistentVolume::from_json_value(volume).unwrap()
}

impl Fixture {
    fn new() -> Self {
        let volume = json!({
            "metadata": {
                "name": NAME, "uid": "u", "annotations": {LOCAL_NODE: "node1"},
                "finalizers": ["other", LOCAL_FINALIZER],
            },
            "spec": {
                "capacity": {"storage": "1Gi"}, "claimRef": {"uid": "c"},
                "csi": {"driver": LOCAL_DRIVER, "volumeHandle": NAME},
                "persistentVolumeReclaimPolicy": "Delete",
            },
            "status": {"phase": "Bound"},
        });
        let source = Source::Persistent(Box::new(typed(&volume)));
        let server = Arc::new(Server {
            volume: Mutex::new(volume),
            drops_writes: Mutex::new(false),
        });
        let data_dir = tempfile::tempdir().unwrap();
        let (events, _) = EventSink::new("node1", Clock::system());
        let store = Store::new(data_dir.path());
        let shared = server.clone();
        let api = control_plane(move |request| shared.respond(request));
        Self {
            local: Local::new(store, "node1", ClusterState::new(), api, events),
            server,
            volume: Volume {
                plugin: LOCAL_DRIVER.to_owned(),
                unique_name: storage::unique_name(LOCAL_DRIVER, NAME),
                attachable: false,
                staging_path: None,
                source,
            },
            directory: data_dir.path().join("volumes").join(NAME),
            _data_dir: data_dir,
        }
    }

    /// A volume with one file.
    async fn used() -> Self {
        let this = Self::new();
        this.publish().await.unwrap();
        fs::write(this.file(), "rows").unwrap();
        this
    }

    fn file(&self) -> PathBuf {
        self.directory.join("data/file")
    }

    async fn publish(&self) -> Result<(), PluginError> {
        let user = Publication {
            pod_uid: "p".to_owned(),
            namespace: "shop".to_owned(),
            pod_name: "db-0".to_owned(),
            claim: Some("db".to_owned()),
            target: Target::Host(self.directory.join("data")),
            read_only: false,
            fs_group: None,
        };
        self.local.prepare(&self.volume, &user).await
    }

    fn stored(&self) -> PersistentVolume {
        typed(&self.server.volume.lock())
    }

    /// Releases and deletes the object, on the server and in the node's copy.
    fn condemn(&self) {
        {
            let mut volume = self.server.volume.lock();
            volume["status"]["phase"] = "Released".into();
            volume["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        }
        self.local.state.put_storage(&self.stored());
    }
}

#[tokio::test]
async fn creation_resumes_after_a_crash_at_any_step() {
    for step in ["nothing", "directory", "data", "half a record", "record"] {
        let node = Fixture::new();
        match step {
            "nothing" => {}
            "directory" => fs::create_dir_all(&node.directory).unwrap(),
            "record" => {
                *node.server.drops_writes.lock() = true;
                node.publish().await.unwrap_err();
                *node.server.drops_writes.lock() = false;
            }
            _ => fs::create_dir_all(node.directory.join("data")).unwrap(),
        }
        if step == "half a record" {
            fs::write(node.directory.join(".volume.json.new"), "{").unwrap();
        }
        node.publish().await.unwrap();
        assert!(is_created(&node.stored()), "{step}");
        let data = fs::metadata(node.directory.join("data")).unwrap();
        assert_eq!(data.permissions().mode() & 0o777, 0o777, "{step}");
        let listed = node.local.store.list().unwrap();
        let expected = format!("claim shop/db (1Gi) at {}", node.directory.display());
        assert_eq!(listed[0].to_string(), expected);
    }
}

#[tokio::test]
async fn a_lost_directory_is_an_error_even_if_the_local_copy_is_stale() {
    for lost in ["data", ""] {
        let node = Fixture::used().await;
        fs::remove_dir_all(node.directory.join(lost)).unwrap();
        let error = node.publish().await.unwrap_err().to_string();
        assert!(error.starts_with("the volume's data is missing"), "{error}");
        assert!(!node.directory.join("data").exists());

        fs::create_dir_all(node.directory.join("data")).unwrap();
        node.publish().await.unwrap();
    }
}

#[tokio::test]
async fn a_restored_snapshot_or_a_damaged_record_keeps_the_data() {
    let node = Fixture::used().await;
    node.server.volume.lock()["metadata"]["annotations"] = json!({LOCAL_NODE: "node1"});
    fs::write(node.directory.join("volume.json"), "{").unwrap();
    node.publish().await.unwrap();
    assert_eq!(fs::read_to_string(node.file()).unwrap(), "rows");
    let stats = node.local.store.stats(NAME).unwrap().unwrap();
    assert_eq!(stats.capacity_bytes, Some(1 << 30));
    assert_eq!(stats.inodes_used, Some(2));

    // Any batch from a server completes the local copy.
    assert!(node.local.orphans().unwrap().is_empty());
    node.local.state.put_storage(&node.stored());
    assert!(node.local.orphans().unwrap().is_empty());
    node.local.state.remove_storage::<PersistentVolume>(NAME);
    assert_eq!(node.local.orphans().unwrap()[0].name, NAME);
}

#[tokio::test]
async fn deletion_resumes_after_a_crash_at_any_step() {
    for step in 0..5 {
        let node = Fixture::used().await;
        node.condemn();
        let path = |name| node.directory.join(name);
        let steps: [&dyn Fn() -> std::io::Result<()>; 4] = [
            &|| fs::rename(path("data"), path("deleted")),
            &|| fs::remove_dir_all(path("deleted")),
            &|| fs::remove_file(path("volume.json")),
            &|| fs::remove_dir(&node.directory),
        ];
        for done in &steps[..step] {
            done().unwrap();
        }
        *node.server.drops_writes.lock() = true;
        assert_eq!(node.local.delete(NAME).await, Outcome::Retry);
        assert!(!node.directory.exists(), "{step}");
        *node.server.drops_writes.lock() = false;
        assert_eq!(node.local.delete(NAME).await, Outcome::Done);
        assert_eq!(node.stored().metadata.finalizers.unwrap(), ["other"]);
    }
}

#[tokio::test]
async fn the_data_goes_at_once_and_the_object_after_the_last_copy() {
    let node = Fixture::used().await;
    node.condemn();
    for (nodes, finalizers) in [("node1,node2", 2), ("node1", 1)] {
        node.server.volume.lock()["metadata"]["annotations"][MOVE_NODES] = nodes.into();
        assert_eq!(node.local.delete(NAME).await, Outcome::Done);
        assert!(!node.directory.exists());
        assert_eq!(node.stored().metadata.finalizers.unwrap().len(), finalizers);
    }
}

#[tokio::test]
async fn only_the_servers_present_object_can_cause_a_deletion() {
    let node = Fixture::used().await;
    node.condemn();
    let condemned = node.server.volume.lock().clone();
    for (pointer, value) in [
        ("/spec/persistentVolumeReclaimPolicy", json!("Retain")),
        ("/spec/claimRef", Value::Null),
        ("/status/phase", json!("Bound")),
        ("/metadata/deletionTimestamp", Value::Null),
        ("/metadata/annotations", json!({LOCAL_NODE: "node2"})),
        ("/spec/csi/volumeHandle", json!("..")),
    ] {
        let mut volume = condemned.clone();
        *volume.pointer_mut(pointer).unwrap() = value;
        *node.server.volume.lock() = volume;
        assert_eq!(node.local.delete(NAME).await, Outcome::Done);
        assert!(node.file().exists(), "{pointer}");
    }
}

#[tokio::test]
async fn a_copied_directory_outlives_a_volume_that_was_never_used() {
    let node = Fixture::used().await;
    node.server.volume.lock()["metadata"]["annotations"] = json!({LOCAL_NODE: "node1"});
    node.condemn();
    assert!(node.local.restore_mark(NAME).await);
    assert_eq!(node.local.delete(NAME).await, Outcome::Done);
    assert!(node.file().exists());
    assert_eq!(node.stored().metadata.finalizers.unwrap(), ["other"]);
}

#[tokio::test]
async fn deletion_waits_for_the_last_pod() {
    let node = Fixture::used().await;
    node.condemn();
    let (in_use, asked) = (Mutex::new(true), tokio::sync::Notify::new());
    let (changed, uses) = tokio::sync::watch::channel(());
    let is_in_use = |name: &str| {
        asked.notify_one();
        name == node.volume.unique_name && *in_use.lock()
    };
    let test = async {
        asked.notified().await;
        assert!(node.file().exists());
        *in_use.lock() = false;
        changed.send_replace(());
        pintle_wait::until(|| node.stored().metadata.finalizers.unwrap().len() <= 1).await;
    };
    tokio::select! {
        () = node.local.clone().reclaim(is_in_use, uses) => unreachable!(),
        () = test => assert!(!node.directory.exists()),
    }
}

#[test]
fn nothing_is_created_or_taken_for_deleted_while_the_disk_is_missing() {
    let (data_dir, disk) = (
        tempfile::tempdir().unwrap(),
        tempfile::tempdir_in("/dev/shm").unwrap(),
    );
    let (store, root) = (Store::new(data_dir.path()), data_dir.path().join("volumes"));
    std::fs::create_dir(data_dir.path().join("agent")).unwrap();
    std::os::unix::fs::symlink(disk.path(), &root).unwrap();
    store.prepare("old", "ns/old", 1, true).unwrap();

    std::fs::remove_file(&root).unwrap();
    for result in [
        store.delete("old"),
        store.prepare("new", "ns/new", 1, true).map(drop),
    ] {
        assert!(
            matches!(result, Err(store::StoreError::NoDisk { .. })),
            "{result:?}"
        );
    }
    assert!(!root.exists());
    std::os::unix::fs::symlink(disk.path(), &root).unwrap();
    store.delete("old").unwrap();
    assert!(!disk.path().join("old").exists());
}

#[tokio::test]
async fn a_used_volume_is_annotated_again_after_a_restore() {
    let node = Fixture::new();
    let snapshot = node.server.volume.lock().clone();
    node.local.state.put_storage(&node.stored());
    assert!(node.local.restore_mark(NAME).await);
    assert!(!is_created(&node.stored()), "it has not been used");

    node.publish().await.unwrap();
    *node.server.volume.lock() = snapshot;
    for is_connected in [false, true] {
        *node.server.drops_writes.lock() = !is_connected;
        assert_eq!(node.local.restore_mark(NAME).await, is_connected);
        assert_eq!(is_created(&node.stored()), is_connected);
    }
}
