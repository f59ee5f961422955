//! The kubelet's plugin registration.
//!
//! Watches the sockets in `plugins_registry`. Each gets a future that registers its plugin with the
//! handler of its type, and that is dropped when the socket is removed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{AbortHandle, BoxFuture, abortable};
use futures_util::stream::{FuturesUnordered, StreamExt};
use pintle_macros::async_trait;
use pintle_proto::registration::registration_client::RegistrationClient;
use pintle_proto::registration::{InfoRequest, PluginInfo, RegistrationStatus};
use pintle_util::backoff::Backoff;

use super::client::{self, CallError, call};
use super::watcher::{Socket, Watcher};
use crate::kubelet_dir::{KubeletDir, REGISTRY};

/// The limit of a call to a registrar.
const REGISTRAR_TIMEOUT: Duration = Duration::from_secs(10);
/// Short, because a socket file exists before its server listens.
const RETRY: Backoff = Backoff::from_millis(50, 120_000);

/// A future that is polled for as long as the plugin's socket exists, or the reason of a refusal.
pub type Registered<'a> = Result<BoxFuture<'a, ()>, Refusal>;
type Refusal = Box<dyn std::error::Error + Send + Sync>;

/// Registers the plugins of one type.
#[async_trait]
pub trait Handler: Send + Sync {
    /// The type that its plugins report, such as `CSIPlugin`.
    fn plugin_type(&self) -> &'static str;

    /// Called after every scan with the new sockets, whose type is not known yet.
    fn scanned(&self, _new: &[Socket]) {}

    /// The socket was removed, or has no plugin that this handler accepts.
    fn forget(&self, _socket: &Socket) {}

    /// `endpoint` is the host path of the socket of the plugin's service.
    async fn register<'a>(
        &'a self,
        socket: &Socket,
        plugin: PluginInfo,
        endpoint: PathBuf,
    ) -> Registered<'a>;
}

/// Why a plugin is not registered. The registrar receives the text, which mirrors the kubelet's.
#[derive(Debug, thiserror::Error)]
enum RegistrationError {
    #[error(transparent)]
    Registrar(CallError),
    #[error("no handler registered for plugin type: {0}; Pintle supports only {1}")]
    Type(String, String),
    #[error("{0}")]
    Refused(Refusal),
}

/// The handlers of a kubelet directory.
pub struct Registration {
    /// Holds the registration directory.
    pub kubelet_dir: KubeletDir,
    /// One for each type of plugin.
    pub handlers: Vec<Arc<dyn Handler>>,
}

impl Registration {
    /// Follows the registration directory for ever.
    pub async fn run(self) {
        let mut watcher = Watcher::new(vec![self.kubelet_dir.path().join(REGISTRY)]);
        let mut known: BTreeMap<Socket, AbortHandle> = BTreeMap::new();
        let mut serving = FuturesUnordered::new();
        loop {
            let sockets = watcher.scan();
            let new = sockets.iter().filter(|it| !known.contains_key(it));
            let new: Vec<Socket> = new.cloned().collect();
            for handler in &self.handlers {
                handler.scanned(&new);
            }
            for (socket, future) in known.extract_if(.., |it, _| !sockets.contains(it)) {
                future.abort();
                self.forget(&socket, None);
            }
            for socket in new {
                let (future, handle) = abortable(Box::pin(self.serve(socket.clone())));
                serving.push(future);
                known.insert(socket, handle);
            }
            loop {
                tokio::select! {
                    () = watcher.changed() => break,
                    Some(_) = serving.next() => {}
                }
            }
        }
    }

    fn forget(&self, socket: &Socket, except_type: Option<&str>) {
        for handler in &self.handlers {
            if Some(handler.plugin_type()) != except_type {
                handler.forget(socket);
            }
        }
    }

    async fn serve(&self, socket: Socket) {
        let (mut delay, mut reported) = (RETRY.first, String::new());
        let registered = loop {
            let error = match self.register(&socket).await {
                Ok(registered) => break registered,
                Err(error) => error,
            };
            // A stale socket, or a server that is still starting.
            let is_unreachable = matches!(error, RegistrationError::Registrar(_));
            let error = error.to_string();
            if !is_unreachable {
                let action = format!("register the plugin at {}", socket.path.display());
                pintle_supervisor::retrying(&action, &error, delay);
            }
            if error != reported && (!is_unreachable || delay == RETRY.max) {
                tracing::warn!(socket = ?socket.path, error, "failed to register a plugin");
                reported = error;
            }
            tokio::time::sleep(delay).await;
            delay = RETRY.after(delay);
        };
        registered.await;
    }

    async fn register(&self, socket: &Socket) -> Result<BoxFuture<'_, ()>, RegistrationError> {
        let channel = client::connect(&socket.path).await;
        let mut registrar = RegistrationClient::new(channel.map_err(RegistrationError::Registrar)?);
        let plugin = call(InfoRequest {}, REGISTRAR_TIMEOUT, |it| {
            registrar.get_info(it)
        })
        .await;
        let plugin = plugin.map_err(RegistrationError::Registrar)?;
        let plugin_type = plugin.r#type.clone();
        let result = self.admit(socket, plugin).await;
        let error = result.as_ref().err();
        self.forget(socket, error.is_none().then_some(plugin_type.as_str()));
        let status = RegistrationStatus {
            plugin_registered: error.is_none(),
            error: error.map_or_else(String::new, |it| format!("RegisterPlugin error -- {it}")),
        };
        let notified = call(status, REGISTRAR_TIMEOUT, |it| {
            registrar.notify_registration_status(it)
        });
        // The stock registrar exits on a refusal without responding.
        if let Err(error) = notified.await {
            tracing::debug!(socket = ?socket.path, %error, "failed to notify a registrar");
        }
        result
    }

    async fn admit(
        &self,
        socket: &Socket,
        plugin: PluginInfo,
    ) -> Result<BoxFuture<'_, ()>, RegistrationError> {
        let mut handlers = self.handlers.iter();
        let Some(handler) = handlers.find(|it| it.plugin_type() == plugin.r#type) else {
            let types: Vec<&str> = self.handlers.iter().map(|it| it.plugin_type()).collect();
            return Err(RegistrationError::Type(plugin.r#type, types.join(", ")));
        };
        let endpoint = match plugin.endpoint.trim_start_matches("unix://") {
            "" => socket.path.clone(),
            path => self.kubelet_dir.to_host(Path::new(path)),
        };
        let registered = handler.register(socket, plugin, endpoint).await;
        registered.map_err(RegistrationError::Refused)
    }
}
