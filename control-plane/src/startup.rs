//! What a control plane shares with its process before it is built.
//!
//! [`ControlPlane::build`](crate::ControlPlane::build) may wait for a quorum or an etcd indefinitely. The node of the
//! same process and `pintle status` run meanwhile.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use pintle_datastore::Datastore;
use pintle_kube_types::cluster_config::Spec;
use pintle_progress::Reachability;
use pintle_proto::admin::{Check, Health};
use pintle_store::Store;
use tokio::sync::watch;

/// See the module. Clones share the progress.
#[derive(Clone)]
pub struct Startup {
    /// The API port of the previous start.
    pub previous_port: Option<u16>,
    /// Where other machines reached the API at the previous start, if that changes now.
    pub previous_endpoint: Option<SocketAddr>,
    /// `--reconfigure`.
    pub reconfigures: bool,
    /// Cluster settings from flags, which this start writes to the ClusterConfig.
    pub cluster_flags: Spec,
    /// The API's listener, while this server is fit to hold the `apiAddress`.
    pub api_backend: watch::Sender<Option<SocketAddr>>,
    /// The peers that this server's node cannot reach.
    pub reachability: Reachability,
    own_token: String,
    blocker: watch::Sender<Option<Check>>,
    store: Arc<Mutex<Option<Datastore>>>,
}

impl Default for Startup {
    fn default() -> Self {
        Self {
            previous_port: None,
            previous_endpoint: None,
            reconfigures: false,
            cluster_flags: Spec::default(),
            api_backend: watch::Sender::default(),
            reachability: Reachability::default(),
            own_token: hex::encode(rand::random::<[u8; 32]>()),
            blocker: watch::Sender::default(),
            store: Arc::default(),
        }
    }
}

impl std::fmt::Debug for Startup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Startup").finish_non_exhaustive()
    }
}

impl Startup {
    /// The join token of this process's node. It is never stored.
    pub fn own_token(&self) -> &str {
        &self.own_token
    }

    /// Returns once the settings are accepted and the start depends on other machines.
    pub async fn blocked(&self) {
        drop(self.blocker.subscribe().wait_for(Option::is_some).await);
    }

    /// Why the API is not served yet.
    pub fn cause(&self) -> String {
        match &*self.blocker.borrow() {
            Some(check) => format!("the control plane is starting: {}", check.detail),
            None => "the control plane is starting".to_owned(),
        }
    }

    /// The lines of `pintle status`.
    pub fn status(&self) -> Vec<Check> {
        let api = failed("api", "not served yet".to_owned(), String::new());
        std::iter::once(api)
            .chain(self.blocker.borrow().clone())
            .collect()
    }

    /// The built-in store while the build has it open. Its state may be stale.
    pub fn store(&self) -> Option<Store> {
        self.store.lock().as_ref()?.own().cloned()
    }

    /// Closes the store of a build that failed or was cancelled.
    pub async fn close(&self) {
        if let Some(store) = self.set_store(None) {
            store.shutdown().await;
        }
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.blocker.borrow().is_some()
    }

    pub(crate) fn set_store(&self, store: Option<Datastore>) -> Option<Datastore> {
        std::mem::replace(&mut self.store.lock(), store)
    }

    /// Reports what the start waits for, as the check `name`.
    pub(crate) fn wait_for(&self, name: &str, detail: String, hint: &str) {
        self.blocker
            .send_replace(Some(failed(name, detail, hint.to_owned())));
    }
}

fn failed(name: &str, detail: String, hint: String) -> Check {
    Check {
        component: "control plane".to_owned(),
        name: name.to_owned(),
        health: Health::Failed.into(),
        detail,
        hint,
    }
}
