//! Empties namespaces that are being deleted and then lets them go.
//!
//! Watches: Namespaces, and deletions of any kind in them. Changes: deletes everything in a
//! terminating namespace, pods first; then the Namespace's conditions and finalizers. Who reacts
//! next: the API removes a namespace whose last finalizer is gone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, NamespaceCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pintle_client::{
    Client, DeleteParams, Informer, ListParams, ObjectEventKind, PropagationPolicy, ResourceInfo,
};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::{GroupVersionResource, Object};
use pintle_reason as reason;
use serde_json::json;

use crate::runtime::clock::Clock;
use crate::runtime::harness::{Host, Reconcile, ReconcileError, synced};
use crate::runtime::queue::WorkQueue;
use crate::runtime::{changes, objects};

const NAME: &str = "namespace-controller";
const WORKERS: usize = 4;
const FINALIZER: &str = "kubernetes";
/// A pass lists every resource, so deletions share one.
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// How many objects a remaining one counts as when passes are paced: each decodes it and deletes it again.
const OBJECT_WEIGHT: usize = 25;

/// Whether new objects may be made in the namespace.
pub(crate) fn is_active(namespace: &Namespace) -> bool {
    !namespace.is_deleting()
        && namespace
            .status
            .as_ref()
            .and_then(|status| status.phase.as_deref())
            != Some("Terminating")
}

/// The controller; see the module documentation.
pub(crate) struct Namespaces {
    client: Client,
    cache: Informer<Namespace>,
    clock: Clock,
    queue: WorkQueue,
}

/// What is left in a namespace after an attempt to empty it.
#[derive(Debug, Default, PartialEq, Eq)]
struct Remains {
    /// `resource.group` → how many objects.
    objects: BTreeMap<String, usize>,
    /// Finalizer → how many objects have it.
    finalizers: BTreeMap<String, usize>,
    /// What could not be deleted, and why.
    failures: Vec<String>,
    /// The aggregated APIs whose resources are unknown, and why.
    undiscovered: Vec<String>,
}

impl Remains {
    fn is_empty(&self) -> bool {
        self.objects.is_empty() && self.failures.is_empty() && self.undiscovered.is_empty()
    }
}

impl Namespaces {
    /// Starts the controller's tasks.
    pub(crate) fn start(host: &mut Host) {
        let client = host.client(NAME);
        let queue = WorkQueue::new();
        let this = Arc::new(Self {
            cache: client.informer(),
            clock: host.clock(),
            queue: queue.clone(),
            client,
        });
        host.enqueue(&this.cache, &queue, |event| {
            let meta = &objects::sides(event).1?.metadata;
            let is_deleting = meta.deletion_timestamp.is_some();
            is_deleting.then(|| meta.name().to_owned())
        });
        let controller = Arc::clone(&this);
        host.changes.subscribe(move |_, event| {
            if event.kind == ObjectEventKind::Deleted
                && let Some(name) = changes::namespace(event)
                && controller.cache.get(name).is_some_and(|it| !is_active(&it))
            {
                controller.queue.add_after(name.to_owned(), BATCH_DELAY);
            }
        });
        let controller = Arc::clone(&this);
        host.spawn(async move { controller.retry_on_new_resources().await });
        host.work(&this, &queue, WORKERS, synced(&[&this.cache]));
    }

    /// A deletion that waits for an extension server continues when it is back or its APIService is gone.
    async fn retry_on_new_resources(&self) {
        let mut changes = self.client.resource_changes();
        while super::resources_changed(&mut changes).await.is_some() {
            for namespace in self.cache.list() {
                if namespace.is_deleting() {
                    let name = namespace.name();
                    self.queue.add(name.to_owned());
                }
            }
        }
    }

    fn resources(&self) -> (Vec<ResourceInfo>, Vec<ResourceInfo>) {
        self.client
            .resources()
            .into_iter()
            .filter(|resource| {
                resource.namespaced
                    && resource.verbs.contains(&"delete")
                    && resource.verbs.contains(&"list")
            })
            .partition(|resource| resource.gvr.group.is_empty() && resource.gvr.resource == "pods")
    }

    /// Pods first, so that they end while what they use is still there; then all the rest.
    async fn empty(&self, namespace: &str) -> Remains {
        // Read first, so that an API that is discovered meanwhile is in one of the two.
        let undiscovered = self.client.discovery_failures();
        let (pods, rest) = self.resources();
        let mut remains = Remains::default();
        for resource in &pods {
            self.empty_of(resource, namespace, &mut remains).await;
        }
        if !remains.is_empty() {
            return remains;
        }
        for resource in &rest {
            self.empty_of(resource, namespace, &mut remains).await;
        }
        remains.undiscovered = undiscovered;
        remains
    }

    async fn empty_of(&self, resource: &ResourceInfo, namespace: &str, remains: &mut Remains) {
        let gvr = &resource.gvr;
        let name = if gvr.group.is_empty() {
            format!("{}.", gvr.resource)
        } else {
            format!("{}.{}", gvr.resource, gvr.group)
        };
        let params = ListParams::without_data();
        let options = DeleteParams {
            propagation_policy: Some(PropagationPolicy::Background),
            ..DeleteParams::default()
        };
        let deleted = match self.client.dyn_list(gvr, Some(namespace), &params).await {
            Ok((objects, _)) if objects.is_empty() => return,
            Ok((objects, _)) if !resource.verbs.contains(&"deletecollection") => {
                let mut result = Ok(());
                for name in objects.iter().filter_map(Object::name) {
                    let deleted = self.client.dyn_delete(gvr, Some(namespace), name, &options);
                    result = result.and(deleted.await);
                }
                result
            }
            Ok(_) => {
                self.client
                    .dyn_delete_collection(gvr, Some(namespace), &params, &options)
                    .await
            }
            Err(error) => Err(error),
        };
        if let Err(error) = deleted {
            remains.failures.push(format!("{name}: {error}"));
            return;
        }
        match self.client.dyn_list(gvr, Some(namespace), &params).await {
            Ok((left, _)) => count(&name, &left, remains),
            Err(error) => remains.failures.push(format!("{name}: {error}")),
        }
    }

    async fn finalize(&self, namespace: &Namespace) -> Result<(), ReconcileError> {
        let gvr = GroupVersionResource::of("", "v1", "namespaces");
        let name = namespace.name();
        let mut object: Object = match self.client.dyn_get(&gvr, None, name).await {
            Ok(object) => object,
            Err(error) if error.is_not_found() => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        if object.uid() != namespace.metadata.uid.as_deref() {
            return Ok(());
        }
        let left: Vec<&String> = namespace
            .spec
            .iter()
            .flat_map(|spec| spec.finalizers.iter().flatten())
            .filter(|finalizer| *finalizer != FINALIZER)
            .collect();
        object.set_path(&["spec", "finalizers"], json!(left));
        match self
            .client
            .dyn_update(&gvr, None, name, Some("finalize"), object)
            .await
        {
            Ok(_) => Ok(()),
            Err(error) if error.is_not_found() => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    async fn report(&self, namespace: &Namespace, remains: &Remains) -> Result<(), ReconcileError> {
        let mut next = namespace.clone();
        let status = next.status.get_or_insert_default();
        status.phase = Some("Terminating".to_owned());
        let conditions = status.conditions.get_or_insert_default();
        let now = self.clock.now();
        for condition in conditions_of(remains, now) {
            set(conditions, condition);
        }
        if next.status == namespace.status {
            return Ok(());
        }
        match self.client.update_status(&next).await {
            Ok(_) => Ok(()),
            // The newer object brings its own event; what counts now is not the report.
            Err(error) if error.is_not_found() || error.is_conflict() => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

impl Reconcile for Namespaces {
    const NAME: &'static str = "namespace";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let Some(namespace) = self.cache.get(key) else {
            return Ok(());
        };
        let finalized = !namespace
            .spec
            .iter()
            .flat_map(|spec| spec.finalizers.iter().flatten())
            .any(|finalizer| finalizer == FINALIZER);
        if !namespace.is_deleting() || finalized {
            return Ok(());
        }
        let remains = self.empty(key).await;
        if remains.is_empty() {
            return self.finalize(&namespace).await;
        }
        let left: usize = remains.objects.values().sum();
        self.queue.pace(key, OBJECT_WEIGHT * left);
        self.report(&namespace, &remains).await?;
        Err(ReconcileError::Waiting {
            what: format!("the content of namespace {key} to be deleted"),
        })
    }
}

fn count(name: &str, left: &[Object], remains: &mut Remains) {
    if left.is_empty() {
        return;
    }
    *remains.objects.entry(name.to_owned()).or_default() += left.len();
    for object in left {
        for finalizer in object.finalizers() {
            *remains.finalizers.entry(finalizer.to_owned()).or_default() += 1;
        }
    }
}

fn conditions_of(remains: &Remains, now: Timestamp) -> Vec<NamespaceCondition> {
    let condition = |type_: &str, bad: bool, reason: &str, message: String| NamespaceCondition {
        type_: type_.to_owned(),
        status: if bad { "True" } else { "False" }.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message),
        last_transition_time: Some(Time(now)),
    };
    let list = |counts: &BTreeMap<String, usize>, verb: &str| {
        counts
            .iter()
            .map(|(name, count)| reason::INSTANCES.with([name, &verb, count]))
            .collect::<Vec<_>>()
            .join(", ")
    };
    let failed = !remains.failures.is_empty();
    vec![
        if remains.undiscovered.is_empty() {
            condition(
                "NamespaceDeletionDiscoveryFailure",
                false,
                "ResourcesDiscovered",
                "All resources successfully discovered".to_owned(),
            )
        } else {
            condition(
                "NamespaceDeletionDiscoveryFailure",
                true,
                "DiscoveryFailed",
                format!(
                    "Discovery failed for some groups, {} failing: unable to retrieve the complete list of server APIs: {}",
                    remains.undiscovered.len(),
                    remains.undiscovered.join(", ")
                ),
            )
        },
        condition(
            "NamespaceDeletionGroupVersionParsingFailure",
            false,
            "ParsedGroupVersions",
            "All legacy kube types successfully parsed".to_owned(),
        ),
        if failed {
            condition(
                "NamespaceDeletionContentFailure",
                true,
                "ContentDeletionFailed",
                format!(
                    "Failed to delete all resource types, {} remaining: {}",
                    remains.failures.len(),
                    remains.failures.join(", ")
                ),
            )
        } else {
            condition(
                "NamespaceDeletionContentFailure",
                false,
                "ContentDeleted",
                "All content successfully deleted, may be waiting on finalization".to_owned(),
            )
        },
        if remains.objects.is_empty() {
            condition(
                "NamespaceContentRemaining",
                false,
                "ContentRemoved",
                "All content successfully removed".to_owned(),
            )
        } else {
            condition(
                "NamespaceContentRemaining",
                true,
                "SomeResourcesRemain",
                reason::CONTENT_REMAINS.with([&list(&remains.objects, "has")]),
            )
        },
        if remains.finalizers.is_empty() {
            condition(
                "NamespaceFinalizersRemaining",
                false,
                "ContentHasNoFinalizers",
                "All content-preserving finalizers finished".to_owned(),
            )
        } else {
            condition(
                "NamespaceFinalizersRemaining",
                true,
                "SomeFinalizersRemain",
                format!(
                    "Some content in the namespace has finalizers remaining: {}",
                    list(&remains.finalizers, "in")
                ),
            )
        },
    ]
}

/// Sets a condition, with a new transition time only if its status changed.
fn set(conditions: &mut Vec<NamespaceCondition>, mut next: NamespaceCondition) {
    let Some(current) = conditions
        .iter_mut()
        .find(|condition| condition.type_ == next.type_)
    else {
        conditions.push(next);
        return;
    };
    if current.status == next.status {
        next.last_transition_time = current.last_transition_time.take();
    }
    *current = next;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_conditions_name_what_is_left() {
        let now = Timestamp::UNIX_EPOCH;
        let mut remains = Remains::default();
        let pod = Object::from_value(json!({"metadata": {"finalizers": ["a.example/x"]}}));
        count("pods.", &pod.into_iter().collect::<Vec<_>>(), &mut remains);
        assert!(!remains.is_empty());
        let mut conditions = Vec::new();
        for condition in conditions_of(&remains, now) {
            set(&mut conditions, condition);
        }
        let message = |conditions: &[NamespaceCondition], type_: &str| {
            conditions
                .iter()
                .find(|condition| condition.type_ == type_)
                .and_then(|condition| condition.message.clone())
                .unwrap_or_default()
        };
        assert_eq!(
            message(&conditions, "NamespaceContentRemaining"),
            "Some resources are remaining: pods. has 1 resource instances"
        );
        assert_eq!(
            message(&conditions, "NamespaceFinalizersRemaining"),
            "Some content in the namespace has finalizers remaining: a.example/x in 1 resource \
             instances"
        );
        for condition in conditions_of(&Remains::default(), now) {
            set(&mut conditions, condition);
        }
        assert_eq!(conditions.len(), 5);
        assert!(
            conditions
                .iter()
                .all(|condition| condition.status == "False")
        );
    }
}
