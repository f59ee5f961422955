//! The RBAC authorizer.
//!
//! Each decision first applies the watch cache's pending changes to the index, so there is no task to lag
//! and no initial sync to wait for. A refusal is repeated after a linearizable read: an acknowledged grant
//! holds on every server at once, and a revocation as soon as it is replicated.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use pintle_macros::async_trait;
use serde_json::Value;

use self::index::Index;
use crate::access::{Access, Decision};
use crate::auth::UserInfo;
use crate::auth::authorize::{Authorizer, RuleSet, aggregate};
use crate::storage::hub::{Change, Cursor, Entry};
use crate::storage::key;
use crate::storage::persist::Storage;

pub mod defaults;
mod index;
pub mod rule;

/// The API group of roles and bindings.
pub const GROUP: &str = "rbac.authorization.k8s.io";
/// Without a quorum, the local state decides after this long; later on a slow datastore.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The RBAC authorizer.
pub struct Rbac {
    storage: Arc<Storage>,
    state: RwLock<State>,
}

struct State {
    index: Index,
    cursors: [Cursor; 4],
    /// The watch cache's revision at the last refresh.
    revision: u64,
}

impl Rbac {
    /// Indexes the roles and bindings in the watch cache.
    pub fn new(storage: Arc<Storage>) -> Self {
        let hub = storage.hub();
        let mut state = State {
            index: Index::default(),
            revision: hub.revision(),
            cursors: [
                "clusterroles",
                "roles",
                "clusterrolebindings",
                "rolebindings",
            ]
            .map(|plural| hub.resource(&key::resource(GROUP, plural)).cursor()),
        };
        state.relist();
        Self {
            storage,
            state: RwLock::new(state),
        }
    }

    fn current(&self) -> RwLockReadGuard<'_, State> {
        let revision = self.storage.hub().revision();
        let state = self.state.read();
        if state.revision == revision {
            return state;
        }
        drop(state);
        let mut state = self.state.write();
        if !state.follow() {
            state.relist();
        }
        state.revision = revision;
        RwLockWriteGuard::downgrade(state)
    }

    async fn catch_up(&self) {
        let limit = self.storage.store().timeout(CATCH_UP_TIMEOUT);
        let result = pintle_progress::timeout(limit, Box::pin(self.storage.catch_up())).await;
        if !matches!(result, Ok(Ok(()))) {
            tracing::debug!("authorizing with a policy that may be stale");
        }
    }

    fn decide(&self, access: &Access<'_>) -> Decision {
        let joined = access
            .subresource
            .map(|name| format!("{}/{name}", access.resource));
        let resource = joined.as_deref().unwrap_or(access.resource);
        let state = self.current();
        let mut errors = Vec::new();
        for (grant, rules) in state.index.grants(access.user, access.namespace) {
            match rules {
                Some(rules) if rules.iter().any(|rule| rule.allows(access, resource)) => {
                    return Decision::Allow(grant.reason.clone());
                }
                Some(_) => {}
                None => errors.push(grant.missing_role()),
            }
        }
        Decision::NoOpinion(aggregate(errors).map_or_default(|text| format!("RBAC: {text}")))
    }
}

#[async_trait]
impl Authorizer for Rbac {
    async fn authorize(&self, access: &Access<'_>) -> Decision {
        if let allowed @ Decision::Allow(_) = self.decide(access) {
            return allowed;
        }
        self.catch_up().await;
        self.decide(access)
    }

    async fn add_rules(&self, user: &UserInfo, namespace: Option<&str>, set: &mut RuleSet) {
        self.catch_up().await;
        let state = self.current();
        for (grant, rules) in state.index.grants(user, namespace) {
            match rules {
                Some(rules) => set.rules.extend_from_slice(rules),
                None => set.errors.push(grant.missing_role()),
            }
        }
    }
}

impl State {
    /// Applies pending changes; false if the watch cache no longer has them all.
    fn follow(&mut self) -> bool {
        for cursor in &mut self.cursors {
            while let Some(change) = cursor.take() {
                let Change::Events { events, .. } = change else {
                    return false;
                };
                for event in events {
                    if let Some(previous) = event.prev() {
                        apply(&mut self.index, previous, false);
                    }
                    if !event.deleted {
                        apply(&mut self.index, event.entry(), true);
                    }
                }
            }
        }
        true
    }

    fn relist(&mut self) {
        self.index = Index::default();
        for cursor in &mut self.cursors {
            for entry in cursor.snapshot().entries {
                apply(&mut self.index, &entry, true);
            }
        }
    }
}

fn apply(index: &mut Index, entry: &Entry, present: bool) {
    match entry.resident().object() {
        Ok(mut object) => {
            // The key decides the scope, whatever the metadata says.
            object.set_namespace(
                entry
                    .object_key()
                    .split_once('/')
                    .map(|(namespace, _)| namespace),
            );
            index.set(&object, present);
        }
        Err(error) => {
            tracing::error!(key = entry.object_key(), %error, "failed to decode an RBAC object");
        }
    }
}

/// The items of an optional JSON list.
pub fn items(list: Option<&Value>) -> &[Value] {
    list.and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// The items of an optional JSON list of strings; as in Go, null is the empty string.
pub fn strings(list: Option<&Value>) -> Vec<String> {
    items(list)
        .iter()
        .map(|item| item.as_str().unwrap_or_default().to_owned())
        .collect()
}
