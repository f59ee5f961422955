//! What a request asks for, by its method and URI alone. Audit rules and flow schemas match this.

use std::borrow::Cow;
use std::time::Duration;

use ::http::request::Parts;
use pintle_kube_types::{FieldSelector, Status};

use super::{Frontend, route};
use crate::access::Access;
use crate::aggregator::proxy::Aggregated;
use crate::auth::UserInfo;
use crate::pipeline::Core;
use crate::registry::Verb;
use crate::request::body::TIMEOUT;
use crate::request::path::{Query, ResourcePath};

pub(super) struct RequestInfo<'a> {
    url: &'a str,
    path: Option<&'a ResourcePath>,
    verb: Cow<'static, str>,
    /// The one name that the field selector of a list or watch requires.
    selected: Option<String>,
    query: Query,
    /// An extension server reads more paths as resources than Pintle does.
    aggregated: Option<Aggregated>,
}

impl<'a> RequestInfo<'a> {
    pub(super) fn of(
        frontend: &Frontend,
        parts: &'a Parts,
        path: Option<&'a ResourcePath>,
    ) -> Self {
        let query = Query::parse(parts.uri.query().unwrap_or_default());
        let verb = path.and_then(|path| route::verb(&parts.method, path, &query).ok());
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
            query,
            aggregated: frontend.aggregator.describe(parts),
        }
    }

    /// The time that a request has unless it is long-running. `timeout` can only shorten it.
    pub(super) fn timeout(&self) -> Result<Duration, Status> {
        let Some(text) = self.query.get("timeout").filter(|it| !it.is_empty()) else {
            return Ok(TIMEOUT);
        };
        let nanos = pintle_kube_types::time::parse_go_duration(text).map_err(|why| {
            Status::bad_request(format!(
                "invalid timeout specified in the request URL - time: {why} duration {text:?}"
            ))
        })?;
        let wanted = (nanos > 0).then(|| Duration::from_nanos(nanos.unsigned_abs()));
        Ok(wanted.unwrap_or(TIMEOUT).min(TIMEOUT))
    }

    /// An estimate of the size of a list, or of the initial events of a watch; 0 for other requests.
    pub(super) fn response_bytes(&self, core: &Core) -> usize {
        let query = &self.query;
        let limit = match &*self.verb {
            "list" => query.get("limit").and_then(|it| it.parse().ok()),
            "watch" => {
                let is_fresh = matches!(query.get("resourceVersion"), None | Some("" | "0"));
                let initial = query.flag("sendInitialEvents").ok().flatten();
                if !initial.unwrap_or(is_fresh) {
                    return 0;
                }
                None
            }
            _ => return 0,
        };
        let path = self
            .path
            .filter(|it| it.name.is_none() && self.selected.is_none());
        let registry = core.registry.snapshot();
        let resource = path.and_then(|it| registry.lookup(&it.group, &it.version, &it.resource));
        let limit = limit.filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        resource.map_or(0, |it| {
            core.hub().resource(&it.prefix).estimate_bytes(limit)
        })
    }

    pub(super) fn access(&'a self, user: &'a UserInfo) -> Access<'a> {
        if let Some(aggregated) = &self.aggregated {
            return aggregated.access(user);
        }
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
