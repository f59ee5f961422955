//! The part of the copy that NetworkPolicies are compiled from.
//!
//! Watches the same Deltas and keeps the policies, the namespaces' labels and the pods of all nodes
//! as policies see them. Who reacts next: the pod network, by [`PolicyChange`]s.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use pintle_proto::node::{Change, Delta, Resource};
use tokio::sync::mpsc;

use super::{encode, in_namespace, missing, put};
use crate::PolicyChange;

#[derive(Debug, Default)]
pub(super) struct Policies {
    objects: BTreeMap<String, Arc<NetworkPolicy>>,
    namespaces: BTreeMap<String, Arc<Namespace>>,
    peers: BTreeMap<String, Arc<Pod>>,
    subscribers: Vec<mpsc::UnboundedSender<Vec<PolicyChange>>>,
}

impl Policies {
    /// Everything there is, those whom policies speak of first.
    pub(super) fn all(&self) -> impl Iterator<Item = PolicyChange> + '_ {
        let namespaces = self
            .namespaces
            .iter()
            .map(|(key, object)| PolicyChange::Namespace(key.clone(), Some(object.clone())));
        let peers = self
            .peers
            .iter()
            .map(|(key, object)| PolicyChange::Peer(key.clone(), Some(object.clone())));
        let policies = self
            .objects
            .iter()
            .map(|(key, object)| PolicyChange::Policy(key.clone(), Some(object.clone())));
        namespaces.chain(peers).chain(policies)
    }

    pub(super) fn objects(&self) -> &BTreeMap<String, Arc<NetworkPolicy>> {
        &self.objects
    }

    /// The pods of all nodes.
    pub(super) fn peers(&self) -> impl Iterator<Item = (String, Arc<Pod>)> + '_ {
        let peers = self.peers.iter();
        peers.map(|(key, pod)| (key.clone(), pod.clone()))
    }

    /// The policies of a namespace.
    pub(super) fn of_namespace(&self, namespace: &str) -> Vec<Arc<NetworkPolicy>> {
        in_namespace(&self.objects, namespace)
    }

    pub(super) fn subscribe(&mut self, subscriber: mpsc::UnboundedSender<Vec<PolicyChange>>) {
        self.subscribers.push(subscriber);
    }

    pub(super) fn has_subscribers(&self) -> bool {
        !self.subscribers.is_empty()
    }

    pub(super) fn tell(&mut self, changes: &[PolicyChange]) {
        if !changes.is_empty() {
            self.subscribers
                .retain(|to| to.send(changes.to_vec()).is_ok());
        }
    }

    pub(super) fn snapshot(&self, changes: &mut Vec<Change>) {
        encode(changes, Resource::NetworkPolicy, &self.objects);
        encode(changes, Resource::Namespace, &self.namespaces);
        encode(changes, Resource::PeerPod, &self.peers);
    }

    /// Forgets what a snapshot does not name.
    pub(super) fn drop_missing(&mut self, delta: &Delta, told: &mut Vec<PolicyChange>) {
        for key in missing(&mut self.objects, delta, Resource::NetworkPolicy) {
            told.push(PolicyChange::Policy(key, None));
        }
        for key in missing(&mut self.namespaces, delta, Resource::Namespace) {
            told.push(PolicyChange::Namespace(key, None));
        }
        for key in missing(&mut self.peers, delta, Resource::PeerPod) {
            told.push(PolicyChange::Peer(key, None));
        }
    }

    /// Takes one change of these resources.
    pub(super) fn change(&mut self, change: &Change, told: &mut Vec<PolicyChange>) {
        let key = change.key.clone();
        if key.is_empty() {
            self.clear(change.resource(), told);
            return;
        }
        match change.resource() {
            Resource::NetworkPolicy => {
                if let Some(object) = put(&mut self.objects, change) {
                    told.push(PolicyChange::Policy(key, object));
                }
            }
            Resource::Namespace => {
                if let Some(object) = put(&mut self.namespaces, change) {
                    told.push(PolicyChange::Namespace(key, object));
                }
            }
            Resource::PeerPod => {
                if let Some(object) = put(&mut self.peers, change) {
                    told.push(PolicyChange::Peer(key, object));
                }
            }
            _ => {}
        }
    }

    /// There are no policies any more, so nobody is told whom they would speak of.
    fn clear(&mut self, resource: Resource, told: &mut Vec<PolicyChange>) {
        match resource {
            Resource::Namespace => {
                let gone = std::mem::take(&mut self.namespaces);
                told.extend(
                    gone.into_keys()
                        .map(|key| PolicyChange::Namespace(key, None)),
                );
            }
            Resource::PeerPod => {
                let gone = std::mem::take(&mut self.peers);
                told.extend(gone.into_keys().map(|key| PolicyChange::Peer(key, None)));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::ClusterState;
    use super::*;

    fn change(resource: Resource, key: &str) -> Change {
        let object = key.split_once('/').map_or_else(
            || format!(r#"{{"metadata":{{"name":"{key}"}}}}"#),
            |(namespace, name)| {
                format!(r#"{{"metadata":{{"name":"{name}","namespace":"{namespace}"}}}}"#)
            },
        );
        Change {
            group_resource: String::new(),
            resource: resource.into(),
            key: key.to_owned(),
            object: object.into_bytes().into(),
        }
    }

    fn gone(resource: Resource, key: &str) -> Change {
        Change {
            group_resource: String::new(),
            resource: resource.into(),
            key: key.to_owned(),
            object: Vec::new().into(),
        }
    }

    fn seen(from: &mut mpsc::UnboundedReceiver<Vec<PolicyChange>>) -> Vec<String> {
        let mut seen = Vec::new();
        for change in from.try_recv().unwrap() {
            seen.push(match change {
                PolicyChange::Policy(key, object) => format!("policy {key} {}", object.is_some()),
                PolicyChange::Namespace(key, object) => format!("ns {key} {}", object.is_some()),
                PolicyChange::Peer(key, object) => format!("peer {key} {}", object.is_some()),
                PolicyChange::Pod(key, object) => format!("pod {key} {}", object.is_some()),
                PolicyChange::Strict(dns) => format!("strict {}", dns.is_some()),
                PolicyChange::Nodes(..) => "nodes".to_owned(),
                PolicyChange::Synced => "synced".to_owned(),
            });
        }
        seen
    }

    #[test]
    fn peers_come_with_the_first_policy_and_go_with_the_last() {
        let state = ClusterState::new();
        let mut early = state.subscribe_policies();
        let all = vec![
            change(Resource::NetworkPolicy, "d/deny"),
            change(Resource::Namespace, "d"),
            change(Resource::PeerPod, "d/a"),
            change(Resource::PeerPod, "d/b"),
        ];
        assert!(state.apply(&Delta {
            revision: 1,
            snapshot: true,
            changes: all,
            ..Delta::default()
        }));
        let present = [
            "ns d true",
            "peer d/a true",
            "peer d/b true",
            "policy d/deny true",
        ];
        let mut told = seen(&mut early);
        assert_eq!(told.pop().as_deref(), Some("synced"));
        told.sort();
        assert_eq!(told, present);
        let copy = ClusterState::new();
        copy.apply(&state.snapshot());
        let mut late = copy.subscribe_policies();
        assert_eq!(
            seen(&mut late),
            [present.as_slice(), &["synced"]].concat(),
            "the same from a checkpoint"
        );
        assert!(state.apply(&Delta {
            revision: 2,
            snapshot: false,
            changes: vec![
                gone(Resource::NetworkPolicy, "d/deny"),
                gone(Resource::Namespace, ""),
                gone(Resource::PeerPod, ""),
                change(Resource::PeerPod, "d/c"),
            ],
            ..Delta::default()
        }));
        assert_eq!(
            seen(&mut early),
            [
                "policy d/deny false",
                "ns d false",
                "peer d/a false",
                "peer d/b false",
                "peer d/c true"
            ]
        );
    }
}
