//! The worker with fakes of all handles: what it does, in which order, and what is left.

mod cost;
mod files;
mod finished;
mod panics;
mod statuses;
mod timing;
mod unused;
mod vanished;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use pintle_datapath::network::PodNetwork;
use pintle_kube_codec::Codec;
use pintle_macros::async_trait;
use pintle_proto::node::request::Request;
use pintle_shim::protocol::CallError;
use pintle_view::testing::control_plane;
use pintle_view::{Clock, ClusterState, EventSink, RequestError};
use pintle_volumes::{VolumeConfig, Volumes};
use serde_json::json;
use tokio::sync::watch;

use super::*;
use crate::config::LogDir;
use crate::image::{ImageError, ImageRecord, PullRequest};
use crate::node::NodeAddress;
use crate::pod::PodTable;
use crate::pod::confinement::Confinement;
use crate::pod::seams::{AttachError, Cgroup, CommandResult, Images, Networks, Sandboxes};
use crate::runtime::{
    ContainerInfo, ContainerSpec, ContainerState, ContainerStatus, Resources, RootfsSpec,
    RuntimeError, Sandbox, SandboxSpec, SandboxState,
};
use crate::status::StatusPublisher;

/// Everything outside the worker: what was done, in order, and what there is.
#[derive(Default)]
struct World {
    calls: Mutex<Vec<String>>,
    sandboxes: Mutex<BTreeMap<String, SandboxState>>,
    statuses: Mutex<Vec<PodStatus>>,
    finalized: watch::Sender<bool>,
    /// Statuses written so far, for those who wait for one.
    written: watch::Sender<usize>,
    /// The step of a start that fails, once.
    fault: Mutex<Option<&'static str>>,
    /// The step of a start that hangs for as long as this names it.
    hang: watch::Sender<&'static str>,
    /// By container name, or `pod`.
    cgroups: Mutex<BTreeMap<String, Cgroup>>,
    /// The overlay has been mounted since its directories were made.
    overlay_used: Mutex<bool>,
    /// Of the last container that was started.
    environment: Mutex<Vec<std::ffi::OsString>>,
}

impl World {
    fn call(&self, text: impl Into<String>) {
        self.calls.lock().push(text.into());
    }

    async fn passes(&self, step: &str) {
        let mut hang = self.hang.subscribe();
        hang.wait_for(|hang| *hang != step).await.unwrap();
    }

    fn fails(&self, step: &str) -> bool {
        self.fault.lock().take_if(|fault| *fault == step).is_some()
    }

    fn refuses(&self, step: &str) -> Result<(), RuntimeError> {
        if !self.fails(step) {
            return Ok(());
        }
        Err(RuntimeError::Refused(CallError::Setup {
            step: step.to_owned(),
            message: "injected".to_owned(),
        }))
    }

    /// The name of the container with this run, or `pod`.
    fn owner(&self, pod_uid: &str, id: Option<&str>) -> String {
        let sandboxes = self.sandboxes.lock();
        let mut all = sandboxes[pod_uid].containers.iter();
        let found = all.find(|it| Some(it.id.as_str()) == id);
        found.map_or("pod", |it| &it.name).to_owned()
    }

    fn calls(&self) -> Vec<String> {
        self.calls.lock().clone()
    }
}

#[derive(Clone)]
struct Fake(Arc<World>);

#[async_trait]
impl Sandboxes for Fake {
    async fn run_sandbox(&self, spec: SandboxSpec) -> Result<Sandbox, RuntimeError> {
        self.0.call("run sandbox");
        self.0.passes("sandbox").await;
        self.0.refuses("sandbox")?;
        let sandbox = Sandbox {
            pod_uid: spec.pod_uid.clone(),
            revision: pintle_runtime::REVISION,
            shim_pid: 42,
            netns: "/proc/42/ns/net".into(),
            cgroup: "/c".into(),
        };
        let state = SandboxState {
            sandbox: Some(sandbox.clone()),
            alive: true,
            created_at: 0,
            containers: Vec::new(),
            spec,
        };
        self.0
            .sandboxes
            .lock()
            .insert(sandbox.pod_uid.clone(), state);
        Ok(sandbox)
    }

    async fn create_container(
        &self,
        pod_uid: &str,
        spec: ContainerSpec,
    ) -> Result<ContainerInfo, RuntimeError> {
        self.0.call(format!("start {} {}", spec.name, spec.attempt));
        self.0.environment.lock().clone_from(&spec.env);
        self.0.passes("cgroup").await;
        self.0.refuses("cgroup")?;
        let used = spec.name == "web" && std::mem::replace(&mut *self.0.overlay_used.lock(), true);
        assert!(!used || spec.attempt > 0, "the overlay is mounted twice");
        self.0.refuses("mount")?;
        self.0.refuses("mount /proc")?;
        self.0.refuses("set user")?;
        self.0
            .refuses("memory")
            .map_err(|error| RuntimeError::OutOfMemory(Box::new(error)))?;
        let mut sandboxes = self.0.sandboxes.lock();
        let state = sandboxes.get_mut(pod_uid).unwrap();
        state.containers.push(ContainerState {
            id: spec.id,
            name: spec.name,
            attempt: spec.attempt,
            image: spec.image,
            pid: 43,
            started_at: 0,
            state: ContainerStatus::Running,
            log_path: spec.log_path,
            labels: spec.labels,
            user: Some(pintle_runtime::ResolvedUser {
                uid: 7,
                gid: 8,
                groups: vec![8, 9],
            }),
            ..ContainerState::default()
        });
        Ok(ContainerInfo {
            pid: 43,
            started_at: 0,
        })
    }

    async fn stop_container(
        &self,
        _pod_uid: &str,
        _id: &str,
        signal: i32,
        grace: Duration,
    ) -> Result<Exit, RuntimeError> {
        self.0
            .call(format!("stop {signal} within {}s", grace.as_secs()));
        self.0.passes("stop").await;
        Ok(Exit {
            code: 0,
            signal: None,
            oom_killed: false,
            finished_at: 0,
        })
    }

    async fn remove_container(&self, _pod_uid: &str, _id: &str) -> Result<(), RuntimeError> {
        self.0.call("remove container");
        Ok(())
    }

    async fn remove_sandbox(&self, pod_uid: &str) -> Result<(), RuntimeError> {
        self.0.call("remove sandbox");
        self.0.sandboxes.lock().remove(pod_uid);
        Ok(())
    }

    fn sandbox(&self, pod_uid: &str) -> Option<SandboxState> {
        self.0.sandboxes.lock().get(pod_uid).cloned()
    }

    fn cgroup(&self, pod_uid: &str, id: Option<&str>) -> Result<Cgroup, RuntimeError> {
        let owner = self.0.owner(pod_uid, id);
        Ok(self
            .0
            .cgroups
            .lock()
            .get(&owner)
            .copied()
            .unwrap_or_default())
    }

    async fn update(
        &self,
        pod_uid: &str,
        id: Option<&str>,
        resources: &Resources,
    ) -> Result<(), RuntimeError> {
        let Some((cpu, memory)) = resources.cpu_quota.zip(resources.memory_max) else {
            return Ok(());
        };
        let owner = self.0.owner(pod_uid, id);
        self.0
            .call(format!("limit {owner} {} {memory}", cpu / 100_000));
        Ok(())
    }

    async fn run_in(
        &self,
        _pod_uid: &str,
        _id: &str,
        command: &[String],
        _timeout: Duration,
    ) -> Result<CommandResult, RuntimeError> {
        self.0.call(format!("exec {}", command.join(" ")));
        Ok(CommandResult {
            code: Some(0),
            output: String::new(),
        })
    }
}

#[async_trait]
impl Images for Fake {
    fn lookup(&self, _reference: &str) -> Option<ImageRecord> {
        let config = json!({"architecture": "amd64", "os": "linux",
            "config": {"Cmd": ["/run"], "StopSignal": "SIGQUIT"},
            "rootfs": {"type": "layers", "diff_ids": []}});
        Some(ImageRecord {
            id: "sha256:1".into(),
            manifest_digest: "sha256:2".into(),
            repo_tags: Vec::new(),
            repo_digests: Vec::new(),
            size: 1,
            layers: Vec::new(),
            config: serde_json::from_value(config).unwrap(),
        })
    }

    fn may_use(&self, _record: &ImageRecord, _request: &PullRequest) -> bool {
        true
    }

    async fn pull(&self, request: PullRequest) -> Result<crate::image::Pulled, ImageError> {
        Err(ImageError::NotFound {
            reference: request.reference,
        })
    }

    async fn prepare(&self, _id: &str, _image: &str) -> Result<RootfsSpec, ImageError> {
        self.0.passes("rootfs").await;
        if self.0.fails("rootfs") {
            let reference = "rootfs: injected".to_owned();
            return Err(ImageError::NotFound { reference });
        }
        Ok(RootfsSpec::default())
    }

    async fn release(&self, _id: &str) -> Result<(), ImageError> {
        *self.0.overlay_used.lock() = false;
        Ok(())
    }
}

#[async_trait]
impl Networks for Fake {
    async fn attach(&self, _pod: &Pod, _netns: &Path) -> Result<PodNetwork, AttachError> {
        self.0.call("attach");
        assert_ne!(*self.0.hang.borrow(), "panic", "injected");
        self.0.passes("network").await;
        if self.0.fails("network") {
            return Err(AttachError::NotReady);
        }
        Ok(PodNetwork {
            ips: vec!["10.244.0.5".parse().unwrap()],
            warning: None,
        })
    }

    async fn detach(&self, _uid: &str) -> Result<(), AttachError> {
        self.0.call("detach");
        Ok(())
    }
}

impl World {
    fn respond(&self, request: Request) -> Result<Bytes, RequestError> {
        match request {
            Request::UpdatePodStatus(update) => {
                let status = PodStatus::from_json(&update.status).unwrap();
                self.statuses.lock().push(status);
                self.written.send_modify(|count| *count += 1);
            }
            Request::FinalizePod(_) => {
                let last = self.statuses.lock().last().cloned().unwrap();
                self.call(format!("finalize {}", last.phase.unwrap()));
                self.finalized.send_replace(true);
            }
            _ => return Err(RequestError::Disconnected),
        }
        Ok(Bytes::new())
    }
}

/// A world, the handles over it, and where their files are.
struct Bench {
    world: Arc<World>,
    handles: Arc<Handles>,
    shutdown: CancellationToken,
    directory: tempfile::TempDir,
    _memory: tempfile::TempDir,
}

impl Bench {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let world = Arc::new(World::default());
        let fake = Fake(world.clone());
        let server = world.clone();
        let control_plane = control_plane(move |request| server.respond(request));
        let clock = Clock::manual(1_700_000_000_000);
        let state = ClusterState::new();
        let (events, _) = EventSink::new("n1", clock.clone());
        let status = StatusPublisher::new();
        let shutdown = CancellationToken::new();
        // In memory, so that no mount is needed.
        let memory = tempfile::tempdir_in("/dev/shm").unwrap();
        let volumes = Volumes::build(
            VolumeConfig {
                pods_dir: directory.path().join("pods"),
                memory_dir: memory.path().to_path_buf(),
                log_dir: LogDir::default(),
                kubelet_dir: crate::config::KubeletDir::new(&directory.path().join("kubelet")),
                cluster_domain: "cluster.local".into(),
                cluster_dns: "10.96.0.10".parse().unwrap(),
            },
            state.clone(),
            control_plane.clone(),
            clock.clone(),
        )
        .unwrap();
        let handles = Arc::new(Handles {
            backends: Backends {
                sandboxes: Arc::new(fake.clone()),
                images: Arc::new(fake.clone()),
                networks: Arc::new(fake.clone()),
                secondary: pintle_datapath::network::secondary::Secondary::default(),
                volumes,
                devices: Devices::default(),
                confinement: Confinement::default(),
            },
            cluster: Cluster {
                state,
                control_plane: control_plane.clone(),
                status: status.clone(),
                events,
                clock,
            },
            settings: Settings {
                address: NodeAddress::fixed([192, 0, 2, 1].into()),
                resources: pintle_view::resources::NodeResources::default(),
                cluster_domain: "cluster.local".into(),
                node: crate::settings::NodeSettings::default(),
                rollback: crate::config::Rollback(Some(directory.path().join("upgrade"))),
            },
            failures: crate::failures::Failures {
                directory: directory.path().join("failures"),
                state: pintle_view::ClusterState::new(),
                health: pintle_view::Health::default(),
                rollback: crate::config::Rollback::default(),
                clock: pintle_view::Clock::system(),
                written: Arc::default(),
            },
            dirs: Directories {
                pods_dir: directory.path().join("pods"),
                logs_dir: directory.path().join("logs"),
                log_dir: LogDir::new(&directory.path().join("var")),
            },
            table: PodTable::default(),
        });
        let publisher = status.run(control_plane, shutdown.clone());
        let mut tasks = JoinSet::new();
        tasks.spawn(publisher);
        tasks.detach_all();
        Self {
            world,
            handles,
            shutdown,
            directory,
            _memory: memory,
        }
    }

    /// A worker for a pod, as an agent starts it.
    fn start(
        &self,
        pod: &Arc<Pod>,
        agent: &CancellationToken,
    ) -> (mpsc::UnboundedSender<Message>, JoinSet<()>) {
        let (inbox, messages) = mpsc::unbounded_channel();
        let worker = Worker::build(self.handles.clone(), pod, messages);
        let mut task = JoinSet::new();
        let run = Box::pin(worker.run(agent.clone()));
        task.spawn(async { drop(run.await) });
        (inbox, task)
    }

    /// Waits for a status that is as wanted.
    async fn status(&self, wanted: impl Fn(&PodStatus) -> bool) -> PodStatus {
        let mut written = self.world.written.subscribe();
        loop {
            written.borrow_and_update();
            let found = self.world.statuses.lock().last().cloned();
            if let Some(status) = found.filter(|status| wanted(status)) {
                return status;
            }
            written.changed().await.unwrap();
        }
    }
}

impl Drop for Bench {
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

fn pod(uid: &str) -> Arc<Pod> {
    Arc::new(
        serde_json::from_value(json!({
            "metadata": {"name": "p", "namespace": "ns", "uid": uid, "resourceVersion": "1"},
            "spec": {"restartPolicy": "Always", "containers": [
                {"name": "web", "image": "nginx:1.27",
                 "lifecycle": {"preStop": {"exec": {"command": ["bye"]}}}}
            ]},
        }))
        .unwrap(),
    )
}

fn is_ready(status: &PodStatus) -> bool {
    status
        .conditions
        .iter()
        .flatten()
        .any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

fn deleted(pod: &Pod) -> Arc<Pod> {
    let mut pod = pod.clone();
    pod.metadata.deletion_timestamp = Some(Clock::system().time());
    pod.metadata.deletion_grace_period_seconds = Some(30);
    pod.metadata.resource_version = Some("2".into());
    Arc::new(pod)
}

#[tokio::test]
async fn a_pod_lives_and_leaves_nothing() {
    let bench = Bench::new();
    let agent = CancellationToken::new();
    let pod = pod("u1");
    let (inbox, mut task) = bench.start(&pod, &agent);
    let status = bench.status(is_ready).await;
    assert_eq!(status.pod_ip.as_deref(), Some("10.244.0.5"));
    inbox.send(Message::Spec(deleted(&pod))).unwrap();
    let mut finalized = bench.world.finalized.subscribe();
    finalized.wait_for(|done| *done).await.unwrap();
    inbox.send(Message::Gone).unwrap();
    task.join_next().await.unwrap().unwrap();
    assert_eq!(
        bench.world.calls(),
        [
            "run sandbox",
            "attach",
            "start web 0",
            "exec bye",
            "stop 3 within 30s",
            "remove sandbox",
            "detach",
            "finalize Succeeded",
        ]
    );
    for directory in ["pods", "logs", "var/pods"] {
        let left = std::fs::read_dir(bench.directory.path().join(directory)).unwrap();
        assert_eq!(left.count(), 0, "{directory}");
    }
    assert!(bench.handles.table.get("u1").is_none());
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_deleted_while_any_step_hangs() {
    // The paused clock advances only when every task waits.
    let idle = || tokio::time::sleep(Duration::from_mins(1));
    for step in ["sandbox", "network", "rootfs", "cgroup"] {
        let bench = Bench::new();
        let world = &bench.world;
        world.hang.send_replace(step);
        let pod = pod("u9");
        let (inbox, mut task) = bench.start(&pod, &bench.shutdown);
        idle().await;
        assert_eq!(world.hang.receiver_count(), 1, "{step} hangs");
        inbox.send(Message::Spec(deleted(&pod))).unwrap();
        idle().await;
        assert!(*world.finalized.borrow(), "{step}: {:?}", world.calls());
        inbox.send(Message::Gone).unwrap();
        task.join_next().await.unwrap().unwrap();

        // The step ends after all. Without a sandbox no container starts.
        *world.fault.lock() = Some("cgroup");
        world.hang.send_replace("");
        idle().await;
        assert_eq!(world.calls().last().unwrap(), "detach", "{step}");
        assert!(world.sandboxes.lock().is_empty(), "{step}");
        for directory in ["pods", "logs", "var/pods"] {
            let left = std::fs::read_dir(bench.directory.path().join(directory)).unwrap();
            assert_eq!(left.count(), 0, "{step}: {directory}");
        }
    }
}

#[tokio::test]
async fn an_exit_has_the_start_time_that_the_runtime_knows() {
    let (bench, pod) = (Bench::new(), pod("u1"));
    let _worker = bench.start(&pod, &CancellationToken::new());
    bench.status(is_ready).await;
    let id = bench.world.sandboxes.lock()["u1"].containers[0].id.clone();
    let exit = exits::termination(
        &bench.handles.backends,
        &bench.handles.dirs,
        &pod,
        None,
        &id,
        &Exit::default(),
    );
    assert_eq!(exit.started_at, Some(Timestamp::UNIX_EPOCH));
}

#[tokio::test]
async fn an_agent_that_stops_leaves_the_pod_and_the_next_adopts_it() {
    let bench = Bench::new();
    let first = CancellationToken::new();
    let pod = pod("u2");
    let (_inbox, mut task) = bench.start(&pod, &first);
    bench.status(is_ready).await;
    first.cancel();
    task.join_next().await.unwrap().unwrap();
    let before = bench.world.calls();
    assert_eq!(before, ["run sandbox", "attach", "start web 0"]);
    let second = CancellationToken::new();
    let (inbox, mut task) = bench.start(&pod, &second);
    // The network is asked again, which changes nothing; then the container ends.
    let id = bench.world.sandboxes.lock()["u2"].containers[0].id.clone();
    let exit = Exit {
        code: 1,
        signal: None,
        oom_killed: false,
        finished_at: 0,
    };
    inbox.send(Message::Exited { id, exit }).unwrap();
    let status = bench
        .status(|status| {
            is_ready(status) && status.container_statuses.as_ref().unwrap()[0].restart_count == 1
        })
        .await;
    assert_eq!(status.pod_ip.as_deref(), Some("10.244.0.5"));
    second.cancel();
    task.join_next().await.unwrap().unwrap();
    let after = bench.world.calls();
    assert!(after.contains(&"start web 1".to_owned()));
    assert_eq!(
        after.iter().filter(|call| *call == "run sandbox").count(),
        1
    );
}

#[tokio::test]
async fn a_start_is_retried_after_a_failure_at_any_step() {
    for (step, shown) in [
        ("volume", None),
        ("sandbox", None),
        ("network", None),
        ("environment", Some("couldn't parse env file")),
        ("subPath", Some("Not a directory")),
        ("rootfs", Some("rootfs: injected")),
        ("set user", Some("set user: injected")),
    ] {
        let bench = Bench::new();
        *bench.world.fault.lock() = Some(step);
        let host = bench.directory.path().join("host");
        let write = |env: &str| {
            std::fs::create_dir_all(&host).unwrap();
            std::fs::write(host.join("env"), env).unwrap();
        };
        if step != "volume" {
            write(if step == "environment" { "A" } else { "A='1'" });
        }
        let mut pod = Pod::clone(&pod("u5"));
        let spec = pod.spec.as_mut().unwrap();
        let volumes = json!([{"name": "v", "hostPath": {"path": host, "type": "Directory"}}]);
        spec.volumes = serde_json::from_value(volumes).unwrap();
        let source = json!({"fileKeyRef": {"volumeName": "v", "path": "env", "key": "A"}});
        let env = json!([{"name": "A", "valueFrom": source}]);
        spec.containers[0].env = serde_json::from_value(env).unwrap();
        let mut broken = pod.clone();
        if step == "subPath" {
            let mounts = json!([{"name": "v", "mountPath": "/v", "subPath": "env/below"}]);
            broken.spec.as_mut().unwrap().containers[0].volume_mounts =
                serde_json::from_value(mounts).unwrap();
        }
        let (inbox, _task) = bench.start(&Arc::new(broken), &bench.shutdown);
        let message = |status: &PodStatus| {
            let state = status.container_statuses.as_ref()?[0].state.as_ref()?;
            state.waiting.as_ref()?.message.clone()
        };
        if let Some(shown) = shown {
            let status = bench.status(|status| message(status).is_some()).await;
            assert!(message(&status).unwrap().contains(shown), "{status:?}");
        } else {
            let state = bench.handles.dirs.pods_dir.join("u5/state.json");
            while !std::fs::read_to_string(&state).is_ok_and(|text| text.contains("retry_at")) {
                tokio::task::yield_now().await;
            }
        }
        write("A='1'");
        inbox.send(Message::Spec(Arc::new(pod))).unwrap();
        inbox.send(Message::Retry).unwrap();
        let status = bench.status(is_ready).await;
        assert_eq!(status.container_statuses.unwrap()[0].restart_count, 0);
    }
}

#[tokio::test]
async fn a_resize_grows_the_pod_first_shrinks_it_last_and_stays_above_the_usage() {
    let sized = |limits: [(u8, u16); 2]| {
        let containers = ["web", "db"]
            .into_iter()
            .zip(limits)
            .map(|(name, (cpu, memory))| {
                let limits = json!({"cpu": cpu.to_string(), "memory": memory.to_string()});
                json!({"name": name, "image": "i:1", "resources": {"limits": limits}})
            });
        let mut pod = Pod::clone(&pod("u6"));
        pod.spec.as_mut().unwrap().containers =
            serde_json::from_value(containers.collect()).unwrap();
        Arc::new(pod)
    };
    let bench = Bench::new();
    let (inbox, _task) = bench.start(&sized([(2, 100), (2, 300)]), &bench.shutdown);
    bench.status(is_ready).await;
    for (owner, cpu, max, usage) in [
        ("pod", 4, 400, 200),
        ("web", 2, 100, 50),
        ("db", 2, 300, 150),
    ] {
        let cgroup = Cgroup {
            cpu_quota: Some(cpu * 100_000),
            memory_max: Some(max),
            memory_usage: Some(usage),
        };
        bench.world.cgroups.lock().insert(owner.to_owned(), cgroup);
    }
    bench.world.calls.lock().clear();
    let resize = |limits| {
        let (desired, refusal) = (sized(limits), None);
        inbox.send(Message::Spec(desired.clone())).unwrap();
        inbox.send(Message::Resize { desired, refusal }).unwrap();
    };
    let progress = |status: &PodStatus| {
        let mut conditions = status.conditions.iter().flatten();
        conditions
            .find(|it| it.type_ == "PodResizeInProgress")
            .cloned()
    };

    resize([(1, 300), (1, 150)]);
    let status = (bench.status(|it| progress(it).is_some_and(|it| it.reason.is_some()))).await;
    assert_eq!(
        progress(&status).unwrap().message.unwrap(),
        r#"cannot decrease memory limits: attempting to set container "db" memory limit (150) below current usage (150)"#
    );
    resize([(1, 300), (1, 200)]);
    bench.status(|it| progress(it).is_none()).await;
    assert_eq!(
        bench.world.calls(),
        [
            "limit pod 4 500",
            "limit db 1 200",
            "limit web 1 300",
            "limit pod 2 500"
        ]
    );
}

#[tokio::test]
async fn an_adopted_pod_gets_its_limits_unless_they_would_kill_it() {
    let mut pod = Pod::clone(&pod("u7"));
    let limits = json!({"limits": {"cpu": "2", "memory": "100"}});
    pod.spec.as_mut().unwrap().resources = serde_json::from_value(limits).unwrap();
    let pod = Arc::new(pod);
    let bench = Bench::new();
    let agent = CancellationToken::new();
    let (_inbox, mut task) = bench.start(&pod, &agent);
    bench.status(is_ready).await;
    agent.cancel();
    task.join_next().await.unwrap().unwrap();
    for (usage, expected) in [(99, "limit web 2 100"), (101, "limit web 2 500")] {
        let cgroup = Cgroup {
            cpu_quota: None,
            memory_max: Some(500),
            memory_usage: Some(usage),
        };
        bench.world.cgroups.lock().insert("web".to_owned(), cgroup);
        bench.world.calls.lock().clear();
        let (_inbox, mut task) = bench.start(&pod, &agent);
        task.join_next().await.unwrap().unwrap();
        assert_eq!(bench.world.calls()[..2], ["limit pod 2 100", expected]);
    }
}

fn with_unsafe_sysctl(pod: &Pod) -> Arc<Pod> {
    let mut pod = pod.clone();
    let context = json!({"sysctls": [{"name": "net.core.somaxconn", "value": "77"}]});
    pod.spec.as_mut().unwrap().security_context = serde_json::from_value(context).unwrap();
    Arc::new(pod)
}

fn has_failed(status: &PodStatus) -> bool {
    status.phase.as_deref() == Some("Failed")
}

#[tokio::test]
async fn a_forbidden_sysctl_fails_the_pod_without_a_sandbox() {
    let bench = Bench::new();
    let _worker = bench.start(&with_unsafe_sysctl(&pod("u3")), &bench.shutdown);
    let status = bench.status(has_failed).await;
    assert_eq!(status.reason.unwrap(), "SysctlForbidden");
    assert_eq!(
        status.message.unwrap(),
        r#"Pod was rejected: forbidden sysctl: "net.core.somaxconn" not allowlisted"#
    );
    assert_eq!(status.container_statuses, None);
    assert!(!bench.world.calls().contains(&"run sandbox".to_owned()));
}

#[tokio::test]
async fn a_running_pod_with_a_forbidden_sysctl_is_adopted_until_its_sandbox_dies() {
    let bench = Bench::new();
    let (first, pod) = (CancellationToken::new(), pod("u4"));
    let (_inbox, mut task) = bench.start(&pod, &first);
    bench.status(is_ready).await;
    first.cancel();
    task.join_next().await.unwrap().unwrap();
    bench.handles.cluster.status.forget("u4");
    bench.world.statuses.lock().clear();

    let (inbox, _task) = bench.start(&with_unsafe_sysctl(&pod), &bench.shutdown);
    assert_eq!(bench.status(is_ready).await.reason, None);
    inbox.send(Message::SandboxGone).unwrap();
    let status = bench.status(has_failed).await;
    assert_eq!(status.reason.unwrap(), "SysctlForbidden");
}

#[tokio::test]
async fn a_binary_variable_is_altered_only_while_a_rollback_is_possible() {
    for (is_finalized, expected) in [
        (false, "A=k\u{fffd}\u{fffd}y".as_bytes()),
        (true, b"A=k\xe4\xf1y"),
    ] {
        let bench = Bench::new();
        let root = bench.directory.path();
        std::fs::create_dir(root.join("host")).unwrap();
        std::fs::write(root.join("host/env"), b"A='k\xe4\xf1y'").unwrap();
        if !is_finalized {
            std::fs::create_dir(root.join("upgrade")).unwrap();
        }
        let mut pod = Pod::clone(&pod("u6"));
        let spec = pod.spec.as_mut().unwrap();
        let volumes = json!([{"name": "v", "hostPath": {"path": root.join("host")}}]);
        spec.volumes = serde_json::from_value(volumes).unwrap();
        let source = json!({"fileKeyRef": {"volumeName": "v", "path": "env", "key": "A"}});
        let env = json!([{"name": "A", "valueFrom": source}]);
        spec.containers[0].env = serde_json::from_value(env).unwrap();
        let _worker = bench.start(&Arc::new(pod), &bench.shutdown);
        bench.status(is_ready).await;
        let environment = bench.world.environment.lock();
        assert!(
            environment
                .iter()
                .any(|it| it.as_encoded_bytes() == expected),
            "{environment:?}"
        );
    }
}
