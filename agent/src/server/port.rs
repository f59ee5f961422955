//! Opens and closes the HTTPS port as the cluster setting `defaultKubeletPort` changes, and reports its state.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pintle_proto::admin::{Check, Health};
use pintle_util::backoff::Backoff;
use pintle_util::error::chain;
use pintle_view::health::check;
use pintle_view::{ClusterState, View};
use tokio::sync::watch;

use super::{Server, ServerError};

const RETRY: Backoff = Backoff::from_millis(1_000, 60_000);

#[derive(Default)]
enum State {
    #[default]
    Closed,
    Failing(String),
    Open(Arc<Server>),
}

#[derive(Default)]
pub(crate) struct Port {
    state: Mutex<State>,
    /// The port that is open, or 0.
    number: watch::Sender<u16>,
}

/// Closes the port when the future that serves it is dropped.
struct Closing<'a>(&'a Port);

impl Drop for Closing<'_> {
    fn drop(&mut self) {
        if let State::Open(server) = std::mem::take(&mut *self.0.state.lock()) {
            // A CA rotation would wait for the renewal of this certificate.
            server.trust.serving.send_replace(None);
        }
        self.0.number.send_replace(0);
    }
}

impl Port {
    /// Follows the port that is open, or 0.
    pub(crate) fn watch(&self) -> watch::Receiver<u16> {
        self.number.subscribe()
    }

    /// For `pintle status`.
    pub(crate) fn check(&self) -> Option<Check> {
        let hint = "free the port, or give this node another `kubeletPort`; 0 turns it off";
        match &*self.state.lock() {
            State::Closed => None,
            State::Open(server) => Some(server.check()),
            State::Failing(error) => Some(check(
                "node",
                "kubelet port",
                Health::Degraded,
                error.clone(),
                hint,
            )),
        }
    }

    /// Serves until dropped.
    pub(crate) async fn serve(&self, server: Arc<Server>, state: ClusterState) {
        let _closing = Closing(self);
        self.number.send_replace(server.port);
        *self.state.lock() = State::Open(server.clone());
        Box::pin(server.run(state)).await;
    }

    /// Follows the cluster's setting until dropped.
    pub(crate) async fn follow(
        &self,
        view: &View,
        bind: impl Fn(u16) -> Result<Arc<Server>, ServerError>,
    ) {
        let mut settings = view.state.watch_cluster_config();
        loop {
            let _closing = Closing(self);
            let wanted = settings.borrow_and_update().kubelet_port(None);
            let changed = async {
                let other = settings.wait_for(|it| it.kubelet_port(None) != wanted);
                other.await.is_ok()
            };
            let open = async {
                let mut pause = Duration::ZERO;
                while let Some(bound) = wanted.map(&bind) {
                    match bound {
                        Ok(server) => self.serve(server, view.state.clone()).await,
                        Err(error) => {
                            let message = chain(&error);
                            if pause.is_zero() {
                                tracing::warn!("{message}; retrying");
                                view.warn("KubeletPortFailed", message.clone());
                            }
                            *self.state.lock() = State::Failing(message);
                        }
                    }
                    pause = RETRY.after(pause);
                    tokio::time::sleep(pause).await;
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                is_open = changed => if !is_open { return },
                () = open => {}
            }
        }
    }
}
