//! Discovery with the aggregated APIs merged in, from what the probes found. Waits for no backend.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use ::http::header::{CONTENT_TYPE, ETAG, IF_NONE_MATCH};
use ::http::request::Parts;
use ::http::{HeaderValue, Method, Response, StatusCode};
use axum::body::Body;
use bytes::Bytes;
use parking_lot::Mutex;
use pintle_util::sort::{CollectTree as _, Order as _};
use serde::Deserialize;
use serde_json::{Value, json};

use super::Aggregator;
use super::backend::Backend;
use super::priority::Priority;
use crate::discovery::{self, entity_tag, matches_etag};
use crate::registry::{Registry, version_order};

/// An entry of a backend's `APIResourceList`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ApiResource {
    pub(super) name: String,
    pub(super) kind: String,
    pub(super) namespaced: bool,
    pub(super) verbs: Option<Vec<String>>,
    singular_name: String,
    group: String,
    version: String,
    short_names: Option<Vec<String>>,
    categories: Option<Vec<String>>,
}

/// Decodes a backend's response to `/apis/GROUP/VERSION`.
pub(super) fn parse(backend: &Backend, body: &[u8]) -> Result<Vec<ApiResource>, String> {
    #[derive(Deserialize)]
    struct List {
        resources: Option<Vec<ApiResource>>,
    }
    let list: List = serde_json::from_slice(body)
        .map_err(|error| format!("invalid response from {}: {error}", backend.prefix()))?;
    let mut resources = list.resources.unwrap_or_default();
    resources.retain(|resource| !resource.name.is_empty());
    // Some servers list them in a new order each time.
    resources.order_by(|one, other| one.name.cmp(&other.name));
    Ok(resources)
}

/// The last merged `APIGroupDiscoveryList`.
#[derive(Default)]
pub(super) struct Cache(Mutex<Option<Merged>>);

#[derive(Clone)]
struct Merged {
    /// The ETag of the local document, and the aggregator's version.
    source: (HeaderValue, u64),
    etag: String,
    body: Bytes,
}

/// The versions of each group, as entries of a discovery document.
type Groups = BTreeMap<String, BTreeMap<String, Value>>;

impl Aggregator {
    /// Answers `/apis` and `/apis/GROUP`; `None` if the local document needs no change.
    pub(crate) async fn discovery(
        &self,
        registry: &Registry,
        parts: &Parts,
    ) -> Option<Response<Body>> {
        if self.priorities.read().is_empty() || !matches!(parts.method, Method::GET | Method::HEAD)
        {
            return None;
        }
        let path = parts.uri.path().trim_end_matches('/');
        let group = path.strip_prefix("/apis/").filter(|it| !it.contains('/'));
        if group.is_none() && path != "/apis" {
            return None;
        }
        let version = *self.version.borrow();
        let mut request = parts.clone();
        request.uri = ::http::Uri::from_static("/apis");
        request.headers.remove(IF_NONE_MATCH);
        if group.is_some() {
            request.headers.clear();
        }
        let (mut head, local) = discovery::serve(registry, &request)?.into_parts();
        let local = axum::body::to_bytes(local, usize::MAX).await.ok()?;
        let content_type = head.headers.get(CONTENT_TYPE)?.to_str().ok()?;
        if !content_type.contains("APIGroupDiscoveryList") {
            let document = self.legacy(serde_json::from_slice(&local).ok()?, group)?;
            head.headers.remove(ETAG);
            return Some(Response::from_parts(head, format!("{document}\n").into()));
        }
        let source = (head.headers.get(ETAG)?.clone(), version);
        let cached = self.merged.0.lock().clone();
        let merged = if let Some(merged) = cached.filter(|it| it.source == source) {
            merged
        } else {
            let document = self.aggregated(serde_json::from_slice(&local).ok()?);
            let body = Bytes::from(format!("{document}\n"));
            let etag = entity_tag(&body);
            let merged = Merged { source, etag, body };
            self.merged.0.lock().insert(merged).clone()
        };
        head.headers.insert(ETAG, merged.etag.parse().ok()?);
        if matches_etag(&parts.headers, &merged.etag) {
            head.status = StatusCode::NOT_MODIFIED;
            return Some(Response::from_parts(head, Body::empty()));
        }
        Some(Response::from_parts(head, merged.body.into()))
    }

    /// The `APIGroupList`, or the `APIGroup` of one group.
    fn legacy(&self, mut list: Value, only: Option<&str>) -> Option<Value> {
        let groups = self.merge(list["groups"].take(), "/name", |backend| {
            let group_version = format!("{}/{}", backend.group, backend.version);
            json!({"groupVersion": group_version, "version": backend.version})
        });
        let mut groups = groups.into_iter().map(|(name, versions)| {
            json!({"name": name, "preferredVersion": versions.first(), "versions": versions})
        });
        let Some(name) = only else {
            list["groups"] = groups.collect();
            return Some(list);
        };
        let mut group = groups.find(|group| group["name"] == name)?;
        group["kind"] = "APIGroup".into();
        group["apiVersion"] = "v1".into();
        Some(group)
    }

    fn aggregated(&self, mut list: Value) -> Value {
        let groups = self.merge(list["items"].take(), "/metadata/name", |backend| {
            let state = backend.state.borrow();
            match state.resources.as_ref().filter(|_| state.stale.is_none()) {
                None => json!({"version": backend.version, "freshness": "Stale"}),
                Some(resources) => json!({
                    "version": backend.version,
                    "resources": nested(backend, resources),
                    "freshness": "Current",
                }),
            }
        });
        let group = |(name, versions): (String, Vec<Value>)| {
            let metadata = json!({"name": name, "creationTimestamp": null});
            json!({"metadata": metadata, "versions": versions})
        };
        list["items"] = groups.into_iter().map(group).collect();
        list
    }

    /// The local groups and the backends' entries, each group with its versions, both by priority.
    fn merge(
        &self,
        mut local: Value,
        name_at: &str,
        entry: impl Fn(&Backend) -> Value,
    ) -> Vec<(String, Vec<Value>)> {
        let text = |value: Option<&Value>| value.and_then(Value::as_str).map(str::to_owned);
        let mut groups = Groups::new();
        for group in local.as_array_mut().into_iter().flatten() {
            let name = text(group.pointer(name_at)).unwrap_or_default();
            let versions = group["versions"].as_array_mut().into_iter().flatten();
            let versions = versions.filter_map(|it| Some((text(it.get("version"))?, it.take())));
            groups.insert(name, versions.collect_tree());
        }
        for backend in self.backends() {
            let versions = groups.entry(backend.group.clone()).or_default();
            versions.insert(backend.version.clone(), entry(&backend));
        }
        let priorities = self.priorities.read();
        let priority = |group: &str, version: &str| {
            let declared = priorities.get(&format!("{version}.{group}")).copied();
            declared.unwrap_or_else(|| Priority::local(group, version, self.is_builtin))
        };
        let mut groups: Vec<_> = groups.into_iter().collect();
        groups.order_by_cached_key(|(group, versions)| {
            Reverse(versions.keys().map(|it| priority(group, it).group).max())
        });
        let sorted = groups.into_iter().map(|(group, versions)| {
            let mut versions: Vec<_> = versions.into_iter().collect();
            versions.order_by_cached_key(|(it, _)| {
                (Reverse(priority(&group, it).version), version_order(it))
            });
            (group, versions.into_iter().map(|it| it.1).collect())
        });
        sorted.collect()
    }
}

/// Resources in the aggregated form, which nests subresources. `resources` is sorted by name.
fn nested(backend: &Backend, resources: &[ApiResource]) -> Vec<Value> {
    let mut entries: Vec<Value> = Vec::new();
    let mut positions = HashMap::new();
    for resource in resources {
        let (name, subresource) = resource
            .name
            .split_once('/')
            .unwrap_or((&resource.name, ""));
        let position = *positions.entry(name).or_insert_with(|| {
            // A metrics API lists subresources without their resource.
            entries.push(json!({
                "resource": name,
                "responseKind": {"group": "", "version": "", "kind": ""},
                "scope": if resource.namespaced { "Namespaced" } else { "Cluster" },
                "singularResource": "",
                "verbs": [],
            }));
            entries.len() - 1
        });
        let entry = &mut entries[position];
        let (group, version) = match resource.version.as_str() {
            "" => (&backend.group, &backend.version),
            _ => (&resource.group, &resource.version),
        };
        let kind = json!({"group": group, "version": version, "kind": resource.kind});
        let verbs = resource.verbs.as_deref().unwrap_or_default();
        if subresource.is_empty() {
            entry["responseKind"] = kind;
            entry["verbs"] = json!(verbs);
            entry["singularResource"] = json!(resource.singular_name);
            for (field, names) in [
                ("shortNames", &resource.short_names),
                ("categories", &resource.categories),
            ] {
                if let Some(names) = names {
                    entry[field] = json!(names);
                }
            }
        } else {
            let new = json!({"subresource": subresource, "responseKind": kind, "verbs": verbs});
            match &mut entry["subresources"] {
                Value::Array(known) => known.push(new),
                none => *none = json!([new]),
            }
        }
    }
    entries
}
