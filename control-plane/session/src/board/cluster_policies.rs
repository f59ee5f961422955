//! Posts the ClusterNetworkPolicies, and the labels of nodes that their `nodes` peers read.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use pintle_client::{InformerEvent, object_key};
use pintle_kube_types::cluster_policy::{ClusterPolicy, Sent};
use pintle_kube_types::lookup::at;
use pintle_supervisor::contain_sync;
use pintle_util::sort::CollectTree as _;

use super::{Board, peer};
use crate::watched::Watched;

impl Board {
    /// Like [`Board::handle`], for a kind without a type.
    pub(super) fn handle_cluster_policies(&self) -> BoxStream<'static, bool> {
        let state = (self.clone(), self.informers().cluster_policies.subscribe());
        Box::pin(stream::unfold(state, |(board, mut events)| async move {
            let is_list = match events.next().await? {
                InformerEvent::Synced => true,
                InformerEvent::Added(it)
                | InformerEvent::Updated { new: it, .. }
                | InformerEvent::Deleted(it) => {
                    let key = object_key(&it.metadata);
                    drop(contain_sync(&key, || board.cluster_policy(&key)));
                    false
                }
            };
            Some((is_list, (board, events)))
        }))
    }

    fn cluster_policy(&self, key: &str) {
        let informers = self.informers();
        let sent = informers.cluster_policies.get(key).map(|it| Sent {
            spec: at(&it.object, "/spec").clone(),
            addresses: self.inner.addresses.clone(),
        });
        let labels: Option<BTreeSet<String>> = sent.as_ref().map(|it| {
            let (policy, _) = ClusterPolicy::read(&it.spec);
            policy.node_labels().cloned().collect_tree()
        });
        let object = sent.and_then(|it| serde_json::to_vec(&it).ok());
        self.post(|state| {
            let before = state.node_labels();
            match labels {
                Some(labels) => state.node_selectors.insert(key.to_owned(), labels),
                None => state.node_selectors.remove(key),
            };
            let labels = state.node_labels();
            // In one step with the policy, so that no node evaluates a selector without its labels.
            if labels != before {
                for node in informers.nodes.list() {
                    let name = object_key(&node.metadata);
                    state
                        .posts
                        .put(Watched::PeerNode, &name, peer(&node, &labels));
                }
            }
            state.put_policy(
                informers,
                Watched::ClusterPolicy,
                key,
                object.map(Bytes::from),
            );
        });
    }
}
