//! Administrative access to devices needs the consent of a label on the claim's namespace.

use pintle_api::admission::{Operation, Plugin, Review};
use pintle_api::storage::lister::Lister;
use pintle_kube_types::lookup::{at, items};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, Status};
use pintle_macros::async_trait;

const LABEL: &str = "resource.kubernetes.io/admin-access";

pub(crate) struct AdminAccess(pub(crate) Lister);

/// The path of the list that this write may add entries to, and of the flag in an entry.
fn flags(review: &Review<'_>) -> Option<(&'static str, &'static str)> {
    const REQUEST: &str = "exactly.adminAccess";
    let ("resource.k8s.io", plural, subresource) = review.attributes.target() else {
        return None;
    };
    match (review.operation, plural, subresource) {
        (Operation::Create, "resourceclaims", None) => Some(("spec.devices.requests", REQUEST)),
        (Operation::Create, "resourceclaimtemplates", None) => {
            Some(("spec.spec.devices.requests", REQUEST))
        }
        (Operation::Update, "resourceclaims", Some("status")) => {
            let old = review.old?;
            let is_new = at(old, "/status/allocation").is_null();
            is_new.then_some(("status.allocation.devices.results", "adminAccess"))
        }
        _ => None,
    }
}

#[async_trait]
impl Plugin for AdminAccess {
    fn handles(&self, review: &Review<'_>) -> bool {
        flags(review).is_some()
    }

    async fn validate(&self, review: &mut Review<'_>, new: Option<&Object>) -> Result<(), Status> {
        let (Some(new), Some((list, flag))) = (new, flags(review)) else {
            return Ok(());
        };
        let [list_pointer, pointer] = [list, flag].map(|it| format!("/{}", it.replace('.', "/")));
        let mut entries = items(at(new, &list_pointer)).iter();
        let Some(index) = entries.position(|it| it.pointer(&pointer).is_some_and(|it| it == true))
        else {
            return Ok(());
        };
        self.0.catch_up().await?;
        let name = new.namespace().unwrap_or_default();
        let namespace = self.0.get("", "namespaces", None, name)?;
        if namespace.is_some_and(|it| it.label(LABEL) == Some("true")) {
            return Ok(());
        }
        let error = FieldError::forbidden(
            &Path::new(list).index(index).child(flag),
            format!(
                "admin access to devices requires the `{LABEL}: true` label on the containing namespace"
            ),
        );
        Err(Status::invalid(
            &review.attributes.resource.group_kind(),
            review.name(Some(new)),
            &ErrorList(vec![error]),
        ))
    }
}
