//! The in-process transport with the aggregated resources added, for the garbage collector, namespace deletion, quota
//! and autoscaling. A fencing token does not reach an extension server.

use std::collections::HashSet;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use ::http::Method;
use ::http::header::{ACCEPT, CONTENT_TYPE};
use axum::body::{Body, BodyDataStream};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use jiff::Timestamp;
use pintle_client::transport::{Edit, Items, Make, Request, Transport};
use pintle_client::{
    DeleteParams, ListParams, ObjectEvent, ObjectEventKind, ObjectWatch, Patch, PropagationPolicy,
    ResourceInfo,
};
use pintle_kube_types::{GroupVersionResource, Object, Status};
use pintle_macros::async_trait;
use pintle_util::percent::percent_encode;
use pintle_util::sort::Order as _;
use serde::Deserialize;
use serde_json::{Value, json};

use super::Aggregator;
use super::backend::Backend;
use crate::auth::UserInfo;
use crate::outbound;
use crate::registry::{STANDARD_VERBS, version_order};
use crate::transport::InProcess;

const JSON: &str = "application/json";
/// Short, because a controller's worker waits.
const TIMEOUT: Duration = Duration::from_secs(15);
/// For a list, and for one event of a watch.
const MAX_BYTES: usize = 64 << 20;
/// A watch is renewed after this time, in case its connection died in silence.
const WATCH_DURATION: Duration = Duration::from_mins(30);
/// The pause before the end of a watch is reported, and so before its client lists again.
const RELIST_PAUSE: Duration = Duration::from_secs(2);

/// Sends a request to the pipeline if the registry has its resource, else to its APIService.
pub struct Aggregated {
    local: InProcess,
    aggregator: Arc<Aggregator>,
}

impl Aggregated {
    /// A transport for local and aggregated groups.
    pub fn new(aggregator: Arc<Aggregator>) -> Self {
        Self {
            local: InProcess(aggregator.core.clone()),
            aggregator,
        }
    }

    fn remote(&self, request: &Request<'_>) -> Option<Remote> {
        let GroupVersionResource {
            group,
            version,
            resource,
        } = &request.gvr;
        let backends = self.aggregator.backends.read();
        let mut all = backends.values();
        let backend = all.find(|it| it.group == *group && it.version == *version)?;
        let listed = backend.state.borrow().resources.clone()?;
        let listed = listed.iter().find(|it| it.name == *resource)?;
        Some(self.at(backend, request, listed.namespaced))
    }

    /// The backends of a group, the preferred version first.
    fn backends_of(&self, group: &str) -> Vec<Arc<Backend>> {
        let mut backends = self.aggregator.backends();
        backends.retain(|backend| backend.group == group);
        backends.order_by_cached_key(|it| (-it.spec.version_priority, version_order(&it.version)));
        backends
    }

    fn at(&self, backend: &Arc<Backend>, request: &Request<'_>, namespaced: bool) -> Remote {
        let namespace = request.namespace;
        let namespace = namespace.filter(|name| namespaced && !name.is_empty());
        let scope = namespace.into_iter().flat_map(|name| ["namespaces", name]);
        let segments = scope.chain([&*request.gvr.resource]).chain(request.name);
        let segments: Vec<String> = segments
            .chain(request.subresource)
            .map(|it| percent_encode(it, b"*"))
            .collect();
        Remote {
            aggregator: self.aggregator.clone(),
            user: request.user.clone(),
            path: format!("{}/{}", backend.prefix(), segments.join("/")),
            backend: backend.clone(),
        }
    }
}

#[async_trait]
impl Transport for Aggregated {
    async fn get(&self, request: Request<'_>) -> Result<Bytes, Status> {
        match self.remote(&request) {
            None => self.local.get(request).await,
            Some(remote) => remote.call(Method::GET, "", JSON, Vec::new()).await,
        }
    }

    async fn list(
        &self,
        request: Request<'_>,
        params: &ListParams,
    ) -> Result<(Items<Bytes>, u64), Status> {
        let Some(remote) = self.remote(&request) else {
            return self.local.list(request, params).await;
        };
        let (items, version) = remote.list(params).await?;
        let items = items.into_iter().map(|item| Bytes::from(item.to_vec()));
        Ok((Box::new(items), version.parse().unwrap_or_default()))
    }

    async fn watch(
        &self,
        request: Request<'_>,
        params: &ListParams,
    ) -> Result<Box<dyn ObjectWatch>, Status> {
        let Some(remote) = self.remote(&request) else {
            return self.local.watch(request, params).await;
        };
        let retired = remote.backend.retired.clone().cancelled_owned();
        let events = stream::once(remote.watch(params.clone())).try_flatten();
        let events = events.take_until(tokio::time::sleep(WATCH_DURATION));
        let ended = stream::iter([Err(Status::expired("the watch has ended"))]);
        let paced = events.chain(ended).then(|event| async {
            if event.is_err() {
                tokio::time::sleep(RELIST_PAUSE).await;
            }
            event
        });
        Ok(Box::new(Watch(Box::pin(paced.take_until(retired)))))
    }

    async fn create(&self, request: Request<'_>, make: &Make<'_>) -> Result<Bytes, Status> {
        let name = request.name.filter(|_| request.subresource.is_some());
        let target = Request {
            name,
            gvr: request.gvr.clone(),
            ..request
        };
        match self.remote(&target) {
            None => self.local.create(request, make).await,
            Some(remote) => remote.call(Method::POST, "", JSON, make()?.to_vec()).await,
        }
    }

    async fn update(&self, request: Request<'_>, object: Object) -> Result<Bytes, Status> {
        match self.remote(&request) {
            None => self.local.update(request, object).await,
            Some(remote) => remote.call(Method::PUT, "", JSON, object.to_vec()).await,
        }
    }

    async fn modify(&self, request: Request<'_>, edit: &Edit<'_>) -> Result<(), Status> {
        match self.remote(&request) {
            None => self.local.modify(request, edit).await,
            Some(_) => Err(Status::method_not_allowed()),
        }
    }

    async fn patch(&self, request: Request<'_>, patch: &Patch) -> Result<Bytes, Status> {
        let Some(remote) = self.remote(&request) else {
            return self.local.patch(request, patch).await;
        };
        let mut query = String::new();
        let (media_type, body) = match patch {
            Patch::Json(body) => ("application/json-patch+json", body),
            Patch::Merge(body) => ("application/merge-patch+json", body),
            Patch::Strategic(body) => ("application/strategic-merge-patch+json", body),
            Patch::Apply {
                manager,
                configuration,
            } => {
                query = format!("fieldManager={manager}&force=true&fieldValidation=Strict");
                ("application/apply-patch+yaml", configuration)
            }
        };
        let body = body.to_string().into_bytes();
        remote.call(Method::PATCH, &query, media_type, body).await
    }

    async fn delete(&self, request: Request<'_>, params: &DeleteParams) -> Result<(), Status> {
        match self.remote(&request) {
            None => self.local.delete(request, params).await,
            Some(remote) => remote.delete("", params).await,
        }
    }

    async fn delete_collection(
        &self,
        request: Request<'_>,
        list: &ListParams,
        params: &DeleteParams,
    ) -> Result<(), Status> {
        match self.remote(&request) {
            None => self.local.delete_collection(request, list, params).await,
            Some(remote) => remote.delete(&selection(list), params).await,
        }
    }

    async fn get_aggregated(
        &self,
        request: Request<'_>,
        query: &[(&str, &str)],
    ) -> Option<Result<Bytes, Status>> {
        let GroupVersionResource { group, version, .. } = &request.gvr;
        let mut backends = self.backends_of(group);
        backends.retain(|it| version.is_empty() || it.version == *version);
        let available = backends.iter().find(|it| it.check_available().is_ok());
        let remote = self.at(available.or(backends.first())?, &request, true);
        let pairs: Vec<String> = query
            .iter()
            .map(|(name, value)| format!("{name}={}", percent_encode(value, b"")))
            .collect();
        let query = pairs.join("&");
        Some(remote.call(Method::GET, &query, JSON, Vec::new()).await)
    }

    fn mappings(&self, group: &str, kind: &str) -> Vec<GroupVersionResource> {
        let of_kind = |backend: &Arc<Backend>| {
            let listed = backend.state.borrow().resources.clone()?;
            let mut listed = listed.iter().filter(|it| !it.name.contains('/'));
            let resource = listed.find(|it| it.kind == kind)?.name.clone();
            let (group, version) = (backend.group.clone(), backend.version.clone());
            Some(GroupVersionResource::new(group, version, resource))
        };
        let backends = self.backends_of(group);
        let remote = backends.iter().filter_map(of_kind);
        remote.chain(self.local.mappings(group, kind)).collect()
    }

    fn resources(&self) -> Vec<ResourceInfo> {
        let mut resources = self.local.resources();
        let mut backends = self.aggregator.backends();
        if backends.is_empty() {
            return resources;
        }
        backends.order_by_key(|backend| -backend.spec.version_priority);
        // A backend hides the custom resources of its version, as it does over HTTP.
        let registry = self.aggregator.core.registry.snapshot();
        resources.retain(|it| {
            let hides = |backend: &Arc<Backend>| {
                backend.group == it.gvr.group
                    && registry
                        .lookup(&backend.group, &backend.version, &it.gvr.resource)
                        .is_some()
            };
            !backends.iter().any(hides)
        });
        let mut seen: HashSet<_> = resources.iter().map(|it| it.gvr.group_resource()).collect();
        for backend in backends {
            let listed = backend.state.borrow().resources.clone();
            for resource in listed.as_deref().unwrap_or_default() {
                let (group, version) = (backend.group.clone(), backend.version.clone());
                let gvr = GroupVersionResource::new(group, version, resource.name.clone());
                let has = |verb: &&str| resource.verbs.iter().flatten().any(|it| it == verb);
                if !resource.name.contains('/') && seen.insert(gvr.group_resource()) {
                    resources.push(ResourceInfo {
                        gvr,
                        kind: resource.kind.clone(),
                        namespaced: resource.namespaced,
                        verbs: STANDARD_VERBS.iter().copied().filter(has).collect(),
                    });
                }
            }
        }
        resources
    }

    fn discovery_failures(&self) -> Vec<String> {
        let failure = |backend: Arc<Backend>| {
            let state = backend.state.borrow();
            let why = state.stale.as_ref().filter(|_| state.resources.is_none())?;
            Some(format!("{}/{}: {why}", backend.group, backend.version))
        };
        let backends = self.aggregator.backends();
        backends.into_iter().filter_map(failure).collect()
    }

    fn resource_changes(&self) -> tokio::sync::watch::Receiver<()> {
        self.local.resource_changes()
    }

    fn now(&self) -> Timestamp {
        self.local.now()
    }
}

/// An object or a collection of an extension server.
struct Remote {
    aggregator: Arc<Aggregator>,
    backend: Arc<Backend>,
    user: Arc<UserInfo>,
    path: String,
}

impl Remote {
    async fn request(
        &self,
        method: Method,
        query: &str,
        media_type: &str,
        body: Vec<u8>,
    ) -> Result<::http::Request<Body>, Status> {
        let request = ::http::Request::builder()
            .method(method)
            .uri(format!("{}?{query}", self.path))
            .header(ACCEPT, JSON)
            .header(CONTENT_TYPE, media_type);
        let (mut parts, ()) = request
            .body(())
            .map_err(Status::internal_error)?
            .into_parts();
        let prepared = self
            .aggregator
            .prepare(&self.backend, &self.user, &mut parts);
        prepared.await?;
        Ok(::http::Request::from_parts(parts, body.into()))
    }

    /// Boxed, so that the futures of local requests do not grow.
    fn call<'a>(
        &'a self,
        method: Method,
        query: &'a str,
        media_type: &'a str,
        body: Vec<u8>,
    ) -> Pin<Box<impl Future<Output = Result<Bytes, Status>> + 'a>> {
        Box::pin(async move {
            let request = self.request(method, query, media_type, body).await?;
            let response = self.backend.client.fetch(request, TIMEOUT, MAX_BYTES).await;
            let response = response.map_err(|error| self.backend.failed(error))?;
            let (code, body) = (response.status(), response.into_body());
            if code.is_success() {
                return Ok(body);
            }
            // A bare 404 may come from a server that is still starting; it must not pass for a deleted owner.
            match serde_json::from_slice::<Status>(&body) {
                Ok(status) if status.code == code.as_u16() => Err(status),
                _ => Err(self.backend.failed(format!("it responded with {code}"))),
            }
        })
    }

    async fn delete(&self, query: &str, params: &DeleteParams) -> Result<(), Status> {
        let policy = params.propagation_policy.map(|policy| match policy {
            PropagationPolicy::Orphan => "Orphan",
            PropagationPolicy::Background => "Background",
            PropagationPolicy::Foreground => "Foreground",
        });
        let options = json!({
            "apiVersion": "v1", "kind": "DeleteOptions",
            "gracePeriodSeconds": params.grace_period_seconds,
            "propagationPolicy": policy,
            "preconditions": {
                "uid": params.precondition_uid,
                "resourceVersion": params.precondition_resource_version,
            },
        });
        let body = options.to_string().into_bytes();
        self.call(Method::DELETE, query, JSON, body).await.map(drop)
    }

    /// The objects and the resourceVersion of their list.
    async fn list(&self, params: &ListParams) -> Result<(Vec<Object>, String), Status> {
        let query = selection(params);
        let body = self.call(Method::GET, &query, JSON, Vec::new()).await?;
        let mut list = Object::from_slice(&body).map_err(|error| self.backend.failed(error))?;
        let items = match list.0.remove("items") {
            Some(Value::Array(items)) => items.into_iter().filter_map(Object::from_value).collect(),
            None | Some(Value::Null) if list.kind().ends_with("List") => Vec::new(),
            _ => return Err(self.backend.failed("its response is not a list")),
        };
        let version = list.resource_version().unwrap_or_default();
        Ok((items, version.to_owned()))
    }

    /// Lists unless the watch resumes, then watches. Waits while the backend is unavailable.
    async fn watch(
        self,
        params: ListParams,
    ) -> Result<impl Stream<Item = Result<ObjectEvent, Status>>, Status> {
        let mut state = self.backend.state.subscribe();
        while self.backend.check_available().is_err() && state.changed().await.is_ok() {}
        let mut initial = Vec::new();
        let version = if let Some(version) = params.resource_version {
            version.to_string()
        } else {
            let (items, version) = self.list(&params).await?;
            initial.extend(items.iter().map(|it| event(ObjectEventKind::Added, it)));
            initial.push(ObjectEvent {
                kind: ObjectEventKind::InitialEventsEnd,
                revision: version.parse().unwrap_or_default(),
                key: String::new(),
                object: Bytes::new(),
            });
            version
        };
        let (version, selection) = (percent_encode(&version, b""), selection(&params));
        let query = format!("watch=true&resourceVersion={version}&{selection}");
        let changes = stream::once(async move {
            let request = self.request(Method::GET, &query, JSON, Vec::new()).await?;
            let backend = self.backend;
            let response = tokio::time::timeout(TIMEOUT, backend.client.send(request)).await;
            let response = response.unwrap_or(Err(outbound::Error::Timeout));
            let response = response.map_err(|error| backend.failed(error))?;
            if !response.status().is_success() {
                return Err(backend.failed(format!("it responded with {}", response.status())));
            }
            let lines = (response.into_body().into_data_stream(), Vec::new());
            Ok(stream::try_unfold(lines, next_event))
        });
        Ok(stream::iter(initial).map(Ok).chain(changes.try_flatten()))
    }
}

fn selection(params: &ListParams) -> String {
    let selectors = [
        ("labelSelector", &params.label_selector),
        ("fieldSelector", &params.field_selector),
    ];
    let pairs =
        selectors.map(|(name, it)| Some(format!("{name}={}", percent_encode(it.as_ref()?, b""))));
    pairs.into_iter().flatten().collect::<Vec<_>>().join("&")
}

fn event(kind: ObjectEventKind, object: &Object) -> ObjectEvent {
    let version = object.resource_version().unwrap_or_default();
    ObjectEvent {
        kind,
        revision: version.parse().unwrap_or_default(),
        key: object.key(),
        object: object.to_vec().into(),
    }
}

/// A watch's body, and what was read of it but not yet decoded.
type Lines = (BodyDataStream, Vec<u8>);

async fn next_event((mut body, mut buffer): Lines) -> Result<Option<(ObjectEvent, Lines)>, Status> {
    #[derive(Deserialize)]
    struct Line {
        r#type: String,
        object: serde_json::Map<String, Value>,
    }
    let mut searched = 0;
    let end = loop {
        if let Some(at) = buffer[searched..].iter().position(|byte| *byte == b'\n') {
            break searched + at;
        }
        searched = buffer.len();
        match body.next().await {
            Some(Ok(chunk)) if searched < MAX_BYTES => buffer.extend_from_slice(&chunk),
            _ => return Ok(None),
        }
    };
    let line: Line = serde_json::from_slice(&buffer[..end]).map_err(Status::internal_error)?;
    buffer.drain(..=end);
    let kind = match line.r#type.as_str() {
        "ADDED" => ObjectEventKind::Added,
        "MODIFIED" => ObjectEventKind::Modified,
        "DELETED" => ObjectEventKind::Deleted,
        "BOOKMARK" => ObjectEventKind::Bookmark,
        _ => return Ok(None),
    };
    Ok(Some((event(kind, &Object(line.object)), (body, buffer))))
}

struct Watch(Pin<Box<dyn Stream<Item = Result<ObjectEvent, Status>> + Send>>);

#[async_trait]
impl ObjectWatch for Watch {
    async fn next(&mut self) -> Option<Result<ObjectEvent, Status>> {
        self.0.next().await
    }
}
