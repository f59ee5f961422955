//! Turns the changes of Nodes into the addresses at which the Service data path translates for this node's pods.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Node;
use pintle_kube_types::nat::EXTERNAL_IP;
use pintle_view::journal::Cursor;
use pintle_view::{ClusterChange, ClusterState, NodeAddresses};

/// What the data path has been told.
#[derive(Default)]
pub(super) struct Told {
    cursor: Cursor,
    own: NodeAddresses,
    others: BTreeMap<String, NodeAddresses>,
}

impl Told {
    /// What it has to be told now.
    pub(super) fn changes(&mut self, state: &ClusterState, own_name: &str) -> Vec<ClusterChange> {
        let mut changes = Vec::new();
        let own = NodeAddresses {
            internal: Vec::new(),
            ..state.node().as_deref().map(addresses).unwrap_or_default()
        };
        if own != self.own {
            self.own = own.clone();
            changes.push(ClusterChange::NodeAddresses(own_name.to_owned(), own));
        }
        for (name, node) in state
            .peers_since(&mut self.cursor)
            .against(self.others.keys())
        {
            let now = node.as_deref().map(addresses);
            let before = match &now {
                Some(now) => self.others.insert(name.clone(), now.clone()),
                None => self.others.remove(&name),
            };
            if before != now {
                changes.push(ClusterChange::NodeAddresses(name, now.unwrap_or_default()));
            }
        }
        changes
    }
}

fn addresses(node: &Node) -> NodeAddresses {
    let of_type = |kind: &str| {
        let all = node
            .status
            .iter()
            .flat_map(|status| status.addresses.iter().flatten());
        let own = all.filter(|address| address.type_ == kind);
        own.filter_map(|address| address.address.parse().ok())
            .collect()
    };
    NodeAddresses {
        internal: of_type("InternalIP"),
        external: of_type(EXTERNAL_IP),
    }
}
