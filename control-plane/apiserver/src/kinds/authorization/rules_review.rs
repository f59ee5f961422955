//! SelfSubjectRulesReview: the caller's permissions in a namespace.

use k8s_openapi::api::authorization::v1::SelfSubjectRulesReview;
use pintle_api::auth::authorize::aggregate;
use pintle_api::registry::strategy::Plain;
use pintle_api::registry::{Attributes, Context, Handler, Resource};
use pintle_api::request::options::WriteOptions;
use pintle_api::table::DEFAULT;
use pintle_kube_types::{Object, Status};
use pintle_macros::async_trait;
use serde_json::json;

pub(crate) fn resource() -> Resource {
    Resource::of::<SelfSubjectRulesReview>(Plain, &DEFAULT).served_by(&["create"], ReviewRules)
}

struct ReviewRules;

#[async_trait]
impl Handler for ReviewRules {
    async fn create(
        &self,
        context: &dyn Context,
        attributes: &Attributes,
        _: &WriteOptions,
        mut review: Object,
    ) -> Result<Object, Status> {
        let namespace = review.str_at(&["spec", "namespace"]);
        if namespace.is_none_or(str::is_empty) {
            return Err(Status::bad_request("no namespace on request"));
        }
        let set = context
            .authorizers()
            .rules(&attributes.user, namespace)
            .await;
        let (resources, urls): (Vec<_>, Vec<_>) =
            set.rules.into_iter().partition(|rule| rule.urls.is_empty());
        let mut status = json!({"resourceRules": resources, "nonResourceRules": urls, "incomplete": set.incomplete});
        if let Some(error) = aggregate(set.errors) {
            status["evaluationError"] = error.into();
        }
        review.set_path(&["metadata"], json!({}));
        review.set_path(&["spec"], json!({}));
        review.set_path(&["status"], status);
        Ok(review)
    }
}
