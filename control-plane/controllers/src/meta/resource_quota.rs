//! Keeps the status of ResourceQuotas: admission adds usage, and this controller recounts to release it.
//!
//! Watches: ResourceQuotas, and only those resources that some quota limits. Changes: the quotas' status.
//! Who reacts next: admission.
//!
//! A recount lists the objects after reading the quota and writes on condition of the quota's
//! resourceVersion, so it never erases a concurrent charge. While charges keep coming, admission recounts instead. The work queue's keys are namespaces.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::{ResourceQuota, ResourceQuotaStatus};
use k8s_openapi::api::resource::v1::DeviceClass;
use parking_lot::Mutex;
use pintle_client::{Client, Informer, ListParams, ObjectEvent, ObjectEventKind, to_object};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::resource_list::{self, ResourceList};
use pintle_kube_types::{GroupVersionResource, Object, Status, quota};
use pintle_util::sort::CollectTree as _;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::runtime::harness::{Host, Reconcile, ReconcileError, synced};
use crate::runtime::objects;
use crate::runtime::queue::WorkQueue;

const BY_RESOURCE: &str = "limited-resource";
/// Delay of the recount that verifies a charge, or reverts a client's edit of the status.
const VERIFY_DELAY: Duration = Duration::from_secs(30);
/// Releases are batched for this multiple of the last recount's duration, which bounds their CPU share.
const PACING: u32 = 10;
const MIN_DELAY: Duration = Duration::from_millis(20);
const MAX_DELAY: Duration = Duration::from_secs(10);
const WATCH_RETRY: Duration = Duration::from_secs(1);

/// The controller; see the module documentation.
pub(crate) struct ResourceQuotas {
    client: Client,
    quotas: Informer<ResourceQuota>,
    classes: Informer<DeviceClass>,
    queue: WorkQueue,
    spec_changed: Notify,
    /// The batching delay of each namespace that has a quota.
    delays: Mutex<HashMap<String, Duration>>,
}

/// The API resources that a quota limits.
fn limited(quota: &ResourceQuota) -> Vec<String> {
    let hard = quota.spec.iter().flat_map(|spec| &spec.hard).flatten();
    let consumers = hard.flat_map(|(name, _)| {
        let claims = quota::extended_resource(name).map(|_| quota::DEVICE_CLAIMS);
        quota::consumer(name).into_iter().chain(claims)
    });
    let resources: BTreeSet<_> = consumers.collect_tree();
    resources.into_iter().map(str::to_owned).collect()
}

/// Whether an update may have reduced the object's usage or moved it out of a scope.
fn may_release(resource: &str, json: &[u8]) -> bool {
    match resource {
        "pods" => Object::from_slice(json).is_ok_and(|pod| {
            quota::is_finished(&pod)
                || pod.deletion_timestamp().is_some()
                // It may have been resized.
                || pod.generation() > 1
                || pod.pointer("/spec/activeDeadlineSeconds").is_some()
        }),
        other => matches!(other, "persistentvolumeclaims" | "services"),
    }
}

impl ResourceQuotas {
    /// Starts the controller's tasks.
    pub(crate) fn start(host: &mut Host) {
        let client = host.client("resourcequota-controller");
        let this = Arc::new(Self {
            quotas: client.informer(),
            classes: client.informer(),
            client,
            queue: WorkQueue::new(),
            spec_changed: Notify::new(),
            delays: Mutex::default(),
        });
        this.quotas.add_index(BY_RESOURCE, limited);
        host.route(&this.quotas, &this, |this, event| {
            let (old, new) = objects::sides(event);
            let Some(quota) = new.or(old) else { return };
            let namespace = quota.namespace().to_owned();
            if old.map(|old| &old.spec) == new.map(|new| &new.spec) {
                this.queue.add_after(namespace, VERIFY_DELAY);
            } else {
                this.queue.add(namespace);
                this.spec_changed.notify_one();
            }
        });
        host.route(&this.classes, &this, |this, _| {
            this.recount_all(quota::DEVICE_CLAIMS);
        });
        let controller = Arc::clone(&this);
        host.spawn(async move { controller.watch_limited().await });
        host.work(&this, &this.queue, 2, synced(&[&this.classes]));
    }

    /// The served resources that can be counted, by the name that quotas use.
    fn countable(&self) -> HashMap<String, GroupVersionResource> {
        self.client
            .resources()
            .into_iter()
            .filter(|resource| resource.namespaced && resource.verbs.contains(&"watch"))
            .map(|resource| (resource.gvr.group_resource().to_string(), resource.gvr))
            .collect()
    }

    /// Keeps one watch per limited resource as quotas and the registry change.
    async fn watch_limited(&self) {
        let mut registry = self.client.resource_changes();
        let mut running = HashMap::<GroupVersionResource, CancellationToken>::new();
        let mut watches = FuturesUnordered::new();
        loop {
            let mut unwanted = std::mem::take(&mut running);
            for (resource, gvr) in self.countable() {
                if self.quotas.count_by_index(BY_RESOURCE, &resource) == 0 {
                    continue;
                }
                let stop = unwanted.remove(&gvr).unwrap_or_else(|| {
                    let stop = CancellationToken::new();
                    watches.push(
                        stop.clone()
                            .run_until_cancelled_owned(self.watch(resource, gvr.clone())),
                    );
                    stop
                });
                running.insert(gvr, stop);
            }
            for (gvr, stop) in unwanted {
                stop.cancel();
                self.recount_all(&gvr.group_resource().to_string());
            }
            tokio::select! {
                () = self.spec_changed.notified() => {}
                Some(()) = super::resources_changed(&mut registry) => {}
                Some(_) = watches.next() => {}
            }
        }
    }

    async fn watch(&self, resource: String, gvr: GroupVersionResource) {
        loop {
            match self
                .client
                .watch_raw(&gvr, None, &ListParams::without_data())
                .await
            {
                Ok(mut watch) => {
                    while let Some(Ok(event)) = watch.next().await {
                        self.observe(&resource, &event);
                    }
                }
                Err(error) => tracing::warn!(%resource, %error, "failed to watch for quota"),
            }
            tokio::time::sleep(WATCH_RETRY).await;
        }
    }

    fn recount_all(&self, resource: &str) {
        for quota in self.quotas.by_index(BY_RESOURCE, resource) {
            self.queue.add(quota.namespace().to_owned());
        }
    }

    fn observe(&self, resource: &str, event: &ObjectEvent) {
        if event.kind == ObjectEventKind::InitialEventsEnd {
            // Covers whatever changed while there was no watch.
            self.recount_all(resource);
        }
        let Some((namespace, _)) = event.key.split_once('/') else {
            return;
        };
        let quotas = self.quotas.list_namespace(namespace);
        if !quotas
            .iter()
            .flat_map(|quota| limited(quota))
            .any(|name| name == resource)
        {
            return;
        }
        let delay = match event.kind {
            ObjectEventKind::Added => VERIFY_DELAY,
            ObjectEventKind::Modified if !may_release(resource, &event.object) => return,
            _ => self
                .delays
                .lock()
                .get(namespace)
                .copied()
                .unwrap_or(MIN_DELAY),
        };
        self.queue.add_after(namespace.to_owned(), delay);
    }

    async fn read(&self, namespace: &str) -> Result<Vec<ResourceQuota>, Status> {
        let all = ListParams::default();
        Ok(self.client.list(Some(namespace), &all).await?.0)
    }

    /// The usage of each quota. Every resource is listed once.
    async fn count(
        &self,
        namespace: &str,
        quotas: &[ResourceQuota],
    ) -> Result<Vec<ResourceList>, Status> {
        let resources: BTreeSet<_> = quotas.iter().flat_map(limited).collect_tree();
        let mut usage = vec![ResourceList::new(); quotas.len()];
        let (mut pods, mut claims) = (Vec::new(), Vec::new());
        for (resource, gvr) in self.countable() {
            if !resources.contains(&resource) {
                continue;
            }
            let (objects, _) = self
                .client
                .dyn_list(&gvr, Some(namespace), &ListParams::without_data())
                .await?;
            let now = self.client.now();
            for (quota, used) in quotas.iter().zip(&mut usage) {
                used.extend(quota::used(&to_object(quota)?, &resource, &objects, now));
            }
            if let Some(next) = objects
                .iter()
                .filter_map(quota::expiry)
                .filter(|end| *end > now)
                .min()
            {
                self.queue.add_after(
                    namespace.to_owned(),
                    next.duration_since(now).unsigned_abs(),
                );
            }
            match resource.as_str() {
                "pods" => pods = objects,
                quota::DEVICE_CLAIMS => claims = objects,
                _ => {}
            }
        }
        if !claims.is_empty() {
            let classes = self.classes.list();
            let classes = classes.iter().map(|it| to_object(&**it));
            let (classes, now) = (classes.collect::<Result<Vec<_>, _>>()?, self.client.now());
            for (quota, used) in quotas.iter().zip(&mut usage) {
                let claimed = quota::all_claimed(&to_object(quota)?, &claims, &classes, &pods, now);
                resource_list::add(used, &claimed);
            }
        }
        Ok(usage)
    }
}

impl Reconcile for ResourceQuotas {
    const NAME: &'static str = "resource-quota";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let quotas = self.read(key).await?;
        if quotas.is_empty() {
            self.delays.lock().remove(key);
            return Ok(());
        }
        let started = Instant::now();
        let usage = self.count(key, &quotas).await?;
        let delay = (started.elapsed() * PACING).clamp(MIN_DELAY, MAX_DELAY);
        self.delays.lock().insert(key.to_owned(), delay);
        let mut unwritten = HashMap::new();
        for (mut quota, used) in quotas.into_iter().zip(usage) {
            let status = Some(ResourceQuotaStatus {
                hard: quota.spec.as_ref().and_then(|spec| spec.hard.clone()),
                used: (!used.is_empty()).then(|| {
                    used.into_iter()
                        .map(|(name, amount)| (name, amount.into()))
                        .collect_tree()
                }),
            });
            if quota.status == status {
                unwritten.insert(quota.metadata.name, quota.metadata.resource_version);
                continue;
            }
            quota.status = status;
            match self.client.update_status(&quota).await {
                // Charges conflict routinely, so this does not back off.
                Err(error) if error.is_conflict() => self.queue.add_after(key.to_owned(), delay),
                Err(error) if !error.is_not_found() => return Err(error.into()),
                _ => {}
            }
        }
        // An object created during the count can make a stale status look right, and no write conflicts then.
        let was_charged = |quota: &ResourceQuota| {
            let counted = unwritten.get(&quota.metadata.name);
            counted.is_some_and(|version| *version != quota.metadata.resource_version)
        };
        if !unwritten.is_empty() && self.read(key).await?.iter().any(was_charged) {
            self.queue.add_after(key.to_owned(), delay);
        }
        Ok(())
    }
}
