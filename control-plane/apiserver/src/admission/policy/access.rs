//! A policy's messages can reveal its parameters, so only a user who may read them can set `paramKind` or
//! `paramRef`.

use pintle_api::access::Access;
use pintle_api::admission::{Plugin, Review};
use pintle_api::storage::lister::Lister;
use pintle_kube_types::lookup::{at, text};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, Status};
use pintle_macros::async_trait;

use super::params::{ParamKind, ParamRef};
use super::{
    GROUP, MUTATING_BINDINGS, MUTATING_POLICIES, VALIDATING_BINDINGS, VALIDATING_POLICIES,
};

pub(crate) struct ParamAccess(pub(crate) Lister);

#[async_trait]
impl Plugin for ParamAccess {
    fn handles(&self, review: &Review<'_>) -> bool {
        matches!(review.attributes.target(), (GROUP, _, None))
    }

    async fn validate(
        &self,
        review: &mut Review<'_>,
        object: Option<&Object>,
    ) -> Result<(), Status> {
        let Some(object) = object else {
            return Ok(());
        };
        let resource = &review.attributes.resource;
        let (field, refusal) = match &*resource.plural {
            VALIDATING_POLICIES | MUTATING_POLICIES => {
                ("spec.paramKind", check_policy(review, object).await)
            }
            VALIDATING_BINDINGS => {
                let refusal = self.check_binding(review, object, VALIDATING_POLICIES);
                ("spec.paramRef", refusal.await?)
            }
            MUTATING_BINDINGS => {
                let refusal = self.check_binding(review, object, MUTATING_POLICIES);
                ("spec.paramRef", refusal.await?)
            }
            _ => return Ok(()),
        };
        let Some(detail) = refusal else {
            return Ok(());
        };
        let errors = ErrorList(vec![FieldError::forbidden(&Path::new(field), detail)]);
        let name = object.name().unwrap_or_default();
        Err(Status::invalid(&resource.group_kind(), name, &errors))
    }
}

fn is_unchanged(review: &Review<'_>, object: &Object, pointer: &str) -> bool {
    let old = review.old;
    old.is_some_and(|old| at(old, pointer) == at(object, pointer))
}

/// The reason to refuse a policy.
async fn check_policy(review: &Review<'_>, policy: &Object) -> Option<String> {
    if is_unchanged(review, policy, "/spec/paramKind") {
        return None;
    }
    let kind = ParamKind::of(policy)?;
    let resource = kind.resolve(&review.context.registry()).ok();
    let plural = resource.as_ref().map_or("*", |resource| &*resource.plural);
    let (user, ParamKind(gvk)) = (&review.attributes.user, &kind);
    let access = Access {
        version: &gvk.version,
        ..Access::resource(user, "get", &gvk.group, plural)
    };
    let allowed = review.context.authorizers().allows(&access).await;
    (!allowed).then(|| {
        format!(
            "user {:?} must have \"get\" permission on all objects of the referenced paramKind (kind={}, apiVersion={})",
            user.name,
            gvk.kind,
            gvk.api_version(),
        )
    })
}

impl ParamAccess {
    /// The reason to refuse a binding. While the kind of its parameters is unknown, it could be any.
    async fn check_binding(
        &self,
        review: &Review<'_>,
        binding: &Object,
        policies: &str,
    ) -> Result<Option<String>, Status> {
        let unchanged = ["/spec/paramRef", "/spec/policyName"]
            .into_iter()
            .all(|pointer| is_unchanged(review, binding, pointer));
        let Some(reference) = ParamRef::of(binding).filter(|_| !unchanged) else {
            return Ok(None);
        };
        let name = text(at(binding, "/spec/policyName"));
        let policy = self.0.get_or_catch_up(GROUP, policies, name).await?;
        let kind = policy.as_ref().and_then(ParamKind::of);
        let registry = review.context.registry();
        let resource = kind.as_ref().and_then(|kind| kind.resolve(&registry).ok());
        let group = kind.as_ref().map_or("*", |kind| &*kind.0.group);
        let plural = resource.as_ref().map_or("*", |resource| &*resource.plural);
        let user = &review.attributes.user;
        let verb = if reference.name.is_some() {
            "get"
        } else {
            "list"
        };
        let access = Access {
            version: kind.as_ref().map_or("*", |kind| &*kind.0.version),
            namespace: reference.namespace.as_deref(),
            name: reference.name.as_deref(),
            ..Access::resource(user, verb, group, plural)
        };
        if review.context.authorizers().allows(&access).await {
            return Ok(None);
        }
        let lacks = format!("user {:?} does not have {verb:?} permission", user.name);
        let unknown = match (&policy, &kind, &resource) {
            (None, ..) => format!("get policy {name}"),
            (_, Some(ParamKind(gvk)), None) => {
                format!("resolve paramKind {} {}", gvk.api_version(), gvk.kind)
            }
            _ => {
                return Ok(Some(format!(
                    "{lacks} on the object referenced by paramRef"
                )));
            }
        };
        Ok(Some(format!(
            "unable to {unknown} to determine minimum required permissions and {lacks} for all groups, versions and resources"
        )))
    }
}
