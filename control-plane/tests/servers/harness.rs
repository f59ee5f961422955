//! Servers of one cluster, in this process and on loopback.

use std::path::{Path, PathBuf};

use pintle_control_plane::cidr::Ipv4Net;
use pintle_control_plane::{BuildError, ControlPlane, ControlPlaneConfig};
use tokio_util::sync::CancellationToken;

use crate::etcd::port::free_port;

/// Polls until `look` finds something.
pub(crate) async fn until<T>(what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
    pintle_wait::retry(async || look().await.ok_or(what)).await
}

/// A server whose pods are in 127.x.y.0/24, so that its gateway listener is on loopback.
pub(crate) fn config(dir: &Path, node: &str, [x, y]: [u8; 2]) -> ControlPlaneConfig {
    ControlPlaneConfig {
        data_dir: dir.join("data"),
        port: 0,
        raft_port: free_port(),
        pod_cidr: Ipv4Net::new_assert([127, x, y, 0].into(), 24).into(),
        kubeconfig: dir.join("admin.kubeconfig"),
        node_name: node.to_owned(),
        ..ControlPlaneConfig::default()
    }
}

pub(crate) async fn build(config: &ControlPlaneConfig) -> Result<ControlPlane, BuildError> {
    Box::pin(ControlPlane::build(config.clone())).await
}

/// A server that runs.
pub(crate) struct Server {
    pub(crate) control_plane: ControlPlane,
    keys: PathBuf,
    stop: CancellationToken,
    task: tokio::task::JoinHandle<()>,
}

impl Server {
    /// The first server of a cluster.
    pub(crate) async fn start(dir: &Path, pods: [u8; 2]) -> Self {
        Self::run(&config(dir, "node-a", pods)).await
    }

    /// Another one, of the cluster of `self`.
    pub(crate) async fn join(&self, dir: &Path, pods: [u8; 2]) -> Self {
        let mut config = config(dir, "node-a", pods);
        self.admit(&mut config).await;
        Self::run(&config).await
    }

    /// Adds a member and gives it the cluster's keys, as `pintle server --join` does.
    pub(crate) async fn admit(&self, config: &mut ControlPlaneConfig) {
        let address = format!("127.0.0.1:{}", config.raft_port);
        config.joins = Some(self.control_plane.add_member(&address).await.unwrap());
        let keys = config.state_dir().join("pki");
        std::fs::create_dir_all(&keys).unwrap();
        for name in ["ca.pem", "service-account.key"] {
            std::fs::copy(self.keys.join(name), keys.join(name)).unwrap();
        }
    }

    pub(crate) async fn run(config: &ControlPlaneConfig) -> Self {
        let control_plane = build(config).await.unwrap();
        let stop = CancellationToken::new();
        let (running, token) = (control_plane.clone(), stop.clone());
        let task = tokio::spawn(async move { Box::pin(running.run(token)).await.unwrap() });
        Self {
            control_plane,
            keys: config.state_dir().join("pki"),
            stop,
            task,
        }
    }

    /// Ends it, and waits until it has ended.
    pub(crate) async fn stop(self) {
        self.stop.cancel();
        self.task.await.unwrap();
    }
}
