//! The agent put together: `AgentConfig → build() → run(shutdown)`.
//!
//! Owns the rooms and the wires between them, decides nothing itself. Who reacts next: each
//! room, on the state it watches.

mod certificate;
mod checks;
mod cri;
mod devices;
mod fencing;
mod images;
mod logs;
mod memory;
mod network;
mod removal;
mod resources;
mod static_pods;
mod teardown;
mod volumes;

use std::mem::replace;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use pintle_datapath::cidr::CidrError;
use pintle_datapath::network::{NetworkError, PathReport, PeerTable};
use pintle_datapath::observe::check::{Checker, Report, Scope};
use pintle_datapath::observe::flows::FlowReader;
use pintle_datapath::observe::traffic::Collector;
use pintle_datapath::observe::{Drops, FlowStream, Flows, Traffic};
use pintle_datapath::reconcile::{Networking, Observer, Reconcilers, firewall};
use pintle_datapath::service::{DataPathError, LoadingProxy, Preload};
use pintle_kube_types::version::GIT_VERSION;
use pintle_proto::admin::{Drop, PodSummary};
use pintle_proto::node::Delta;
use pintle_supervisor::Supervisor;
use pintle_view::formats::{self, FormatError};
use pintle_view::health::{State, Subsystem};
use pintle_view::{
    Clock, ClusterState, ControlPlane, EventSink, Events, Health, HealthReport, View, checkpoint,
};
use pintle_volumes::{VolumeConfig, VolumeError};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::cgroup::{CgroupError, CgroupTree, PODS_SUFFIX};
use crate::config::AgentConfig;
use crate::device::{CheckpointError, Devices, DraDrivers};
use crate::eviction::measure::Meter;
use crate::failures::Failures;
use crate::host::HostInfo;
use crate::image::{ImageConfig, ImageError, ImageStore};
use crate::manager::{Inputs, Manager};
use crate::node::object::NodeFacts;
use crate::node::{Heartbeat, HeartbeatConfig, Periods, last_ip};
use crate::pod::seams::NetworkSlot;
use crate::pod::{Message, PodTable};
use crate::runtime::cdi::Cdi;
use crate::runtime::{Runtime, RuntimeConfig, RuntimeError};
use crate::server::{Port, Server, ServerError};
use crate::session::requests::StreamRequests;
use crate::session::{Link, LinkBuildError, LinkConfig, SessionHandle};
use crate::sharing::Sharing;
use crate::static_pod::mirror::Mirrors;
use crate::stats::{Metrics, Pages, Sources};
use crate::status::StatusPublisher;
use crate::stream::{Streams, status, upgrade};
use crate::worker::{Backends, Cluster, Directories, Handles, Settings};
use static_pods::StaticPods;
use volumes::Storage;

pub use removal::cleanup_host;

/// Why the agent cannot start or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// A pod was not detached from a secondary network.
    #[error(transparent)]
    Secondary(#[from] Box<pintle_datapath::network::secondary::SecondaryError>),
    /// A directory the agent keeps its state in cannot be made.
    #[error("failed to create directory {path}")]
    CreateDirectory {
        /// The directory.
        path: PathBuf,
        /// What the kernel said.
        source: std::io::Error,
    },
    /// The state on this node is in an unsupported format.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// The cgroup tree cannot be made.
    #[error("failed to prepare cgroups")]
    Cgroup(#[from] CgroupError),
    /// More is reserved than the machine has.
    #[error(transparent)]
    Reserved(#[from] crate::node::allocatable::ReservedError),
    /// The runtime cannot be set up, or pods cannot be adopted or removed.
    #[error("container runtime")]
    Runtime(#[from] RuntimeError),
    /// The CRI socket cannot be opened.
    #[error("failed to listen on {path}")]
    CriSocket {
        /// The socket.
        path: PathBuf,
        /// The kernel's error.
        source: std::io::Error,
    },
    /// The image store cannot be opened.
    #[error("failed to open the image store")]
    Images(#[from] ImageError),
    /// The BPF programs cannot be loaded or removed.
    #[error("service data path")]
    DataPath(#[from] DataPathError),
    /// The session cannot be prepared.
    #[error(transparent)]
    Session(#[from] LinkBuildError),
    /// Volumes cannot be set up or removed.
    #[error("volumes")]
    Volume(#[from] VolumeError),
    /// The device allocations cannot be read.
    #[error(transparent)]
    Devices(#[from] CheckpointError),
    /// What pods had on the network cannot be removed.
    #[error("pod network")]
    Network(#[from] NetworkError),
    /// An address range of the configuration is none.
    #[error("`{option}`")]
    Cidr {
        /// Which.
        option: &'static str,
        /// Why.
        source: CidrError,
    },
    /// The HTTPS port cannot be served.
    #[error(transparent)]
    Server(#[from] ServerError),
    /// A component that cannot restart has failed.
    #[error(transparent)]
    Component(#[from] pintle_supervisor::Failure),
    /// `run` was called twice.
    #[error("the agent is already running")]
    Running,
}

/// One node agent. Cheap to clone; clones are the same agent.
#[derive(Clone)]
pub struct Agent {
    inner: Arc<Inner>,
}

struct Inner {
    config: Arc<AgentConfig>,
    runtime: Runtime,
    images: ImageStore,
    sharing: Arc<Sharing>,
    view: View,
    net: Networking,
    reconcilers: Reconcilers,
    observer: Observer,
    storage: Storage,
    devices: Devices,
    fencing: crate::fencing::Fencing,
    table: PodTable,
    status: StatusPublisher,
    pages: Pages,
    upgrades: upgrade::Handler,
    statuses: status::Handler,
    ready: watch::Sender<bool>,
    host: HostInfo,
    session: SessionHandle,
    port: Arc<Port>,
    static_pods: StaticPods,
    /// What `run` takes.
    parts: Mutex<Option<Parts>>,
    /// Ends the rooms before the pods are removed.
    stop: CancellationToken,
    /// Ends the pod workers ahead of the other rooms; `workers_stopped` follows.
    stop_workers: CancellationToken,
    workers_stopped: CancellationToken,
    /// Set when the teardown of a node shutdown ends: whether it left no pod or volume.
    torn_down: watch::Sender<Option<bool>>,
    /// Told when `run` has returned.
    running: watch::Sender<bool>,
}

/// The tasks that `run` starts.
struct Parts {
    link: Link,
    service: LoadingProxy,
    events: Events,
    streams: StreamRequests,
    flows: FlowReader,
    traffic: Collector,
}

impl std::fmt::Debug for Agent {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("Agent")
            .field("node_name", &self.inner.config.node_name)
            .finish_non_exhaustive()
    }
}

fn create_directory(path: PathBuf) -> Result<(), AgentError> {
    std::fs::create_dir_all(&path).map_err(|source| AgentError::CreateDirectory { path, source })
}

impl Agent {
    /// Starts to load the BPF programs for [`build`](Self::build), if the instance has none. It changes nothing on the host.
    pub fn preload(config: &AgentConfig) -> Option<Preload> {
        network::preload(config)
    }

    /// Prepares every room; touches no pod.
    pub async fn build(config: AgentConfig, preload: Option<Preload>) -> Result<Self, AgentError> {
        formats::check(&config.agent_dir(), &config.run_dir)?;
        // Before the directory exists by which an upgraded node is recognized.
        if !config.pods_dir().exists() {
            let path = config.agent_dir();
            firewall::record_new_node(&path)
                .map_err(|source| AgentError::CreateDirectory { path, source })?;
        }
        for path in [
            config.agent_dir(),
            config.pods_dir(),
            config.logs_dir(),
            config.run_dir.clone(),
        ] {
            create_directory(path)?;
        }
        // Pods can put set-user-ID programs below it, and the data directory may be public.
        let path = config.agent_dir();
        rustix::fs::chmod(&path, rustix::fs::Mode::RWXU)
            .map_err(std::io::Error::from)
            .map_err(|source| AgentError::CreateDirectory { path, source })?;
        formats::record(&config.agent_dir())?;
        let clock = Clock::system();
        let started = clock.now();
        let cgroups = CgroupTree::build(&cgroup_root(&config))?;
        let runtime = Runtime::build(runtime_config(&config, cgroups))?;
        let images = ImageStore::open(image_config(&config)).await?;
        let network = network::config(&config)?;
        let pod_ips = network.cluster_cidr;
        let service = network::service_config(&config, &network, firewall::initial_mode(&network));
        let service = LoadingProxy::new(service, preload)?;
        let state = ClusterState::new();
        let (link, session, streams) =
            Link::build(link_config(&config)?, state.clone(), clock.clone())?;
        let (sink, events) = EventSink::new(&config.node_name, clock.clone());
        let view = View {
            state: state.clone(),
            events: sink,
            health: Health::default(),
        };
        let sharing = images::sharing(&config, &images, &view, &session);
        let devices = Devices::build(devices::config(&config), state.clone(), view.health.clone())?;
        let storage = Storage::build(
            &config,
            view.clone(),
            Arc::new(session.clone()),
            runtime.cgroups().clone(),
        )?;
        let last_ip = last_ip::load(&config.agent_dir());
        let address = config.node_address().resuming(last_ip);
        let host = HostInfo::read(&config.data_dir, address.known());
        let (table, status) = (PodTable::default(), StatusPublisher::new());
        let (flows, flow_reader) = Flows::new(state.clone());
        let drops = Drops::default();
        let (traffic, collector) =
            Traffic::new(flows.clone(), drops.clone(), pod_ips, Clock::system());
        let slot = NetworkSlot::default();
        let paths = PathReport::new(config.reachability.clone());
        let pages = Pages::new(Sources {
            components: config.components.clone(),
            kubernetes_version: kubernetes_version(&config.version),
            node_name: config.node_name.clone(),
            cpus: host.cpus,
            meter: Meter {
                data_dir: config.data_dir.clone(),
                images_dir: config.images_dir(),
                pods_memory: None,
                runtime: runtime.clone(),
                volumes: storage.volumes.clone(),
            },
            images: images.clone(),
            table: table.clone(),
            status: status.clone(),
            volumes: storage.manager.clone(),
            disks: storage.usage.clone(),
            metrics: Metrics::new(
                &config.bpffs_dir,
                state.clone(),
                certificate::identity(&config),
                storage.manager.clone(),
            ),
            state: state.clone(),
            services: service.handle(),
            bpffs_dir: config.bpffs_dir.clone(),
            traffic,
            network: slot.clone(),
            checker: Checker {
                node: config.node_name.clone(),
                state: state.clone(),
                paths: paths.clone(),
                pod_cidrs: pod_ips.ranges(),
                dns: config.cluster_dns,
                domain: config.cluster_domain.clone(),
                running: Arc::default(),
            },
            clock: Clock::system(),
            started,
        });
        let net = Networking {
            config: Arc::new(network),
            view: view.clone(),
            address,
            slot,
            paths,
            peers: PeerTable::new(state.clone(), pod_ips.ranges()),
            control_plane: Arc::new(session.clone()),
            has_session: session.is_connected.clone(),
            election_key: session.election_key(),
            api_backend: config.api_backend.clone(),
            services: service.handle(),
            main_runtime: tokio::runtime::Handle::current(),
        };
        let observer = Observer {
            bpffs_dir: config.bpffs_dir.clone(),
            view: view.clone(),
            drops,
            flows,
        };
        Ok(Self {
            inner: Arc::new(Inner {
                fencing: fencing::build(&config, &host, &session, &state),
                reconcilers: Reconcilers::new(net.clone(), observer.clone()),
                net,
                observer,
                status,
                config: Arc::new(config),
                runtime,
                images,
                sharing,
                view,
                storage,
                table,
                pages,
                upgrades: upgrade::Handler::default(),
                statuses: status::Handler::default(),
                devices,
                ready: watch::Sender::new(false),
                host,
                session,
                port: Arc::default(),
                static_pods: StaticPods::default(),
                parts: Mutex::new(Some(Parts {
                    link,
                    service,
                    events,
                    streams,
                    flows: flow_reader,
                    traffic: collector,
                })),
                stop: CancellationToken::new(),
                stop_workers: CancellationToken::new(),
                workers_stopped: CancellationToken::new(),
                torn_down: watch::Sender::new(None),
                running: watch::Sender::new(false),
            }),
        })
    }

    /// Runs until `shutdown`, then returns with all pods left running.
    ///
    /// Its tasks write small files without yielding, so a stalled disk blocks the calling runtime. DNS stays on the
    /// runtime that built the agent.
    pub async fn run(&self, shutdown: CancellationToken) -> Result<(), AgentError> {
        let inner = &self.inner;
        let parts = inner.parts.lock().take().ok_or(AgentError::Running)?;
        inner.running.send_replace(true);
        let stop = shutdown.child_token();
        let supervisor = Supervisor::new(inner.config.components.clone(), stop.clone());
        let result = Box::pin(self.start(parts, &supervisor)).await;
        if result.is_ok() {
            tokio::select! {
                () = stop.cancelled() => {}
                () = inner.stop.cancelled() => {}
            }
        }
        stop.cancel();
        let drained = supervisor.drain().await;
        inner.ready.send_replace(false);
        inner.running.send_replace(false);
        if inner.stop.is_cancelled() {
            // The teardown goes on; its caller ends the process.
            shutdown.cancelled().await;
        }
        result?;
        Ok(drained?)
    }

    async fn start(&self, parts: Parts, supervisor: &Supervisor) -> Result<(), AgentError> {
        let inner = &self.inner;
        let clock = Clock::system();
        let control_plane: Arc<dyn ControlPlane> = Arc::new(inner.session.clone());
        self.start_fencing(supervisor);
        self.start_server(supervisor)?;
        // Events from before the adoption would be lost.
        let runtime_events = inner.runtime.events();
        let adopted = inner.runtime.adopt().await?;
        tracing::info!(pods = adopted.len(), "adopted running pods");
        logs::recover(&inner.config, &adopted);
        let cri = self.build_cri(supervisor).await;
        // What an agent that was killed had prepared and never started.
        let mut live = inner.runtime.container_ids();
        live.extend(pintle_volumes::pod::image::live_ids(
            &inner.config.pods_dir(),
        ));
        live.extend(cri.snapshots());
        if let Err(error) = inner.images.gc(&live).await {
            tracing::warn!(
                error = pintle_util::error::chain(&error),
                "failed to garbage collect unused images"
            );
        }
        cri::start(&inner.config, cri, &inner.view.health, supervisor)?;
        let (broadcast, news) = mpsc::unbounded_channel();
        let pods = Arc::new(network::Pods {
            runtime: inner.runtime.clone(),
            workers: broadcast.clone(),
        });
        if inner.config.is_standalone() {
            // There is no cluster to wait for. The data path serves only host ports.
            inner.view.state.apply(&Delta {
                revision: 1,
                snapshot: true,
                ..Delta::default()
            });
            let start = |service| (inner.reconcilers).start(service, parts.flows, pods, supervisor);
            parts.service.finish(start).await?;
            self.start_readiness(HealthReport::has_network, supervisor);
            return Ok(());
        }
        images::start_gc(inner.images.clone(), inner.view.clone(), supervisor);
        images::start_sharing(inner.sharing.clone(), supervisor);
        let (config, view) = (inner.config.clone(), inner.view.clone());
        let mirrors = Mirrors::new(
            view.state.clone(),
            inner.session.clone(),
            inner.status.clone(),
        );
        inner
            .static_pods
            .start(config, view, mirrors, supervisor)
            .await;
        self.start_session(parts.link, parts.events, supervisor);
        self.start_resources(&broadcast, supervisor)?;
        devices::start_plugins(
            &inner.config,
            inner.storage.csi.clone(),
            DraDrivers {
                devices: inner.devices.clone(),
                node: inner.config.node_name.clone(),
                api: control_plane.clone(),
                events: inner.view.events.clone(),
            },
            inner.table.clone(),
            broadcast.clone(),
            supervisor,
        );
        let is_loaded = parts.service.is_loaded();
        let mut network = Some(Box::pin(parts.service.finish(|service| {
            let traffic = (parts.traffic, service.data_path());
            (inner.reconcilers).start(service, parts.flows, pods, supervisor);
            let component = supervisor.component("node/flow-counts");
            component.restart_with(traffic, |mut state| async move {
                let (collector, data_path) = &mut *state;
                collector.run(data_path).await;
            });
        })));
        // Otherwise it comes last, so that the node registers and gets its `podCIDR` while the verifier runs.
        if let Some(network) = network.take_if(|_| is_loaded) {
            network.await?;
        }
        self.start_node_ip(broadcast, supervisor);
        let handles = Arc::new(self.worker_handles(&inner.status, control_plane.clone(), &clock));
        let failures = handles.failures.clone();
        let component = supervisor.component("node/failures");
        component.restart(move || failures.clone().run());
        let runtime = inner.runtime.clone();
        let inputs = Inputs {
            changes: inner.view.state.subscribe_pods(),
            runtime: runtime_events,
            broadcast: news,
            list: Arc::new(move || runtime.list()),
        };
        inner.storage.start(supervisor);
        let rehearsals = crate::worker::Rehearsals::new(Arc::clone(&handles), inner.images.clone())
            .into_handler();
        let manager =
            Manager::new(handles, inner.view.health.clone()).on_boot(inner.fencing.boot());
        let streams = Streams::new(
            inner.runtime.clone(),
            inner.table.clone(),
            inner.session.clone(),
            inner.pages.clone(),
            (inner.upgrades.clone(), inner.statuses.clone()),
            (inner.storage.local.clone(), rehearsals),
            clock.clone(),
        );
        let component = supervisor.component("node/streams");
        component.restart_with((streams, parts.streams), |mut state| async move {
            let (streams, requests) = &mut *state;
            streams.run(requests).await;
        });
        self.start_heartbeat(supervisor, clock);
        if let Some(network) = network {
            network.await?;
        }
        // The node is not Ready without the pod manager, so not before the verifier has accepted all programs.
        self.start_pods(manager, inputs, supervisor);
        self.start_readiness(|it| it.announced, supervisor);
        Ok(())
    }

    /// The session, and the queues of Events and pod statuses that it carries.
    fn start_session(&self, link: Link, events: Events, supervisor: &Supervisor) {
        let inner = &self.inner;
        let (status, state) = (inner.status.clone(), inner.view.state.clone());
        let (session, shutdown) = (Arc::new(inner.session.clone()), supervisor.shutdown());
        let component = supervisor.component("node/events");
        component.restart_with((events, session.clone()), |mut state| async move {
            let (events, session) = &mut *state;
            events.run(&**session).await;
        });
        let component = supervisor.component("node/pod-status").graceful();
        component.restart(move || {
            let resyncs = status.clone().follow_resyncs(state.clone());
            let publish = status.clone().run(session.clone(), shutdown.clone());
            async move {
                pintle_supervisor::spawn(resyncs);
                publish.await;
            }
        });
        let component = supervisor.component("node/session").graceful();
        component.restart_with((link, supervisor.shutdown()), |mut state| async move {
            let (link, shutdown) = &mut *state;
            Box::pin(link.run(shutdown.clone())).await;
        });
    }

    /// When an address of the node changes, each worker publishes its pod's status. The session reconnects, because a
    /// connection from an address that is gone would end only by its timeout.
    fn start_node_ip(&self, workers: mpsc::UnboundedSender<Message>, supervisor: &Supervisor) {
        let (address, session) = (self.inner.net.address.clone(), self.inner.session.clone());
        let state = (address.watch(), address.known(), address, session, workers);
        let state = (state, self.inner.config.agent_dir());
        let component = supervisor.component("node/node-ip");
        component.restart_with(state, |mut state| async move {
            let ((changes, known, address, session, workers), agent_dir) = &mut *state;
            last_ip::save(agent_dir, address);
            while changes.changed().await.is_ok() {
                last_ip::save(agent_dir, address);
                drop(workers.send(Message::Retry));
                if replace(known, address.known()) != *known {
                    session.address_changed();
                }
            }
        });
    }

    fn start_readiness(&self, is_ready: fn(&HealthReport) -> bool, supervisor: &Supervisor) {
        let (health, ready) = (self.inner.view.health.clone(), self.inner.ready.clone());
        supervisor.component("node/readiness").restart(move || {
            let (mut report, ready) = (health.watch(), ready.clone());
            report.mark_changed();
            async move {
                while report.changed().await.is_ok() {
                    let now = is_ready(&report.borrow_and_update());
                    ready.send_if_modified(|known| replace(known, now) != now);
                }
            }
        });
    }

    fn start_server(&self, supervisor: &Supervisor) -> Result<(), AgentError> {
        let (inner, config) = (self.inner.clone(), &self.inner.config);
        let own = config.settings.kubelet_port;
        if own == Some(0) || config.is_standalone() {
            return Ok(());
        }
        let bind = move |port| {
            let (session, pages) = (Arc::new(inner.session.clone()), inner.pages.clone());
            let trust = inner.session.trust.clone();
            Server::bind(port, &inner.config.node_name, trust, session, pages).map(Arc::new)
        };
        let (port, view) = (self.inner.port.clone(), self.inner.view.clone());
        // The node's own setting stops the start if its port is taken. The cluster's must not.
        let fixed = own.map(&bind).transpose()?;
        let component = supervisor.component("node/kubelet-port");
        component.restart(move || {
            let (port, view, fixed, bind) =
                (port.clone(), view.clone(), fixed.clone(), bind.clone());
            async move {
                match fixed {
                    Some(server) => port.serve(server, view.state).await,
                    None => Box::pin(port.follow(&view, bind)).await,
                }
            }
        });
        Ok(())
    }

    /// Adopts the sandboxes of CRI clients. The runtime must have adopted its shims.
    async fn build_cri(&self, supervisor: &Supervisor) -> pintle_cri::Server {
        let inner = &self.inner;
        let config = pintle_cri::Config {
            runtime: inner.runtime.clone(),
            images: inner.images.clone(),
            cdi: Cdi::new(inner.config.settings.cdi_spec_dirs()),
            host: Arc::new(cri::Node::new(
                inner.config.clone(),
                inner.net.clone(),
                inner.table.clone(),
            )),
            version: inner.config.version.clone(),
            shutdown: supervisor.shutdown(),
        };
        Box::pin(pintle_cri::Server::build(config)).await
    }

    fn start_pods(&self, manager: Manager, inputs: Inputs, supervisor: &Supervisor) {
        let (inner, shutdown) = (self.inner.clone(), supervisor.shutdown());
        let state = (manager, inputs, inner, shutdown.child_token(), shutdown);
        let component = supervisor.component("node/pods").graceful();
        component.restart_with(state, |mut state| async move {
            let (manager, inputs, inner, stop, shutdown) = &mut *state;
            let _running = inner.view.health.running(Subsystem::Runtime);
            inner.view.health.set(Subsystem::Runtime, State::Ok);
            let mut run = Box::pin(manager.run(inputs, stop.clone()));
            let ended = inner.stop_workers.run_until_cancelled(&mut run).await;
            if ended.is_none() {
                stop.cancel();
                run.await;
                inner.workers_stopped.cancel();
                shutdown.cancelled().await;
            }
        });
    }

    fn worker_handles(
        &self,
        status: &StatusPublisher,
        control_plane: Arc<dyn ControlPlane>,
        clock: &Clock,
    ) -> Handles {
        let inner = &self.inner;
        Handles {
            backends: Backends {
                sandboxes: Arc::new(inner.runtime.clone()),
                images: Arc::new(inner.images.clone()),
                networks: Arc::new(inner.net.slot.clone()),
                secondary: inner.config.secondary_networks(),
                volumes: inner.storage.volumes.clone(),
                devices: inner.devices.clone(),
                confinement: inner.config.confinement(),
            },
            cluster: Cluster {
                state: inner.view.state.clone(),
                control_plane,
                status: status.clone(),
                events: inner.view.events.clone(),
                clock: clock.clone(),
            },
            settings: Settings {
                address: inner.net.address.clone(),
                resources: self.node_resources(),
                cluster_domain: inner.config.cluster_domain.clone(),
                node: inner.config.settings.clone(),
                rollback: inner.config.rollback.clone(),
            },
            failures: Failures {
                directory: crate::failures::directory(&inner.config.data_dir),
                state: inner.view.state.clone(),
                health: inner.view.health.clone(),
                rollback: inner.config.rollback.clone(),
                clock: clock.clone(),
                written: Arc::default(),
            },
            dirs: Directories {
                pods_dir: inner.config.pods_dir(),
                logs_dir: inner.config.logs_dir(),
                log_dir: inner.config.log_dir.clone(),
            },
            table: inner.table.clone(),
        }
    }

    fn start_heartbeat(&self, supervisor: &Supervisor, clock: Clock) {
        let inner = &self.inner;
        let missing = inner.runtime.cgroups().missing_controllers();
        if !missing.is_empty() {
            tracing::warn!("{}", crate::node::object::limits_message(&missing));
        }
        let resources = &inner.config.resources;
        let heartbeat = Heartbeat::new(
            HeartbeatConfig {
                facts: NodeFacts {
                    name: inner.config.node_name.clone(),
                    labels: inner.config.settings.node_labels.clone(),
                    taints: inner.config.settings.node_taints.clone(),
                    host: inner.host.clone(),
                    external_ip: inner.config.node_external_ip,
                    withheld: resources
                        .reserved
                        .with_thresholds(&resources.eviction, &inner.host),
                    volume_disk: crate::eviction::volumes::disk(&inner.config.data_dir),
                    max_pods: inner.config.settings.max_pods(),
                    kubelet_port: 0,
                    version: inner.config.version.clone(),
                    kubernetes_version: kubernetes_version(&inner.config.version),
                    missing_controllers: missing,
                    runtime_handlers: inner.config.settings.runtime_handlers.clone(),
                    has_network_plugins: inner.net.config.has_plugins(),
                },
                address: inner.net.address.clone(),
                kubelet_port: inner.port.watch(),
                periods: Periods::default(),
            },
            inner.view.health.clone(),
            inner.images.clone(),
            inner.view.events.clone(),
            &inner.session,
            inner.view.state.clone(),
            clock,
        );
        let component = supervisor.component("node/heartbeat").graceful();
        component.restart_with((heartbeat, supervisor.shutdown()), |mut state| async move {
            let (heartbeat, shutdown) = &mut *state;
            Box::pin(heartbeat.run(shutdown.clone())).await;
        });
    }

    /// True while the Node is Ready.
    pub fn ready(&self) -> watch::Receiver<bool> {
        self.inner.ready.subscribe()
    }

    /// The servers' requests for `pintle upgrade`. Only the first caller receives them.
    pub fn upgrade_calls(&self) -> mpsc::Receiver<upgrade::Call> {
        self.inner.upgrades.subscribe()
    }

    /// The servers' requests for `pintle status`. Only the first caller receives them.
    pub fn status_requests(&self) -> mpsc::Receiver<status::Reply> {
        self.inner.statuses.subscribe()
    }

    /// The node's images.
    pub fn images(&self) -> ImageStore {
        self.inner.images.clone()
    }

    /// The pod network, for containers of other runtimes.
    pub fn network(&self) -> NetworkSlot {
        self.inner.net.slot.clone()
    }

    /// What the data path dropped lately, the oldest first; with `follow` also what it drops from then
    /// on, for as long as somebody takes it.
    pub fn drops(&self, follow: bool) -> mpsc::Receiver<Drop> {
        self.inner.observer.drops(follow)
    }

    /// Connections that the data path sees from the moment on that this answers; `None`: they cannot be followed, and
    /// the log says why.
    pub async fn flows(&self) -> Option<FlowStream> {
        self.inner.observer.flows.follow().await
    }

    /// This node's part of `pintle net check`; `None` if it is in no cluster.
    pub async fn check_network(&self) -> Option<Report> {
        if self.inner.config.is_standalone() {
            return None;
        }
        Some(self.inner.pages.check_network(Scope::default()).await)
    }

    /// The pods of this node, as `pintle status` prints them.
    pub fn pods(&self) -> Vec<PodSummary> {
        self.inner.table.summaries()
    }
}

/// The parent of the pods' cgroups.
fn cgroup_root(config: &AgentConfig) -> PathBuf {
    let name = format!("pintle-{}{PODS_SUFFIX}", config.instance_id);
    config.cgroup_root.join(name)
}

fn runtime_config(config: &AgentConfig, cgroups: CgroupTree) -> RuntimeConfig {
    RuntimeConfig {
        run_dir: config.run_dir.clone(),
        shim_command: config.shim_command.clone(),
        log_rotation: config.settings.log_rotation(),
        cgroups,
        apparmor: crate::pod::confinement::apparmor::loader(&config.instance_id),
        storage: Some(Arc::new(memory::PodMemory(
            volume_config(config).memory_dir,
        ))),
    }
}

fn image_config(config: &AgentConfig) -> ImageConfig {
    ImageConfig {
        root: config.images_dir(),
        ..config.images.clone()
    }
}

fn link_config(config: &AgentConfig) -> Result<LinkConfig, AgentError> {
    let memory_dir = volume_config(config).memory_dir;
    Ok(LinkConfig {
        servers: config.servers.clone(),
        membership_dir: config.is_member.then(|| config.agent_dir()),
        ca_pem: config.ca_pem.clone(),
        bootstrap_token: config.bootstrap_token.clone(),
        node_name: config.node_name.clone(),
        version: config.version.clone(),
        identity_dir: config.identity_dir(),
        checkpoint: config.agent_dir().join(checkpoint::FILE),
        checkpoint_key: pintle_volumes::memory::key_path(&memory_dir, "checkpoint.key")?,
    })
}

fn volume_config(config: &AgentConfig) -> VolumeConfig {
    VolumeConfig {
        pods_dir: config.pods_dir(),
        memory_dir: config.run_dir.join("volumes"),
        kubelet_dir: config.kubelet_dir.clone(),
        log_dir: config.log_dir.clone(),
        cluster_domain: config.cluster_domain.clone(),
        cluster_dns: config.cluster_dns,
    }
}

fn kubernetes_version(pintle_version: &str) -> String {
    format!("{GIT_VERSION}-pintle{pintle_version}")
}
