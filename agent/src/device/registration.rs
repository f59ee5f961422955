//! Connects to the plugins that register, on `kubelet.sock` or in `plugins_registry`, and follows their
//! lists of devices. The latest plugin of a resource replaces the one before.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use pintle_kube_types::validation::resource_names;
use pintle_macros::async_trait;
use pintle_proto::deviceplugin::device_plugin_client::DevicePluginClient;
use pintle_proto::deviceplugin::registration_server::Registration;
use pintle_proto::deviceplugin::{DevicePluginOptions, Empty, RegisterRequest};
use pintle_proto::registration::PluginInfo;
use pintle_util::error::chain;
use pintle_volumes::sockets::client::{self, CallError, call};
use pintle_volumes::sockets::registration::{Handler, Registered};
use pintle_volumes::sockets::watcher::Socket;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::{CheckpointError, Devices};

const VERSION: &str = "v1beta1";
/// A plugin may register before it listens; the kubelet dials this long too.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_RETRY: Duration = Duration::from_millis(50);

/// Why a plugin is not registered. It receives the text, which mirrors the kubelet's.
#[derive(Debug, thiserror::Error)]
enum RegisterError {
    #[error(
        "requested API version {0:?} is not supported by kubelet. Supported version is [{VERSION:?}]"
    )]
    Version(String),
    #[error("the ResourceName {0:?} is invalid")]
    ResourceName(String),
    #[error("failed to dial device plugin: {0}")]
    Dial(CallError),
    #[error("failed to get device plugin options: {0}")]
    Options(CallError),
    #[error("another process serves {0}, and would allocate the same devices")]
    Foreign(PathBuf),
    #[error("{}", chain(.0))]
    Checkpoint(CheckpointError),
}

/// A connection to a plugin.
pub(super) struct Plugin {
    resource: String,
    /// Of its registration.
    number: u64,
    pub(super) client: DevicePluginClient<Channel>,
    pub(super) options: DevicePluginOptions,
}

/// Starts the resource's grace period when its plugin is no longer followed.
struct Following<'a>(&'a Devices, Arc<Plugin>);

impl Drop for Following<'_> {
    fn drop(&mut self) {
        let Self(devices, plugin) = self;
        devices.change(|it| it.disconnect(&plugin.resource, plugin.number, Instant::now()));
    }
}

pub(super) struct Service {
    devices: Devices,
    connected: mpsc::UnboundedSender<Plugin>,
}

impl Devices {
    /// The Registration service, and the future that follows its plugins.
    pub(super) fn registration_service(&self) -> (Service, impl Future<Output = ()>) {
        let (connected, plugins) = mpsc::unbounded_channel();
        let plugins = UnboundedReceiverStream::new(plugins);
        let following = plugins.for_each_concurrent(None, |it| Box::pin(self.follow(it)));
        let devices = self.clone();
        (Service { devices, connected }, following)
    }

    async fn connect(&self, resource: String, endpoint: &Path) -> Result<Plugin, RegisterError> {
        static NUMBERS: AtomicU64 = AtomicU64::new(0);
        if !resource_names::is_extended(&resource) {
            return Err(RegisterError::ResourceName(resource));
        }
        let number = NUMBERS.fetch_add(1, Ordering::Relaxed);
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let channel = loop {
            match client::connect(endpoint).await {
                Err(_) if Instant::now() < deadline => tokio::time::sleep(CONNECT_RETRY).await,
                result => break result.map_err(RegisterError::Dial)?,
            }
        };
        let mut client = DevicePluginClient::new(channel);
        let options = call(Empty {}, CONNECT_TIMEOUT, |it| {
            client.get_device_plugin_options(it)
        });
        let options = options.await.map_err(RegisterError::Options)?;
        // Durable before it is advertised, or the next agent would start pods without their devices.
        self.change(|it| it.expect(&resource, Instant::now()));
        self.save().await.map_err(RegisterError::Checkpoint)?;
        tracing::info!(resource, "device plugin registered");
        Ok(Plugin {
            resource,
            number,
            client,
            options,
        })
    }

    /// Runs until the plugin has gone or is replaced.
    async fn follow(&self, plugin: Plugin) {
        let following = Following(self, Arc::new(plugin));
        let plugin = &following.1;
        let (resource, number) = (plugin.resource.as_str(), plugin.number);
        let listing = async {
            let mut client = plugin.client.clone();
            let mut lists = client.list_and_watch(Empty {}).await?.into_inner();
            while let Some(list) = lists.message().await? {
                self.change(|it| it.list(resource, number, plugin, &list.devices));
            }
            Ok::<(), Status>(())
        };
        let mut changes = self.0.inventory.subscribe();
        let replaced = async {
            let seen = changes.wait_for(|it| it.plugin(resource).is_some_and(|it| it.0 > number));
            drop(seen.await);
        };
        tokio::select! {
            () = replaced => {}
            result = listing => {
                let error = result.err().map(|it| CallError::from(it).to_string());
                tracing::warn!(resource, error, "lost a device plugin");
            }
        }
    }
}

#[async_trait]
impl Registration for Service {
    async fn register(&self, request: Request<RegisterRequest>) -> Result<Response<Empty>, Status> {
        let request = request.into_inner();
        let directory = &self.devices.0.server.directory;
        let endpoint = directory.join(request.endpoint.trim_start_matches('/'));
        let result = if request.version == VERSION {
            self.devices.connect(request.resource_name, &endpoint).await
        } else {
            Err(RegisterError::Version(request.version))
        };
        let plugin = result.map_err(|error| {
            let error = error.to_string();
            tracing::warn!(?endpoint, error, "failed to register a device plugin");
            Status::unknown(error)
        })?;
        // That fails only while the agent stops, and the next one makes the plugin register again.
        drop(self.connected.send(plugin));
        Ok(Response::new(Empty {}))
    }
}

#[async_trait]
impl Handler for Devices {
    fn plugin_type(&self) -> &'static str {
        "DevicePlugin"
    }

    async fn register<'a>(
        &'a self,
        _socket: &Socket,
        plugin: PluginInfo,
        endpoint: PathBuf,
    ) -> Registered<'a> {
        if !plugin.supported_versions.iter().any(|it| it == VERSION) {
            return Err(RegisterError::Version(plugin.supported_versions.join(",")).into());
        }
        if self.0.server.is_foreign().await {
            let directory = self.0.server.directory.clone();
            return Err(RegisterError::Foreign(directory).into());
        }
        let plugin = self.connect(plugin.name, &endpoint).await?;
        Ok(Box::pin(self.follow(plugin)))
    }
}
