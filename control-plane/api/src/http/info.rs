//! What a request asks for, by its method and URI alone. Audit rules and flow schemas match this.

use std::borrow::Cow;

use ::http::Method;
use ::http::request::Parts;
use pintle_kube_types::FieldSelector;

use super::resource;
use crate::auth::UserInfo;
use crate::auth::authorize::Access;
use crate::registry::Verb;
use crate::request::path::{Query, ResourcePath};

pub(super) struct RequestInfo<'a> {
    url: &'a str,
    path: Option<&'a ResourcePath>,
    verb: Cow<'static, str>,
    /// The one name that the field selector of a list or watch requires.
    selected: Option<String>,
}

impl<'a> RequestInfo<'a> {
    pub(super) fn of(parts: &'a Parts, path: Option<&'a ResourcePath>) -> Self {
        let query = parts.uri.query().filter(|_| parts.method == Method::GET);
        let query = Query::parse(query.unwrap_or_default());
        let verb = path.and_then(|path| {
            let watching = path.watch || query.flag("watch") == Ok(Some(true));
            resource::verb(&parts.method, path, watching).ok()
        });
        let selector = query.get("fieldSelector");
        let selector = selector.filter(|_| matches!(verb, Some(Verb::List | Verb::Watch)));
        let selector = selector.and_then(|text| FieldSelector::parse(text).ok());
        Self {
            url: parts.uri.path(),
            path,
            verb: match verb {
                Some(verb) => verb.as_str().into(),
                None => parts.method.as_str().to_ascii_lowercase().into(),
            },
            selected: selector.and_then(|it| it.required("metadata.name").map(str::to_owned)),
        }
    }

    pub(super) fn access(&'a self, user: &'a UserInfo) -> Access<'a> {
        let Some(path) = self.path else {
            return Access::path(user, &self.verb, self.url);
        };
        let is_namespace = path.group.is_empty() && path.resource == "namespaces";
        let own_namespace = path.name.as_deref().filter(|_| is_namespace);
        Access {
            version: &path.version,
            subresource: path.subresource.as_deref(),
            namespace: path.namespace.as_deref().or(own_namespace),
            name: path.name.as_deref().or(self.selected.as_deref()),
            ..Access::resource(user, &self.verb, &path.group, &path.resource)
        }
    }
}
