//! Keeps a tenant from deleting a claim under its pod by removing the finalizer, which Kubernetes allows.
//!
//! The pod would keep its device or volume, while the quota and the scheduler count it as free.

use k8s_openapi::api::core::v1::Pod;
use pintle_api::access::Access;
use pintle_api::admission::{Operation, Plugin, Review};
use pintle_api::auth::UserInfo;
use pintle_api::auth::authorize::Authorizers;
use pintle_api::storage::lister::Lister;
use pintle_kube_codec::Codec;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::lookup::{at, items};
use pintle_kube_types::{Object, Status, device_claims, storage};
use pintle_macros::async_trait;

const DEVICES: &str = "resource.k8s.io";

pub(crate) struct ClaimInUse(pub(crate) Lister, pub(crate) Authorizers);

#[async_trait]
impl Plugin for ClaimInUse {
    fn handles(&self, review: &Review<'_>) -> bool {
        matches!(
            (review.operation, review.attributes.target()),
            (
                Operation::Update | Operation::Delete,
                (DEVICES, "resourceclaims", _)
            ) | (Operation::Update, ("", "persistentvolumeclaims", _))
        )
    }

    async fn validate(&self, review: &mut Review<'_>, new: Option<&Object>) -> Result<(), Status> {
        let Some(old) = review.old else { return Ok(()) };
        let user = &review.attributes.user;
        let fault = if review.attributes.target().0 == DEVICES {
            self.device_fault(user, old, new).await
        } else {
            self.volume_fault(user, old, new).await?
        };
        fault.map_or(Ok(()), |why| Err(review.refuse(old, &why)))
    }
}

fn removes(finalizer: &str, old: &Object, new: Option<&Object>) -> bool {
    let has = |claim: &Object| claim.finalizers().contains(&finalizer);
    has(old) && new.is_some_and(|new| !has(new))
}

impl ClaimInUse {
    async fn device_fault(
        &self,
        user: &UserInfo,
        old: &Object,
        new: Option<&Object>,
    ) -> Option<String> {
        use device_claims::FINALIZER;

        let mut consumers = items(at(old, "/status/reservedFor")).iter();
        let why = if removes(FINALIZER, old, new) && !at(old, "/status/allocation").is_null() {
            format!("the finalizer {FINALIZER} stays while the claim is allocated")
        } else if new.is_none()
            && !old.finalizers().contains(&FINALIZER)
            && consumers.any(|it| it["resource"] == "pods")
        {
            // An administrator allocated it, or it lost the finalizer under an earlier release.
            "the claim is reserved for pods".to_owned()
        } else {
            return None;
        };
        let access = Access {
            subresource: Some("binding"),
            ..Access::resource(user, "update", DEVICES, "resourceclaims")
        };
        (!self.1.allows(&access).await).then(|| format!("{why}; delete its pods first"))
    }

    async fn volume_fault(
        &self,
        user: &UserInfo,
        old: &Object,
        new: Option<&Object>,
    ) -> Result<Option<String>, Status> {
        use storage::CLAIM_PROTECTION;

        // The controller may update the claims of all namespaces.
        let access = Access::resource(user, "update", "", "persistentvolumeclaims");
        if !removes(CLAIM_PROTECTION, old, new) || self.1.allows(&access).await {
            return Ok(None);
        }
        self.0.catch_up().await?;
        for entry in self.0.list("", "pods", old.namespace()) {
            let pod = Pod::from_json(&entry.resident_json()).map_err(Status::internal_error)?;
            if !pod.node_name().is_empty()
                && !pod.has_ended()
                && storage::pod_claims(&pod).any(|(_, name)| old.name() == Some(&name))
            {
                let pod = pod.name();
                return Ok(Some(format!(
                    "the finalizer {CLAIM_PROTECTION} stays while pod {pod} uses the claim; delete the pod first"
                )));
            }
        }
        Ok(None)
    }
}
