//! Runs the pod network and NetworkPolicy.
//!
//! Builds the network for each `podCIDR` that the Node gets, and keeps the routes to other nodes. Reacts next: the pod
//! workers, whose sandboxes wait for the network, and the heartbeat.

use std::convert::Infallible;
use std::error::Error;
use std::net::IpAddr;
use std::sync::Arc;

use pintle_supervisor::{Supervisor, busy};
use pintle_util::backoff::Backoff;
use pintle_util::error::chain;
use pintle_view::health::{State, Subsystem};
use tokio_util::sync::CancellationToken;

use super::interfaces::uplink;
use super::{Networking, Pods, peers, pod_cidr, quarantine, repair, service_cidrs, wireguard};
use crate::cidr::ClusterCidr;
use crate::network::{
    Enforcement, Ipv6Ranges, LinkMonitor, Network, NetworkConfig, NetworkError, Policies,
    PolicyHandle,
};
use crate::service::DataPath;

pub(super) const RETRY: Backoff = Backoff::from_millis(500, 10_000);

pub(super) fn start(
    net: &Networking,
    data_path: DataPath,
    pods: Arc<dyn Pods>,
    supervisor: &Supervisor,
) {
    let (policies, handle) = Policies::new(data_path.clone(), net.config.cluster_cidr.ranges());
    let may_enforce = CancellationToken::new();
    let state = (policies, net.clone(), may_enforce.clone());
    let component = supervisor.component("node/network-policy");
    component.restart_with(state, |mut state| async move {
        let (policies, net, may_enforce) = &mut *state;
        may_enforce.cancelled().await;
        policies.run(&net.view).await;
    });
    let state = PodNetwork {
        net: net.clone(),
        data_path,
        pods,
        policies: handle,
        may_enforce,
        built: None,
    };
    let component = supervisor.component("node/pod-network");
    component.restart_with(state, |mut it| async move { Box::pin(it.run()).await });
}

fn network_config(net: &Networking, own: ClusterCidr) -> NetworkConfig {
    let config = &net.config;
    let has_cluster = !config.is_standalone;
    let ipv6 = || {
        Some(Ipv6Ranges {
            pod_cidr: own.v6?,
            cluster_cidr: config.cluster_cidr.v6?,
            service_cidr: config.service_cidr.v6?,
        })
    };
    NetworkConfig {
        instance_id: config.instance_id.clone(),
        pod_cidr: own.v4,
        cluster_cidr: config.cluster_cidr.v4,
        service_cidr: has_cluster.then_some(config.service_cidr.v4),
        ipv6: ipv6(),
        cluster_dns: match config.cluster_dns {
            IpAddr::V4(address) => has_cluster.then_some(address),
            IpAddr::V6(_) => None,
        },
        state_dir: config.agent_dir.join("ipam"),
        mtu: None,
        node_ip: Some(net.address.known()),
        plugins: Some(config.plugins.clone()),
    }
}

struct PodNetwork {
    net: Networking,
    data_path: DataPath,
    pods: Arc<dyn Pods>,
    policies: PolicyHandle,
    /// Starts the enforcement of policies.
    may_enforce: CancellationToken,
    /// The `podCIDR` of the network in the slot.
    built: Option<ClusterCidr>,
}

impl PodNetwork {
    /// Builds and maintains the pod network, and builds it again when the node gets another `podCIDR`.
    async fn run(&mut self) -> Result<(), NetworkError> {
        let net = &self.net;
        let _running = net.view.health.running(Subsystem::Network);
        loop {
            // Workers go on using the network during a restart, so a second one would lease the same addresses.
            let kept = net.slot.get().map(|it| Network::clone(&it));
            let Some((own, network)) = self.built.zip(kept) else {
                let (own, network) = Box::pin(self.build()).await?;
                self.built = Some(own);
                net.slot.set(network).await;
                continue;
            };
            let next = tokio::select! {
                biased;
                next = pod_cidr::replaced(net, own, || self.pods.retry()) => next,
                () = Box::pin(maintain(net, network)) => return Ok(()),
            };
            let message = format!(
                "the podCIDR changed from {} to {}; restarting the pods with old addresses",
                own.v4, next.v4
            );
            tracing::warn!("{message}");
            net.view.warn("PodCIDRChanged", message);
            net.slot.clear().await;
        }
    }

    async fn build(&self) -> Result<(ClusterCidr, Network), NetworkError> {
        let net = &self.net;
        pod_cidr::assigned(net).await;
        if self.built.is_none() && is_new(net, &self.data_path) {
            self.may_enforce.cancel();
            self.policies.enforced().await?;
        }
        let mut wait = RETRY.first;
        let (own, network) = loop {
            let own = pod_cidr::assigned(net).await;
            let error = match self.connect(own).await {
                Ok(network) => break (own, network),
                Err(error) => chain(&error),
            };
            tracing::error!("pod network: {error}");
            net.view.health.fail(Subsystem::Network, error);
            tokio::time::sleep(wait).await;
            wait = RETRY.after(wait);
        };
        tracing::info!(ranges = ?own.ranges(), "pod network is up");
        let network = network.with_policies(Enforcement {
            policies: self.policies.clone(),
            state: net.view.state.clone(),
            rollback: net.config.rollback.clone(),
        });
        // Pods from before keep the rules they had until now, and no others are connected.
        self.may_enforce.cancel();
        if wireguard::is_on(net) {
            net.services.set_uplink(uplink(net));
            wireguard::before_pods(net, &network).await;
        }
        Ok((own, network))
    }

    /// Builds the network and removes what pods had that are no more, before any pod is connected.
    async fn connect(&self, own: ClusterCidr) -> Result<Network, ConnectError> {
        let _busy = busy();
        let config = network_config(&self.net, own);
        let network = Network::build(config, Some(self.data_path.clone())).await?;
        // A process cannot be given another address. The lease goes last, so that a crash repeats this.
        for uid in network.outside_pod_cidr() {
            tracing::warn!(
                uid,
                "stopping a sandbox whose address is outside the podCIDR"
            );
            let stopped = self.pods.interrupt(&uid).await;
            stopped.map_err(ConnectError::Stop)?;
            network.detach(&uid).await?;
        }
        let pods = self.net.view.state.pods();
        let uids = pods.iter().filter_map(|pod| pod.metadata.uid.clone());
        let live: Vec<String> = uids.chain(self.pods.sandboxes()).collect();
        network.reconcile(&live).await?;
        Ok(network)
    }
}

async fn maintain(net: &Networking, network: Network) {
    tokio::join!(
        peers::follow(net, &network),
        repair::follow(net, &network),
        quarantine::follow(net, &network),
        follow_addresses(net, &network),
        service_cidrs::follow(net, &network),
    );
}

/// Whether the data path knows no pods, as after an upgrade to other maps. Those that run are put
/// there with what policies say of them, and until then have the programs of before. While nothing is
/// known of the cluster nobody can say, and the network is not to wait for a server.
fn is_new(net: &Networking, data_path: &DataPath) -> bool {
    net.view.state.revision() > 0 && data_path.pods().is_ok_and(|pods| pods.is_empty())
}

/// Keeps the addresses current that NetworkPolicy treats as this node's, and the MTU of pods.
async fn follow_addresses(net: &Networking, network: &Network) {
    let follow = || async {
        let failed = NetworkError::ListAddresses;
        let mut links = LinkMonitor::open(&net.config.instance_id).map_err(failed)?;
        let mut moves = net.address.watch();
        loop {
            let pass = busy();
            network.sync_addresses().await?;
            network.sync_mtu(net.address.known()).await?;
            drop(pass);
            net.view.health.set(Subsystem::PolicyAddresses, State::Ok);
            tokio::select! {
                changed = links.changed() => changed.map_err(failed)?,
                Ok(()) = moves.changed() => {}
            }
        }
    };
    loop {
        let Err::<Infallible, NetworkError>(error) = follow().await;
        let error = chain(&error);
        tracing::error!(
            error,
            "failed to apply the node's addresses and MTU to pods"
        );
        net.view.health.fail(Subsystem::PolicyAddresses, error);
        tokio::time::sleep(RETRY.max).await;
    }
}

#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error(transparent)]
    Network(#[from] NetworkError),
    #[error("failed to stop a sandbox whose address is outside the podCIDR")]
    Stop(#[source] Box<dyn Error + Send + Sync>),
}
