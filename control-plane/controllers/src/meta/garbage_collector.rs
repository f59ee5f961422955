//! The garbage collector: deletes what its owners left behind, and carries out foreground and orphan
//! deletion.
//!
//! Watches: the metadata of every resource that can be deleted (events aside). Changes: deletes
//! objects, removes owner references and the finalizers `foregroundDeletion` and `orphan`. Who
//! reacts next: whoever watches the deleted objects; for pods, their node.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use parking_lot::Mutex;
use pintle_client::{
    Client, DeleteParams, EventRecorder, ListParams, ObjectEventKind, Patch, PropagationPolicy,
    ResourceInfo,
};
use pintle_kube_types::{GroupVersion, Object, Status};
use serde_json::json;
use tokio::sync::mpsc;

use crate::runtime::changes::Changes;
use crate::runtime::harness::{Host, Reconcile, ReconcileError};
use crate::runtime::queue::WorkQueue;

mod graph;
mod metadata;

use graph::{FOREGROUND, Graph, Identity, Item, ORPHAN, Observed, Work};
use metadata::Metadata;

const NAME: &str = "generic-garbage-collector";
const WORKERS: usize = 8;
/// After a watch broke off; the next one begins with a full list.
const WATCH_RETRY: Duration = Duration::from_millis(200);
/// How long an unavailable extension server may delay the start, as in Kubernetes.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);

/// The controller; see the module documentation.
pub(crate) struct GarbageCollector {
    client: Client,
    recorder: EventRecorder,
    changes: Changes,
    graph: Mutex<Graph>,
    /// Resource by (group, kind).
    resources: Mutex<HashMap<(String, String), Arc<ResourceInfo>>>,
    queue: WorkQueue,
}

/// How one owner reference stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bond {
    /// The owner is there.
    Solid,
    /// It does not exist.
    Dangling,
    /// It is there but waits for its dependents to be deleted.
    Waiting,
}

impl GarbageCollector {
    /// Starts the controller's tasks.
    pub(crate) fn start(host: &mut Host) {
        let client = host.client(NAME);
        let queue = WorkQueue::new();
        let this = Arc::new(Self {
            client,
            recorder: host.recorder(NAME, "garbage-collector-controller"),
            changes: host.changes.clone(),
            graph: Mutex::default(),
            resources: Mutex::default(),
            queue: queue.clone(),
        });
        let (syncing, mut synced) = mpsc::channel(1);
        let controller = Arc::clone(&this);
        host.spawn(async move { controller.follow_all(Some(syncing)).await });
        // The channel closes when every initial watch has dropped its sender.
        host.work(&this, &queue, WORKERS, async move {
            if tokio::time::timeout(SYNC_TIMEOUT, synced.recv())
                .await
                .is_err()
            {
                tracing::warn!("starting garbage collection before all resources have synced");
            }
        });
    }

    /// Keeps one watch per collectable resource as resources are registered and removed.
    async fn follow_all(&self, mut syncing: Option<mpsc::Sender<()>>) {
        let mut changes = self.client.resource_changes();
        let mut followed = HashSet::new();
        let mut watches = FuturesUnordered::new();
        loop {
            let mut served = HashMap::new();
            for resource in self.client.resources() {
                let collectable = ["list", "watch", "delete"]
                    .iter()
                    .all(|verb| resource.verbs.contains(verb))
                    && !matches!(
                        (&*resource.gvr.group, &*resource.gvr.resource),
                        ("" | "events.k8s.io", "events")
                    );
                if collectable && followed.insert(resource.gvr.clone()) {
                    let (resource, syncing) = (resource.clone(), syncing.clone());
                    watches.push(async move {
                        self.follow(&resource, syncing).await;
                        resource.gvr
                    });
                }
                let key = (resource.gvr.group.to_string(), resource.kind.clone());
                served.insert(key, Arc::new(resource));
            }
            *self.resources.lock() = served;
            syncing = None;
            // Owners of a kind that was not served can be looked up now.
            self.add_all(self.graph.lock().unconfirmed());
            tokio::select! {
                Some(()) = super::resources_changed(&mut changes) => {}
                Some(gvr) = watches.next() => drop(followed.remove(&gvr)),
                else => return,
            }
        }
    }

    /// Carries one resource's changes into the graph for as long as it is served.
    async fn follow(&self, resource: &ResourceInfo, mut syncing: Option<mpsc::Sender<()>>) {
        let mut known: HashMap<String, String> = HashMap::new();
        // Only custom resources have the empty version.
        let is_custom = resource.gvr.version.is_empty();
        loop {
            // The CRD may have been recreated with another kind or scope.
            let served = self.resource(&resource.gvr.api_version(), &resource.kind);
            let watch = if is_custom && served.as_deref() != Some(resource) {
                Err(Status::no_such_resource())
            } else {
                let params = ListParams::without_data();
                self.client.watch_raw(&resource.gvr, None, &params).await
            };
            let mut watch = match watch {
                Ok(watch) => watch,
                Err(error) if error.is_not_found() => {
                    for uid in known.values() {
                        self.add_all(self.graph.lock().unserved(uid));
                    }
                    // A resource that is still listed is followed again.
                    tokio::time::sleep(WATCH_RETRY).await;
                    return;
                }
                Err(error) => {
                    tracing::warn!(resource = %resource.gvr, %error, "failed to watch");
                    tokio::time::sleep(WATCH_RETRY).await;
                    continue;
                }
            };
            let mut present: Option<HashSet<String>> = Some(HashSet::new());
            loop {
                let event = match watch.next().await {
                    Some(Ok(event)) => event,
                    Some(Err(error)) => {
                        tracing::debug!(resource = %resource.gvr, %error, "watch ended");
                        break;
                    }
                    None => break,
                };
                if !event.key.is_empty() {
                    self.changes.publish(resource, &event);
                }
                match event.kind {
                    ObjectEventKind::Bookmark => {}
                    ObjectEventKind::InitialEventsEnd => {
                        if let Some(present) = present.take() {
                            // Deleted while nobody watched.
                            let lost: Vec<String> = known
                                .extract_if(|key, _| !present.contains(key))
                                .map(|(_, uid)| uid)
                                .collect();
                            for uid in lost {
                                self.add_all(self.graph.lock().deleted(&uid));
                            }
                        }
                        drop(syncing.take());
                    }
                    ObjectEventKind::Deleted => {
                        if let Some(uid) = known.remove(&event.key) {
                            self.add_all(self.graph.lock().deleted(&uid));
                        }
                    }
                    ObjectEventKind::Added | ObjectEventKind::Modified => {
                        if let Some(present) = &mut present {
                            present.insert(event.key.clone());
                        }
                        let Some(metadata) = Metadata::of(&event.object) else {
                            continue;
                        };
                        let uid = metadata.uid.clone().unwrap_or_default();
                        let former = known.insert(event.key.clone(), uid.clone());
                        if let Some(former) = former.filter(|former| *former != uid) {
                            self.add_all(self.graph.lock().deleted(&former));
                        }
                        let seen = observed(resource, metadata);
                        let work = self.graph.lock().observe(seen);
                        self.add_all(work);
                    }
                }
            }
            tokio::time::sleep(WATCH_RETRY).await;
        }
    }

    fn add_all(&self, work: Vec<Work>) {
        for work in work {
            self.queue.add(match work {
                Work::Delete(uid) => delete_key(&uid),
                Work::Orphan(uid) => format!("orphan/{uid}"),
            });
        }
    }

    fn resource(&self, api_version: &str, kind: &str) -> Option<Arc<ResourceInfo>> {
        let group = match api_version.strip_suffix('/') {
            // The empty version of a custom resource.
            Some(group) if group.contains('.') => group.to_owned(),
            _ => GroupVersion::parse(api_version)?.group.into_owned(),
        };
        self.resources
            .lock()
            .get(&(group, kind.to_owned()))
            .cloned()
    }

    fn resource_of(&self, identity: &Identity) -> Option<Arc<ResourceInfo>> {
        self.resource(&identity.api_version, &identity.kind)
    }

    async fn live(&self, identity: &Identity) -> Result<Option<Object>, Status> {
        let resource = self
            .resource_of(identity)
            .ok_or_else(Status::no_such_resource)?;
        let namespace = identity
            .namespace
            .as_deref()
            .filter(|_| resource.namespaced);
        match self
            .client
            .dyn_get(&resource.gvr, namespace, &identity.name)
            .await
        {
            Ok(object) if object.uid() == Some(&identity.uid) => Ok(Some(object)),
            Ok(_) => Ok(None),
            // Its CRD or APIService is gone, which says nothing of the object: retried with the new resources.
            Err(error) if error.is_no_such_resource() => Err(error),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Decides on one object; see Kubernetes' `attemptToDeleteItem`.
    async fn consider(&self, uid: &str) -> Result<(), ReconcileError> {
        let Some(item) = self.graph.lock().get(uid).cloned() else {
            return Ok(());
        };
        // In a foreground deletion, each dependent that goes queues its owner, which looks at all the others.
        self.queue.pace(delete_key(uid), item.dependents.len());
        if item.deleting && !item.deleting_dependents {
            return Ok(());
        }
        if self.resource_of(&item.identity).is_none() {
            // An owner of a kind nobody serves: nothing can be said about it.
            return Ok(());
        }
        let Some(live) = self.live(&item.identity).await? else {
            let work = self.graph.lock().not_found(&item.identity);
            self.add_all(work);
            return Ok(());
        };
        if item.deleting_dependents {
            return self.finish_foreground(&item, &live).await;
        }
        let owners = live.owner_references();
        if owners.is_empty() {
            return Ok(());
        }
        let mut bonds = Vec::with_capacity(owners.len());
        for owner in &owners {
            self.warn_of_namespace(owner, &live);
            bonds.push(self.bond(owner, &item).await?);
        }
        let waiting = bonds.contains(&Bond::Waiting);
        if bonds.contains(&Bond::Solid) {
            let keep: Vec<&OwnerReference> = owners
                .iter()
                .zip(&bonds)
                .filter(|(_, bond)| **bond == Bond::Solid)
                .map(|(owner, _)| owner)
                .collect();
            if keep.len() != owners.len() {
                self.patch(&item, &live, json!({"ownerReferences": keep}))
                    .await?;
            }
            return Ok(());
        }
        let policy = if waiting && !item.dependents.is_empty() {
            self.break_circle(&item, &live, &owners).await?;
            PropagationPolicy::Foreground
        } else if live.finalizers().contains(&ORPHAN) {
            PropagationPolicy::Orphan
        } else if live.finalizers().contains(&FOREGROUND) {
            PropagationPolicy::Foreground
        } else {
            PropagationPolicy::Background
        };
        self.delete(&item, &live, policy).await
    }

    /// Records an Event if the owner exists in another namespace than its dependent.
    fn warn_of_namespace(&self, owner: &OwnerReference, dependent: &Object) {
        let is_elsewhere =
            |it: &Item| !it.guessed && !it.identity.is_visible_from(dependent.namespace());
        if !self.graph.lock().get(&owner.uid).is_some_and(is_elsewhere) {
            return;
        }
        let namespace = dependent.namespace().unwrap_or_default();
        let message = format!(
            "ownerRef [{}/{}, namespace: {namespace}, name: {}, uid: {}] does not exist in namespace {namespace:?}",
            owner.api_version, owner.kind, owner.name, owner.uid
        );
        let subject = ObjectReference {
            api_version: Some(dependent.api_version().to_owned()),
            kind: Some(dependent.kind().to_owned()),
            namespace: dependent.namespace().map(str::to_owned),
            name: dependent.name().map(str::to_owned),
            uid: dependent.uid().map(str::to_owned),
            ..ObjectReference::default()
        };
        self.recorder
            .record(subject, "Warning", "OwnerRefInvalidNamespace", message);
    }

    async fn bond(&self, owner: &OwnerReference, dependent: &Item) -> Result<Bond, ReconcileError> {
        let Some(resource) = self.resource(&owner.api_version, &owner.kind) else {
            let is_deleted = dependent.deleted_owners.contains(&owner.uid);
            return Ok(if is_deleted {
                Bond::Dangling
            } else {
                Bond::Solid
            });
        };
        let namespace = dependent.identity.namespace.as_deref();
        if resource.namespaced && namespace.is_none() {
            // A cluster-wide object cannot be owned by one in a namespace: not ours to judge.
            return Ok(Bond::Solid);
        }
        let identity = Identity {
            api_version: owner.api_version.clone(),
            kind: owner.kind.clone(),
            namespace: namespace.map(str::to_owned),
            name: owner.name.clone(),
            uid: owner.uid.clone(),
        };
        Ok(match self.live(&identity).await? {
            None => Bond::Dangling,
            Some(live)
                if live.deletion_timestamp().is_some()
                    && live.finalizers().contains(&FOREGROUND) =>
            {
                Bond::Waiting
            }
            Some(_) => Bond::Solid,
        })
    }

    /// Two objects that own each other would wait for each other for ever: if a dependent already
    /// waits for its own dependents, this one no longer blocks its owners.
    async fn break_circle(
        &self,
        item: &Item,
        live: &Object,
        owners: &[OwnerReference],
    ) -> Result<(), ReconcileError> {
        let circle = self
            .graph
            .lock()
            .dependents(&item.identity.uid)
            .iter()
            .any(|dependent| dependent.deleting_dependents);
        let blocking = owners
            .iter()
            .any(|owner| owner.block_owner_deletion == Some(true));
        if circle && blocking {
            let mut owners = owners.to_vec();
            for owner in &mut owners {
                owner.block_owner_deletion = Some(false);
            }
            self.patch(item, live, json!({"ownerReferences": owners}))
                .await?;
        }
        Ok(())
    }

    /// Foreground deletion: the owner goes when no blocking dependent is left.
    async fn finish_foreground(&self, item: &Item, live: &Object) -> Result<(), ReconcileError> {
        let Some(work) = self.graph.lock().blockers(&item.identity.uid) else {
            return self.remove_finalizer(item, live, FOREGROUND).await;
        };
        self.add_all(work);
        Ok(())
    }

    /// Orphan deletion: takes the owner out of every dependent, then lets the owner go.
    async fn orphan(&self, uid: &str) -> Result<(), ReconcileError> {
        let (item, dependents) = {
            let graph = self.graph.lock();
            let Some(item) = graph.get(uid).cloned() else {
                return Ok(());
            };
            (item, graph.dependents(uid))
        };
        let Some(live) = self.live(&item.identity).await? else {
            return Ok(());
        };
        for dependent in dependents {
            let Some(object) = self.live(&dependent.identity).await? else {
                continue;
            };
            let owners = object.owner_references();
            let left: Vec<&OwnerReference> =
                owners.iter().filter(|owner| owner.uid != uid).collect();
            if left.len() != owners.len() {
                self.patch(&dependent, &object, json!({"ownerReferences": left}))
                    .await?;
            }
        }
        self.remove_finalizer(&item, &live, ORPHAN).await
    }

    async fn remove_finalizer(
        &self,
        item: &Item,
        live: &Object,
        finalizer: &str,
    ) -> Result<(), ReconcileError> {
        let present = live.finalizers();
        let left: Vec<&str> = present
            .iter()
            .copied()
            .filter(|name| *name != finalizer)
            .collect();
        if left.len() == present.len() {
            return Ok(());
        }
        self.patch(item, live, json!({"finalizers": left})).await
    }

    /// Merges metadata into exactly the object that was looked at.
    async fn patch(
        &self,
        item: &Item,
        live: &Object,
        mut metadata: serde_json::Value,
    ) -> Result<(), ReconcileError> {
        let Some(resource) = self.resource_of(&item.identity) else {
            return Ok(());
        };
        if let Some(fields) = metadata.as_object_mut() {
            fields.insert("uid".to_owned(), json!(item.identity.uid));
            fields.insert("resourceVersion".to_owned(), json!(live.resource_version()));
        }
        let patched = self
            .client
            .dyn_patch(
                &resource.gvr,
                item.identity
                    .namespace
                    .as_deref()
                    .filter(|_| resource.namespaced),
                &item.identity.name,
                &Patch::Merge(json!({"metadata": metadata})),
                None,
            )
            .await;
        match patched {
            Ok(_) => Ok(()),
            Err(error) if error.is_not_found() => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Deletes exactly the object that was looked at: it may have got another owner since.
    async fn delete(
        &self,
        item: &Item,
        live: &Object,
        policy: PropagationPolicy,
    ) -> Result<(), ReconcileError> {
        let Some(resource) = self.resource_of(&item.identity) else {
            return Ok(());
        };
        let deleted = self
            .client
            .dyn_delete(
                &resource.gvr,
                item.identity
                    .namespace
                    .as_deref()
                    .filter(|_| resource.namespaced),
                &item.identity.name,
                &DeleteParams {
                    propagation_policy: Some(policy),
                    precondition_uid: Some(item.identity.uid.clone()),
                    precondition_resource_version: live.resource_version().map(str::to_owned),
                    ..DeleteParams::default()
                },
            )
            .await;
        match deleted {
            Ok(()) => Ok(()),
            Err(error) if error.is_not_found() => Ok(()),
            // A conflict, too: it is looked at again.
            Err(error) => Err(error.into()),
        }
    }
}

impl Reconcile for GarbageCollector {
    const NAME: &'static str = "garbage-collector";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        match key.split_once('/') {
            Some(("orphan", uid)) => self.orphan(uid).await,
            Some((_, uid)) => self.consider(uid).await,
            None => Ok(()),
        }
    }
}

fn delete_key(uid: &str) -> String {
    format!("delete/{uid}")
}

fn observed(resource: &ResourceInfo, metadata: Metadata) -> Observed {
    Observed {
        identity: Identity {
            api_version: resource.gvr.api_version(),
            kind: resource.kind.clone(),
            namespace: metadata.namespace,
            name: metadata.name.unwrap_or_default(),
            uid: metadata.uid.unwrap_or_default(),
        },
        owners: metadata.owner_references.unwrap_or_default(),
        deleting: metadata.deletion_timestamp.is_some(),
        finalizers: metadata.finalizers.unwrap_or_default(),
    }
}
