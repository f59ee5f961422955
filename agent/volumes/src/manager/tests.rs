//! The manager with a plugin that only logs its calls, and a fake control plane.

use k8s_openapi::api::core::v1::{Event, PersistentVolume, PersistentVolumeClaim};
use pintle_kube_codec::Codec;
use pintle_macros::async_trait;
use pintle_proto::node::request::Request;
use pintle_proto::node::{Change, Delta, Resource};
use pintle_view::Clock;
use pintle_view::testing::control_plane;
use serde_json::{Value, json};

use super::*;
use crate::plugin::{Plan, Published, Stats};

/// Logs plugin calls, Events and API requests. A volume's name decides how it behaves.
#[derive(Default)]
struct Fake(watch::Sender<Vec<String>>);

impl Fake {
    fn log(&self, line: String) {
        self.0.send_modify(|log| log.push(line));
    }

    async fn call(&self, verb: &str, volume: &Volume) -> Result<(), PluginError> {
        let name = volume.source.name();
        self.log(format!("{verb} {name}"));
        match (verb, name) {
            ("stage", "hung") | ("stats", "slow") => std::future::pending().await,
            ("publish", "unsure") => Err(PluginError::Uncertain("timeout".into())),
            ("publish", "buggy") => panic!("injected"),
            _ => Ok(()),
        }
    }

    fn control_plane(self: Arc<Self>) -> Arc<dyn ControlPlane> {
        control_plane(move |request| match request {
            Request::RecordEvent(it) => {
                let event = Event::from_json(&it.event).unwrap();
                let (reason, message) = (event.reason.unwrap(), event.message.unwrap());
                self.log(format!("{reason}: {message}"));
                Ok(it.event)
            }
            Request::ApiCall(it) => {
                self.log(String::from_utf8_lossy(&it.body).into_owned());
                Ok(it.body)
            }
            other => panic!("unexpected {other:?}"),
        })
    }

    async fn logged(&self, words: &str) {
        let has = |log: &Vec<String>| log.iter().any(|line| line.contains(words));
        self.0.subscribe().wait_for(has).await.unwrap();
    }

    fn take(&self) -> Vec<String> {
        self.0.send_replace(Vec::new())
    }
}

#[async_trait]
impl VolumePlugin for Fake {
    fn name(&self) -> &'static str {
        "fake"
    }
    fn supports(&self, _: &Source) -> bool {
        true
    }
    fn plan(&self, source: &Source, _: &Pod) -> Result<Plan, PluginError> {
        Ok(Plan {
            unique_name: source.name().to_owned(),
            attachable: source.name() == "attached",
            staging_path: None,
            target: Target::Host(source.name().into()),
        })
    }
    async fn stage(&self, volume: &Volume, _: &Publication) -> Result<(), PluginError> {
        self.call("stage", volume).await
    }
    async fn unstage(&self, volume: &Volume) -> Result<(), PluginError> {
        self.call("unstage", volume).await
    }
    async fn publish(
        &self,
        it: &Volume,
        publication: &Publication,
        _: &Pod,
    ) -> Result<Published, PluginError> {
        self.call("publish", it).await?;
        if let Some(group) = publication.fs_group {
            self.log(format!("fsGroup {group}"));
        }
        Ok(Published::default())
    }
    async fn unpublish(&self, volume: &Volume, _: &Publication) -> Result<(), PluginError> {
        self.call("unpublish", volume).await
    }
    async fn expand(&self, it: &Volume, _: &Publication, bytes: u64) -> Result<(), PluginError> {
        self.call(&format!("expand to {bytes}"), it).await?;
        match bytes {
            50_000 => Err(PluginError::Failed("the pool is too small".into())),
            60_000 => Err(PluginError::Uncertain("timeout".into())),
            _ => Ok(()),
        }
    }
    async fn stats(&self, it: &Volume, _: &Publication) -> Result<Option<Stats>, PluginError> {
        self.call("stats", it).await?;
        Ok(Some(Stats::default()))
    }
}

async fn close_all(manager: &VolumeManager) {
    for (uid, volumes) in manager.uses() {
        manager.close(&uid, &volumes).await;
    }
}

struct Bench {
    fake: Arc<Fake>,
    cluster: ClusterState,
    health: Health,
    dir: tempfile::TempDir,
}

impl Bench {
    fn new() -> Self {
        let cluster = ClusterState::new();
        let node = json!({"metadata": {"name": "n1", "labels": {"zone": "a"}}});
        cluster.apply(&Delta {
            revision: 1,
            snapshot: true,
            changes: vec![Change {
                resource: Resource::Node.into(),
                key: "n1".into(),
                object: node.to_string().into(),
                ..Change::default()
            }],
            ..Delta::default()
        });
        Self {
            fake: Arc::default(),
            cluster,
            health: Health::default(),
            dir: tempfile::tempdir_in("/dev/shm").unwrap(),
        }
    }

    fn config(&self, boot_id: &str) -> ManagerConfig {
        ManagerConfig {
            records_dir: self.dir.path().join("mounts"),
            kubelet_dir: KubeletDir::new(&self.dir.path().join("kubelet")),
            memory_dir: self.dir.path().to_owned(),
            boot_id: boot_id.to_owned(),
        }
    }

    /// An agent; it dies with the returned tasks.
    fn start(&self, boot_id: &str) -> (VolumeManager, JoinSet<()>) {
        let (sink, mut events) = EventSink::new("n1", Clock::system());
        let manager = VolumeManager::build(
            self.config(boot_id),
            vec![self.fake.clone()],
            self.cluster.clone(),
            self.fake.clone().control_plane(),
            sink,
            self.health.clone(),
        );
        let (manager, mut tasks) = (manager.unwrap(), JoinSet::new());
        tasks.spawn(manager.clone().run());
        let api = self.fake.clone().control_plane();
        tasks.spawn(async move { events.run(&*api).await });
        (manager, tasks)
    }

    /// A bound claim and volume of this name. `edit` gets `{"claim": .., "volume": ..}`.
    fn bind(&self, name: &str, edit: impl FnOnce(&mut Value)) {
        let version = self.cluster.revision().to_string();
        let mut both = json!({
            "claim": {
                "metadata": {"name": name, "namespace": "ns", "uid": "c", "resourceVersion": version},
                "spec": {"volumeName": name},
                "status": {"phase": "Bound", "capacity": {"storage": "1k"}},
            },
            "volume": {
                "metadata": {"name": name, "resourceVersion": version},
                "spec": {
                    "claimRef": {"name": name, "namespace": "ns", "uid": "c"},
                    "capacity": {"storage": "1k"},
                },
            },
        });
        edit(&mut both);
        let claim: PersistentVolumeClaim = serde_json::from_value(both["claim"].take()).unwrap();
        let volume: PersistentVolume = serde_json::from_value(both["volume"].take()).unwrap();
        self.cluster.put_storage(&claim);
        self.cluster.put_storage(&volume);
    }

    /// A pod with a new claim.
    fn pod(&self, name: &str) -> Arc<Pod> {
        self.bind(name, |_| {});
        pod(name, name)
    }
}

fn pod(uid: &str, claim: &str) -> Arc<Pod> {
    let pod = json!({
        "metadata": {"name": uid, "namespace": "ns", "uid": uid},
        "spec": {
            "containers": [{"name": "c", "volumeMounts": [{"name": "data", "mountPath": "/d"}]}],
            "volumes": [
                {"name": "data", "persistentVolumeClaim": {"claimName": claim}},
                {"name": "unused", "persistentVolumeClaim": {"claimName": "absent"}},
            ],
        },
    });
    serde_json::from_value(pod).map(Arc::new).unwrap()
}

#[tokio::test]
async fn no_plugin_gets_the_fs_group_of_a_claim_that_ignores_it() {
    let bench = Bench::new();
    let (manager, _agent) = bench.start("");
    for (value, has_group) in [("true", false), ("false", true)] {
        bench.bind(value, |it| {
            it["claim"]["metadata"]["annotations"] =
                json!({"local.pintle.io/ignore-fs-group": value});
        });
        let mut pod = json!(*pod(value, value));
        pod["spec"]["securityContext"] = json!({"fsGroup": 7});
        let pod: Arc<Pod> = serde_json::from_value(pod).map(Arc::new).unwrap();
        manager.acquire(&pod).await;
        let log = bench.fake.take();
        assert_eq!(log.iter().any(|it| it == "fsGroup 7"), has_group, "{log:?}");
    }
}

#[tokio::test]
async fn a_teardown_unstages_after_the_last_user_and_mounts_nothing_again() {
    let bench = Bench::new();
    let (first, last) = (bench.pod("v"), pod("last", "v"));
    let (manager, _agent) = bench.start("");
    manager.acquire(&first).await;
    manager.acquire(&last).await;
    bench.fake.take();
    let uses = manager.uses();
    manager.close("v", &uses["v"]).await;
    assert_eq!(bench.fake.take(), ["unpublish v"]);
    drop(manager.acquire(&first));
    assert_eq!(manager.users("v"), ["last"]);
    manager.close("last", &uses["last"]).await;
    assert_eq!(bench.fake.take(), ["unpublish v", "unstage v"]);
    assert!(manager.is_empty());
}

#[tokio::test]
async fn a_restart_adopts_a_reboot_mounts_again_and_no_api_object_is_needed() {
    let bench = Bench::new();
    let (one, other) = (bench.pod("v"), pod("other", "v"));
    let (manager, mut agent) = bench.start("boot");
    manager.acquire(&one).await;
    manager.acquire(&other).await;
    assert_eq!(bench.fake.take(), ["stage v", "publish v", "publish v"]);
    agent.shutdown().await;
    bench
        .cluster
        .remove_storage::<PersistentVolumeClaim>("ns/v");
    bench.cluster.remove_storage::<PersistentVolume>("v");

    let (manager, mut agent) = bench.start("boot");
    manager.acquire(&one).await;
    manager.release(&other).await;
    assert_eq!(bench.fake.take(), ["unpublish v"]);
    agent.shutdown().await;

    let (manager, _agent) = bench.start("next boot");
    assert_eq!(manager.pods(), ["v"]);
    manager.acquire(&one).await;
    assert_eq!(bench.fake.take(), ["stage v", "publish v"]);
    close_all(&manager).await;
    assert_eq!(bench.fake.take(), ["unpublish v", "unstage v"]);
    assert!(bench.config("").records().load().unwrap().is_empty());
}

#[tokio::test]
async fn a_mount_that_is_gone_is_made_again_before_a_container_gets_it() {
    let bench = Bench::new();
    let (pod, (manager, mut agent)) = (bench.pod("v"), bench.start(""));
    manager.acquire(&pod).await;
    agent.shutdown().await;
    let volume = &pod.spec.as_ref().unwrap().volumes.as_ref().unwrap()[0];
    assert!(manager.mounted("v", volume).is_some());

    // As if the target had been a mount point.
    let (manager, _agent) = bench.start("");
    manager.acquire(&pod).await;
    bench.fake.take();
    let success = machine::Success {
        is_mount_point: true,
        republish_after: None,
    };
    {
        let mut state = manager.0.state.lock();
        let machine = &mut state.entry("v", "data").unwrap().machine;
        let step = machine::Step {
            operation: Operation::Republish,
            volume: machine.volume.clone(),
            publication: machine.published().next().cloned(),
            pod: None,
            is_dirty: true,
        };
        machine.finish(Instant::now(), &step, Ok(success));
    }
    assert_eq!(manager.mounted("v", volume), None);
    manager.acquire(&pod).await;
    assert_eq!(bench.fake.take(), ["stage v", "publish v"]);
    // The plugin reported success without mounting anything.
    assert_eq!(manager.mounted("v", volume), None);
}

#[tokio::test]
async fn a_volume_is_not_published_with_another_definition() {
    let bench = Bench::new();
    let (first, (manager, _agent)) = (bench.pod("v"), bench.start(""));
    manager.acquire(&first).await;
    bench.fake.take();
    bench.bind("v", |it| {
        it["volume"]["metadata"]["uid"] = "recreated".into();
        it["volume"]["spec"]["mountOptions"] = json!(["noatime"]);
    });
    let second = pod("second", "v");
    let published = manager.acquire(&second);
    assert!(!manager.has_pod("second"));
    manager.release(&first).await;
    published.await;
    assert_eq!(
        bench.fake.take(),
        ["unpublish v", "unstage v", "stage v", "publish v"]
    );
}

#[tokio::test]
async fn an_uncertain_operation_is_reported_and_undone() {
    for (name, cause) in [("unsure", "timeout"), ("buggy", "the plugin panicked")] {
        let bench = Bench::new();
        let (pod, (manager, _agent)) = (bench.pod(name), bench.start(""));
        let event =
            format!("FailedMount: MountVolume.SetUp failed for volume \"{name}\" : {cause}");
        tokio::select! {
            () = manager.acquire(&pod) => panic!("published"),
            () = bench.fake.logged(&event) => {}
        }
        manager.release(&pod).await;
        assert!(bench.fake.take().contains(&format!("unpublish {name}")));
    }
}

#[tokio::test(start_paused = true)]
async fn a_hung_plugin_blocks_only_its_own_pods_and_says_so() {
    let bench = Bench::new();
    let (hung, (manager, mut agent)) = (bench.pod("hung"), bench.start(""));
    let reported = async {
        bench.fake.logged("stage hung").await;
        let event = "FailedMount: MountVolume.MountDevice has not finished for volume \"hung\"";
        bench.fake.logged(event).await;
    };
    tokio::select! {
        () = manager.acquire(&hung) => panic!("published"),
        () = reported => {}
    }
    for name in ["slow", "v"] {
        manager.acquire(&bench.pod(name)).await;
    }
    for _ in 0..2 {
        let claims: Vec<_> = manager.stats().await.into_keys().map(|key| key.1).collect();
        assert_eq!(claims, ["v"]);
    }
    let log = bench.fake.take();
    assert_eq!(log.iter().filter(|line| *line == "stats slow").count(), 1);
    // Nothing was published, so the pod may go. The next agent undoes the stage.
    manager.release(&hung).await;
    agent.shutdown().await;
    let _agent = bench.start("");
    bench.fake.logged("unstage hung").await;
}

#[tokio::test]
async fn an_attachable_volume_is_in_use_from_before_stage_until_after_unstage() {
    let bench = Bench::new();
    let (pod, (manager, _agent)) = (bench.pod("attached"), bench.start(""));
    let published = manager.acquire(&pod);
    let in_use = || Vec::from_iter(bench.health.now().volumes_in_use.unwrap());
    assert_eq!(in_use(), ["attached"]);
    manager.acquire(&bench.pod("v")).await;
    assert_eq!(bench.fake.take(), ["stage v", "publish v"]);
    bench.health.set_volumes_reported(&in_use());
    published.await;
    close_all(&manager).await;
    assert!(bench.fake.take().contains(&"unstage attached".to_owned()));
    assert!(in_use().is_empty() && !bench.health.is_volume_reported("attached"));
}

#[tokio::test]
async fn a_claim_that_awaits_the_node_is_expanded_once() {
    let bench = Bench::new();
    let (pod, (manager, _agent)) = (bench.pod("v"), bench.start(""));
    manager.acquire(&pod).await;
    bench.fake.take();
    bench.bind("v", |it| {
        it["volume"]["spec"]["capacity"]["storage"] = "2k".into();
        it["claim"]["status"]["allocatedResourceStatuses"]["storage"] = "NodeResizePending".into();
    });
    bench.fake.logged(r#""capacity":{"storage":"2k"}"#).await;
    bench.fake.logged("FileSystemResizeSuccessful").await;
    let log = bench.fake.take();
    assert!(log[0].contains("NodeResizeInProgress"), "{log:?}");
    assert_eq!(log[1], "expand to 2000 v");
    // The local copy of the claim is stale.
    manager.acquire(&self::pod("other", "v")).await;
    assert_eq!(bench.fake.take(), ["publish v"]);
}

#[tokio::test]
async fn a_failed_expansion_becomes_infeasible_once_its_request_is_lowered() {
    let bench = Bench::new();
    let (pod, (manager, _agent)) = (bench.pod("v"), bench.start(""));
    manager.acquire(&pod).await;
    let resize = |capacity: &str, request: &str| {
        bench.fake.take();
        bench.bind("v", |it| {
            it["volume"]["spec"]["capacity"]["storage"] = capacity.into();
            it["claim"]["spec"]["resources"]["requests"]["storage"] = request.into();
            it["claim"]["status"]["allocatedResourceStatuses"]["storage"] =
                "NodeResizeInProgress".into();
        });
    };
    // Neither an unchanged request nor an unknown outcome ends the expansion.
    for (capacity, request, error) in [
        ("50k", "50k", "the pool is too small"),
        ("60k", "2k", "timeout"),
    ] {
        resize(capacity, request);
        for _ in 0..2 {
            bench
                .fake
                .logged(&format!("failed for volume \"v\" : {error}"))
                .await;
            assert!(!bench.fake.take().concat().contains("NodeResizeInfeasible"));
        }
    }
    resize("50k", "3k");
    bench.fake.logged("NodeResizeInfeasible").await;
    resize("3k", "3k");
    bench.fake.logged(r#""capacity":{"storage":"3k"}"#).await;
}

#[test]
fn a_claim_is_checked_as_by_the_kubelet() {
    let zone = json!({"key": "zone", "operator": "In", "values": ["b"]});
    let affinity = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [zone]}]}});
    let deleted = json!("2026-01-01T00:00:00Z");
    for (object, part, field, value, expected) in [
        (
            "claim",
            "status",
            "phase",
            json!("Pending"),
            "PVC is not bound",
        ),
        ("claim", "metadata", "name", json!("x"), "PVC not found"),
        (
            "claim",
            "metadata",
            "uid",
            json!("x"),
            "bound to another claim",
        ),
        (
            "claim",
            "metadata",
            "deletionTimestamp",
            deleted,
            "being deleted",
        ),
        (
            "volume",
            "spec",
            "nodeAffinity",
            affinity,
            "NodeSelectorTerms",
        ),
        (
            "volume",
            "spec",
            "volumeMode",
            json!("Block"),
            "in volumeMounts",
        ),
    ] {
        let (bench, pod) = (Bench::new(), pod("p", "v"));
        bench.bind("v", |it| it[object][part][field] = value);
        let volume = resolve::needed(&pod).next().unwrap();
        let error = resolve::resolve(&bench.cluster, &pod, volume).err();
        assert!(error.unwrap().to_string().ends_with(expected), "{field}");
    }
    let (bench, pod) = (Bench::new(), pod("p", "v"));
    let volume = serde_json::from_value(json!({"name": "data", "ephemeral": {}})).unwrap();
    for (owner, is_allowed) in [("other", false), ("p", true)] {
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": owner, "controller": true});
        bench.bind("p-data", |it| {
            it["claim"]["metadata"]["ownerReferences"] = json!([owner]);
        });
        let resolved = resolve::resolve(&bench.cluster, &pod, &volume);
        let is_writable = resolved.map(|it| !it.read_only);
        assert_eq!(is_writable.ok(), is_allowed.then_some(true));
    }
}
