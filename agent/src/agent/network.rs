//! Brings up what pods are connected by: pod network, Service data path, DNS.
//!
//! Watches the Node for its PodCIDR, the other nodes, and the session's Services and
//! EndpointSlices; builds the network for each `podCIDR` it gets, keeps the routes to other nodes
//! and hands changes to the data path and DNS. Reacts next: the pod workers, whose sandboxes
//! wait for the network, and the heartbeat.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use pintle_datapath::cidr::ClusterCidr;
use pintle_datapath::dns::DnsHandle;
use pintle_datapath::network::{
    Ipv6Ranges, LinkMonitor, Network, NetworkConfig, NetworkError, PathReport, PodCidrCache,
    PodCidrs, Policies, Prober, upgrade_masquerade,
};
use pintle_datapath::service::{DataPath, ServiceHandle, ServiceProxy};
use pintle_kube_types::cidr::IpNet;
use pintle_util::backoff::Backoff;
use pintle_util::error::chain;
use tokio::sync::mpsc;

use super::interfaces::{self, uplink};
use super::{AgentError, View, dns, pod_cidr, repair, reserved, wireguard};
use crate::config::AgentConfig;
use crate::node::NodeAddress;
use crate::pod::Message;
use crate::pod::seams::NetworkSlot;
use crate::runtime::{Runtime, RuntimeError};
use crate::supervisor::{Kind, Supervisor, follow};

pub(super) const RETRY: Backoff = Backoff::from_millis(500, 10_000);
/// Parts of the node's health that `pintle status` shows, and that do not affect readiness.
pub(super) const POD_CIDRS: &str = "pod CIDRs";
pub(super) const OWN_ADDRESSES: &str = "policy addresses";

pub(super) fn cidr(option: &'static str, text: &str) -> Result<ClusterCidr, AgentError> {
    text.parse()
        .map_err(|source| AgentError::Cidr { option, source })
}

/// The handles of the tasks that keep the node's network. Cheap to clone.
#[derive(Clone)]
pub(super) struct Networking {
    pub(super) config: Arc<AgentConfig>,
    pub(super) view: View,
    pub(super) address: NodeAddress,
    pub(super) slot: NetworkSlot,
    pub(super) services: ServiceHandle,
    pub(super) paths: PathReport,
    pub(super) pod_cidrs: PodCidrCache,
    pub(super) control_plane: Arc<dyn pintle_view::ControlPlane>,
    pub(super) dns: Arc<OnceLock<DnsHandle>>,
    /// Serves DNS and announcements also while a stalled disk blocks the agent's other tasks.
    pub(super) main_runtime: tokio::runtime::Handle,
}

impl Networking {
    /// The pod network, as soon as the node's range is known.
    pub(super) fn start_network(
        &self,
        service: &ServiceProxy,
        runtime: Runtime,
        supervisor: &Supervisor,
        news: mpsc::UnboundedSender<Message>,
    ) -> Result<(), AgentError> {
        let config = &self.config;
        let ranges = Ranges {
            cluster: cidr("pod-cidr", &config.cluster_cidr)?,
            service: cidr("service-cidr", &config.service_cidr)?,
        };
        if let Some(text) = &config.pod_cidr {
            cidr("pod-cidr", text)?;
        }
        // The Service data path does not wait for the pod network. A table with WireGuard's rule is recent enough.
        if config.pod_plugins.is_none()
            && !wireguard::is_on(self)
            && !runtime.list_all().is_empty()
            && let Ok(own) = pod_cidr::current(self)
            && let Err(error) = upgrade_masquerade(&network_config(self, &ranges, own))
        {
            tracing::warn!(%error, "failed to update the masquerade table");
        }
        let (mut moves, workers) = (self.address.watch(), news.clone());
        supervisor.spawn_cancellable("host IPs", Kind::Work, async move {
            // Each worker then publishes its pod's status.
            while moves.changed().await.is_ok() && workers.send(Message::Retry).is_ok() {}
        });
        let (net, data_path, tasks) = (self.clone(), service.data_path(), supervisor.clone());
        supervisor.spawn_cancellable("network", Kind::Work, async move {
            keep_network(&net, &runtime, &ranges, &data_path, &tasks, &news).await;
        });
        Ok(())
    }

    /// The Service data path and DNS. Neither waits for the other.
    pub(super) fn start_services(&self, service: ServiceProxy, supervisor: &Supervisor) {
        self.services.set_uplink(uplink(self));
        reserved::start(self.clone(), supervisor);
        if !self.config.is_standalone() {
            let dns = dns::run(self.clone(), service.data_path(), supervisor.clone());
            let _entered = self.main_runtime.enter();
            supervisor.spawn_cancellable("dns changes", Kind::Essential, dns);
        }
        let service = service.with_events(self.view.events.clone());
        supervisor.spawn(
            "data path",
            Kind::Essential,
            service.run(supervisor.shutdown()),
        );
        let (health, mut status) = (self.view.health.clone(), self.services.status());
        supervisor.spawn_cancellable("data path status", Kind::Essential, async move {
            follow(&mut status, |it| {
                health.set("data path", it.problem.clone().unwrap_or_default());
            })
            .await;
            std::future::pending::<()>().await;
        });
        supervisor.spawn_cancellable("uplink", Kind::Essential, interfaces::follow(self.clone()));
        let feed = feed(self.clone());
        supervisor.spawn_cancellable("cluster changes", Kind::Essential, feed);
    }
}

struct Ranges {
    cluster: ClusterCidr,
    service: ClusterCidr,
}

impl Ranges {
    /// Those of IPv6, with this node's share.
    fn ipv6(&self, own: ClusterCidr) -> Option<Ipv6Ranges> {
        Some(Ipv6Ranges {
            pod_cidr: own.v6?,
            cluster_cidr: self.cluster.v6?,
            service_cidr: self.service.v6?,
        })
    }
}

fn network_config(net: &Networking, ranges: &Ranges, own: ClusterCidr) -> NetworkConfig {
    let has_cluster = !net.config.is_standalone();
    NetworkConfig {
        instance_id: net.config.instance_id.clone(),
        pod_cidr: own.v4,
        cluster_cidr: ranges.cluster.v4,
        service_cidr: has_cluster.then_some(ranges.service.v4),
        ipv6: ranges.ipv6(own),
        cluster_dns: match net.config.cluster_dns {
            IpAddr::V4(address) => has_cluster.then_some(address),
            IpAddr::V6(_) => None,
        },
        state_dir: net.config.agent_dir().join("ipam"),
        mtu: None,
        node_ip: Some(net.address.known()),
        plugins: Some(net.config.plugins()),
    }
}

/// Builds and maintains the pod network, and builds it again when the node gets another `podCIDR`.
async fn keep_network(
    net: &Networking,
    runtime: &Runtime,
    ranges: &Ranges,
    data_path: &DataPath,
    tasks: &Supervisor,
    news: &mpsc::UnboundedSender<Message>,
) {
    pod_cidr::assigned(net).await;
    let (policies, handle) = Policies::new(data_path.clone(), net.pod_cidrs.clone());
    super::observe::tell_of_policies(net.view.clone(), handle.problems(), tasks);
    let enforce = |policies: Policies| {
        let run = policies.run(net.view.state.subscribe_policies(), tasks.shutdown());
        tasks.spawn("network policies", Kind::Essential, run);
    };
    let mut policies = Some(policies);
    if is_new(net, data_path)
        && let Some(policies) = policies.take()
    {
        enforce(policies);
        if handle.enforced().await.is_err() {
            return;
        }
    }
    let retry_pods = || {
        if news.send(Message::Retry).is_err() {
            tracing::debug!("the pod manager has stopped");
        }
    };
    loop {
        let (own, network) = Box::pin(build_network(net, runtime, ranges, data_path)).await;
        tracing::info!(ranges = ?own.ranges(), "pod network is up");
        // Pods from before keep the rules they had until now, and no others are connected.
        if let Some(policies) = policies.take() {
            enforce(policies);
        }
        let network = network.with_policies(handle.clone());
        if wireguard::is_on(net) {
            net.services.set_uplink(uplink(net));
            wireguard::before_pods(net, &network).await;
        }
        net.slot.set(network.clone()).await;
        let next = tokio::select! {
            biased;
            next = pod_cidr::replaced(net, own, &retry_pods) => next,
            () = Box::pin(maintain(net, network)) => return,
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

async fn maintain(net: &Networking, network: Network) {
    tokio::join!(
        follow_peers(net, &network),
        repair::follow(net, &network),
        follow_addresses(net, &network),
    );
}

async fn build_network(
    net: &Networking,
    runtime: &Runtime,
    ranges: &Ranges,
    data_path: &DataPath,
) -> (ClusterCidr, Network) {
    let mut wait = RETRY.first;
    loop {
        let own = pod_cidr::assigned(net).await;
        let config = network_config(net, ranges, own);
        match connect(&net.view, runtime, config, data_path.clone()).await {
            Ok(network) => return (own, network),
            Err(error) => {
                let words = chain(&error);
                tracing::error!("pod network: {words}");
                net.view.health.set("network", words);
            }
        }
        tokio::time::sleep(wait).await;
        wait = RETRY.after(wait);
    }
}

/// Whether the data path knows no pods, as after an upgrade to other maps. Those that run are put
/// there with what policies say of them, and until then have the programs of before. While nothing is
/// known of the cluster nobody can say, and the network is not to wait for a server.
fn is_new(net: &Networking, data_path: &DataPath) -> bool {
    net.view.state.revision() > 0 && data_path.pods().is_ok_and(|pods| pods.is_empty())
}

/// Keeps the routes to the other nodes' pods: when nodes come, go or move, and when a link of
/// this node went away with the routes over it and is back, and when probes choose another transport or MTU.
async fn follow_peers(net: &Networking, network: &Network) {
    let mut peers = net.view.state.watch_peers();
    let mut moves = net.address.watch();
    let mut reported = Vec::new();
    let View { state, events, .. } = net.view.clone();
    let mut prober = Prober::new(net.paths.clone(), state, events);
    let mut links = match LinkMonitor::open(&net.config.instance_id) {
        Ok(links) => Some(links),
        Err(error) => {
            tracing::warn!(%error, "failed to watch link changes");
            None
        }
    };
    let mut is_incremental = false;
    let mut encryption = wireguard::Encryption::default();
    loop {
        peers.borrow_and_update();
        // Before the first delta nothing is known, which is not the same as no peers.
        if net.view.state.revision() > 0 {
            let resolved = pod_cidrs(net);
            let (routes, conflicts) = (resolved.routes.clone(), &resolved.conflicts);
            // CNI plugins route pods themselves.
            if net.config.pod_plugins.is_none() {
                report_conflicts(net, conflicts, &reported);
                reported.clone_from(conflicts);
            }
            tracing::debug!(?routes, "routes to other nodes");
            encryption.before_pass(net, network);
            // The routes' MTUs follow the pods'. `follow_addresses` reports a failure.
            if let Err(error) = network.sync_mtu(net.address.known()).await {
                tracing::debug!(%error, "failed to update the MTU of pods");
            }
            match network
                .set_peers(routes, prober.choices(), is_incremental)
                .await
            {
                Ok(paths) => prober.set_paths(paths),
                Err(error) => tracing::error!("routes to other nodes: {}", chain(&error)),
            }
            encryption.after_pass(net, network);
            // There may be an overlay now, or none any more.
            net.services.set_uplink(uplink(net));
        }
        is_incremental = false;
        let heard = async {
            match &mut links {
                Some(links) => links.changed().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = peers.changed() => {
                if changed.is_err() {
                    return;
                }
                is_incremental = links.is_some();
            }
            () = prober.rerouted() => {}
            () = encryption.changed(net) => {}
            Ok(()) = moves.changed() => {}
            heard = heard => {
                if let Err(error) = heard {
                    tracing::warn!(%error, "stopped receiving link notifications");
                    links = None;
                }
            }
        }
    }
}

/// Keeps the addresses current that NetworkPolicy treats as this node's, and the MTU of pods.
async fn follow_addresses(net: &Networking, network: &Network) {
    let follow = || async {
        let failed = NetworkError::ListAddresses;
        let mut links = LinkMonitor::open(&net.config.instance_id).map_err(failed)?;
        let mut moves = net.address.watch();
        loop {
            network.sync_addresses().await?;
            network.sync_mtu(net.address.known()).await?;
            net.view.health.set(OWN_ADDRESSES, String::new());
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
        net.view.health.set(OWN_ADDRESSES, error);
        tokio::time::sleep(RETRY.max).await;
    }
}

pub(super) fn pod_cidrs(net: &Networking) -> Arc<PodCidrs> {
    let state = &net.view.state;
    net.pod_cidrs.resolve(state.node(), state.peers())
}

fn report_conflicts(net: &Networking, conflicts: &[String], reported: &[String]) {
    for conflict in conflicts.iter().filter(|it| !reported.contains(it)) {
        tracing::warn!("{conflict}");
        net.view.warn("PodCIDRConflict", conflict.clone());
    }
    net.view.health.set(POD_CIDRS, conflicts.join("; "));
}

#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error(transparent)]
    Network(#[from] NetworkError),
    #[error("failed to stop a sandbox whose address is outside the podCIDR")]
    Stop(#[from] RuntimeError),
}

/// Builds the network and removes what pods had that are no more, before any pod is connected.
async fn connect(
    view: &View,
    runtime: &Runtime,
    config: NetworkConfig,
    data_path: DataPath,
) -> Result<Network, ConnectError> {
    let network = Network::build(config, Some(data_path)).await?;
    // A process cannot be given another address. The lease goes last, so that a crash repeats this.
    for uid in network.outside_pod_cidr() {
        tracing::warn!(
            uid,
            "stopping a sandbox whose address is outside the podCIDR"
        );
        runtime.interrupt_sandbox(&uid).await?;
        network.detach(&uid).await?;
    }
    let mut live: Vec<String> = view
        .state
        .pods()
        .iter()
        .filter_map(|pod| pod.metadata.uid.clone())
        .collect();
    live.extend(runtime.list_all().into_iter().map(|state| state.spec.id));
    network.reconcile(&live).await?;
    Ok(network)
}

/// Hands Services and EndpointSlices to the data path.
async fn feed(net: Networking) {
    let mut changes = net.view.state.subscribe_cluster();
    while let Some(change) = changes.recv().await {
        net.services.apply(change);
    }
}

/// Both were read when the agent started.
pub(super) fn ranges(text: &str) -> Vec<IpNet> {
    let parsed = text.parse().map(|cidr: ClusterCidr| cidr.ranges());
    parsed.unwrap_or_default()
}
