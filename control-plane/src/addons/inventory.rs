//! Which server declares which object: one value in the store, changed by compare-and-swap.
//!
//! It is not an API object, so that no webhook can block it and no user can add an object to be pruned.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use pintle_datastore::Datastore;
use pintle_store::{Compare, Op, Revision, StoreError, Txn};
use pintle_util::formats::{ADDONS, Newer};
use pintle_util::sort::CollectTree as _;
use serde::{Deserialize, Serialize};

use crate::cluster_config::ConfigFile;

const KEY: &str = "/pintle/addons";
/// Below etcd's limit for a request.
const MAX_BYTES: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub(super) enum InventoryError {
    #[error("failed to access the inventory: {0}")]
    Store(#[from] StoreError),
    #[error("invalid inventory: {0}")]
    Format(#[from] serde_json::Error),
    #[error(transparent)]
    Newer(#[from] Newer),
    #[error("too many objects: their inventory exceeds 1 MiB")]
    TooLarge,
}

/// An object, whatever its file and API version.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Id {
    pub(super) group: String,
    pub(super) kind: String,
    pub(super) namespace: Option<String>,
    pub(super) name: String,
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.namespace {
            Some(namespace) => write!(f, "{} {namespace}/{}", self.kind, self.name),
            None => write!(f, "{} {}", self.kind, self.name),
        }
    }
}

/// One server's declaration of an object.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Claim {
    pub(super) node: String,
    pub(super) file: String,
    pub(super) digest: String,
    /// Set before the object is applied or deleted, so that a crash leaves nothing untracked.
    pub(super) pending: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Entry {
    /// By server ID. A restored or rejoined server has a new one, and so nothing to prune.
    pub(super) claims: BTreeMap<String, Claim>,
    /// The digest of the last apply.
    pub(super) applied: Option<String>,
    /// The tool to which that apply yielded.
    pub(super) manager: Option<String>,
}

impl Entry {
    /// Records a declaration, and returns whether the server has to apply it.
    pub(super) fn declare(
        &mut self,
        server: &Server,
        file: &str,
        digest: &str,
        is_saved: bool,
    ) -> bool {
        let pending = match self.claims.get(&server.id) {
            Some(claim) => claim.pending || is_saved || claim.digest != digest,
            // The copy on a new server may be outdated.
            None => self.applied.is_none() || is_saved,
        };
        let claim = Claim {
            node: server.node.clone(),
            file: file.to_owned(),
            digest: digest.to_owned(),
            pending,
        };
        self.claims.insert(server.id.clone(), claim);
        pending
    }

    pub(super) fn confirm(&mut self, server: &Server, manager: Option<&str>) {
        if let Some(claim) = self.claims.get_mut(&server.id) {
            claim.pending = false;
            self.applied = Some(claim.digest.clone());
            self.manager = manager.map(str::to_owned);
        }
    }

    /// Ends a declaration, and returns whether it was the last. That one stays until the object is pruned.
    pub(super) fn withdraw(&mut self, server: &Server) -> bool {
        if self.claims.keys().eq([&server.id]) {
            self.invalidate();
            return true;
        }
        self.claims.remove(&server.id);
        false
    }

    /// The object may be deleted, so every server that declares it applies it again.
    pub(super) fn invalidate(&mut self) {
        self.applied = None;
        for claim in self.claims.values_mut() {
            claim.pending = true;
        }
    }
}

pub(super) type Inventory = BTreeMap<Id, Entry>;

#[derive(Clone, Debug)]
pub(super) struct Server {
    pub(super) id: String,
    pub(super) node: String,
}

/// A server's access to the inventory.
#[derive(Clone)]
pub(super) struct Shared {
    pub(super) store: Datastore,
    pub(super) server: Server,
}

impl Shared {
    /// The local copy, which may be stale.
    pub(super) fn read(&self) -> Result<(Inventory, Revision), InventoryError> {
        let Some(stored) = self.store.get(KEY.as_bytes())? else {
            return Ok((Inventory::new(), 0));
        };
        Ok((
            decode(&stored.value)?.into_iter().collect_tree(),
            stored.mod_revision,
        ))
    }

    pub(super) fn has_pending(&self) -> bool {
        let (inventory, _) = self.read().unwrap_or_default();
        inventory
            .values()
            .any(|it| it.claims.get(&self.server.id).is_some_and(|it| it.pending))
    }

    /// Applies `edit` to the latest inventory, again after a concurrent write.
    pub(super) async fn update<T>(
        &self,
        edit: impl Fn(&mut Inventory) -> T,
    ) -> Result<T, InventoryError> {
        loop {
            self.store.linearizable().await?;
            let (before, revision) = self.read()?;
            let mut inventory = before.clone();
            let result = edit(&mut inventory);
            inventory.retain(|_, entry| !entry.claims.is_empty());
            if inventory == before {
                return Ok(result);
            }
            let grows = claims(&inventory) > claims(&before);
            let value = serde_json::to_vec(&Vec::from_iter(inventory))?;
            if grows && value.len() > MAX_BYTES {
                return Err(InventoryError::TooLarge);
            }
            let txn = Txn {
                compares: vec![Compare::mod_revision(KEY, revision)],
                success: vec![Op::put(KEY, value)],
                failure: Vec::new(),
            };
            if self.store.txn(txn).await?.succeeded {
                return Ok(result);
            }
        }
    }

    /// Drops the claims of servers that have left the cluster. Their objects stay.
    pub(super) async fn release_departed(
        &self,
        members: &ConfigFile,
    ) -> Result<(), InventoryError> {
        let claims = self.read()?.0.into_values().flat_map(|entry| entry.claims);
        let servers: BTreeSet<_> = claims.map(|(id, claim)| (id, claim.node)).collect_tree();
        for (id, node) in servers {
            if id != self.server.id && members.is_member(&id, &node).await.is_ok_and(|it| !it) {
                self.update(|inventory| {
                    for entry in inventory.values_mut() {
                        entry.claims.remove(&id);
                    }
                })
                .await?;
            }
        }
        Ok(())
    }
}

fn decode(json: &[u8]) -> Result<Vec<(Id, Entry)>, InventoryError> {
    ADDONS.check_json(json)?;
    Ok(serde_json::from_slice(json)?)
}

fn claims(inventory: &Inventory) -> usize {
    inventory.values().map(|entry| entry.claims.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_of_the_inventory() {
        for entries in pintle_samples::of(ADDONS, "json").open(decode) {
            let (id, entry) = &entries[0];
            assert_eq!(id.to_string(), "Deployment default/web");
            assert_eq!(entry.claims["1"].file, "web.yaml");
        }
    }
}
