//! Authorizes a request for an aggregated API and forwards it with the user's identity.

use std::sync::Arc;
use std::time::Duration;

use ::http::header::{LOCATION, UPGRADE};
use ::http::request::Parts;
use ::http::{Method, Request, Response, StatusCode, Uri, Version};
use axum::body::Body;
use futures_util::StreamExt as _;
use pintle_kube_types::{FieldSelector, Status};
use pintle_util::percent::percent_decode;

use super::backend::Backend;
use super::{Aggregator, openapi, probe};
use crate::access::Access;
use crate::auth::{UserInfo, front_proxy};
use crate::outbound;
use crate::request::path::Query;
use crate::stream::proxy::{prepare_headers, remove_hop_by_hop, splice};

/// How long a backend may take to begin its response; Kubernetes' request timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_mins(1);

/// A request as Kubernetes' `RequestInfoFactory` reads it. The backend reads it the same way, and unlike Pintle's
/// own resources it may give a meaning to any path.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Target {
    verb: String,
    /// The decoded path of a non-resource request.
    path: Option<String>,
    namespace: Option<String>,
    resource: String,
    name: Option<String>,
    subresource: Option<String>,
    field_selector: String,
}

impl Target {
    fn parse(method: &Method, uri: &Uri) -> Result<Self, Status> {
        let path = percent_decode(uri.path());
        let segments: Vec<&str> = path.trim_end_matches('/').split('/').skip(1).collect();
        // The backend might normalize such a path to another one than was authorized.
        if segments.iter().any(|it| matches!(*it, "" | "." | "..")) {
            let message = "invalid path: expected no empty, \".\" or \"..\" segment";
            return Err(Status::bad_request(message));
        }
        let ["apis", _, _, rest @ ..] = &segments[..] else {
            return Ok(Self::non_resource(method, &path));
        };
        let (verb, rest) = match (rest, method.as_str()) {
            ([], _) => return Ok(Self::non_resource(method, &path)),
            ([verb @ ("watch" | "proxy"), rest @ ..], _) => (*verb, rest),
            (_, "GET" | "HEAD") => ("get", rest),
            (_, "POST") => ("create", rest),
            (_, "PUT") => ("update", rest),
            (_, "PATCH") => ("patch", rest),
            (_, "DELETE") => ("delete", rest),
            _ => ("", rest),
        };
        let (namespace, rest) = match rest {
            ["namespaces", name] | ["namespaces", name, "status" | "finalize", ..] => {
                (Some(*name), rest)
            }
            ["namespaces", name, rest @ ..] => (Some(*name), rest),
            _ => (None, rest),
        };
        let segment = |index: usize| rest.get(index).map(|it| (*it).to_owned());
        let mut target = Self {
            verb: verb.to_owned(),
            namespace: namespace.map(str::to_owned),
            resource: segment(0).ok_or_else(Status::no_such_resource)?,
            name: segment(1),
            subresource: segment(2).filter(|_| verb != "proxy"),
            ..Self::default()
        };
        match (verb, &target.name) {
            ("get", None) => target.select(uri.query().unwrap_or_default())?,
            ("delete", None) => "deletecollection".clone_into(&mut target.verb),
            _ => {}
        }
        Ok(target)
    }

    fn non_resource(method: &Method, path: &str) -> Self {
        Self {
            verb: method.as_str().to_ascii_lowercase(),
            path: Some(path.to_owned()),
            ..Self::default()
        }
    }

    /// Makes this a list or a watch; selecting one name requests that object.
    fn select(&mut self, text: &str) -> Result<(), Status> {
        // Go drops such a parameter, and the backend would serve more than was authorized.
        let is_escape = |it: &str| it.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
        if text.contains(';') || !text.split('%').skip(1).all(is_escape) {
            let message = "invalid query: expected \";\" and \"%\" to be percent-encoded";
            return Err(Status::bad_request(message));
        }
        let query = Query::parse(text);
        let is_watch = query.flag("watch")? == Some(true);
        self.verb = String::from(if is_watch { "watch" } else { "list" });
        let selector = query.get("fieldSelector").unwrap_or_default();
        if let Ok(fields) = FieldSelector::parse(selector) {
            self.name = fields.required("metadata.name").map(str::to_owned);
        }
        selector.clone_into(&mut self.field_selector);
        Ok(())
    }

    fn access<'a>(&'a self, user: &'a UserInfo, backend: &'a Backend) -> Access<'a> {
        if let Some(path) = &self.path {
            return Access::path(user, &self.verb, path);
        }
        Access {
            version: &backend.version,
            subresource: self.subresource.as_deref(),
            namespace: self.namespace.as_deref(),
            name: self.name.as_deref(),
            field_selector: &self.field_selector,
            ..Access::resource(user, &self.verb, &backend.group, &self.resource)
        }
    }
}

/// A request for an aggregated API, as audit rules and flow schemas match it.
pub(crate) struct Aggregated(Target, Arc<Backend>);

impl Aggregated {
    pub(crate) fn access<'a>(&'a self, user: &'a UserInfo) -> Access<'a> {
        self.0.access(user, &self.1)
    }
}

impl Aggregator {
    /// `None` unless the request would be proxied.
    pub(crate) fn describe(&self, parts: &Parts) -> Option<Aggregated> {
        let backend = self.route(parts.uri.path())?;
        let target = Target::parse(&parts.method, &parts.uri).ok()?;
        Some(Aggregated(target, backend))
    }

    /// The API group of the backend that serves a path.
    pub(crate) fn group_of(&self, path: &str) -> Option<String> {
        Some(self.route(path)?.group.clone())
    }

    /// Whether a backend serves a version of this API group.
    pub(crate) fn serves_group(&self, group: &str) -> bool {
        self.backends.read().values().any(|it| it.group == group)
    }

    /// Authorizes a request, and replaces its credentials with the user's identity.
    pub(super) async fn prepare(
        &self,
        backend: &Backend,
        user: &UserInfo,
        parts: &mut Parts,
    ) -> Result<Target, Status> {
        crate::request::long_query::check_forwardable(&parts.extensions)?;
        let target = Target::parse(&parts.method, &parts.uri)?;
        let access = target.access(user, backend);
        self.core.authorizers.check(&access).await?;
        backend.check_available()?;
        let upgrades = parts.headers.contains_key(UPGRADE);
        prepare_headers(&mut parts.headers, upgrades).map_err(Status::internal_error)?;
        front_proxy::set_user(&mut parts.headers, user)?;
        Ok(target)
    }

    /// Serves a request that [`route`](Self::route) gave to `backend`.
    pub(crate) async fn proxy(
        &self,
        backend: &Backend,
        user: &UserInfo,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let client_upgrade = hyper::upgrade::on(&mut request);
        let (mut parts, body) = request.into_parts();
        let target = self.prepare(backend, user, &mut parts).await?;
        let upgrades = parts.headers.contains_key(UPGRADE);
        if parts.uri.path().starts_with(openapi::V3_PATH) {
            // The backend would redirect a request with an outdated `?hash=`.
            parts.uri = parts.uri.path().parse().map_err(Status::internal_error)?;
        }
        let timeout = match target.path {
            Some(_) => probe::TIMEOUT,
            None => RESPONSE_TIMEOUT,
        };
        let sent = backend.client.send(Request::from_parts(parts, body));
        let response = tokio::time::timeout(timeout, sent).await;
        let response = response.unwrap_or(Err(outbound::Error::Timeout));
        let mut response = response.map_err(|error| backend.failed(error))?;

        let code = response.status();
        let switches = code == StatusCode::SWITCHING_PROTOCOLS;
        if code.is_redirection() && response.headers().contains_key(LOCATION) {
            return Err(bad_gateway(backend, "attempted to redirect this request"));
        } else if switches && !upgrades {
            return Err(bad_gateway(
                backend,
                "switched protocols without an upgrade request",
            ));
        } else if switches {
            let spliced = splice(client_upgrade, hyper::upgrade::on(&mut response));
            let spliced = crate::audit::inherit(spliced);
            let shutdown = self.core.shutdown().clone();
            self.supervisor
                .requests()
                .spawn(shutdown.run_until_cancelled_owned(spliced));
        }
        *response.version_mut() = Version::HTTP_11;
        remove_hop_by_hop(response.headers_mut(), switches);
        if target.verb == "watch" && code == StatusCode::OK {
            let retired = backend.retired.clone().cancelled_owned();
            let until_retired = |body: Body| body.into_data_stream().take_until(retired);
            return Ok(response.map(|body| Body::from_stream(until_retired(body))));
        }
        Ok(response)
    }
}

fn bad_gateway(backend: &Backend, what: &str) -> Status {
    let name = &backend.name;
    let message = format!("the backend of APIService {name} {what}, which is not permitted");
    Status {
        code: StatusCode::BAD_GATEWAY.as_u16(),
        ..Status::service_unavailable(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_read_as_kubernetes_reads_them() {
        for (request, expected) in [
            ("GET ", "get /apis/g/v"),
            ("GET /", "get /apis/g/v/"),
            ("GET /things", "list ||things||"),
            ("HEAD /things/a", "get ||things|a|"),
            ("GET /things?watch=1", "watch ||things||"),
            ("GET /things?watch=false", "list ||things||"),
            ("GET /things/a?watch=1", "get ||things|a|"),
            (
                "GET /things?fieldSelector=metadata.name%3Da",
                "list ||things|a|",
            ),
            ("GET /watch/namespaces/n/things/a", "watch |n|things|a|"),
            ("GET /namespaces/n/pods/*/cpu/more", "get |n|pods|*|cpu"),
            ("GET /namespaces/n%2Fthings", "list |n|things||"),
            ("PUT /namespaces/n/status", "update |n|namespaces|n|status"),
            ("POST /proxy/things/a/b", "proxy ||things|a|"),
            (
                "DELETE /namespaces/n/things",
                "deletecollection |n|things||",
            ),
            ("OPTIONS /things", " ||things||"),
            ("GET /watch", "404"),
            ("GET /things/a/%2e%2e/b", "400"),
            ("GET //things", "400"),
            ("GET /things?fieldSelector=metadata.name=a,b!=;", "400"),
            ("GET /things?fieldSelector=metadata.name=a,b!=%z", "400"),
        ] {
            let (method, rest) = request.split_once(' ').unwrap();
            let uri = format!("/apis/g/v{rest}").parse().unwrap();
            let found = match Target::parse(&method.parse().unwrap(), &uri) {
                Err(status) => status.code.to_string(),
                Ok(it) if it.path.is_some() => format!("{} {}", it.verb, it.path.unwrap()),
                Ok(it) => {
                    let fields = [it.namespace, Some(it.resource), it.name, it.subresource];
                    let fields = fields.map(Option::unwrap_or_default).join("|");
                    format!("{} |{fields}", it.verb)
                }
            };
            assert_eq!(found, expected, "{request}");
        }
    }
}
