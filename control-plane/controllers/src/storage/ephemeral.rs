//! Creates the claims of generic ephemeral volumes. The pod owns them, so they go with it.
//!
//! Watches: Pods and PersistentVolumeClaims. Changes: claims. Who reacts next: the binder and the scheduler.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimTemplate};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_client::{Client, Informer, InformerEvent, PodView, object_key};
use pintle_kube_types::storage;

use super::shared::{self, BY_CLAIM};
use crate::runtime::harness::{Host, Reconcile, ReconcileError, synced};
use crate::runtime::queue::WorkQueue;
use crate::runtime::report::{Notice, Reporter};
use crate::runtime::{objects, owner, pods};

/// The controller. Its keys are pods.
pub(super) struct EphemeralVolumes {
    client: Client,
    pods: Informer<PodView>,
    claims: Informer<PersistentVolumeClaim>,
    reporter: Reporter,
}

/// The name of each ephemeral volume, of its claim, and the claim's template.
fn templates(
    pod: &PodView,
) -> impl Iterator<Item = (&str, String, &PersistentVolumeClaimTemplate)> {
    storage::pod_claims(pod).filter_map(|(volume, claim)| {
        let template = volume.ephemeral.as_ref()?.volume_claim_template.as_ref()?;
        Some((volume.name.as_str(), claim, template))
    })
}

fn new_claim(
    pod: &PodView,
    name: &str,
    template: &PersistentVolumeClaimTemplate,
) -> PersistentVolumeClaim {
    let meta = template.metadata.clone().unwrap_or_default();
    PersistentVolumeClaim {
        metadata: ObjectMeta {
            name: Some(name.to_owned()),
            namespace: pod.metadata.namespace.clone(),
            labels: meta.labels,
            annotations: meta.annotations,
            owner_references: Some(vec![owner::controller_reference(pod)]),
            ..ObjectMeta::default()
        },
        spec: Some(template.spec.clone()),
        status: None,
    }
}

impl EphemeralVolumes {
    pub(super) fn start(host: &mut Host) {
        let (client, queue) = (host.client(Self::NAME), WorkQueue::new());
        let this = Arc::new(Self {
            pods: shared::pods_by_claim(&client),
            claims: client.informer(),
            reporter: Reporter::new(host.recorder(Self::NAME, "ephemeral_volume"), &queue),
            client,
        });
        let keys = queue.clone();
        let enqueue = move |pod: &PodView| {
            if templates(pod).next().is_some() {
                keys.add(object_key(&pod.metadata));
            }
        };
        let (users, enqueue_user) = (this.pods.clone(), enqueue.clone());
        host.watch(&this.pods, move |event| {
            if let InformerEvent::Added(pod) | InformerEvent::Deleted(pod) = event {
                enqueue(&pod);
            }
        });
        host.watch(&this.claims, move |event| {
            if let InformerEvent::Added(claim) | InformerEvent::Deleted(claim) = event {
                for pod in users.by_index(BY_CLAIM, &object_key(&claim.metadata)) {
                    enqueue_user(&pod);
                }
            }
        });
        host.work(&this, &queue, 4, synced(&[&this.claims]));
    }
}

impl Reconcile for EphemeralVolumes {
    const NAME: &'static str = "ephemeral-volume-controller";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let Some(pod) = self.pods.get(key).filter(|pod| pods::is_active(pod)) else {
            self.reporter.set(key, Vec::new());
            return Ok(());
        };
        let (mut notices, mut result) = (Vec::new(), Ok(()));
        for (volume, name, template) in templates(&pod) {
            let claim_key = objects::sibling(&pod.metadata, &name);
            let why = match self.claims.get(&claim_key) {
                Some(claim) if storage::is_for_pod(&claim, &pod) => continue,
                Some(_) => {
                    format!("PVC {claim_key} was not created for pod {key} (pod is not owner)")
                }
                None => match self.client.create(&new_claim(&pod, &name, template)).await {
                    Err(error) if !error.is_already_exists() => {
                        let why = format!("create PVC {name}: {error}");
                        result = Err(error.into());
                        why
                    }
                    _ => continue,
                },
            };
            let message = format!("ephemeral volume {volume}: {why}");
            notices.push(Notice::warning(&*pod, "FailedBinding", message));
        }
        self.reporter.set(key, notices);
        result
    }
}
