//! Derives each node's share of the BGPNeighbors. It watches Nodes, Secrets and settings only while one exists.
//!
//! A node receives the neighbors that select it, and of their Secrets only the password.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Node, Secret};
use pintle_client::{Client, DynamicObject, Informer, InformerEvent, View as _, object_key};
use pintle_kube_types::bgp::{
    self, Neighbor, NodeConfig, RouteKind, SECRET_NAMESPACE, SESSION_KEY, Successors,
};
use pintle_kube_types::cluster_config::{self, Spec};
use pintle_kube_types::lookup::at;
use pintle_supervisor::work;
use pintle_util::sort::{CollectTree as _, Order as _};
use sha2::{Digest as _, Sha256};
use tokio::sync::watch;

use super::data::{RETRY_INTERVAL, Unreadable};
use super::{Board, Informers, key};
use crate::view::Current;
use crate::watched::{Entry, Watched};

/// After a snapshot of cordoned nodes, which each node's change can outdate. About ten times what a node adds to it.
const PAUSE_PER_NODE: Duration = Duration::from_micros(50);

pub(crate) struct Bgp {
    neighbors: Informer<DynamicObject>,
    pub(super) settings: Informer<DynamicObject>,
    /// `None` until the informers have synced. An incomplete one would make nodes withdraw their routes.
    snapshot: watch::Sender<Option<Arc<Snapshot>>>,
}

#[derive(Default)]
struct Snapshot {
    neighbors: BTreeMap<String, Neighbor>,
    /// By neighbor. See [`password`].
    passwords: BTreeMap<String, ByteString>,
    /// A Secret could not be read, so its neighbor keeps the password that it had.
    has_unreadable: bool,
    cordoned: BTreeSet<String>,
    successors: Vec<Successors>,
}

/// The object that holds a node's share.
pub(super) fn entry() -> Entry {
    (Watched::Bgp, SESSION_KEY.into())
}

impl Bgp {
    pub(super) fn new(client: &Client) -> Self {
        Self {
            neighbors: client.dyn_informer(&bgp::RESOURCE),
            settings: client.dyn_informer(&cluster_config::RESOURCE),
            snapshot: watch::Sender::default(),
        }
    }

    pub(super) async fn synced(&self) {
        drop(self.snapshot.subscribe().wait_for(Option::is_some).await);
    }

    /// The passwords of the neighbors that select the node.
    pub(super) fn passwords(&self, node: &Node) -> BTreeMap<String, ByteString> {
        let snapshot = self.snapshot.borrow().clone().unwrap_or_default();
        let mut passwords = snapshot.passwords.clone();
        let neighbors = &snapshot.neighbors;
        passwords.retain(|name, _| neighbors.get(name).is_some_and(|it| it.selects(node)));
        passwords
    }

    /// The object of the [`entry`], if the node is to have it.
    pub(crate) fn current(&self, node: &Node) -> Option<Current> {
        let snapshot = self
            .snapshot
            .borrow()
            .clone()
            .filter(|it| !it.neighbors.is_empty())?;
        let object = serde_json::to_vec(&snapshot.config(node)).ok()?;
        Some(Current {
            version: hex::encode(Sha256::digest(&object)),
            object: object.into(),
        })
    }
}

impl Snapshot {
    async fn read(informers: &Informers) -> Self {
        let settings = informers.bgp.settings.get(cluster_config::NAME);
        let settings = settings.map_or_default(|it| Spec::of(&it.object));
        let nodes = informers.nodes.list();
        let cordoned = nodes.iter().filter(|it| bgp::is_cordoned(it));
        let mut snapshot = Self {
            cordoned: cordoned.map(|it| object_key(&it.metadata)).collect_tree(),
            ..Self::default()
        };
        for object in informers.bgp.neighbors.list() {
            let name = object_key(&object.metadata);
            let Some(neighbor) = Neighbor::resolve(at(&object.object, "/spec"), &settings) else {
                tracing::error!(name, "failed to decode a BGPNeighbor");
                continue;
            };
            if let Some(key) = secret_key(&neighbor) {
                let read = informers.read(&informers.secrets, &key).await;
                snapshot.has_unreadable |= read.is_err();
                let before = informers.bgp.snapshot.borrow().clone().unwrap_or_default();
                let password = password(read, before.passwords.get(&name));
                let password = password.map(|it| (name.clone(), it));
                snapshot.passwords.extend(password);
            }
            snapshot.neighbors.insert(name, neighbor);
        }
        if !snapshot.cordoned.is_empty() {
            for (name, neighbor) in &snapshot.neighbors {
                let able = nodes.iter().filter(|it| {
                    neighbor.selects(it)
                        && !bgp::is_cordoned(it)
                        && !bgp::is_excluded(it)
                        && bgp::session_state(it, name).is_established()
                });
                snapshot.successors.push(Successors {
                    cidrs: neighbor.cidrs(RouteKind::LoadBalancer),
                    nodes: able.map(|it| object_key(&it.metadata)).collect_tree(),
                });
            }
        }
        snapshot
    }

    /// Whether it may differ after a change of this node. Without a cordon, it has nothing of any node.
    fn depends_on(&self, node: Option<&Node>) -> bool {
        !self.cordoned.is_empty() || node.is_some_and(bgp::is_cordoned)
    }

    fn config(&self, node: &Node) -> NodeConfig {
        let mut config = NodeConfig::default();
        for (name, neighbor) in &self.neighbors {
            config
                .routed
                .extend(neighbor.cidrs(RouteKind::LoadBalancer));
            config.routes_api |= neighbor
                .announce
                .iter()
                .any(|it| it.kind == RouteKind::ApiAddress);
            if neighbor.selects(node) {
                config.neighbors.insert(name.clone(), neighbor.clone());
            }
        }
        config.routed.order();
        config.routed.dedup();
        if !config.neighbors.is_empty() && self.cordoned.contains(&object_key(&node.metadata)) {
            config.successors.clone_from(&self.successors);
        }
        config
    }
}

/// What nodes are sent of a Secret. Empty means unknown, and a node then keeps the password that it has.
fn password(
    secret: Result<Option<Bytes>, Unreadable>,
    before: Option<&ByteString>,
) -> Option<ByteString> {
    let Ok(json) = secret else {
        return Some(before.cloned().unwrap_or_default());
    };
    let mut data = Secret::from_response(json?).ok()?.data?;
    data.remove("password").filter(|it| !it.0.is_empty())
}

fn secret_key(neighbor: &Neighbor) -> Option<String> {
    Some(format!(
        "{SECRET_NAMESPACE}/{}",
        neighbor.password_secret.as_ref()?
    ))
}

/// The name of the node, if the event may affect BGP.
fn affected(event: &InformerEvent<Node>) -> Option<String> {
    match event {
        InformerEvent::Updated { old, new } if !bgp::is_affected(old, new) => None,
        _ => key(event),
    }
}

impl Board {
    /// Never returns.
    pub(super) async fn follow_bgp(&self) {
        let informers = self.informers();
        let bgp = &informers.bgp;
        let mut neighbors = bgp.neighbors.subscribe();
        tokio::join!(
            bgp.neighbors.synced(),
            bgp.settings.synced(),
            informers.nodes.synced(),
            informers.secrets.synced()
        );
        let (mut inputs, mut changed) = (None, BTreeSet::new());
        loop {
            while neighbors.try_next().is_some() {}
            if bgp.neighbors.list().is_empty() {
                inputs = None;
                self.publish_bgp(&Arc::default(), std::mem::take(&mut changed));
                neighbors.next().await;
                continue;
            }
            let (nodes, secrets, settings) = inputs.get_or_insert_with(|| {
                (
                    informers.nodes.subscribe(),
                    informers.secrets.subscribe(),
                    bgp.settings.subscribe(),
                )
            });
            while let Some(event) = nodes.try_next() {
                changed.extend(affected(&event));
            }
            let snapshot = Arc::new(work(Snapshot::read(informers)).await);
            self.publish_bgp(&snapshot, std::mem::take(&mut changed));
            let used: BTreeSet<_> = snapshot
                .neighbors
                .values()
                .filter_map(secret_key)
                .collect_tree();
            // The board's other futures share this task.
            tokio::task::yield_now().await;
            if !snapshot.cordoned.is_empty() {
                let count = u32::try_from(informers.nodes.count()).unwrap_or(u32::MAX);
                tokio::time::sleep(PAUSE_PER_NODE * count).await;
            }
            let mut retry = Box::pin(pintle_progress::sleep(RETRY_INTERVAL));
            while changed.is_empty() {
                tokio::select! {
                    () = &mut retry, if snapshot.has_unreadable => break,
                    _ = neighbors.next() => break,
                    _ = settings.next() => break,
                    Some(event) = secrets.next() => if key(&event).is_some_and(|it| used.contains(&it)) {
                        break;
                    },
                    Some(event) = nodes.next() => if let Some(node) = affected(&event) {
                        if snapshot.depends_on(informers.nodes.get(&node).as_deref()) {
                            changed.insert(node);
                        } else {
                            self.inner.state.lock().tell_node(&node, Watched::Bgp, SESSION_KEY);
                        }
                    },
                }
            }
        }
    }

    /// Wakes the sessions of the `changed` nodes, and of those whose share may differ in the new snapshot.
    fn publish_bgp(&self, new: &Arc<Snapshot>, mut changed: BTreeSet<String>) {
        let old = self
            .informers()
            .bgp
            .snapshot
            .send_replace(Some(Arc::clone(new)))
            .unwrap_or_default();
        let state = self.inner.state.lock();
        if old.neighbors != new.neighbors || old.passwords != new.passwords {
            changed.extend(state.of_node.keys().map(ToString::to_string));
        } else if old.successors != new.successors || old.cordoned != new.cordoned {
            changed.extend(old.cordoned.union(&new.cordoned).cloned());
        }
        let (kind, key) = entry();
        for node in changed {
            state.tell_node(&node, kind, &key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unreadable_secret_gives_an_unknown_password() {
        let old = ByteString(b"old".to_vec());
        assert_eq!(password(Err(Unreadable), Some(&old)), Some(old.clone()));
        assert_eq!(password(Err(Unreadable), None), Some(ByteString::default()));
        assert_eq!(password(Ok(None), Some(&old)), None);
        let of = |value: &str| {
            let json = serde_json::json!({"data": {"password": value}});
            password(Ok(Some(json.to_string().into())), Some(&old))
        };
        assert_eq!(of("bmV3"), Some(ByteString(b"new".to_vec())));
        assert_eq!(of(""), None);
    }
}
