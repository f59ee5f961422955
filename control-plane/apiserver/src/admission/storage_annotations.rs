//! Refuses an annotation of the built-in storage that would have no effect: on the wrong kind, on other storage, or with a wrong value.
//!
//! Other kinds may carry them, since charts and operators copy a claim's annotations to all of their objects.

use pintle_api::admission::{Plugin, Review};
use pintle_kube_types::snapshot::FREEZE_TIMEOUT;
use pintle_kube_types::storage::{
    BACKUP_EXCLUDED, IGNORE_FS_GROUP, LOCAL_DRIVER, LOCAL_OVERCOMMIT, RESTORE_REQUESTED,
};
use pintle_kube_types::{Object, Status};
use pintle_macros::async_trait;

const VOLUME: &str = "PersistentVolume";
const CLAIM: &str = "PersistentVolumeClaim";
const CLASS: &str = "StorageClass";

/// The key, its kind, and whether it is a boolean. The node checks the timeout.
const ANNOTATIONS: [(&str, &str, bool); 5] = [
    (RESTORE_REQUESTED, VOLUME, true),
    (BACKUP_EXCLUDED, CLAIM, true),
    (IGNORE_FS_GROUP, CLAIM, true),
    (FREEZE_TIMEOUT, CLAIM, false),
    (LOCAL_OVERCOMMIT, CLASS, true),
];

pub(crate) struct StorageAnnotations;

fn kind(review: &Review<'_>) -> Option<&'static str> {
    match review.attributes.target() {
        ("", "persistentvolumes", None) => Some(VOLUME),
        ("", "persistentvolumeclaims", None) => Some(CLAIM),
        ("storage.k8s.io", "storageclasses", None) => Some(CLASS),
        _ => None,
    }
}

#[async_trait]
impl Plugin for StorageAnnotations {
    fn handles(&self, review: &Review<'_>) -> bool {
        kind(review).is_some()
    }

    async fn validate(&self, review: &mut Review<'_>, new: Option<&Object>) -> Result<(), Status> {
        let Some(new) = new else { return Ok(()) };
        for (key, owner, is_boolean) in ANNOTATIONS {
            let value = new.annotation(key);
            if value.is_none() || value == review.old.and_then(|it| it.annotation(key)) {
                continue;
            }
            if kind(review) != Some(owner) {
                let why = format!("invalid annotation {key}: set it on the {owner}");
                return Err(review.refuse(new, &why));
            }
            let driver = match owner {
                VOLUME => new.str_at(&["spec", "csi", "driver"]),
                CLASS => new.str_at(&["provisioner"]),
                // Its volume may not exist yet.
                _ => Some(LOCAL_DRIVER),
            };
            if value == Some("true") && driver != Some(LOCAL_DRIVER) {
                let why = format!("invalid annotation {key}: expected a {owner} of {LOCAL_DRIVER}");
                return Err(review.refuse(new, &why));
            }
            if is_boolean && !matches!(value, Some("true" | "false")) {
                let why = format!(r#"invalid annotation {key}: expected "true" or "false""#);
                return Err(review.refuse(new, &why));
            }
        }
        Ok(())
    }
}
