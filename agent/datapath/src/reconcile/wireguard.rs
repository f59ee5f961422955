//! Follows the `wireGuard` setting: keeps the node's key, publishes and rotates it, and reports in `pintle status`.
//!
//! It has no task. The loop that keeps the routes to other nodes calls it before and after each full pass.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use futures_util::future::{BoxFuture, OptionFuture};
use k8s_openapi::api::core::v1::Node;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::nat::CONTESTED;
use pintle_kube_types::wireguard::{KEY, PublicKey, ROTATE};
use pintle_proto::admin::{Check, Health};
use pintle_util::error::chain;
use pintle_util::sort::CollectTree as _;
use pintle_view::health::{State, Subsystem, check};
use pintle_view::journal::Cursor;
use serde_json::json;
use tokio::time::Instant;

use super::{Networking, pod_cidr};
use crate::links::{HostLinks, LinkKind};
use crate::netlink::NetlinkError;
use crate::network::wireguard::{KeyError, Keys, Settings, device_name, sessions};
use crate::network::{Network, way_to};
use crate::service::Uplink;

/// The kernel sends no notification when another program changes the device's key or peers.
const RESYNC: Duration = Duration::from_mins(1);
const RETRY: Duration = Duration::from_secs(5);
const GUARD_POLL: Duration = Duration::from_millis(20);
/// Problems that the check names.
const NAMED: usize = 5;
const HINT: &str = "traffic that cannot be encrypted is dropped; each node needs a running agent of this release, the wireguard module and UDP 8473 (docs/wireguard.md)";

/// The InternalIPs that another Node had first, as the API server has recorded them.
fn late_addresses(node: &Node) -> Vec<(String, IpAddr)> {
    let annotations = node.metadata.annotations.as_ref();
    let list = annotations.and_then(|it| it.get(CONTESTED));
    let all = list.into_iter().flat_map(|list| list.split(','));
    all.filter_map(|it| node.metadata.name.clone().zip(it.parse().ok()))
        .collect()
}

pub(super) fn is_on(net: &Networking) -> bool {
    let was_on = || Keys::exist(&net.config.agent_dir);
    !net.config.has_plugins() && net.view.state.wireguard().unwrap_or_else(was_on)
}

/// Guards the links while the setting is on or the device exists. After a restart this must not wait for the pod network.
pub(super) fn guard(net: &Networking, links: &HostLinks, uplink: Uplink) -> Uplink {
    let index = nix::net::if_::if_nametoindex(device_name(&net.config.instance_id).as_str()).ok();
    if index.is_none() && !is_on(net) {
        return uplink;
    }
    let device = index
        .zip(pod_cidr::gateways(net))
        .map(|(index, (v4, v6))| (index, v4, v6));
    uplink.guarded(links, device, net.address.by_family().1.is_some())
}

/// Waits until a pod that is connected gets the right MTU and can send nothing in clear.
pub(super) async fn before_pods(net: &Networking, network: &Network) {
    Encryption::default().before_pass(net, network);
    if let Err(error) = network.sync_mtu(net.address.known()).await {
        tracing::debug!(%error, "failed to update the MTU of pods");
    }
    while is_on(net) && !network.is_guarded() && net.services.uplink().borrow().is_some() {
        tokio::time::sleep(GUARD_POLL).await;
    }
}

/// The Node's annotations.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Published {
    key: Option<PublicKey>,
    wants_rotation: bool,
}

impl Published {
    fn read(net: &Networking) -> Option<Self> {
        let node = net.view.state.node()?;
        Some(Self {
            key: PublicKey::of(&node),
            wants_rotation: node
                .metadata
                .annotations
                .iter()
                .any(|it| it.contains_key(ROTATE)),
        })
    }
}

#[derive(Default)]
pub(super) struct Encryption {
    is_on: bool,
    keys: Option<Keys>,
    /// As of the last pass.
    published: Option<Published>,
    last_pass: Option<Instant>,
    failure: Option<String>,
    /// The write to the Node that is in flight, by its key.
    patch: Option<(Option<PublicKey>, BoxFuture<'static, ()>)>,
}

impl Encryption {
    pub(super) fn before_pass(&mut self, net: &Networking, network: &Network) {
        (self.is_on, self.published) = (is_on(net), Published::read(net));
        let problem = self.update_keys(net).unwrap_or_else(|error| {
            let error = chain(&error);
            tracing::error!("{error}");
            Some(error)
        });
        net.view.health.set(Subsystem::WireGuard, problem.into());
        network.set_wireguard(self.is_on.then(|| {
            Settings {
                key: self.keys.as_ref().map(|it| it.current().clone()),
                addresses: net.address.all(),
                peers: (net.view.state.peers().iter())
                    .filter_map(|it| it.metadata.name.clone().zip(PublicKey::of(it)))
                    .collect_tree(),
                late: (net.view.state.peers().iter())
                    .flat_map(|it| late_addresses(it))
                    .collect(),
            }
        }));
    }

    /// The keys of these changed nodes. `None` if this node's own key, or the setting, needs a full pass.
    pub(super) fn keys_of<'a>(
        &self,
        net: &Networking,
        nodes: impl Iterator<Item = &'a String>,
    ) -> Option<BTreeMap<String, Option<PublicKey>>> {
        if (self.is_on, self.published) != (is_on(net), Published::read(net)) {
            return None;
        }
        if !self.is_on {
            return Some(BTreeMap::new());
        }
        let own = self
            .keys
            .as_ref()
            .filter(|it| !it.is_expired(SystemTime::now()))?;
        let key = |name: &str| PublicKey::of(&*net.view.state.peer(name)?);
        let keys: BTreeMap<_, _> = nodes.map(|it| (it.clone(), key(it))).collect_tree();
        let is_taken = keys.values().any(|it| *it == Some(own.to_publish()));
        (!is_taken).then_some(keys)
    }

    /// Returns why a rotation is postponed.
    fn update_keys(&mut self, net: &Networking) -> Result<Option<String>, KeyError> {
        let directory = &net.config.agent_dir;
        if !self.is_on {
            self.keys = None;
            return Keys::remove(directory).map(|()| None);
        }
        let keys = self.keys.take().map_or_else(|| Keys::open(directory), Ok)?;
        let keys = self.keys.insert(keys);
        let (published, peers) = (self.published.unwrap_or_default(), net.view.state.peers());
        keys.confirm(published.key)?;
        // Another node may have copied the key while this Node was deleted.
        let is_taken = peers
            .iter()
            .any(|it| PublicKey::of(it) == Some(keys.to_publish()));
        if published.wants_rotation || is_taken {
            keys.rotate()?;
        } else if keys.is_expired(SystemTime::now()) {
            let live = sessions(&net.config.instance_id);
            let mut stale = peers.iter().filter(|it| it.is_disconnected());
            if let Some(node) =
                stale.find(|it| PublicKey::of(it).is_some_and(|key| live.contains(&key)))
            {
                let name = node.name();
                return Ok(Some(format!(
                    "the key rotation is postponed: node {name} carries traffic, but its agent is disconnected"
                )));
            }
            keys.rotate()?;
        }
        Ok(None)
    }

    pub(super) fn after_pass(&mut self, net: &Networking, network: &Network) {
        let tunnel = network.tunnel().unwrap_or_default();
        if let Some(failure) = &tunnel.failure
            && tunnel.failure != self.failure
        {
            tracing::error!("{failure}");
            net.view.warn("WireGuardFailed", failure.clone());
        }
        (self.failure, self.last_pass) = (tunnel.failure, Some(Instant::now()));
        // Peers report a node without a key, so one without a device publishes none.
        let key = tunnel.index.and(self.keys.as_ref()).map(Keys::to_publish);
        if self.published.is_none_or(|it| it.key == key) {
            self.patch = None;
            net.view
                .health
                .set(Subsystem::WireGuardPublication, State::Ok);
        } else if self
            .patch
            .as_ref()
            .is_none_or(|(pending, _)| *pending != key)
        {
            self.patch = Some((key, Box::pin(publish(net.clone(), key))));
        }
    }

    /// Writes the annotation, and returns when another pass is due. Cancel safe.
    pub(super) async fn changed(&mut self, net: &Networking) {
        if !self.is_on && self.patch.is_none() {
            return std::future::pending().await;
        }
        let (mut nodes, known) = (net.view.state.watch_node(), self.published);
        let edited =
            async { while Published::read(net) == known && nodes.changed().await.is_ok() {} };
        let has_failed = self.failure.is_some() || self.keys.is_none();
        let due =
            self.last_pass.unwrap_or_else(Instant::now) + if has_failed { RETRY } else { RESYNC };
        tokio::select! {
            () = edited => {}
            () = tokio::time::sleep_until(due) => {}
            Some(()) = OptionFuture::from(self.patch.as_mut().map(|(_, it)| it)) => self.patch = None,
        }
    }
}

/// One attempt, and the pause before the next.
async fn publish(net: Networking, key: Option<PublicKey>) {
    let annotations = json!({KEY: key.map(|it| it.to_string()), ROTATE: null});
    let patch = json!({"metadata": {"annotations": annotations}});
    net.control_plane.connected().await;
    let patched = net
        .control_plane
        .patch::<Node>(None, &net.config.node_name, &patch, None);
    if let Some(error) = patched.await.err() {
        let problem = format!("failed to publish the WireGuard key: {}", chain(&error));
        tracing::warn!("{problem}");
        net.view
            .health
            .fail(Subsystem::WireGuardPublication, problem);
    }
    tokio::time::sleep(RETRY).await;
}

/// Names a node whose address is routed by a link without BPF programs, where pods' packets for it are dropped.
fn unsupported_route(net: &Networking) -> Result<Option<String>, NetlinkError> {
    let links = HostLinks::read()?;
    let unsupported = links
        .iter()
        .filter(|it| it.is_up && it.kind == LinkKind::Unsupported);
    let unsupported: Vec<_> = unsupported.map(|it| &it.name).collect();
    if unsupported.is_empty() {
        return Ok(None);
    }
    for peer in net.peers.routes(&mut Cursor::default()) {
        for address in peer.addresses() {
            let link = way_to(address, None)?.and_then(|it| it.interface);
            if let Some(link) = link.filter(|it| unsupported.contains(&it)) {
                return Ok(Some(format!(
                    "pods cannot reach node {}: the link type of {link} is not supported",
                    peer.name
                )));
            }
        }
    }
    Ok(None)
}

/// `None` while the setting is off.
pub(super) fn status(net: &Networking) -> Option<Check> {
    let report = |health, detail, hint| Some(check("data path", "wireguard", health, detail, hint));
    if net.config.has_plugins() && net.view.state.wireguard() == Some(true) {
        let detail = "wireGuard is on, but with `podNetwork: cni` this node encrypts nothing";
        return report(
            Health::Failed,
            detail.to_owned(),
            "turn it off, and use the CNI plugin's encryption",
        );
    }
    let network = net.slot.get()?;
    let tunnel = network.tunnel()?;
    let health = net.view.health.now();
    let own = [
        tunnel.failure,
        health.problem(Subsystem::WireGuard),
        health.problem(Subsystem::WireGuardPublication),
    ];
    let mut problems: Vec<_> = own.into_iter().flatten().collect();
    problems.extend(unsupported_route(net).unwrap_or_else(|error| Some(chain(&error))));
    if tunnel.index.is_none() {
        return report(Health::Failed, problems.join("; "), HINT);
    }
    if !network.is_guarded() {
        problems.push("the host's links do not drop clear traffic yet".to_owned());
    }
    problems.extend(tunnel.problems.into_values().flatten());
    let live = sessions(&net.config.instance_id);
    let silent = tunnel.peers.iter().filter(|(_, key)| !live.contains(key));
    problems.extend(silent.map(|(name, _)| format!("no handshake with node {name}")));
    if problems.is_empty() {
        let count = tunnel.peers.len();
        return report(
            Health::Ok,
            format!("{count} of {count} peers have a session"),
            "",
        );
    }
    if problems.len() > NAMED {
        let more = problems.split_off(NAMED).len();
        problems.push(format!("and {more} more"));
    }
    report(Health::Degraded, problems.join("; "), HINT)
}
