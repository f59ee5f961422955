//! Discovery: `/api`, `/apis`, `/api/v1`, `/apis/GROUP/VERSION`, legacy and aggregated.
//!
//! Watches nothing and changes nothing: every answer is computed from the [`Registry`], so that
//! what is served and what is announced cannot differ. kubectl learns from it which kinds there
//! are, and with the aggregated form (Kubernetes 1.26 and later) in two requests.

mod documents;

use ::http::header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE, ETAG, HOST, IF_NONE_MATCH, VARY};
use ::http::request::Parts;
use ::http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use axum::body::Body;
use pintle_kube_types::status::Status;
use serde_json::Value;

use crate::registry::Registry;
use crate::request::negotiate::{PROTOBUF, accepted};

/// The forms of `/api` and `/apis`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    Legacy,
    Aggregated,
}

/// Answers a discovery request, or `None` when the path is not one of discovery's.
pub fn serve(registry: &Registry, parts: &Parts) -> Option<Response<Body>> {
    let mut segments = parts.uri.path().trim_end_matches('/').split('/').skip(1);
    let root = segments.next()?;
    let (first, second) = (segments.next(), segments.next());
    if segments.next().is_some() {
        return None;
    }
    let (form, _) = requested_form(&parts.headers);
    let document = match (root, first, second, form) {
        ("api" | "apis", None, None, Form::Aggregated) => {
            return Some(
                allowed(parts)
                    .unwrap_or_else(|| aggregated(registry, root == "api", &parts.headers)),
            );
        }
        ("api", None, None, Form::Legacy) => documents::api_versions(&server_address(parts)),
        ("apis", None, None, Form::Legacy) => documents::group_list(registry),
        ("api", Some(version), None, _) => documents::resource_list(registry, "", version)?,
        ("apis", Some(group), None, _) => documents::group(registry, group)?,
        ("apis", Some(group), Some(version), _) if !group.is_empty() => {
            documents::resource_list(registry, group, version)?
        }
        _ => return None,
    };
    Some(allowed(parts).unwrap_or_else(|| json(&document, "application/json")))
}

/// 405 unless the request reads.
fn allowed(parts: &Parts) -> Option<Response<Body>> {
    if matches!(parts.method, Method::GET | Method::HEAD) {
        return None;
    }
    let status = serde_json::to_value(Status::method_not_allowed()).unwrap_or_default();
    let mut response = json(&status, "application/json");
    *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
    let headers = response.headers_mut();
    headers.insert(ALLOW, HeaderValue::from_static("GET"));
    Some(response)
}

fn json(document: &Value, content_type: &'static str) -> Response<Body> {
    let mut response = Response::new(Body::from(format!("{document}\n")));
    let headers = response.headers_mut();
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(VARY, HeaderValue::from_static("Accept"));
    response
}

fn aggregated(registry: &Registry, core: bool, request: &HeaderMap) -> Response<Body> {
    let document = documents::aggregated(registry, core);
    let body = document.to_string();
    let etag = entity_tag(body.as_bytes());
    let mut response = if matches_etag(request, &etag) {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        response
    } else {
        json(
            &document,
            "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList",
        )
    };
    let headers = response.headers_mut();
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("public"));
    if let Ok(etag) = HeaderValue::from_str(&etag) {
        headers.insert(ETAG, etag);
    }
    headers.insert(VARY, HeaderValue::from_static("Accept"));
    response
}

/// Whether the client prefers protobuf, to which the caller then transcodes the document.
pub(crate) fn wants_protobuf(parts: &Parts) -> bool {
    requested_form(&parts.headers).1
}

/// The served form that the client prefers, and whether its media type is protobuf.
fn requested_form(headers: &HeaderMap) -> (Form, bool) {
    for clause in accepted(headers) {
        let media_type = clause.media_type.as_str();
        let is_aggregated = clause.parameter("as") == Some("APIGroupDiscoveryList")
            && clause.parameter("g") == Some("apidiscovery.k8s.io")
            && matches!(media_type, "application/json" | PROTOBUF);
        let is_legacy = clause.parameter("as").is_none()
            && matches!(
                media_type,
                "application/json" | "application/yaml" | "*/*" | "application/*" | PROTOBUF
            );
        let form = match clause.parameter("v") {
            Some("v2") if is_aggregated => Form::Aggregated,
            _ if is_legacy => Form::Legacy,
            _ => continue,
        };
        return (form, media_type == PROTOBUF);
    }
    (Form::Legacy, false)
}

/// The address the client used, for clients that look at `serverAddressByClientCIDRs`.
fn server_address(parts: &Parts) -> String {
    parts
        .uri
        .authority()
        .map(ToString::to_string)
        .or_else(|| Some(parts.headers.get(HOST)?.to_str().ok()?.to_owned()))
        .unwrap_or_default()
}

/// A strong entity tag of a body.
pub(crate) fn entity_tag(body: &[u8]) -> String {
    format!("\"{}\"", content_hash(body))
}

/// 128 bits of a hash that need only tell versions of one document apart.
pub fn content_hash(body: &[u8]) -> String {
    use std::hash::{DefaultHasher, Hasher as _};
    let (mut one, mut two) = (DefaultHasher::new(), DefaultHasher::new());
    one.write(body);
    two.write_u8(1);
    two.write(body);
    format!("{:016X}{:016X}", one.finish(), two.finish())
}

/// Whether `If-None-Match` names this tag.
pub fn matches_etag(headers: &HeaderMap, etag: &str) -> bool {
    headers.get_all(IF_NONE_MATCH).iter().any(|value| {
        value.to_str().is_ok_and(|value| {
            value
                .split(',')
                .map(|tag| tag.trim().trim_start_matches("W/"))
                .any(|tag| tag == etag || tag == "*")
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As in Kubernetes, whose discovery negotiates as its resources do.
    #[test]
    fn the_form_follows_the_clients_preference() {
        let aggregated = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
        for (accept, expected) in [
            (format!("{aggregated},application/json"), Form::Aggregated),
            (format!("{aggregated};q=0.5,application/json"), Form::Legacy),
            (format!("*/*, {aggregated}"), Form::Aggregated),
        ] {
            let headers = HeaderMap::from_iter([(::http::header::ACCEPT, accept.parse().unwrap())]);
            assert_eq!(requested_form(&headers), (expected, false), "{accept}");
        }
    }
}
