//! Creates a pod's ResourceClaims from their templates, and names them in the pod's status.
//!
//! Watches: Pods, ResourceClaims and ResourceClaimTemplates. Changes: claims, and pods' status. Who reacts next: the
//! scheduler.
//!
//! A claim's name is a function of the pod's UID, so neither a stale cache nor a new leader can create a second one.

use std::sync::Arc;

use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use pintle_client::{Client, Informer, InformerEvent, Patch, PodView, object_key};
use pintle_kube_types::Status;
use pintle_kube_types::access::Meta;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::device_claims::{self, ClaimName, ENTRY_ANNOTATION};
use pintle_reason as reason;
use serde_json::json;

use super::{ACCOUNT, LazyQueue, WORKERS};
use crate::runtime::harness::{Host, Reconcile, ReconcileError};
use crate::runtime::report::{Notice, Reporter};
use crate::runtime::{objects, owner, pods};

const BY_TEMPLATE: &str = "resource-claim-template";

#[derive(Debug, thiserror::Error)]
enum CreateError {
    #[error("{}", reason::NO_CLAIM_TEMPLATE.with([.0]))]
    NoTemplate(String),
    #[error("ResourceClaim {0} was not created for this pod (pod is not owner)")]
    NotOwned(String),
    #[error("failed to create ResourceClaim: {0}")]
    Refused(Status),
}

/// The controller. Its keys are pods.
pub(super) struct Templates {
    client: Client,
    pods: Informer<PodView>,
    claims: Informer<ResourceClaim>,
    sources: Informer<ResourceClaimTemplate>,
    reporter: Reporter,
}

fn template_keys(pod: &PodView) -> Vec<String> {
    (device_claims::entries(pod).iter())
        .filter_map(|entry| entry.resource_claim_template_name.as_ref())
        .map(|name| objects::sibling(&pod.metadata, name))
        .collect()
}

fn claim_name(pod: &impl Meta, entry: &str) -> String {
    device_claims::generated_name(pod.name(), pod.uid(), entry)
}

fn new_claim(pod: &PodView, entry: &str, template: &ResourceClaimTemplate) -> ResourceClaim {
    let template = template.spec.clone().unwrap_or_default();
    let meta = template.metadata.unwrap_or_default();
    let mut annotations = meta.annotations.unwrap_or_default();
    annotations.insert(ENTRY_ANNOTATION.to_owned(), entry.to_owned());
    // The claim waits for the pod to end, so a foreground deletion of the pod must not wait for the claim.
    let owner = OwnerReference {
        block_owner_deletion: None,
        ..owner::controller_reference(pod)
    };
    ResourceClaim {
        metadata: ObjectMeta {
            name: Some(claim_name(&pod.metadata, entry)),
            namespace: pod.metadata.namespace.clone(),
            labels: meta.labels,
            annotations: Some(annotations),
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        },
        spec: template.spec,
        status: None,
    }
}

impl Templates {
    pub(super) fn start(host: &mut Host) {
        let (client, queue) = (host.client(ACCOUNT), LazyQueue::new());
        let this = Arc::new(Self {
            pods: client.informer(),
            claims: client.informer(),
            sources: client.informer(),
            reporter: Reporter::new(host.recorder(ACCOUNT, "resource_claim"), &queue.keys),
            client,
        });
        let keys = queue.clone();
        host.watch(&this.pods, move |event| {
            if let Some(pod) = objects::latest(&event)
                && !template_keys(pod).is_empty()
            {
                keys.add(object_key(&pod.metadata));
            }
        });
        let keys = queue.clone();
        host.watch(&this.claims, move |event| {
            if let (Some(old), new) = objects::sides(&event)
                && let Some(pod) = old.controller().filter(|it| it.kind == "Pod")
                && new.is_none_or(|new| new.controller() != Some(pod))
            {
                keys.add(objects::sibling(&old.metadata, &pod.name));
            }
        });
        let (keys, users) = (queue.clone(), this.pods.clone());
        host.watch(&this.sources, move |event| {
            if let InformerEvent::Added(template) = event {
                users.add_index(BY_TEMPLATE, template_keys);
                for pod in users.by_index(BY_TEMPLATE, &object_key(&template.metadata)) {
                    keys.add(object_key(&pod.metadata));
                }
            }
        });
        let (ready, sources) = (LazyQueue::ready(host), this.sources.clone());
        host.work_once_needed(&this, &queue.keys, WORKERS, queue.used, async move {
            ready.await;
            sources.synced().await;
        });
    }

    fn cached(&self, pod: &PodView, name: &str) -> Option<Arc<ResourceClaim>> {
        self.claims.get(&objects::sibling(&pod.metadata, name))
    }

    /// Returns the name of the entry's claim, once that exists.
    async fn ensure(
        &self,
        pod: &PodView,
        entry: &str,
        template: &str,
    ) -> Result<String, CreateError> {
        let name = claim_name(&pod.metadata, entry);
        let claim = if let Some(claim) = self.cached(pod, &name) {
            claim
        } else {
            let error = match self.sources.get(&objects::sibling(&pod.metadata, template)) {
                Some(source) => match self.client.create(&new_claim(pod, entry, &source)).await {
                    Ok(_) => return Ok(name),
                    Err(status) => CreateError::Refused(status),
                },
                None => CreateError::NoTemplate(template.to_owned()),
            };
            // The cache may lack the claim, and a quota refuses a duplicate before the store does.
            let namespace = pod.metadata.namespace.as_deref();
            Arc::new(self.client.get(namespace, &name).await.or(Err(error))?)
        };
        if device_claims::is_for_pod(&claim, pod) {
            Ok(name)
        } else {
            Err(CreateError::NotOwned(name))
        }
    }
}

impl Reconcile for Templates {
    const NAME: &'static str = "resource-claim-template-controller";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let Some(pod) = self.pods.get(key).filter(|pod| pods::is_active(pod)) else {
            self.reporter.set(key, Vec::new());
            return Ok(());
        };
        let is_owned = |claim: Arc<ResourceClaim>| device_claims::is_for_pod(&claim, &pod);
        let (mut statuses, mut failure) = (Vec::new(), None);
        for (entry, recorded) in device_claims::of_pod(&pod) {
            let template = match (&entry.resource_claim_template_name, recorded) {
                (None, _) | (_, ClaimName::NotNeeded) => continue,
                (_, ClaimName::Generated(it)) if self.cached(&pod, it).is_some_and(is_owned) => {
                    continue;
                }
                (Some(template), _) => template,
            };
            match self.ensure(&pod, &entry.name, template).await {
                Ok(name) if recorded == ClaimName::Generated(&name) => {}
                Ok(name) => statuses.push(json!({"name": entry.name, "resourceClaimName": name})),
                Err(error) => {
                    failure = Some((&entry.name, error));
                    break;
                }
            }
        }
        let notice = failure.as_ref().map(|(entry, error)| {
            let message = format!("PodResourceClaim {entry}: {error}");
            Notice::warning(&*pod, "FailedResourceClaimCreation", message)
        });
        self.reporter.set(key, Vec::from_iter(notice));
        if !statuses.is_empty() {
            let meta = &pod.metadata;
            let patch = Patch::Strategic(json!({
                "metadata": {"uid": meta.uid},
                "status": {"resourceClaimStatuses": statuses},
            }));
            let (namespace, name) = (meta.namespace.as_deref(), meta.name());
            let write = self
                .client
                .patch_raw::<PodView>(namespace, name, &patch, Some("status"));
            if let Err(error) = write.await
                && !error.is_not_found()
            {
                return Err(error.into());
            }
        }
        match failure {
            None | Some((_, CreateError::NoTemplate(_))) => Ok(()),
            Some((_, CreateError::Refused(status))) => Err(status.into()),
            Some((_, CreateError::NotOwned(name))) => Err(ReconcileError::Waiting {
                what: format!("the deletion of ResourceClaim {name}"),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use pintle_kube_types::names;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_name_is_valid_short_and_unique_to_its_pod(
            pod in "[a-z]([.-]?[a-z]){0,120}",
            entry in "[a-z](-?[a-z]){0,30}",
        ) {
            let [name, other] = ["1", "2"].map(|uid| {
                let meta = ObjectMeta { name: Some(pod.clone()), uid: Some(uid.into()), ..ObjectMeta::default() };
                claim_name(&meta, &entry)
            });
            prop_assert!(name.len() <= 63 && names::dns1123_subdomain(&name).is_empty(), "{name}");
            prop_assert_ne!(name, other);
        }
    }
}
