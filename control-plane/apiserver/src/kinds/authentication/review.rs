//! TokenReview and SelfSubjectReview: the user that a credential authenticates.

use k8s_openapi::api::authentication::v1::{SelfSubjectReview, TokenReview};
use pintle_api::auth::UserInfo;
use pintle_api::auth::rbac::strings;
use pintle_api::clock::rfc3339;
use pintle_api::config::ApiConfig;
use pintle_api::registry::strategy::Plain;
use pintle_api::registry::{Attributes, Context, Handler, Resource};
use pintle_api::request::options::WriteOptions;
use pintle_api::table::DEFAULT;
use pintle_kube_types::{Object, Status};
use pintle_macros::async_trait;
use pintle_util::sort::CollectTree as _;
use serde_json::{Map, Value, json};

pub(crate) fn self_resource() -> Resource {
    Resource::of::<SelfSubjectReview>(Plain, &DEFAULT).served_by(&["create"], ReviewSelf)
}

pub(crate) fn token_resource() -> Resource {
    Resource::of::<TokenReview>(Plain, &DEFAULT).served_by(&["create"], ReviewToken)
}

struct ReviewSelf;

#[async_trait]
impl Handler for ReviewSelf {
    async fn create(
        &self,
        context: &dyn Context,
        attributes: &Attributes,
        _: &WriteOptions,
        _: Object,
    ) -> Result<Object, Status> {
        let mut review = Object::of_kind(&attributes.resource.gvk());
        review.set_creation_timestamp(Some(&rfc3339(context.config().clock.now())));
        review.set_path(
            &["status"],
            json!({"userInfo": user_fields(&attributes.user)}),
        );
        Ok(review)
    }
}

struct ReviewToken;

#[async_trait]
impl Handler for ReviewToken {
    async fn create(
        &self,
        context: &dyn Context,
        _: &Attributes,
        _: &WriteOptions,
        mut review: Object,
    ) -> Result<Object, Status> {
        let token = review.str_at(&["spec", "token"]).unwrap_or_default();
        if token.is_empty() {
            return Err(Status::bad_request(
                "token is required for TokenReview in authentication",
            ));
        }
        let audiences = strings(review.pointer("/spec/audiences"));
        let mut reviewed = review_token(context.config(), token, &audiences).await;
        if reviewed.is_err() {
            // The token's service account or pod may not have reached this server yet.
            context.storage().catch_up().await?;
            let authenticator = &context.config().authenticator;
            reviewed = authenticator
                .review_token(token, &audiences)
                .map_or(reviewed, Ok);
        }
        let status = match reviewed {
            Ok((user, audiences)) => {
                json!({"authenticated": true, "user": user_fields(&user), "audiences": audiences})
            }
            Err(error) => json!({"user": {}, "error": error}),
        };
        review.set_path(&["status"], status);
        Ok(review)
    }
}

/// The user of a token and those of `audiences` that it is valid for, or why it is refused.
async fn review_token(
    config: &ApiConfig,
    token: &str,
    audiences: &[String],
) -> Result<(UserInfo, Vec<String>), String> {
    if let Some(found) = config.authenticator.review_token(token, audiences) {
        return Ok(found);
    }
    let api = config.jwt.api_audience().to_owned();
    if (audiences.is_empty() || audiences.contains(&api))
        && let Some(result) = config.jwt.authenticate(token, config.clock.now()).await
    {
        return Ok((result.map_err(|error| error.to_string())?, vec![api]));
    }
    Err("invalid bearer token".to_owned())
}

/// A user as the API shows it, without empty fields.
pub(crate) fn user_fields(user: &UserInfo) -> Map<String, Value> {
    [
        ("username", user.name.is_empty(), json!(user.name)),
        ("uid", user.uid.is_empty(), json!(user.uid)),
        ("groups", user.groups.is_empty(), json!(user.groups)),
        ("extra", user.extra.is_empty(), json!(user.extra)),
    ]
    .into_iter()
    .filter(|(_, is_empty, _)| !is_empty)
    .map(|(field, _, value)| (field.to_owned(), value))
    .collect_tree()
}
