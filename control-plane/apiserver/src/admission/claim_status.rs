//! Drivers and schedulers both write a ResourceClaim's status. Each needs a further permission for its part, so that the
//! driver on one node cannot free or take the devices of another (`DRAResourceClaimGranularStatusAuthorization`).

use std::collections::BTreeSet;

use pintle_api::access::Access;
use pintle_api::admission::{Plugin, Review};
use pintle_api::auth::authorize::Authorizers;
use pintle_client::user::{SERVICE_ACCOUNT_PREFIX, UserInfo};
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, Status};
use pintle_macros::async_trait;
use pintle_util::sort::CollectTree as _;
use serde_json::json;

const NODE_NAME: &str = "authentication.kubernetes.io/node-name";

pub(crate) struct ClaimStatus(pub(crate) Authorizers);

/// The drivers whose entries in `status.devices` differ. A deallocation removes them all without their permissions.
fn changed_drivers<'a>(new: &'a Object, old: &'a Object) -> BTreeSet<&'a str> {
    if at(new, "/status/allocation").is_null() {
        return BTreeSet::new();
    }
    let [new, old] = [new, old].map(|claim| items(at(claim, "/status/devices")));
    (new.iter().chain(old))
        .filter(|it| !new.contains(it) || !old.contains(it))
        .map(|it| text(&it["driver"]))
        .collect_tree()
}

/// Whether the user is a pod on the only node that can use the claim.
fn is_on_node(user: &UserInfo, claim: &Object) -> bool {
    let Some([node]) = user.extra.get(NODE_NAME).map(Vec::as_slice) else {
        return false;
    };
    let field = json!({"key": "metadata.name", "operator": "In", "values": [node]});
    let terms = at(claim, "/status/allocation/nodeSelector/nodeSelectorTerms");
    user.name.starts_with(SERVICE_ACCOUNT_PREFIX) && *terms == json!([{"matchFields": [field]}])
}

impl ClaimStatus {
    /// The refusal, unless one of the verbs is allowed.
    async fn require(
        &self,
        access: Access<'_>,
        verbs: &[String],
        field: &str,
    ) -> Option<FieldError> {
        for verb in verbs {
            if self.0.allows(&Access { verb, ..access }).await {
                return None;
            }
        }
        let verb = verbs.first().map_or(access.verb, String::as_str);
        let detail = format!(
            "changing status.{field} requires resource=\"resourceclaims/{}\", verb={verb:?} permission: {}",
            access.subresource.unwrap_or_default(),
            Access { verb, ..access }.forbidden("")
        );
        Some(FieldError::forbidden(
            &Path::new("status").child(field),
            detail,
        ))
    }
}

#[async_trait]
impl Plugin for ClaimStatus {
    fn handles(&self, review: &Review<'_>) -> bool {
        review.attributes.target() == ("resource.k8s.io", "resourceclaims", Some("status"))
    }

    async fn validate(&self, review: &mut Review<'_>, new: Option<&Object>) -> Result<(), Status> {
        let (Some(new), Some(old)) = (new, review.old) else {
            return Ok(());
        };
        let (request, mut errors) = (review.attributes.access(), Vec::new());
        let differs = |field: &&str| at(new, "/status")[*field] != at(old, "/status")[*field];
        let changed = ["allocation", "reservedFor"].into_iter().find(differs);
        if let Some(field) = changed {
            let access = Access {
                subresource: Some("binding"),
                namespace: None,
                name: None,
                ..request
            };
            errors.extend(
                self.require(access, &[request.verb.to_owned()], field)
                    .await,
            );
        }
        for driver in changed_drivers(new, old) {
            let access = Access {
                subresource: Some("driver"),
                name: Some(driver),
                ..request
            };
            let verbs = ["associated", "arbitrary"].map(|it| format!("{it}-node:{}", request.verb));
            let first = usize::from(!is_on_node(request.user, new));
            errors.extend(self.require(access, &verbs[first..], "devices").await);
        }
        if errors.is_empty() {
            return Ok(());
        }
        let kind = review.attributes.resource.group_kind();
        Err(Status::invalid(
            &kind,
            review.name(Some(new)),
            &ErrorList(errors),
        ))
    }
}
