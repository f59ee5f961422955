//! Custom resources: every served version of an established CustomResourceDefinition (CRD) is a descriptor.
//!
//! [`Definitions`] follows the CRDs in the watch cache on every server. A CRD is served once its `Established`
//! condition is true, under `status.acceptedNames`. Its descriptors are replaced when its UID, its
//! `metadata.generation` or its accepted names change. A CRD that names a built-in resource is never served.
//!
//! - **Schemas** stay in the CRD's stored bytes until a request needs them. `resource.schema.document()` decodes
//!   a version's `openAPIV3Schema` at each call, and `resource.schema.revision()` identifies it without decoding.
//! - **Writes** commit on condition that the CRD is unchanged, so no object is created once the CRD has a
//!   `deletionTimestamp`, and an object that is newer than its CRD is served from its stored bytes.
//! - **In-process clients** that need only metadata name the empty version, as `Client::resources` does. They get
//!   objects as stored, whether or not any version is served, and never wait for a conversion webhook.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use pintle_kube_types::{GroupVersionResource, Status};
use tokio::time::Instant;

use crate::outbound::Outbound;
use crate::registry::{Attributes, Resource, SharedRegistry};
use crate::storage::hub::{Change, Cursor, Entry, Event, ResourceCache};
use crate::storage::key;
use crate::storage::persist::Storage;

mod conversion;
mod definition;
mod descriptor;
mod fallback;
mod jsonpath;
mod strategy;
mod table;
mod webhook;

use definition::{Definition, Parsed};

/// The usual wait for the watch cache or for a quorum, where stale definitions are better than a failure.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long watchers have at least to read the last events of a deleted CRD's objects.
const HISTORY_TTL: Duration = Duration::from_mins(1);

/// The established CRDs, and their descriptors in the registry.
pub struct Definitions {
    this: Weak<Self>,
    storage: Arc<Storage>,
    registry: Arc<SharedRegistry>,
    outbound: Outbound,
    state: Mutex<State>,
}

struct State {
    cursor: Cursor,
    /// Events whose revision the watch cache has not yet applied to the CRD's objects.
    pending: VecDeque<Arc<Event>>,
    /// By the name of the CRD.
    served: HashMap<String, Served>,
}

/// The latest revision of a CRD.
#[derive(Clone)]
struct Served {
    definition: Arc<Definition>,
    entry: Arc<Entry>,
    /// The descriptor of the empty version.
    as_stored: Arc<Resource>,
}

type Changes = Vec<(GroupVersionResource, Option<Resource>)>;

fn cache(storage: &Storage) -> Arc<ResourceCache> {
    let prefix = key::resource("apiextensions.k8s.io", "customresourcedefinitions");
    storage.hub().resource(&prefix)
}

impl Definitions {
    /// Registers the CRDs that the watch cache holds.
    pub fn load(
        storage: Arc<Storage>,
        registry: Arc<SharedRegistry>,
        outbound: Outbound,
    ) -> Arc<Self> {
        let definitions = Arc::new_cyclic(|this| Self {
            this: this.clone(),
            state: Mutex::new(State {
                cursor: cache(&storage).cursor(),
                pending: VecDeque::new(),
                served: HashMap::new(),
            }),
            storage,
            registry,
            outbound,
        });
        let mut changes = Changes::new();
        definitions.relist(&mut definitions.state.lock(), &mut changes);
        definitions.registry.update(changes);
        definitions
    }

    /// Applies changes as they come, so that watches end and controllers learn of new resources.
    pub async fn run(self: Arc<Self>) {
        let hub = self.storage.hub();
        let mut cursor = cache(&self.storage).cursor();
        let mut revision = cursor.snapshot().revision;
        let (mut sweep_at, mut unserved) = (None, HashSet::new());
        loop {
            let busy = pintle_supervisor::busy();
            while !hub.reached(revision, CATCH_UP_TIMEOUT).await {}
            drop(busy);
            drop(self.refresh());
            let change = tokio::select! {
                change = cursor.next_batch() => change,
                () = tokio::time::sleep_until(sweep_at.unwrap_or_else(Instant::now)), if sweep_at.is_some() => {
                    unserved = self.release_caches(&unserved);
                    sweep_at = (!unserved.is_empty()).then(|| Instant::now() + HISTORY_TTL);
                    continue;
                }
            };
            sweep_at.get_or_insert_with(|| Instant::now() + HISTORY_TTL);
            revision = match change {
                Change::Closed => return,
                Change::Lost => cursor.snapshot().revision,
                Change::Events { revision, .. } => revision,
            };
        }
    }

    /// Frees the caches of resources that are not served and were not at the last call. Returns those that remain.
    fn release_caches(&self, unserved_before: &HashSet<String>) -> HashSet<String> {
        let (hub, served) = (self.storage.hub(), self.resources());
        let unserved = || {
            let mut prefixes = hub.prefixes();
            for resource in &served {
                prefixes.remove(&resource.prefix);
            }
            prefixes
        };
        for prefix in unserved().intersection(unserved_before) {
            hub.release(prefix);
        }
        unserved()
    }

    /// Includes the CRDs that other servers have acknowledged; false if quorum is lost.
    pub(crate) async fn catch_up(&self) -> bool {
        let limit = self.storage.store().timeout(CATCH_UP_TIMEOUT);
        let result = pintle_progress::timeout(limit, Box::pin(self.storage.catch_up())).await;
        drop(self.refresh());
        matches!(result, Ok(Ok(())))
    }

    /// The resource that a request is for. A 404 is confirmed by a linearizable read.
    pub(crate) async fn find(
        &self,
        group: &str,
        version: &str,
        plural: &str,
    ) -> Result<Arc<Resource>, Status> {
        let lookup = || self.registry.snapshot().find(group, version, plural);
        match lookup() {
            Ok(resource) if !resource.is_custom() => Ok(resource),
            // The group of a CRD has a dot.
            Err(unknown) if !group.contains('.') => Err(unknown),
            _ => Box::pin(self.find_caught_up(|_| lookup())).await,
        }
    }

    /// As [`find`](Self::find), and with the empty version.
    pub(crate) async fn find_in_process(
        &self,
        gvr: &GroupVersionResource,
    ) -> Result<Arc<Resource>, Status> {
        if !gvr.version.is_empty() {
            return self.find(&gvr.group, &gvr.version, &gvr.resource).await;
        }
        let name = gvr.group_resource().to_string();
        Box::pin(self.find_caught_up(|state| {
            let served = state
                .served
                .get(&name)
                .ok_or_else(Status::no_such_resource)?;
            Ok(served.as_stored.clone())
        }))
        .await
    }

    async fn find_caught_up(
        &self,
        lookup: impl Fn(&State) -> Result<Arc<Resource>, Status>,
    ) -> Result<Arc<Resource>, Status> {
        self.storage
            .wait_for(self.storage.store().revision())
            .await?;
        let found = lookup(&self.refresh());
        if found.is_ok() {
            return found;
        }
        self.storage.catch_up().await?;
        lookup(&self.refresh())
    }

    /// The resources for in-process clients: each CRD appears once, in the empty version.
    pub(crate) fn resources(&self) -> Vec<Arc<Resource>> {
        let state = self.refresh();
        let registry = self.registry.snapshot();
        let others = registry.resources().filter(|resource| {
            resource.evolution().is_none() && !resource.is_other_version(&registry)
        });
        others
            .chain(state.served.values().map(|served| &served.as_stored))
            .cloned()
            .collect()
    }

    /// Directs a write in the empty version to the version that its object is stored in.
    pub(crate) fn in_stored_version(
        &self,
        mut attributes: Attributes,
    ) -> Result<Attributes, Status> {
        if attributes.resource.version.is_empty() {
            let object = attributes.read(&self.storage)?.object()?;
            let served = self.latest(&attributes.resource.group_resource().to_string())?;
            let version = served.definition.version_or_open(object.api_version());
            let resource = descriptor::pinned(&self.this, &served.definition, &version);
            attributes.resource = Arc::new(resource);
        }
        Ok(attributes)
    }

    fn latest(&self, name: &str) -> Result<Served, Status> {
        self.refresh()
            .served
            .get(name)
            .cloned()
            .ok_or_else(Status::no_such_resource)
    }

    /// Applies the changes that the watch cache has.
    fn refresh(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        let mut changes = Changes::new();
        while let Some(change) = state.cursor.take() {
            match change {
                Change::Events { events, .. } => state.pending.extend(events),
                Change::Lost => self.relist(&mut state, &mut changes),
                Change::Closed => break,
            }
        }
        // Watches must get the deletions of a CRD's objects before its descriptors end them.
        let is_complete =
            |event: &mut Arc<Event>| event.entry().revision() <= self.storage.hub().revision();
        while let Some(event) = state.pending.pop_front_if(is_complete) {
            let entry = event.entry();
            let present = (!event.deleted).then_some(entry);
            self.apply(&mut state, entry.object_key(), present, &mut changes);
        }
        if !changes.is_empty() {
            self.registry.update(changes);
        }
        state
    }

    fn relist(&self, state: &mut State, changes: &mut Changes) {
        state.pending.clear();
        let mut gone: HashSet<String> = state.served.keys().cloned().collect();
        gone.extend(fallback::DEFINITIONS.map(|(name, _)| name.to_owned()));
        for entry in state.cursor.snapshot().entries {
            let name = entry.object_key();
            gone.remove(name);
            let known = state.served.get(name);
            if known.is_none_or(|known| known.entry.revision() != entry.revision()) {
                self.apply(state, name, Some(&entry), changes);
            }
        }
        for name in gone {
            self.apply(state, &name, None, changes);
        }
    }

    fn apply(
        &self,
        state: &mut State,
        name: &str,
        entry: Option<&Arc<Entry>>,
        changes: &mut Changes,
    ) {
        let parse = |entry: Arc<Entry>| Parsed::established(&entry).map(|crd| (entry, crd));
        let revision = entry.map_or(0, |entry| entry.revision());
        let new = (entry.cloned().and_then(parse))
            .or_else(|| fallback::entry(name, revision).and_then(parse));
        let new = new.filter(|(_, crd)| {
            !self
                .registry
                .snapshot()
                .is_builtin(crd.group(), crd.plural())
        });
        if let (Some(known), Some((entry, crd))) = (state.served.get_mut(name), &new)
            && known.definition.adopt(crd, entry)
        {
            known.entry = entry.clone();
            return;
        }
        if let Some(old) = state.served.remove(name) {
            old.as_stored.retired.cancel();
            let versions = old
                .definition
                .versions
                .iter()
                .map(|it| it.spec.name.as_str());
            changes.extend(
                versions
                    .chain([""])
                    .map(|version| (old.definition.gvr(version), None)),
            );
        }
        let Some((entry, crd)) = new else { return };
        let definition = Arc::new(Definition::new(crd, &entry, &self.outbound));
        // The empty version is not in the registry, but its subscribers must be notified of it too.
        changes.push((definition.gvr(""), None));
        for version in definition
            .versions
            .iter()
            .filter(|version| version.spec.served)
        {
            let resource = descriptor::served(&self.this, &definition, version);
            changes.push((resource.gvr(), Some(resource)));
        }
        let served = Served {
            as_stored: Arc::new(descriptor::as_stored(&definition)),
            definition,
            entry,
        };
        state.served.insert(name.to_owned(), served);
    }
}
