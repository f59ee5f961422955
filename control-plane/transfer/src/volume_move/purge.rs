//! Deletes the copies that moves have left of a volume, when its own data is deleted.
//!
//! Who reacts next: the volume's node, which keeps the finalizer until no other node is listed. So the object outlives
//! every copy, and its absence never has to mean anything.

use futures_util::future::join_all;
use k8s_openapi::api::core::v1::PersistentVolume;
use pintle_kube_types::volume_move::{MOVE_NODES, Move, is_condemned, nodes_with_copies};
use pintle_proto::node::move_target::Action;
use serde_json::json;

use super::{MoveError, VolumeMoves, name_of};

pub(super) fn awaits_purge(volume: &PersistentVolume) -> bool {
    is_condemned(volume) && !nodes_with_copies(volume).is_empty()
}

impl VolumeMoves {
    /// Fails while a node remains listed. One that is away does not delay the others.
    pub(super) async fn purge(&self, volume: &PersistentVolume) -> Result<(), MoveError> {
        let (nodes, no_move) = (nodes_with_copies(volume), Move::default());
        let calls = nodes
            .iter()
            .map(|node| self.call_unless_deleted(node, Action::Purge, name_of(volume), &no_move));
        let results = join_all(calls).await;
        let remaining: Vec<&str> = (nodes.iter().zip(&results))
            .filter_map(|(node, result)| result.is_err().then_some(*node))
            .collect();
        if remaining.len() < nodes.len() {
            let list = (!remaining.is_empty()).then(|| remaining.join(","));
            let patch = json!({"metadata": {"annotations": {MOVE_NODES: list}}});
            self.write(volume, patch).await?;
        }
        results.into_iter().collect()
    }
}
