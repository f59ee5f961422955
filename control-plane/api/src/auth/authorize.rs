//! Authorization: the attributes of a request, and the chain of authorizers that decides on them.

use std::sync::Arc;

use async_trait::async_trait;
use pintle_kube_types::{GroupResource, Status};

use crate::auth::rbac::rule::Rule;
use crate::auth::{GROUP_MASTERS, UserInfo};

/// What a user asks to do: a verb on a resource, or on a non-resource path.
#[derive(Debug, Clone, Copy)]
pub struct Access<'a> {
    /// The caller.
    pub user: &'a UserInfo,
    /// `get`, `list`, `impersonate`, …; for a path, the HTTP method in lower case.
    pub verb: &'a str,
    /// The path of a non-resource request, for which the fields below are empty.
    pub path: Option<&'a str>,
    /// The API group.
    pub group: &'a str,
    /// The API version.
    pub version: &'a str,
    /// The plural name of the resource.
    pub resource: &'a str,
    /// The subresource.
    pub subresource: Option<&'a str>,
    /// The namespace.
    pub namespace: Option<&'a str>,
    /// The object's name.
    pub name: Option<&'a str>,
    /// The field selector of a list or watch.
    pub field_selector: &'a str,
}

impl<'a> Access<'a> {
    /// A verb on a whole resource at the cluster scope.
    pub fn resource(user: &'a UserInfo, verb: &'a str, group: &'a str, resource: &'a str) -> Self {
        Self {
            user,
            verb,
            path: None,
            group,
            version: "",
            resource,
            subresource: None,
            namespace: None,
            name: None,
            field_selector: "",
        }
    }

    /// A verb on a non-resource path.
    pub fn path(user: &'a UserInfo, verb: &'a str, path: &'a str) -> Self {
        Self {
            path: Some(path),
            ..Self::resource(user, verb, "", "")
        }
    }

    /// Whether the verb only reads.
    pub fn reads(&self) -> bool {
        matches!(self.verb, "get" | "list" | "watch")
    }

    /// The 403 for this request.
    pub fn forbidden(&self, reason: &str) -> Status {
        let Self {
            user,
            verb,
            group,
            resource,
            ..
        } = *self;
        let target = if let Some(path) = self.path {
            format!("path {path:?}")
        } else {
            let full = self
                .subresource
                .map_or_else(|| resource.to_owned(), |name| format!("{resource}/{name}"));
            let scope = self.namespace.map_or_else(
                || "at the cluster scope".to_owned(),
                |namespace| format!("in the namespace {namespace:?}"),
            );
            format!("resource {full:?} in API group {group:?} {scope}")
        };
        let separator = if reason.is_empty() { "" } else { ": " };
        Status::forbidden(
            &GroupResource::new(group.to_owned(), resource.to_owned()),
            self.name.unwrap_or_default(),
            format!(
                "User {:?} cannot {verb} {target}{separator}{reason}",
                user.name
            ),
        )
    }
}

/// An authorizer's decision with its reason, which may be empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// The request is allowed.
    Allow(String),
    /// The request is refused; later authorizers are not asked.
    Deny(String),
    /// The next authorizer decides.
    NoOpinion(String),
}

impl Decision {
    /// Allows, or leaves the decision to the next authorizer.
    pub fn allow_if(allowed: bool) -> Self {
        if allowed {
            Self::Allow(String::new())
        } else {
            Self::NoOpinion(String::new())
        }
    }
}

/// The permissions of a user, as far as the authorizers can list them.
#[derive(Debug, Default)]
pub struct RuleSet {
    /// The rules that apply.
    pub rules: Vec<Rule>,
    /// Whether an authorizer allows more than it lists.
    pub incomplete: bool,
    /// Errors of the evaluation, such as missing roles.
    pub errors: Vec<String>,
}

/// Several errors as one message, in Kubernetes' format.
pub(crate) fn aggregate(mut errors: Vec<String>) -> Option<String> {
    errors.sort();
    errors.dedup();
    if errors.len() > 1 {
        Some(format!("[{}]", errors.join(", ")))
    } else {
        errors.pop()
    }
}

/// One link of the authorizer chain.
#[async_trait]
pub trait Authorizer: Send + Sync {
    /// Decides on a request.
    async fn authorize(&self, access: &Access<'_>) -> Decision;

    /// Lists a user's permissions in a namespace, or at the cluster scope.
    async fn add_rules(&self, _user: &UserInfo, _namespace: Option<&str>, _set: &mut RuleSet) {}
}

/// Members of `system:masters` may do everything, whatever the roles say.
pub(crate) struct Masters;

#[async_trait]
impl Authorizer for Masters {
    async fn authorize(&self, access: &Access<'_>) -> Decision {
        Decision::allow_if(access.user.in_group(GROUP_MASTERS))
    }
}

/// Authorizers in order: the first with an opinion decides. Cheap to clone.
#[derive(Clone)]
pub struct Authorizers(Arc<[Arc<dyn Authorizer>]>);

impl Authorizers {
    /// A chain of these authorizers.
    pub fn new(chain: Vec<Arc<dyn Authorizer>>) -> Self {
        Self(chain.into())
    }

    /// The first opinion, or else all the reasons.
    pub async fn decide(&self, access: &Access<'_>) -> Decision {
        let mut reasons = Vec::new();
        for authorizer in &*self.0 {
            match authorizer.authorize(access).await {
                Decision::NoOpinion(reason) if reason.is_empty() => {}
                Decision::NoOpinion(reason) => reasons.push(reason),
                decision => return decision,
            }
        }
        Decision::NoOpinion(reasons.join("\n"))
    }

    /// Whether the request is allowed.
    pub async fn allows(&self, access: &Access<'_>) -> bool {
        matches!(self.decide(access).await, Decision::Allow(_))
    }

    /// A user's permissions in a namespace, or at the cluster scope.
    pub async fn rules(&self, user: &UserInfo, namespace: Option<&str>) -> RuleSet {
        let mut set = RuleSet::default();
        for authorizer in &*self.0 {
            authorizer.add_rules(user, namespace, &mut set).await;
        }
        set
    }

    /// Fails with 403 unless the request is allowed.
    pub async fn check(&self, access: &Access<'_>) -> Result<(), Status> {
        let decision = self.decide(access).await;
        crate::audit::authorized(&decision);
        match decision {
            Decision::Allow(_) => Ok(()),
            Decision::Deny(reason) | Decision::NoOpinion(reason) => Err(access.forbidden(&reason)),
        }
    }
}
