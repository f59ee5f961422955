//! Ends the sessions of machines that are no longer the node of their name.
//!
//! Watches the records of the nodes' keys ([`crate::node_keys`]): another machine may have taken a
//! name by way of another server, and this one has a session with the machine of before. Changes
//! the table of sessions ([`super::table`]). What reacts next is the machine's agent: it comes
//! back, and is refused with a sentence.

use k8s_openapi::api::core::v1::ConfigMap;
use pintle_client::{Cached, Client, InformerEvent, View as _};
use pintle_supervisor::work;

use super::table::Sessions;
use crate::node_keys::{NodeKeys, is_known, node_of_record};

/// Follows the records until `shutdown`.
pub(crate) async fn end_replaced(client: Client, keys: NodeKeys, sessions: Sessions) {
    let mut records = client.informer::<Cached<ConfigMap>>().subscribe();
    while let Some(event) = records.next().await {
        let (record, is_deleted) = match event {
            InformerEvent::Added(new) | InformerEvent::Updated { new, .. } => (new, false),
            InformerEvent::Deleted(old) => (old, true),
            InformerEvent::Synced => continue,
        };
        match node_of_record(&record.metadata) {
            Some(node) if is_deleted => work(recreate(node, &record, &keys, &sessions)).await,
            Some(node) => work(check(node, &keys, &sessions)).await,
            None => {}
        }
    }
}

/// Without a record, every unexpired certificate of the name would act as the connected node.
async fn recreate(node: &str, deleted: &Cached<ConfigMap>, keys: &NodeKeys, sessions: &Sessions) {
    if let Some((number, key)) = sessions.key(node)
        && let Some(Ok(deleted)) = deleted.json().map(ConfigMap::from_response)
        && is_known(Some(&deleted), &key)
        && let Err(status) = keys.recreate(node, &deleted).await
    {
        tracing::warn!(node, %status, "failed to recreate the record of the node's keys");
        // The agent registers again, which records its key.
        sessions.end(node, number);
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
