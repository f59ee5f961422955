//! `DefaultStorageClass`, `StorageObjectInUseProtection` and `PersistentVolumeClaimResize`.

use k8s_openapi::api::storage::v1::StorageClass;
use pintle_api::admission::{Operation, Plugin, Review};
use pintle_api::storage::lister::Lister;
use pintle_kube_codec::Codec;
use pintle_kube_types::lookup::at;
use pintle_kube_types::validation::claim::requested;
use pintle_kube_types::{Object, Status, quota, storage};
use pintle_macros::async_trait;

const GROUP: &str = "storage.k8s.io";
const CLASSES: &str = "storageclasses";
const CLAIMS: &str = "persistentvolumeclaims";
const CLASS: &[&str] = &["spec", "storageClassName"];

/// Gives the default class to a new claim that names none.
pub(crate) struct DefaultStorageClass(pub(crate) Lister);

#[async_trait]
impl Plugin for DefaultStorageClass {
    fn handles(&self, review: &Review<'_>) -> bool {
        review.creates("", CLAIMS)
    }

    async fn mutate(&self, _: &mut Review<'_>, claim: &mut Object) -> Result<(), Status> {
        if claim.get_path(CLASS).is_some() || claim.annotation(storage::BETA_CLASS).is_some() {
            return Ok(());
        }
        self.0.catch_up().await?;
        let entries = self.0.list(GROUP, CLASSES, None);
        let classes: Vec<_> = entries
            .iter()
            .map(|entry| StorageClass::from_json(&entry.resident_json()))
            .collect::<Result<_, _>>()
            .map_err(|error| {
                Status::internal_error(format!("failed to decode StorageClass: {error}"))
            })?;
        let default = storage::default_class(&classes);
        if let Some(name) = default.and_then(|class| class.metadata.name.as_deref()) {
            claim.set_path(CLASS, name.into());
        }
        Ok(())
    }
}

/// Adds the finalizer that keeps a new claim, volume or VolumeAttributesClass while it is in use.
pub(crate) struct InUseProtection;

fn protection(review: &Review<'_>) -> Option<&'static str> {
    match review.attributes.target() {
        ("", CLAIMS, None) => Some(storage::CLAIM_PROTECTION),
        ("", "persistentvolumes", None) => Some(storage::VOLUME_PROTECTION),
        (GROUP, "volumeattributesclasses", None) => Some(storage::ATTRIBUTES_CLASS_PROTECTION),
        _ => None,
    }
}

#[async_trait]
impl Plugin for InUseProtection {
    fn handles(&self, review: &Review<'_>) -> bool {
        review.operation == Operation::Create && protection(review).is_some()
    }

    async fn mutate(&self, review: &mut Review<'_>, object: &mut Object) -> Result<(), Status> {
        let present = object.finalizers();
        if let Some(finalizer) = protection(review).filter(|it| !present.contains(it)) {
            let all = present.into_iter().chain([finalizer]);
            let all: Vec<_> = all.map(str::to_owned).collect();
            object.set_finalizers(&all);
        }
        Ok(())
    }
}

/// Lets a claim grow only if its class allows expansion.
pub(crate) struct ClaimResize(pub(crate) Lister);

#[async_trait]
impl Plugin for ClaimResize {
    fn handles(&self, review: &Review<'_>) -> bool {
        review.operation == Operation::Update && review.attributes.target() == ("", CLAIMS, None)
    }

    async fn validate(&self, review: &mut Review<'_>, new: Option<&Object>) -> Result<(), Status> {
        let (Some(new), Some(old)) = (new, review.old) else {
            return Ok(());
        };
        // Validation has refused any change in the size of a claim that is not bound.
        if requested(at(new, "/spec")) <= requested(at(old, "/spec")) {
            return Ok(());
        }
        let name = quota::storage_class(old);
        if !name.is_empty() && name == quota::storage_class(new) {
            // The class may have been changed a moment ago, through another server.
            self.0.catch_up().await?;
            let class = self.0.get(GROUP, CLASSES, None, name)?;
            if class.is_some_and(|class| at(&class, "/allowVolumeExpansion") == true) {
                return Ok(());
            }
        }
        Err(review.refuse(
            new,
            "only dynamically provisioned pvc can be resized and the storageclass that provisions \
             the pvc must support resize",
        ))
    }
}
