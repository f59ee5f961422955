//! The protection finalizers: a claim stays while a pod uses it, a volume while it is bound, and a
//! VolumeAttributesClass while a claim or volume names it.
//!
//! Watches: those three kinds and Pods. Changes: their finalizers. Admission adds the finalizer to new
//! objects; these controllers add it to those that were stored without one.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::VolumeAttributesClass;
use pintle_client::{Client, Informer, Kind, ListParams, PodView, object_key};
use pintle_kube_types::Status;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::storage::{
    self, ATTRIBUTES_CLASS_PROTECTION, CLAIM_PROTECTION, VOLUME_PROTECTION,
};

use super::shared::{self, BY_CLAIM};
use crate::runtime::harness::{Host, Reconcile, ReconcileError};
use crate::runtime::queue::WorkQueue;
use crate::runtime::{objects, pods};

const BY_ATTRIBUTES_CLASS: &str = "attributes-class";

pub(super) fn start(host: &mut Host) {
    let client = host.client(Claims::NAME);
    let pods = shared::pods_by_claim(&client);
    let claims = Protection::start(host, |client| Claims {
        client,
        pods: pods.clone(),
        listed: tokio::sync::Mutex::default(),
    });
    host.watch(&pods, move |event| {
        if let (Some(old), new) = objects::sides(&event)
            && new.is_none_or(is_shut_down)
        {
            claims.enqueue_all(shared::claim_keys(old));
        }
    });

    Protection::start(host, |_| Volumes);

    let claims: Informer<PersistentVolumeClaim> = client.informer();
    let volumes: Informer<PersistentVolume> = client.informer();
    claims.add_index(BY_ATTRIBUTES_CLASS, classes_of_claim);
    volumes.add_index(BY_ATTRIBUTES_CLASS, classes_of_volume);
    let classes = Protection::start(host, |client| AttributesClasses {
        client,
        claims: claims.clone(),
        volumes: volumes.clone(),
    });
    classes.follow(host, &claims, classes_of_claim);
    classes.follow(host, &volumes, classes_of_volume);
}

/// The rule for one kind.
trait Guard: Send + Sync + 'static {
    type Object: Kind;
    /// The controller's service account.
    const NAME: &'static str;
    const FINALIZER: &'static str;

    /// Whether an object that is being deleted has to stay.
    fn in_use(&self, object: &Self::Object) -> impl Future<Output = Result<bool, Status>> + Send;
}

struct Protection<G: Guard> {
    client: Client,
    objects: Informer<G::Object>,
    guard: G,
    queue: WorkQueue,
}

impl<G: Guard> Protection<G> {
    fn start(host: &mut Host, guard: impl FnOnce(Client) -> G) -> Arc<Self> {
        let client = host.client(G::NAME);
        let this = Arc::new(Self {
            objects: client.informer(),
            guard: guard(client.clone()),
            queue: WorkQueue::new(),
            client,
        });
        host.enqueue(&this.objects, &this.queue, objects::current_key);
        // No cache need be complete: what one lacks, the live read finds.
        host.work(&this, &this.queue, 4, async {});
        this
    }

    fn enqueue_all(&self, keys: Vec<String>) {
        for key in keys {
            self.queue.add(key);
        }
    }

    /// Reconciles the objects that a user named before it changed.
    fn follow<K: Kind>(
        self: &Arc<Self>,
        host: &mut Host,
        users: &Informer<K>,
        named: fn(&K) -> Vec<String>,
    ) {
        let this = Arc::clone(self);
        host.watch(users, move |event| {
            if let (Some(old), new) = objects::sides(&event)
                && new.is_none_or(|new| named(new) != named(old))
            {
                this.enqueue_all(named(old));
            }
        });
    }
}

impl<G: Guard> Reconcile for Protection<G> {
    const NAME: &'static str = G::NAME;

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let cached = self.objects.get(key);
        let Some(next) = cached.and_then(|object| objects::toggled(&*object, G::FINALIZER)) else {
            return Ok(());
        };
        let meta = k8s_openapi::Metadata::metadata(&next);
        if meta.deletion_timestamp.is_some() && self.guard.in_use(&next).await? {
            return Ok(());
        }
        match self.client.update(&next).await {
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Ok(()),
        }
    }
}

struct Claims {
    client: Client,
    pods: Informer<PodView>,
    listed: tokio::sync::Mutex<Listed>,
}

/// The latest list of a namespace's pods. It answers for every claim that was deleted before it was
/// taken, so that deleting many claims does not take as many lists.
#[derive(Default)]
struct Listed {
    namespace: String,
    revision: u64,
    /// By the name of each claim that a scheduled pod has: the UID of each pod that has it as an
    /// ephemeral volume, or `None` for a pod that names it.
    users: HashMap<String, Vec<Option<String>>>,
}

impl Listed {
    fn uses(&self, claim: &PersistentVolumeClaim) -> bool {
        let owner = claim.controller().map(|it| &it.uid);
        let users = self.users.get(claim.name());
        let mut users = users.into_iter().flatten();
        users.any(|pod| pod.is_none() || pod.as_ref() == owner)
    }
}

/// Whether a pod has been removed but for its finalizers.
fn is_shut_down(pod: &PodView) -> bool {
    pod.is_deleting() && pod.metadata.deletion_grace_period_seconds == Some(0)
}

/// The names of the claims that a pod keeps, each with whether it is ephemeral. An unscheduled pod
/// keeps none: no node mounts a claim that is being deleted. A pod that has shut down lets go of its
/// ephemeral claims, which a foreground deletion waits for.
fn kept_by(pod: &PodView) -> impl Iterator<Item = (String, bool)> {
    storage::pod_claims(pod)
        .map(|(volume, name)| (name, volume.ephemeral.is_some()))
        .filter(|(_, ephemeral)| {
            pods::node_name(pod).is_some() && !(*ephemeral && is_shut_down(pod))
        })
}

impl Guard for Claims {
    type Object = PersistentVolumeClaim;
    const NAME: &'static str = "pvc-protection-controller";
    const FINALIZER: &'static str = CLAIM_PROTECTION;

    async fn in_use(&self, claim: &PersistentVolumeClaim) -> Result<bool, Status> {
        let meta = &claim.metadata;
        let keeps = |pod: &PodView| {
            shared::uses(pod, claim) && kept_by(pod).any(|(name, _)| name == meta.name())
        };
        // A cache that is as recent as the claim's deletion has every pod that may have mounted it.
        let is_complete = self.pods.resource_version() >= objects::revision(meta);
        let is_used = self.pods.any_by_index(BY_CLAIM, &object_key(meta), keeps);
        if is_used || is_complete {
            return Ok(is_used);
        }
        let namespace = meta.namespace();
        let mut listed = self.listed.lock().await;
        if listed.namespace != namespace
            || listed.revision < objects::revision(meta)
            || listed.uses(claim)
        {
            let all = ListParams::default();
            let (pods, revision) = self.client.list::<PodView>(Some(namespace), &all).await?;
            let mut users: HashMap<_, Vec<_>> = HashMap::new();
            for pod in &pods {
                for (name, ephemeral) in kept_by(pod) {
                    let uid = pod.metadata.uid.clone().filter(|_| ephemeral);
                    users.entry(name).or_default().push(uid);
                }
            }
            *listed = Listed {
                namespace: namespace.to_owned(),
                revision,
                users,
            };
        }
        Ok(listed.uses(claim))
    }
}

struct Volumes;

/// Whether a volume that is being deleted has to stay.
pub(super) fn keeps_volume(volume: &PersistentVolume) -> bool {
    shared::volume_phase(volume) == "Bound"
}

impl Guard for Volumes {
    type Object = PersistentVolume;
    const NAME: &'static str = "pv-protection-controller";
    const FINALIZER: &'static str = VOLUME_PROTECTION;

    async fn in_use(&self, volume: &PersistentVolume) -> Result<bool, Status> {
        Ok(keeps_volume(volume))
    }
}

struct AttributesClasses {
    client: Client,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
}

fn classes_of_claim(claim: &PersistentVolumeClaim) -> Vec<String> {
    let (spec, status) = (claim.spec.as_ref(), claim.status.as_ref());
    let modifying = status.and_then(|it| it.modify_volume_status.as_ref());
    let names = [
        spec.and_then(|it| it.volume_attributes_class_name.clone()),
        status.and_then(|it| it.current_volume_attributes_class_name.clone()),
        modifying.and_then(|it| it.target_volume_attributes_class_name.clone()),
    ];
    names.into_iter().flatten().collect()
}

fn classes_of_volume(volume: &PersistentVolume) -> Vec<String> {
    let spec = volume.spec.iter();
    spec.filter_map(|spec| spec.volume_attributes_class_name.clone())
        .collect()
}

impl AttributesClasses {
    async fn is_named<K: Kind>(
        &self,
        name: &str,
        users: &Informer<K>,
        named: fn(&K) -> Vec<String>,
    ) -> Result<bool, Status> {
        if users.count_by_index(BY_ATTRIBUTES_CLASS, name) > 0 {
            return Ok(true);
        }
        let (stored, _) = self.client.list::<K>(None, &ListParams::default()).await?;
        Ok(stored.iter().flat_map(named).any(|it| it == name))
    }
}

impl Guard for AttributesClasses {
    type Object = VolumeAttributesClass;
    const NAME: &'static str = "volumeattributesclass-protection-controller";
    const FINALIZER: &'static str = ATTRIBUTES_CLASS_PROTECTION;

    async fn in_use(&self, class: &VolumeAttributesClass) -> Result<bool, Status> {
        let name = class.name();
        Ok(self.is_named(name, &self.claims, classes_of_claim).await?
            || self
                .is_named(name, &self.volumes, classes_of_volume)
                .await?)
    }
}
