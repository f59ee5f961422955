//! One node's part of `pintle net check`: real traffic to pods, Services and DNS.
//!
//! The client is a temporary network namespace that is connected like a container of another runtime. It ends with the
//! agent's process, and the next agent then releases its address.
//!
//! - [`plan`]: what to test (pure).
//! - [`attempt`]: the tests.

mod attempt;
mod plan;

use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use pintle_util::error::chain;
use pintle_view::ClusterState;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::netns;
use crate::network::{Attachment, Bandwidth, Network, NetworkError, PathReport};

/// No test starts later, so that the report arrives within a client's timeout.
const DEADLINE: Duration = Duration::from_secs(18);

/// What a test covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Kind {
    /// Whether the node could run its tests.
    Node,
    /// Cluster DNS.
    Dns,
    /// A pod, or a node's pod gateway.
    Pod,
    /// Full-size packets to a node's pod gateway.
    Mtu,
    /// A ClusterIP.
    #[serde(rename = "clusterIP")]
    ClusterIp,
    /// A load-balancer address.
    LoadBalancer,
    /// A NodePort.
    NodePort,
}

/// How a test ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Verdict {
    /// The target did not respond as it should.
    Failed,
    /// Nothing was sent.
    Skipped,
    /// The target responded.
    Ok,
}

/// The result of one test.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Finding {
    /// How it ended.
    pub result: Verdict,
    /// What it covers.
    pub check: Kind,
    /// The target's name and address.
    pub to: String,
    /// The error, the reason for skipping it, or a measured value.
    pub detail: String,
}

/// An address that external clients should reach.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct External {
    check: Kind,
    to: String,
    address: SocketAddr,
}

/// The page `/netcheck`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The node's name.
    pub node: String,
    /// Its results.
    pub findings: Vec<Finding>,
    /// Its NodePorts, and the load-balancer addresses.
    pub external: Vec<External>,
}

impl Report {
    /// Of a node that ran no tests.
    pub fn untested(node: String, result: Verdict, detail: String) -> Self {
        let finding = Finding {
            result,
            check: Kind::Node,
            to: node.clone(),
            detail,
        };
        Self {
            node,
            findings: vec![finding],
            external: Vec::new(),
        }
    }
}

/// What a client asks for.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Scope {
    /// Limits the Services.
    pub namespace: Option<String>,
    /// Pods to test besides the endpoints of Services. Only addresses in a node's `podCIDR` are probed.
    pub pods: Vec<IpAddr>,
}

#[derive(Debug, thiserror::Error)]
enum CheckError {
    #[error("the pod network is not ready")]
    NotReady,
    #[error("another check is still running")]
    Busy,
    #[error("failed to create a network namespace")]
    Namespace(#[from] io::Error),
    #[error("failed to attach a test client to the pod network")]
    Network(#[from] NetworkError),
    #[error("the check was cancelled")]
    Cancelled(#[from] tokio::task::JoinError),
}

/// Runs a node's tests. Cheap to clone.
#[derive(Clone)]
pub struct Checker {
    /// The node's name.
    pub node: String,
    /// Its copy of the cluster.
    pub state: ClusterState,
    /// Its paths to other nodes.
    pub paths: PathReport,
    /// The cluster's pod CIDRs.
    pub pod_cidrs: Vec<IpNet>,
    /// The address of cluster DNS.
    pub dns: IpAddr,
    /// The cluster's domain.
    pub domain: String,
    /// Held during a run, so that checks take at most one pod address.
    pub running: Arc<Mutex<()>>,
}

impl Checker {
    /// Cleans up even if the caller goes away.
    pub async fn run(&self, network: Option<Arc<Network>>, scope: Scope) -> Report {
        let deadline = Instant::now() + DEADLINE;
        let run = async {
            let network = network.ok_or(CheckError::NotReady)?;
            let turn = timeout_at(deadline - DEADLINE / 2, self.running.clone().lock_owned()).await;
            let (turn, checker) = (turn.or(Err(CheckError::Busy))?, self.clone());
            let work = tokio::task::spawn_blocking(move || {
                let _turn = turn;
                checker.run_blocking(&network, &scope, deadline)
            });
            work.await?
        };
        let report: Result<Report, CheckError> = run.await;
        report.unwrap_or_else(|error| {
            Report::untested(self.node.clone(), Verdict::Failed, chain(&error))
        })
    }

    fn run_blocking(
        &self,
        network: &Network,
        scope: &Scope,
        deadline: Instant,
    ) -> Result<Report, CheckError> {
        let runtime = Handle::current();
        let has_plugins = network.has_netkit().is_none();
        let plan::Plan { tests, external } =
            plan::plan(&plan::Cluster::of(self), scope, has_plugins);
        // Sockets belong to the namespace of the thread that polls.
        let run = || runtime.block_on(attempt::all(tests, Some(deadline)));
        let findings = if has_plugins {
            run()
        } else {
            let namespace: File = netns::create()?;
            let path = format!("/proc/self/fd/{}", namespace.as_raw_fd());
            let client = Attachment {
                network: "pintle net check".to_owned(),
                container: "net-check".to_owned(),
                interface: "eth0".to_owned(),
            };
            runtime.block_on(network.connect_container(
                client.clone(),
                path.into(),
                Bandwidth::default(),
            ))?;
            let findings = netns::within(&namespace, run);
            runtime.block_on(network.disconnect_container(client))?;
            findings?
        };
        Ok(Report {
            node: self.node.clone(),
            findings,
            external,
        })
    }
}

/// Connects to each address from the calling machine.
pub async fn check_external(targets: impl IntoIterator<Item = External>) -> Vec<Finding> {
    attempt::all(targets.into_iter().map(plan::Test::from).collect(), None).await
}
