//! Keeps the annotations that tell nodes to announce or serve a Service's addresses to those who may write its status.
//!
//! Exported manifests carry them and replacements omit them, so another user's change is undone instead of refused.

use pintle_api::access::Access;
use pintle_api::admission::{Operation, Plugin, Review};
use pintle_api::auth::authorize::Authorizers;
use pintle_kube_types::announce::ELECTED;
use pintle_kube_types::load_balancer::UNLISTED;
use pintle_kube_types::{ANNOUNCED_BY, Object, Status};
use pintle_macros::async_trait;
use serde_json::Value;

pub(crate) struct AnnouncerAnnotations(pub(crate) Authorizers);

#[async_trait]
impl Plugin for AnnouncerAnnotations {
    fn handles(&self, review: &Review<'_>) -> bool {
        matches!(review.operation, Operation::Create | Operation::Update)
            && review.attributes.target() == ("", "services", None)
    }

    async fn mutate(&self, review: &mut Review<'_>, new: &mut Object) -> Result<(), Status> {
        let access = Access {
            verb: "update",
            subresource: Some("status"),
            ..review.attributes.access()
        };
        for key in [ANNOUNCED_BY, ELECTED, UNLISTED] {
            let stored = review.old.and_then(|old| old.annotation(key));
            if new.annotation(key) == stored || self.0.allows(&access).await {
                continue;
            }
            if new.annotation(key).is_some() {
                review.warnings.push(format!(
                    "annotation {key} is ignored: changing it requires permission to update services/status"
                ));
            }
            let annotations = new
                .0
                .get_mut("metadata")
                .and_then(|it| it.get_mut("annotations"));
            if let Some(annotations) = annotations.and_then(Value::as_object_mut) {
                annotations.remove(key);
            }
            if let Some(stored) = stored {
                new.set_annotation(key, stored);
            }
        }
        Ok(())
    }
}
