//! A device plugin that records its calls, and registers again when its socket is removed.

#![allow(
    dead_code,
    reason = "the agent's unit tests and the end-to-end tests each use a part"
)]

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use pintle_proto::deviceplugin as api;
use pintle_proto::deviceplugin::device_plugin_server::{DevicePlugin, DevicePluginServer};
use pintle_proto::deviceplugin::registration_client::RegistrationClient;
use pintle_proto::registration::registration_server::{Registration, RegistrationServer};
use pintle_proto::registration::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio_stream::wrappers::{UnixListenerStream, WatchStream};
use tokio_stream::{Stream, StreamExt};
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Request, Response, Status};

const POLL: Duration = Duration::from_millis(10);

/// Settings and records, which survive the plugin's death.
#[derive(Default)]
pub(crate) struct State {
    pub(crate) version: String,
    /// Every `Allocate` response has this, and the IDs in `DEVICES`.
    pub(crate) response: api::ContainerAllocateResponse,
    pub(crate) allocate_error: Option<Status>,
    pub(crate) allocate_hangs: bool,
    /// Such as `allocate a,b`.
    pub(crate) calls: Vec<String>,
    /// The error of each registration; empty for a success.
    pub(crate) registrations: Vec<String>,
}

#[derive(Clone)]
struct Service {
    resource: String,
    state: Arc<Mutex<State>>,
    devices: watch::Sender<Vec<api::Device>>,
}

pub(crate) struct Plugin {
    service: Service,
    process: Option<Runtime>,
}

pub(crate) async fn connect(socket: &Path) -> Channel {
    let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display())).unwrap();
    loop {
        if let Ok(channel) = Box::pin(endpoint.connect()).await {
            return channel;
        }
        tokio::time::sleep(POLL).await;
    }
}

impl Plugin {
    /// A plugin that has not started. See [`Self::set_devices`].
    pub(crate) fn new(resource: &str, devices: &str) -> Self {
        let service = Service {
            resource: resource.to_owned(),
            state: Arc::default(),
            devices: watch::Sender::default(),
        };
        let plugin = Self {
            service,
            process: None,
        };
        "v1beta1".clone_into(&mut plugin.state().version);
        plugin.set_devices(devices);
        plugin
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.service.state.lock()
    }

    /// Each letter is a device on NUMA node 1; a capital one is unhealthy.
    pub(crate) fn set_devices(&self, letters: &str) {
        let devices = letters.chars().map(|letter| api::Device {
            id: letter.to_ascii_lowercase().to_string(),
            health: if letter.is_lowercase() {
                "Healthy"
            } else {
                "Unhealthy"
            }
            .to_owned(),
            topology: Some(api::TopologyInfo {
                nodes: vec![api::NumaNode { id: 1 }],
            }),
        });
        self.service.devices.send_replace(devices.collect());
    }

    /// Serves in `device-plugins`, where it calls `Register`, or in `plugins_registry`.
    pub(crate) fn start(&mut self, directory: PathBuf) {
        self.kill();
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let process = builder.worker_threads(1).enable_all().build().unwrap();
        process.spawn(Box::pin(self.service.clone().run(directory)));
        self.process = Some(process);
    }

    /// As SIGKILL does: connections break, and the socket file stays.
    pub(crate) fn kill(&mut self) {
        let process = self.process.take();
        // An asynchronous test may not drop a runtime on its own thread.
        std::thread::spawn(|| drop(process)).join().unwrap();
    }
}

impl Drop for Plugin {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Service {
    async fn run(self, directory: PathBuf) {
        let name = format!("{}.sock", self.resource.replace('/', "-"));
        let socket = directory.join(&name);
        std::fs::create_dir_all(&directory).unwrap();
        loop {
            let _absent = std::fs::remove_file(&socket);
            let listener = tokio::net::UnixListener::bind(&socket).unwrap();
            let server = Server::builder()
                .add_service(DevicePluginServer::new(self.clone()))
                .add_service(RegistrationServer::new(self.clone()));
            tokio::spawn(server.serve_with_incoming(UnixListenerStream::new(listener)));
            if directory.ends_with("device-plugins") {
                let channel = connect(&directory.join("kubelet.sock")).await;
                if !socket.exists() {
                    continue;
                }
                let request = api::RegisterRequest {
                    version: self.state.lock().version.clone(),
                    endpoint: name.clone(),
                    resource_name: self.resource.clone(),
                    options: None,
                };
                let result = RegistrationClient::new(channel).register(request).await;
                let error = result.err().map(|it| it.message().to_owned());
                self.state
                    .lock()
                    .registrations
                    .push(error.unwrap_or_default());
            }
            while socket.exists() {
                tokio::time::sleep(POLL).await;
            }
        }
    }

    fn record(&self, call: &str, ids: &[String]) {
        let call = format!("{call} {}", ids.join(","));
        self.state.lock().calls.push(call);
    }
}

type Reply<T> = Result<Response<T>, Status>;

#[async_trait::async_trait]
impl DevicePlugin for Service {
    type ListAndWatchStream =
        std::pin::Pin<Box<dyn Stream<Item = Result<api::ListAndWatchResponse, Status>> + Send>>;

    async fn get_device_plugin_options(
        &self,
        _: Request<api::Empty>,
    ) -> Reply<api::DevicePluginOptions> {
        Ok(Response::new(api::DevicePluginOptions {
            pre_start_required: true,
            get_preferred_allocation_available: true,
        }))
    }

    async fn list_and_watch(&self, _: Request<api::Empty>) -> Reply<Self::ListAndWatchStream> {
        let lists = WatchStream::new(self.devices.subscribe());
        let lists = lists.map(|devices| api::ListAndWatchResponse { devices });
        Ok(Response::new(Box::pin(lists.map(Ok))))
    }

    /// Prefers the last devices.
    async fn get_preferred_allocation(
        &self,
        request: Request<api::PreferredAllocationRequest>,
    ) -> Reply<api::PreferredAllocationResponse> {
        let request = request.into_inner().container_requests.remove(0);
        let mut device_ids = request.available_device_ids;
        let (size, required) = (
            request.allocation_size,
            request.must_include_device_ids.concat(),
        );
        self.record(&format!("prefer {size} with [{required}] of"), &device_ids);
        device_ids.reverse();
        let container_responses = vec![api::ContainerPreferredAllocationResponse { device_ids }];
        Ok(Response::new(api::PreferredAllocationResponse {
            container_responses,
        }))
    }

    async fn allocate(
        &self,
        request: Request<api::AllocateRequest>,
    ) -> Reply<api::AllocateResponse> {
        let ids = request.into_inner().container_requests.remove(0).device_ids;
        let hangs = self.state.lock().allocate_hangs;
        self.record("allocate", &ids);
        if hangs {
            std::future::pending::<()>().await;
        }
        let state = self.state.lock();
        if let Some(error) = state.allocate_error.clone() {
            return Err(error);
        }
        let mut response = state.response.clone();
        response.envs.insert("DEVICES".to_owned(), ids.join(","));
        let container_responses = vec![response];
        Ok(Response::new(api::AllocateResponse {
            container_responses,
        }))
    }

    async fn pre_start_container(
        &self,
        request: Request<api::PreStartContainerRequest>,
    ) -> Reply<api::PreStartContainerResponse> {
        self.record("start", &request.into_inner().device_ids);
        Ok(Response::new(api::PreStartContainerResponse {}))
    }
}

#[async_trait::async_trait]
impl Registration for Service {
    async fn get_info(&self, _: Request<InfoRequest>) -> Reply<PluginInfo> {
        Ok(Response::new(PluginInfo {
            r#type: "DevicePlugin".to_owned(),
            name: self.resource.clone(),
            endpoint: String::new(),
            supported_versions: vec![self.state.lock().version.clone()],
        }))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Reply<RegistrationStatusResponse> {
        self.state
            .lock()
            .registrations
            .push(request.into_inner().error);
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}
