//! Ends the sessions of machines that are no longer the node of their name.
//!
//! Watches the records of the nodes' keys ([`crate::node_keys`]): another machine may have taken a
//! name by way of another server, and this one has a session with the machine of before. Changes
//! the table of sessions ([`super::table`]). What reacts next is the machine's agent: it comes
//! back, and is refused with a sentence.

use k8s_openapi::api::core::v1::ConfigMap;
use pintle_client::{Cached, Client, InformerEvent};
use pintle_supervisor::work;

use super::table::Sessions;
use crate::node_keys::{NodeKeys, node_of_record};

/// Follows the records until `shutdown`.
pub(crate) async fn end_replaced(client: Client, keys: NodeKeys, sessions: Sessions) {
    let mut records = client.informer::<Cached<ConfigMap>>().subscribe();
    while let Some(event) = records.next().await {
        let (InformerEvent::Added(record) | InformerEvent::Updated { new: record, .. }) = event
        else {
            // A node without a record keeps its session.
            continue;
        };
        if let Some(node) = node_of_record(&record.metadata) {
            work(check(node, &keys, &sessions)).await;
        }
    }
}

/// Looks at the record as it is now: a session may have begun with a key that is newer than the
/// event.
async fn check(node: &str, keys: &NodeKeys, sessions: &Sessions) {
    let Some((number, key)) = sessions.key(node) else {
        return;
    };
    match keys.knows(node, &key).await {
        Ok(true) => return,
        Ok(false) => tracing::info!(node, "another machine has joined with this node's name"),
        // Its agent comes back, and is looked at again then.
        Err(status) => tracing::warn!(node, %status, "failed to read the node's keys"),
    }
    sessions.end(node, number);
}
