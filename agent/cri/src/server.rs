//! The server's state and its socket.

use std::collections::HashMap;
use std::fs::{self, Permissions};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use pintle_http::server::Handler;
use pintle_image::ImageStore;
use pintle_runtime::cdi::Cdi;
use pintle_runtime::{Runtime, SandboxSpec};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;

use crate::error::{Error, Result};
use crate::host::Host;
use crate::images::Images;
use crate::streaming::Streaming;
use crate::v1;
use crate::v1::image_service_server::ImageServiceServer;
use crate::v1::runtime_service_server::RuntimeServiceServer;

/// Name of the socket in the run directory.
pub const SOCKET: &str = "cri.sock";
/// The largest request, as in the kubelet's client.
const MAX_MESSAGE: usize = 16 << 20;
/// Events that a subscriber may fall behind by.
const EVENT_BACKLOG: usize = 1024;

/// What a [`Server`] is made of.
pub struct Config {
    /// The node's runtime, with its sandboxes adopted.
    pub runtime: Runtime,
    /// The node's images.
    pub images: ImageStore,
    /// The node's CDI specs.
    pub cdi: Cdi,
    /// The rest of the node.
    pub host: Arc<dyn Host>,
    /// The program's version.
    pub version: String,
    /// Ends the server and leaves the sandboxes running.
    pub shutdown: CancellationToken,
}

/// The CRI server. Cheap to clone.
#[derive(Clone)]
pub struct Server(pub(crate) Arc<Core>);

/// The runtime is the record of all sandboxes and containers; this adds locks and names.
pub(crate) struct Core {
    pub(crate) runtime: Runtime,
    pub(crate) images: ImageStore,
    pub(crate) cdi: Cdi,
    pub(crate) host: Arc<dyn Host>,
    pub(crate) version: String,
    pub(crate) shutdown: CancellationToken,
    pub(crate) streaming: Streaming,
    /// The clients' sandboxes by ID.
    pub(crate) entries: Mutex<HashMap<String, Arc<Entry>>>,
    pub(crate) events: broadcast::Sender<Arc<v1::ContainerEventResponse>>,
    changes: TaskTracker,
}

impl Server {
    /// Adopts the clients' sandboxes, and removes those whose creation was interrupted.
    pub async fn build(config: Config) -> Self {
        let core = Core {
            streaming: Streaming::new(config.runtime.clone(), config.shutdown.clone()),
            runtime: config.runtime,
            images: config.images,
            cdi: config.cdi,
            host: config.host,
            version: config.version,
            shutdown: config.shutdown,
            entries: Mutex::default(),
            events: broadcast::Sender::new(EVENT_BACKLOG),
            changes: TaskTracker::new(),
        };
        core.adopt().await;
        Self(Arc::new(core))
    }

    /// The names in the image store that the clients' containers use.
    pub fn snapshots(&self) -> Vec<String> {
        let sandboxes = self.0.runtime.list_all();
        sandboxes.iter().flat_map(Core::snapshots).collect()
    }

    /// Opens the socket in `run_dir`, for root alone, in place of a stale one.
    pub fn listen(run_dir: &Path) -> io::Result<UnixListener> {
        let unfinished = run_dir.join("cri.new");
        pintle_host::remove::tree(&unfinished)?;
        let listener = UnixListener::bind(&unfinished)?;
        fs::set_permissions(&unfinished, Permissions::from_mode(0o600))?;
        fs::rename(&unfinished, run_dir.join(SOCKET))?;
        Ok(listener)
    }

    /// Serves until shutdown, then waits for the changes in flight.
    pub async fn run(self, listener: UnixListener) {
        let core = &self.0;
        let runtime = RuntimeServiceServer::new(self.clone());
        let images = ImageServiceServer::new(Images::new(core.images.clone()));
        let routes = Routes::new(runtime.max_decoding_message_size(MAX_MESSAGE))
            .add_service(images.max_decoding_message_size(MAX_MESSAGE))
            .prepare();
        let handler = move |_: &UnixStream| Handler::of_service(routes.clone());
        let settings = pintle_http::listener::grpc_settings();
        let serve =
            pintle_http::listener::serve(listener, settings, handler, core.shutdown.clone());
        let reattach = async {
            core.host.network_ready().await;
            core.reattach().await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = Box::pin(serve) => {}
            () = Box::pin(reattach) => {}
            () = core.shutdown.cancelled() => {}
        }
        core.changes.close();
        core.changes.wait().await;
    }

    /// Runs a change to its end, also if the client disconnects meanwhile.
    pub(crate) async fn change<T, F>(&self, change: impl FnOnce(Arc<Core>) -> F) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        // Taken before the check, so that `run` cannot miss this change.
        let _in_flight = self.0.changes.token();
        if self.0.shutdown.is_cancelled() {
            return Err(Error::ShuttingDown);
        }
        let change = Box::pin(change(self.0.clone()));
        self.0.changes.spawn(change).await?
    }
}

/// A client's sandbox.
pub(crate) struct Entry {
    /// Name, namespace, UID and attempt.
    pub(crate) key: (String, String, String, u32),
    /// `None` until it is created.
    pub(crate) ips: Mutex<Option<Vec<IpAddr>>>,
    /// Held while the sandbox or its set of containers changes.
    pub(crate) lock: Arc<tokio::sync::Mutex<()>>,
}

impl Entry {
    pub(crate) fn new(spec: &SandboxSpec, ips: Option<Vec<IpAddr>>) -> Arc<Self> {
        let [name, namespace, uid] = [&spec.name, &spec.namespace, &spec.pod_uid].map(Clone::clone);
        Arc::new(Self {
            key: (name, namespace, uid, spec.attempt),
            ips: Mutex::new(ips),
            lock: Arc::default(),
        })
    }
}
