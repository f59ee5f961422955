//! What a user asks to do and what an authorizer decides, as authorization, audit and flow control see them.

use pintle_client::user::UserInfo;
use pintle_kube_types::{GroupResource, Status};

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
    /// Whether this is a watch, a stream or a proxy, which have no deadline.
    pub(crate) fn is_long_running(&self) -> bool {
        let streams = ["attach", "exec", "log", "portforward", "proxy"];
        matches!(self.verb, "watch" | "proxy")
            || self.subresource.is_some_and(|it| streams.contains(&it))
    }

    /// Whether the request usually ends in a write to the store. Reviews and tokens are created, but never stored.
    pub(crate) fn stores(&self) -> bool {
        matches!(self.verb, "create" | "update" | "patch" | "delete")
            && !matches!(self.group, "authentication.k8s.io" | "authorization.k8s.io")
            && self.subresource != Some("token")
            && !self.is_long_running()
    }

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
