//! Finds the dependents of a workload: adopts orphans that it selects and releases those it no longer does.

use std::sync::Arc;

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use pintle_client::{Client, Informer, InformerEvent, Patch, View, object_key};
use pintle_kube_types::GroupVersionResource;
use pintle_kube_types::access::Meta;

use pintle_kube_types::selector::Labels;
use pintle_util::sort::Order as _;
use serde_json::json;

use super::harness::{Host, ReconcileError};
use super::objects;
use super::owner::{self, Claim};
use super::queue::WorkQueue;
use super::selection::{self, Selecting};

/// Objects without a controller, by namespace and by each of their labels.
const ORPHANS: &str = "orphans";

/// A workload of any kind, in the forms that its dependents and events refer to it.
pub(crate) struct Owner<'a> {
    pub(crate) meta: &'a ObjectMeta,
    pub(crate) key: String,
    pub(crate) reference: OwnerReference,
    pub(crate) subject: ObjectReference,
    gvr: GroupVersionResource,
    required_labels: Option<&'a Labels>,
}

impl<'a> Owner<'a> {
    pub(crate) fn of<K: Selecting>(object: &'a K) -> Self {
        Self {
            meta: object.metadata(),
            key: object_key(object.metadata()),
            reference: owner::controller_reference(object),
            subject: objects::reference(object),
            gvr: GroupVersionResource::of(K::GROUP, K::VERSION, K::PLURAL),
            required_labels: object.required_labels(),
        }
    }

    pub(crate) fn is_deleting(&self) -> bool {
        self.meta.deletion_timestamp.is_some()
    }

    /// Fails unless the stored owner is the cached one and is not being deleted. Otherwise it could
    /// adopt what the garbage collector has just orphaned.
    pub(crate) async fn check_live(&self, client: &Client) -> Result<(), ReconcileError> {
        let namespace = self.meta.namespace.as_deref();
        match client
            .dyn_get(&self.gvr, namespace, &self.reference.name)
            .await
        {
            Ok(live)
                if live.uid() == self.meta.uid.as_deref()
                    && live.deletion_timestamp().is_none() =>
            {
                Ok(())
            }
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Err(ReconcileError::Stale),
        }
    }
}

/// Queues a workload of kind `O` when one of its dependents of kind `K` changes, or an orphan that it
/// selects appears. Updates that `ignores` accepts queue nothing. Required before [`claim`].
pub(crate) fn watch<O: Selecting, K: View>(
    host: &mut Host,
    owners: &Informer<O>,
    dependents: &Informer<K>,
    queue: &WorkQueue,
    selects: fn(&O, &dyn Meta) -> bool,
    ignores: fn(&K, &K) -> bool,
) {
    dependents.add_index(ORPHANS, |object| {
        let meta = object.metadata();
        if meta.controller().is_some() {
            return Vec::new();
        }
        let namespace = meta.namespace();
        let labels = meta.labels().iter();
        let keys = labels.map(|label| selection::label_key(namespace, label));
        keys.chain([namespace.to_owned()]).collect()
    });
    let (owners, queue) = (owners.clone(), queue.clone());
    host.watch(dependents, move |event: InformerEvent<K>| {
        let (old, new) = objects::sides(&event);
        if old.zip(new).is_some_and(|(old, new)| ignores(old, new)) {
            return;
        }
        let (old, new) = (old.map(K::metadata), new.map(K::metadata));
        for meta in old.into_iter().chain(new) {
            if let Some(owner) = meta.controller().filter(|owner| owner.kind == O::KIND) {
                queue.add(objects::sibling(meta, &owner.name));
            }
        }
        if let Some(meta) = new.filter(|new| became_adoptable(old, *new)) {
            for candidate in selection::selecting(&owners, meta) {
                if selects(&candidate, meta) {
                    queue.add(object_key(candidate.metadata()));
                }
            }
        }
    });
}

fn became_adoptable<M: Meta>(old: Option<&M>, new: &M) -> bool {
    new.controller().is_none()
        && !new.is_deleting()
        && old.is_none_or(|old| old.controller().is_some() || old.labels() != new.labels())
}

/// The dependents of `owner` in the order of names, including finished and terminating ones.
///
/// `selects` returns `None` for objects to leave alone. `finalizer` is added on adoption and removed
/// on release.
pub(crate) async fn claim<K: View>(
    client: &Client,
    dependents: &Informer<K>,
    owner: &Owner<'_>,
    selects: &(dyn Fn(&K) -> Option<bool> + Sync),
    finalizer: Option<&str>,
) -> Result<Vec<Arc<K>>, ReconcileError> {
    let uid = owner.reference.uid.as_str();
    // Orphans first: an adoption that reaches the cache between the two reads is then not missed.
    let namespace = owner.meta.namespace();
    let labels = owner.required_labels.into_iter().flatten();
    let keys = labels.map(|label| selection::label_key(namespace, label));
    let rarest = keys.min_by_key(|key| dependents.count_by_index(ORPHANS, key));
    let mut found = dependents.by_index(ORPHANS, rarest.as_deref().unwrap_or(namespace));
    found.retain(|orphan| selects(orphan) == Some(true));
    let mut candidates = dependents.by_owner(uid);
    candidates.retain(|object| object.metadata().namespace() == owner.meta.namespace());
    if !found.is_empty() {
        // The sort is stable, so the later read of an object wins.
        candidates.extend(found);
        candidates.order_by(|a, b| a.metadata().name().cmp(b.metadata().name()));
        candidates.dedup_by(|a, b| a.metadata().name() == b.metadata().name());
    }
    let mut claimed = Vec::with_capacity(candidates.len());
    let mut checked = false;
    for object in candidates {
        let meta = object.metadata();
        let Some(selected) = selects(&object) else {
            continue;
        };
        let (mut patch, finalizers) = match owner::claim(meta, uid, owner.is_deleting(), selected) {
            Claim::Keep => {
                claimed.push(object);
                continue;
            }
            Claim::Ignore => continue,
            Claim::Release => (
                owner::release_patch([uid], meta.uid()),
                "$deleteFromPrimitiveList/finalizers",
            ),
            Claim::Adopt => {
                if !checked {
                    owner.check_live(client).await?;
                    checked = true;
                }
                (
                    owner::adopt_patch(&owner.reference, meta.uid()),
                    "finalizers",
                )
            }
        };
        if let Some(finalizer) = finalizer {
            patch["metadata"][finalizers] = json!([finalizer]);
        }
        let patch = Patch::Strategic(patch);
        match client
            .patch::<K>(Some(meta.namespace()), meta.name(), &patch, None)
            .await
        {
            Ok(adopted) if selected => claimed.push(Arc::new(adopted)),
            Err(error) if !error.is_not_found() => return Err(error.into()),
            _ => {}
        }
    }
    Ok(claimed)
}
