//! A CSI driver with its registrar: a gRPC server on unix sockets that bind-mounts directories and loop
//! devices, records its calls, checks their order, and fails or stops at a chosen point.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use pintle_proto::csi::node_server::{Node, NodeServer};
use pintle_proto::csi::node_service_capability::Rpc;
use pintle_proto::csi::node_service_capability::rpc::Type as Capability;
use pintle_proto::csi::volume_usage::Unit;
use pintle_proto::csi::{self, NodeServiceCapability};
use pintle_proto::registration::registration_server::{Registration, RegistrationServer};
use pintle_proto::registration::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
};
use rustix::mount::{UnmountFlags, mount_bind, unmount};
use tokio::runtime::Runtime;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};

use crate::harness::node::run;

/// The steps of a volume's life. The test's sidecars make the controller's calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Provision,
    Attach,
    Stage,
    Publish,
    Unpublish,
    Unstage,
    Detach,
    Delete,
}

/// A point in a call, relative to its effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum When {
    Before,
    After,
}

pub type Point = (Step, When);

/// The storage system and the driver's settings. They survive the driver's death.
#[derive(Default)]
pub struct State {
    pub plugin_type: String,
    pub version: String,
    pub node_id: String,
    pub zone: String,
    pub max_volumes: i64,
    pub capabilities: Vec<Capability>,
    /// A call that reaches one of these hangs there, once.
    pub traps: Vec<Point>,
    /// The trap that holds a call.
    pub sprung: Option<Point>,
    /// Attaching fails for lack of slots.
    pub is_exhausted: bool,
    /// The node's calls fail with this status.
    pub failure: Option<Status>,
    pub failed_calls: usize,
    pub attached: BTreeSet<String>,
    pub notifications: Vec<RegistrationStatus>,
    pub stages: Vec<csi::NodeStageVolumeRequest>,
    pub publishes: Vec<csi::NodePublishVolumeRequest>,
    pub expansions: Vec<csi::NodeExpandVolumeRequest>,
    /// Calls that broke the order of the specification.
    pub violations: Vec<String>,
    staged: BTreeSet<String>,
    /// Volumes by target path.
    published: BTreeMap<String, String>,
    /// The kernel releases a loop device when this file is closed.
    devices: BTreeMap<String, (PathBuf, File)>,
}

impl State {
    pub fn require(&mut self, holds: bool, violation: &str, volume: &str) {
        if !holds {
            self.violations.push(format!("{volume}: {violation}"));
        }
    }

    pub fn is_mounted(&self, volume: &str) -> bool {
        self.staged.contains(volume) || self.is_published(volume)
    }

    fn is_published(&self, volume: &str) -> bool {
        self.published.values().any(|it| it == volume)
    }

    /// Forgets all volumes and leaves their mounts.
    pub fn lose_volumes(&mut self) {
        self.staged.clear();
        self.published.clear();
    }

    /// Removes the trap at this point; returns whether there was one.
    pub fn take_trap(&mut self, point: Point) -> bool {
        let index = self.traps.iter().position(|trap| *trap == point);
        index.map(|index| self.traps.remove(index)).is_some()
    }
}

#[derive(Clone)]
struct Service {
    name: &'static str,
    kubelet_dir: PathBuf,
    volumes_dir: PathBuf,
    state: Arc<Mutex<State>>,
}

pub struct Driver {
    service: Service,
    process: Option<Runtime>,
}

impl Driver {
    /// A driver that stages, and has not started.
    pub fn new(name: &'static str, node: &crate::harness::node::Node) -> Self {
        let state = State {
            plugin_type: "CSIPlugin".to_owned(),
            version: "1.0.0".to_owned(),
            node_id: "id-1".to_owned(),
            zone: "a".to_owned(),
            capabilities: vec![Capability::StageUnstageVolume],
            ..State::default()
        };
        let service = Service {
            name,
            kubelet_dir: node.path("data/kubelet"),
            volumes_dir: node.path(name),
            state: Arc::new(Mutex::new(state)),
        };
        fs::create_dir(&service.volumes_dir).unwrap();
        Self {
            service,
            process: None,
        }
    }

    pub fn name(&self) -> &'static str {
        self.service.name
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.service.state.lock()
    }

    /// The directory that holds a volume's data.
    pub fn volume(&self, id: &str) -> PathBuf {
        self.service.volumes_dir.join(id)
    }

    pub fn registration_socket(&self) -> PathBuf {
        let socket = format!("plugins_registry/{}-reg.sock", self.name());
        self.service.kubelet_dir.join(socket)
    }

    /// Starts or restarts the driver and its registrar, replacing stale sockets.
    pub fn start(&mut self) {
        self.kill();
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let process = builder.worker_threads(1).enable_all().build().unwrap();
        let endpoint = self.service.host_path(&self.service.endpoint());
        for path in [endpoint, self.registration_socket()] {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            let _absent = fs::remove_file(&path);
            let _context = process.enter();
            let listener = tokio::net::UnixListener::bind(path).unwrap();
            let server = tonic::transport::Server::builder()
                .add_service(NodeServer::new(self.service.clone()))
                .add_service(RegistrationServer::new(self.service.clone()));
            process.spawn(server.serve_with_incoming(UnixListenerStream::new(listener)));
        }
        self.process = Some(process);
    }

    /// As SIGKILL does: connections break, and the socket files stay.
    pub fn kill(&mut self) {
        self.process = None;
    }
}

impl Service {
    fn endpoint(&self) -> String {
        format!("/var/lib/kubelet/plugins/{}/csi.sock", self.name)
    }

    /// What the driver's `hostPath` volumes would do.
    fn host_path(&self, path: &str) -> PathBuf {
        let rest = Path::new(path).strip_prefix("/var/lib/kubelet");
        self.kubelet_dir.join(rest.expect("a standard path"))
    }

    /// Runs the effect of a call between its two traps.
    async fn step<T: Default>(
        &self,
        step: Step,
        effect: impl FnOnce(&mut State) -> Result<(), Status>,
    ) -> Result<Response<T>, Status> {
        self.pass((step, When::Before)).await;
        self.apply(effect)?;
        self.pass((step, When::After)).await;
        Ok(Response::new(T::default()))
    }

    fn apply(&self, effect: impl FnOnce(&mut State) -> Result<(), Status>) -> Result<(), Status> {
        let mut state = self.state.lock();
        if let Some(status) = state.failure.clone() {
            state.failed_calls += 1;
            return Err(status);
        }
        effect(&mut state)
    }

    async fn pass(&self, point: Point) {
        if self.state.lock().take_trap(point) {
            self.state.lock().sprung = Some(point);
            std::future::pending::<()>().await;
        }
    }

    fn device(&self, state: &mut State, id: &str) -> PathBuf {
        let device = state.devices.entry(id.to_owned()).or_insert_with(|| {
            let disk = self.volumes_dir.join(id).join("disk");
            File::create(&disk).unwrap().set_len(1 << 20).unwrap();
            let path = run(Command::new("losetup").args(["--find", "--show"]).arg(disk));
            let open = File::open(path.trim()).unwrap();
            run(Command::new("losetup").args(["--detach", path.trim()]));
            (path.trim().into(), open)
        });
        device.0.clone()
    }
}

fn is_block(capability: Option<&csi::VolumeCapability>) -> bool {
    let access = capability.and_then(|it| it.access_type.as_ref());
    matches!(access, Some(csi::volume_capability::AccessType::Block(_)))
}

fn failed(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}

type Reply<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Registration for Service {
    async fn get_info(&self, _: Request<InfoRequest>) -> Reply<PluginInfo> {
        let state = self.state.lock();
        Ok(Response::new(PluginInfo {
            r#type: state.plugin_type.clone(),
            name: self.name.to_owned(),
            endpoint: self.endpoint(),
            supported_versions: vec![state.version.clone()],
        }))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Reply<RegistrationStatusResponse> {
        self.state.lock().notifications.push(request.into_inner());
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

#[tonic::async_trait]
impl Node for Service {
    async fn node_get_info(
        &self,
        _: Request<csi::NodeGetInfoRequest>,
    ) -> Reply<csi::NodeGetInfoResponse> {
        let state = self.state.lock();
        let segments = HashMap::from([("example.com/zone".to_owned(), state.zone.clone())]);
        Ok(Response::new(csi::NodeGetInfoResponse {
            node_id: state.node_id.clone(),
            max_volumes_per_node: state.max_volumes,
            accessible_topology: Some(csi::Topology { segments }),
        }))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<csi::NodeGetCapabilitiesRequest>,
    ) -> Reply<csi::NodeGetCapabilitiesResponse> {
        let state = self.state.lock();
        let capabilities = state.capabilities.iter().map(|it| NodeServiceCapability {
            rpc: Some(Rpc {
                r#type: (*it).into(),
            }),
        });
        let capabilities = capabilities.collect();
        Ok(Response::new(csi::NodeGetCapabilitiesResponse {
            capabilities,
        }))
    }

    async fn node_stage_volume(
        &self,
        request: Request<csi::NodeStageVolumeRequest>,
    ) -> Reply<csi::NodeStageVolumeResponse> {
        let request = request.into_inner();
        let effect = |state: &mut State| {
            let id = &request.volume_id;
            state.stages.push(request.clone());
            state.require(state.attached.contains(id), "staged while detached", id);
            if state.staged.insert(id.clone()) && !is_block(request.volume_capability.as_ref()) {
                let path = self.host_path(&request.staging_target_path);
                mount_bind(self.volumes_dir.join(id), path).map_err(failed)?;
            }
            Ok(())
        };
        self.step(Step::Stage, effect).await
    }

    async fn node_publish_volume(
        &self,
        request: Request<csi::NodePublishVolumeRequest>,
    ) -> Reply<csi::NodePublishVolumeResponse> {
        let request = request.into_inner();
        let effect = |state: &mut State| {
            let (id, target) = (&request.volume_id, self.host_path(&request.target_path));
            state.publishes.push(request.clone());
            if state
                .published
                .insert(request.target_path.clone(), id.clone())
                .is_some()
            {
                return Ok(());
            }
            let source = if request.staging_target_path.is_empty() {
                fs::create_dir_all(self.volumes_dir.join(id)).map_err(failed)?;
                self.volumes_dir.join(id)
            } else {
                state.require(state.staged.contains(id), "published while unstaged", id);
                self.host_path(&request.staging_target_path)
            };
            if is_block(request.volume_capability.as_ref()) {
                File::create(&target).map_err(failed)?;
                return mount_bind(self.device(state, id), target).map_err(failed);
            }
            fs::create_dir(&target).map_err(failed)?;
            mount_bind(source, target).map_err(failed)
        };
        self.step(Step::Publish, effect).await
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<csi::NodeUnpublishVolumeRequest>,
    ) -> Reply<csi::NodeUnpublishVolumeResponse> {
        let request = request.into_inner();
        let effect = |state: &mut State| {
            if state.published.remove(&request.target_path).is_none() {
                return Ok(());
            }
            let target = self.host_path(&request.target_path);
            let result = unmount(&target, UnmountFlags::empty());
            state.require(
                result.is_ok(),
                &format!("unpublish: {result:?}"),
                &request.volume_id,
            );
            fs::remove_dir(&target)
                .or_else(|_| fs::remove_file(&target))
                .map_err(failed)
        };
        self.step(Step::Unpublish, effect).await
    }

    async fn node_unstage_volume(
        &self,
        request: Request<csi::NodeUnstageVolumeRequest>,
    ) -> Reply<csi::NodeUnstageVolumeResponse> {
        let request = request.into_inner();
        let effect = |state: &mut State| {
            let id = &request.volume_id;
            state.require(!state.is_published(id), "unstaged while published", id);
            if state.staged.remove(id) && state.devices.remove(id).is_none() {
                let path = self.host_path(&request.staging_target_path);
                let result = unmount(path, UnmountFlags::empty());
                state.require(result.is_ok(), &format!("unstage: {result:?}"), id);
            }
            Ok(())
        };
        self.step(Step::Unstage, effect).await
    }

    async fn node_expand_volume(
        &self,
        request: Request<csi::NodeExpandVolumeRequest>,
    ) -> Reply<csi::NodeExpandVolumeResponse> {
        self.state.lock().expansions.push(request.into_inner());
        Ok(Response::new(csi::NodeExpandVolumeResponse::default()))
    }

    async fn node_get_volume_stats(
        &self,
        _: Request<csi::NodeGetVolumeStatsRequest>,
    ) -> Reply<csi::NodeGetVolumeStatsResponse> {
        let usage = |unit: Unit, total: i64, used: i64| csi::VolumeUsage {
            unit: unit.into(),
            total,
            used,
            available: total - used,
        };
        Ok(Response::new(csi::NodeGetVolumeStatsResponse {
            usage: vec![usage(Unit::Inodes, 50, 7), usage(Unit::Bytes, 1000, 123)],
            volume_condition: None,
        }))
    }
}
