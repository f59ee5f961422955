//! `/`: the list of top-level paths.

use std::collections::BTreeSet;

use ::http::Response;
use axum::body::Body;
use pintle_util::sort::Tree as _;
use serde_json::json;

use super::respond;
use crate::registry::Registry;

const FIXED: [&str; 13] = [
    "/.well-known/openid-configuration",
    "/api",
    "/api/v1",
    "/apis",
    "/healthz",
    "/livez",
    "/metrics",
    "/metrics/slis",
    "/openapi/v2",
    "/openapi/v3",
    "/openid/v1/jwks",
    "/readyz",
    "/version",
];

pub(super) fn serve(registry: &Registry) -> Response<Body> {
    let mut paths = BTreeSet::from_items(FIXED.map(str::to_owned));
    for (group, version) in registry.group_versions() {
        if !group.is_empty() {
            paths.extend([format!("/apis/{group}"), format!("/apis/{group}/{version}")]);
        }
    }
    respond::pretty(&json!({"paths": paths}))
}

/// Whether a path is below a built-in API group, where a 404 is a `Status` and not plain text.
pub(super) fn is_in_builtin_group(registry: &Registry, path: &str) -> bool {
    let mut segments = path.split('/').skip(1);
    match (segments.next(), segments.next()) {
        (Some("api"), _) => true,
        (Some("apis"), Some(group)) if !group.is_empty() => {
            registry.resources_of(group).any(|it| !it.is_custom())
        }
        _ => false,
    }
}
