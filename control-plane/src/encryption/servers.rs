//! Which servers can decrypt with which root key.
//!
//! Each server keeps the fingerprints of its root keys in `/pintle/encryption/servers/ID`. The record
//! has no lease, so a rotation can also account for servers that are down. 0.1.0 writes none.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use pintle_api::storage::encryption::{Fingerprint, Keyring};
use pintle_datastore::Datastore;
use pintle_session::node_keys;
use pintle_store::{Compare, Op, StoreError, Txn};

use super::SecretsError;
use crate::api_servers::{self, Announced};

fn record_key(server: &str) -> String {
    format!("/pintle/encryption/servers/{server}")
}

/// Writes a server's record, if it has changed.
pub(super) async fn register(
    store: &Datastore,
    server: &str,
    keyring: &Keyring,
) -> Result<(), StoreError> {
    let key = record_key(server);
    let value: Vec<u8> = keyring.fingerprints().flatten().collect();
    if store
        .get(key.as_bytes())?
        .is_some_and(|old| old.value == value)
    {
        return Ok(());
    }
    let txn = Txn {
        success: vec![Op::put(key, value)],
        ..Txn::default()
    };
    store.txn(txn).await.map(drop)
}

/// Every server, running or not, by ID: its name, and the command that removes it.
pub(crate) async fn all_servers(
    store: &Datastore,
    running: &[(SocketAddr, Announced)],
) -> Result<BTreeMap<String, (String, String)>, StoreError> {
    let mut servers = BTreeMap::new();
    if let Some(group) = store.own() {
        for member in group.members() {
            let (id, address) = (member.id, member.address);
            let removal = format!("pintle member remove {id}");
            servers.insert(
                id.to_string(),
                (format!("member {id} at {address}"), removal),
            );
        }
    } else {
        let mut known = node_keys::etcd_servers(store).await?;
        known.extend(
            running
                .iter()
                .map(|(_, it)| (it.server.clone(), it.node.clone())),
        );
        for (id, node) in known {
            let removal = format!("kubectl delete node {node}");
            servers.insert(id, (format!("server {node}"), removal));
        }
    }
    Ok(servers)
}

/// Checks that every server, running or not, has `root`. Returns the conditions that it stays so.
pub(super) async fn ready_for(
    store: &Datastore,
    root: Fingerprint,
) -> Result<Vec<Compare>, SecretsError> {
    let running = api_servers::others(store, "").await?;
    let servers = all_servers(store, &running).await?;
    let (mut compares, mut problems) = (Vec::new(), Vec::new());
    for (id, (name, removal)) in servers {
        let remedy = match store.get(record_key(&id).as_bytes())? {
            Some(record) if record.value.as_chunks::<8>().0.contains(&root) => {
                compares.push(Compare::mod_revision(record.key, record.mod_revision));
                continue;
            }
            Some(_) => "restart it with the same secretsKeyFile",
            None => "start it with this release",
        };
        problems.push(format!(
            "{name}: {remedy}, or run `{removal}` if it is gone"
        ));
    }
    if problems.is_empty() {
        Ok(compares)
    } else {
        Err(SecretsError::ServersNotReady(problems))
    }
}
