//! An [`Api`] in memory that serves objects written in YAML, for tests.
//!
//! It serves discovery, get, list and watch, with selectors and pages. It applies no defaults and runs no
//! controllers.

#![expect(clippy::missing_panics_doc, reason = "a bad fixture fails its test")]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use pintle_kube_types::{FieldSelector, LabelSelector};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::resource::{BUILT_IN, split_api_version};
use crate::{Api, ApiError, ApiPath, ByteStream, Resource};

const SHORT_NAMES: [(&str, &str); 15] = [
    ("pods", "po"),
    ("services", "svc"),
    ("nodes", "no"),
    ("namespaces", "ns"),
    ("events", "ev"),
    ("configmaps", "cm"),
    ("resourcequotas", "quota"),
    ("persistentvolumes", "pv"),
    ("persistentvolumeclaims", "pvc"),
    ("replicationcontrollers", "rc"),
    ("deployments", "deploy"),
    ("replicasets", "rs"),
    ("statefulsets", "sts"),
    ("daemonsets", "ds"),
    ("cronjobs", "cj"),
];

/// A cluster's objects. Clones share them.
#[derive(Clone, Default)]
pub struct Fake(Arc<Mutex<State>>);

/// The path of a collection across namespaces, a namespace and a name.
type Key = (String, String, String);

#[derive(Default)]
struct State {
    custom: Vec<Resource>,
    objects: BTreeMap<Key, Value>,
    /// The write at index `i` has resourceVersion `i + 1`.
    writes: Vec<Write>,
    expired_before: usize,
    watches: Vec<(Selection, mpsc::UnboundedSender<Bytes>)>,
    pages: BTreeMap<String, Bytes>,
    refused: BTreeMap<String, u16>,
    requests: Vec<String>,
}

struct Write {
    key: Key,
    old: Option<Value>,
    new: Option<Value>,
}

/// The objects that a request is about. An empty namespace or name is any.
struct Selection {
    key: Key,
    labels: LabelSelector,
    fields: FieldSelector,
}

impl Fake {
    /// A cluster with these objects; see [`Fake::apply`].
    pub fn new(yaml: &str) -> Self {
        let fake = Self::default();
        fake.apply(yaml);
        fake
    }

    /// Creates or replaces objects. The namespace defaults to `default`, the UID to `kind-name`.
    pub fn apply(&self, yaml: &str) {
        let mut state = self.state();
        for document in yaml.split("\n---").filter(|it| !it.trim().is_empty()) {
            let mut object: Value = pintle_yaml::from_str(document).expect("YAML");
            let text = |value: &Value| value.as_str().expect("a kind and a name").to_owned();
            let (kind, name) = (text(&object["kind"]), text(&object["metadata"]["name"]));
            let resource = state.register(&text(&object["apiVersion"]), &kind);
            let metadata = &mut object["metadata"];
            if resource.namespaced && metadata["namespace"].is_null() {
                metadata["namespace"] = "default".into();
            }
            if metadata["uid"].is_null() {
                metadata["uid"] = format!("{}-{name}", kind.to_lowercase()).into();
            }
            let namespace = metadata["namespace"].as_str().unwrap_or("").to_owned();
            let key = (resource.collection("").path, namespace, name);
            state.write(key, Some(object));
        }
    }

    /// Deletes an object.
    pub fn delete(&self, kind: &str, namespace: &str, name: &str) {
        let mut state = self.state();
        let found = (state.objects.iter())
            .find(|(key, object)| object["kind"] == kind && key.1 == namespace && key.2 == name);
        let key = found.expect("an object to delete").0.clone();
        state.write(key, None);
    }

    /// Serves a fixed body. With a query, only to requests that have all of its pairs.
    pub fn serve(&self, path: &str, body: impl Into<Bytes>) {
        self.state().pages.insert(path.to_owned(), body.into());
    }

    /// Fails every request whose path contains `path_part` with this status; 0 lifts that.
    pub fn refuse(&self, path_part: &str, code: u16) {
        let mut state = self.state();
        state.refused.insert(path_part.to_owned(), code);
        state.refused.retain(|_, code| *code != 0);
    }

    /// Ends the open watches. With `expire`, they cannot be resumed.
    pub fn close_watches(&self, expire: bool) {
        let mut state = self.state();
        state.watches.clear();
        if expire {
            state.write(Key::default(), None);
            state.expired_before = state.writes.len();
        }
    }

    /// The URI of every request so far.
    pub fn requests(&self) -> Vec<String> {
        self.state().requests.clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[async_trait]
impl Api for Fake {
    async fn get(&self, path: &ApiPath) -> Result<Bytes, ApiError> {
        let mut state = self.state();
        if let Some(page) = state.admit(path)? {
            return Ok(page);
        }
        let body = match state.discovery(&path.path) {
            Some(body) => body,
            None => state.read(path)?,
        };
        Ok(body.to_string().into())
    }

    async fn stream(&self, path: &ApiPath) -> Result<ByteStream, ApiError> {
        let mut state = self.state();
        if let Some(page) = state.admit(path)? {
            return Ok(stream::iter([Ok(page)]).boxed());
        }
        let selection = Selection::of(path)?;
        let from = path.parameter("resourceVersion").parse().unwrap_or(0);
        let (send, mut receive) = mpsc::unbounded_channel();
        if from < state.expired_before {
            let status = json!({"code": 410, "message": "too old resource version"});
            _ = send.send(event("ERROR", &status));
        } else {
            for (index, write) in state.writes.iter().enumerate().skip(from) {
                selection.notify(write, index + 1, &send);
            }
            state.watches.push((selection, send));
        }
        let events = stream::poll_fn(move |context| receive.poll_recv(context));
        Ok(events.map(Ok).boxed())
    }
}

impl State {
    fn resources(&self) -> impl Iterator<Item = &Resource> {
        BUILT_IN.iter().chain(&self.custom)
    }

    fn register(&mut self, api_version: &str, kind: &str) -> Resource {
        let is_it = |it: &&Resource| it.kind == kind && it.api_version() == api_version;
        if let Some(resource) = self.resources().find(is_it) {
            return resource.clone();
        }
        let (group, version) = split_api_version(api_version);
        let singular = kind.to_lowercase();
        let plural = match singular.strip_suffix('y') {
            Some(stem) => format!("{stem}ies"),
            None if kind == "Endpoints" => singular.clone(),
            None if singular.ends_with('s') => format!("{singular}es"),
            None => format!("{singular}s"),
        };
        let is_cluster_scoped = kind.starts_with("Cluster")
            || ([
                "BGPNeighbor",
                "Class",
                "Configuration",
                "Definition",
                "Attachment",
                "PolicyBinding",
            ]
            .iter())
            .any(|end| kind.ends_with(end))
            || matches!(kind, "APIService" | "CSIDriver" | "CSINode");
        let resource = Resource {
            group: group.to_owned().into(),
            version: version.to_owned().into(),
            plural: plural.into(),
            kind: kind.to_owned().into(),
            namespaced: !is_cluster_scoped,
        };
        self.custom.push(resource.clone());
        resource
    }

    fn write(&mut self, key: Key, mut new: Option<Value>) {
        let version = self.writes.len() + 1;
        let old = match &mut new {
            Some(object) => {
                object["metadata"]["resourceVersion"] = version.to_string().into();
                self.objects.insert(key.clone(), object.clone())
            }
            None => self.objects.remove(&key),
        };
        let write = Write { key, old, new };
        for (selection, send) in &self.watches {
            selection.notify(&write, version, send);
        }
        self.writes.push(write);
    }

    /// Records a request, and refuses it or finds its fixed body.
    fn admit(&mut self, path: &ApiPath) -> Result<Option<Bytes>, ApiError> {
        self.requests.push(path.to_uri()?);
        for (part, code) in &self.refused {
            if path.path.contains(part) {
                let verdict = if *code == 403 { "forbidden" } else { "refused" };
                return Err(failure(*code, &format!("{} is {verdict}", path.path)));
            }
        }
        let applies = |page: &str| {
            let (fixed, query) = page.split_once('?').unwrap_or((page, ""));
            let mut pairs = url::form_urlencoded::parse(query.as_bytes()).into_owned();
            fixed == path.path && pairs.all(|pair| path.query.contains(&pair))
        };
        let pages = self.pages.iter().filter(|(page, _)| applies(page));
        let most_specific = pages.max_by_key(|(page, _)| page.len());
        Ok(most_specific.map(|(_, body)| body.clone()))
    }

    fn discovery(&self, path: &str) -> Option<Value> {
        if path == "/apis" {
            let mut groups = Vec::new();
            for it in self.resources().filter(|it| !it.group.is_empty()) {
                let group = json!({"name": it.group, "versions": [{"version": it.version}]});
                if !groups.contains(&group) {
                    groups.push(group);
                }
            }
            return Some(json!({"groups": groups}));
        }
        let api_version = path.strip_prefix("/apis/").or(path.strip_prefix("/api/"))?;
        let listed = |it: &Resource| {
            let short = SHORT_NAMES.iter().filter(|(name, _)| it.plural == *name);
            let short: Vec<_> = short.map(|(_, short)| short).collect();
            json!({"name": it.plural, "kind": it.kind, "namespaced": it.namespaced, "shortNames": short, "verbs": ["get", "list", "watch"]})
        };
        let resources: Vec<_> = (self.resources())
            .filter(|it| it.api_version() == api_version)
            .map(listed)
            .collect();
        (!resources.is_empty()).then(|| json!({"resources": resources}))
    }

    fn read(&self, path: &ApiPath) -> Result<Value, ApiError> {
        let selection = Selection::of(path)?;
        let (collection, _, name) = &selection.key;
        if !name.is_empty() {
            let plural = collection.rsplit('/').next().unwrap_or_default();
            let object = self.objects.get(&selection.key).cloned();
            return object.ok_or_else(|| failure(404, &format!("{plural} {name:?} not found")));
        }
        let skip = path.parameter("continue").parse().unwrap_or(0);
        let limit = path.parameter("limit").parse().unwrap_or(usize::MAX);
        let mut selected = (self.objects.iter())
            .filter(|(key, object)| selection.matches(key, object))
            .map(|(_, object)| object)
            .skip(skip);
        let items: Vec<_> = selected.by_ref().take(limit).collect();
        let mut metadata = json!({"resourceVersion": self.writes.len().to_string()});
        if selected.next().is_some() {
            metadata["continue"] = (skip + limit).to_string().into();
        }
        Ok(json!({"metadata": metadata, "items": items}))
    }
}

impl Selection {
    fn of(path: &ApiPath) -> Result<Self, ApiError> {
        let not_found = || failure(404, "the server could not find the requested resource");
        let segments: Vec<&str> = path.path.split('/').collect();
        let (prefix, rest) = match segments[..] {
            ["", "api", _, ..] => segments.split_at(3),
            ["", "apis", _, _, ..] => segments.split_at(4),
            _ => return Err(not_found()),
        };
        let (namespace, plural, name) = match *rest {
            [plural] => ("", plural, ""),
            [plural, name] => ("", plural, name),
            ["namespaces", namespace, plural] => (namespace, plural, ""),
            ["namespaces", namespace, plural, name] => (namespace, plural, name),
            _ => return Err(not_found()),
        };
        let collection = format!("{}/{plural}", prefix.join("/"));
        Ok(Self {
            key: (collection, namespace.to_owned(), name.to_owned()),
            labels: LabelSelector::parse(path.parameter("labelSelector"))
                .map_err(|error| failure(400, &error.to_string()))?,
            fields: FieldSelector::parse(path.parameter("fieldSelector"))
                .map_err(|error| failure(400, &error.to_string()))?,
        })
    }

    fn matches(&self, key: &Key, object: &Value) -> bool {
        let labels = &object["metadata"]["labels"];
        let field = |name: &str| name.split('.').fold(object, |at, part| &at[part]).as_str();
        key.0 == self.key.0
            && (self.key.1.is_empty() || key.1 == self.key.1)
            && self.labels.matches_by(|label| labels[label].as_str())
            && self.fields.matches_by(field)
    }

    fn notify(&self, write: &Write, version: usize, send: &mpsc::UnboundedSender<Bytes>) {
        let selected = |object: &&Value| self.matches(&write.key, object);
        let line = match (
            write.old.as_ref().filter(selected),
            write.new.as_ref().filter(selected),
        ) {
            (None, None) => return,
            (None, Some(new)) => event("ADDED", new),
            (Some(_), Some(new)) => event("MODIFIED", new),
            (Some(old), None) => {
                let mut last = old.clone();
                last["metadata"]["resourceVersion"] = version.to_string().into();
                event("DELETED", &last)
            }
        };
        // The watcher may have gone.
        _ = send.send(line);
    }
}

fn event(kind: &str, object: &Value) -> Bytes {
    format!("{}\n", json!({"type": kind, "object": object})).into()
}

fn failure(code: u16, message: &str) -> ApiError {
    ApiError::from_response(code, json!({"message": message}).to_string().as_bytes())
}
