//! Probes one backend: periodically, when its Service or endpoints change, and after a failed request.

use std::sync::Arc;
use std::time::Duration;

use ::http::header::{ACCEPT, ETAG, IF_NONE_MATCH};
use ::http::{HeaderValue, Request, Response, StatusCode};
use axum::body::Body;
use bytes::Bytes;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_client::{Informer, InformerEvent, InformerEvents, Kind};
use pintle_kube_types::access::prelude::*;
use pintle_metrics::server::API_SERVICE_OUTAGES;
use pintle_supervisor::work;
use pintle_util::backoff::Backoff;

use super::Extension;
use super::backend::{Backend, Failure};
use super::{Aggregator, discovery, openapi};
use crate::auth::{GROUP_MASTERS, UserInfo, front_proxy};
use crate::discovery::content_hash;

/// For each part of a probe's responses, and for a client's discovery request.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);
const PERIOD: Duration = Duration::from_secs(30);
/// The least time between two probes, and the first delay of the backoff.
const MIN_PERIOD: Duration = Duration::from_millis(250);
const RETRY: Backoff = Backoff {
    first: MIN_PERIOD,
    max: PERIOD,
};
/// The second attempt may reach another endpoint.
const ATTEMPTS: usize = 2;
const MAX_DOCUMENT_BYTES: usize = 16 << 20;

struct Probe {
    aggregator: Arc<Aggregator>,
    backend: Arc<Backend>,
    services: Informer<Service>,
    slices: Informer<EndpointSlice>,
    namespace: String,
    service: String,
    port: i32,
}

pub(super) async fn run(aggregator: Arc<Aggregator>, backend: Arc<Backend>) {
    let reference = backend.spec.service.clone().unwrap_or_default();
    let probe = Probe {
        services: aggregator.lister.informer(),
        slices: aggregator.lister.informer(),
        namespace: reference.namespace.unwrap_or_default(),
        service: reference.name.unwrap_or_default(),
        port: reference.port.unwrap_or_default(),
        aggregator,
        backend,
    };
    tokio::join!(probe.services.synced(), probe.slices.synced());
    let (services, slices) = (probe.services.subscribe(), probe.slices.subscribe());
    let is_service = |it: &ObjectMeta| {
        it.namespace.as_ref() == Some(&probe.namespace) && it.name.as_ref() == Some(&probe.service)
    };
    tokio::join!(
        probe.repeat(),
        probe.recheck_on(services, is_service),
        probe.recheck_on(slices, |it| probe.owns_slice(it)),
    );
}

impl Probe {
    async fn repeat(&self) {
        let (mut backoff, mut v2_etag) = (MIN_PERIOD, None);
        loop {
            let delay = if work(self.discover()).await {
                work(self.refresh_openapi(&mut v2_etag)).await;
                backoff = MIN_PERIOD;
                PERIOD
            } else {
                backoff = RETRY.after(backoff);
                backoff
            };
            tokio::time::sleep(MIN_PERIOD).await;
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = self.backend.recheck.notified() => {}
            }
        }
    }

    async fn recheck_on<K: Kind>(
        &self,
        mut events: InformerEvents<K>,
        matters: impl Fn(&ObjectMeta) -> bool,
    ) {
        while let Some(event) = events.next().await {
            if let InformerEvent::Added(object)
            | InformerEvent::Updated { new: object, .. }
            | InformerEvent::Deleted(object) = event
                && matters(object.metadata())
            {
                self.backend.recheck.notify_one();
            }
        }
    }

    fn owns_slice(&self, slice: &ObjectMeta) -> bool {
        let labels = slice.labels.as_ref();
        let service = labels.and_then(|labels| labels.get("kubernetes.io/service-name"));
        slice.namespace.as_ref() == Some(&self.namespace) && service == Some(&self.service)
    }

    /// Updates the availability and the resources; true if they are current.
    async fn discover(&self) -> bool {
        let list = match self.check_service() {
            Ok(()) => self.resource_list().await,
            Err(failure) => Err(failure),
        };
        let resources = match &list {
            Ok(list) => discovery::parse(&self.backend, list),
            Err(failure) => Err(failure.message.clone()),
        };
        let (availability, stale) = (Some(list.map(drop)), resources.as_ref().err().cloned());
        let old = self.backend.state.borrow().clone();
        let resources = resources.ok().map(Arc::from).or(old.resources.clone());
        let is_current = stale.is_none();
        if let (Some(Ok(())), Some(Err(failure))) = (&old.availability, &availability) {
            API_SERVICE_OUTAGES
                .with([&self.backend.name, failure.reason])
                .inc();
        }
        if (&availability, &stale, &resources) != (&old.availability, &old.stale, &old.resources) {
            if stale != old.stale {
                let name = &self.backend.name;
                match &stale {
                    None => tracing::info!(name, "APIService is available"),
                    Some(error) => tracing::warn!(name, error, "APIService discovery failed"),
                }
            }
            let are_new = resources != old.resources;
            self.backend.state.send_modify(|state| {
                (state.availability, state.stale) = (availability, stale);
                state.resources = resources;
            });
            self.aggregator.changed(are_new || is_current);
        }
        is_current
    }

    /// The reasons and messages are Kubernetes'.
    fn check_service(&self) -> Result<(), Failure> {
        let fail = |reason, message| Err(Failure { reason, message });
        let (namespace, name, port) = (&self.namespace, &self.service, self.port);
        let which = format!("service/{name} in {namespace:?}");
        let Some(service) = self.services.get(&format!("{namespace}/{name}")) else {
            return fail("ServiceNotFound", format!("{which} is not present"));
        };
        let spec = service.spec.as_ref();
        let Some(spec) = spec.filter(|spec| spec.type_.as_deref() == Some("ClusterIP")) else {
            return Ok(());
        };
        let Some(port) = spec.ports.iter().flatten().find(|it| it.port == port) else {
            let message = format!("{which} is not listening on port {port}");
            return fail("ServicePortError", message);
        };
        let mut slices = self.slices.list_namespace(namespace);
        slices.retain(|slice| self.owns_slice(&slice.metadata));
        if slices.is_empty() {
            let message = format!("cannot find endpointslices for {which}");
            return fail("EndpointsNotFound", message);
        }
        let port_name = port.name.as_deref().unwrap_or_default();
        let serves = |slice: &Arc<EndpointSlice>| {
            let mut ports = slice.ports.iter().flatten();
            let mut endpoints = slice.endpoints.iter().flatten();
            ports.any(|it| it.name.as_deref().unwrap_or_default() == port_name && it.port.is_some())
                && endpoints.any(Endpoint::is_ready)
        };
        if slices.iter().any(serves) {
            return Ok(());
        }
        let message =
            format!("endpointslices for {which} have no addresses with port name {port_name:?}");
        fail("MissingEndpoints", message)
    }

    async fn resource_list(&self) -> Result<Bytes, Failure> {
        let path = self.backend.prefix();
        let url = format!("{}{path}", self.backend.client.url());
        let mut why = String::new();
        for _ in 0..ATTEMPTS {
            why = match self.get(&path, None).await {
                Ok(response) if response.status().is_success() => return Ok(response.into_body()),
                Ok(response) => format!("bad status from {url}: {}", response.status().as_u16()),
                Err(error) => error,
            };
        }
        Err(Failure {
            reason: "FailedDiscoveryCheck",
            message: format!("failing or missing response from {url}: {why}"),
        })
    }

    /// A failed request keeps the last documents.
    async fn refresh_openapi(&self, v2_etag: &mut Option<HeaderValue>) {
        let backend = &*self.backend;
        let old = backend.state.borrow().openapi.clone();
        let mut new = Extension {
            path: backend.prefix(),
            ..old.clone()
        };
        let (index, v2) = tokio::join!(
            self.get(openapi::V3_PATH, None),
            self.get("/openapi/v2", v2_etag.clone()),
        );
        match index.as_ref().map(|it| (it.status(), it.body())) {
            Ok((StatusCode::OK, index)) => new.v3_hash = openapi::v3_hash(index, &new.path),
            Ok((StatusCode::NOT_FOUND, _)) => new.v3_hash = None,
            _ => {}
        }
        match v2.map(Response::into_parts) {
            Ok((head, document)) if head.status == StatusCode::OK => {
                *v2_etag = head.headers.get(ETAG).cloned();
                new.v2_hash = content_hash(&document);
                if new.v2_hash != old.v2_hash {
                    let part = openapi::v2_part(&document, &backend.group, &backend.version);
                    new.v2 = part.unwrap_or_else(|error| {
                        tracing::warn!(name = backend.name, %error, "ignoring an APIService's OpenAPI v2 document");
                        Bytes::new()
                    });
                }
            }
            Ok((head, _)) if head.status == StatusCode::NOT_FOUND => {
                (new.v2, new.v2_hash, *v2_etag) = Default::default();
            }
            _ => {}
        }
        backend.state.send_modify(|state| state.openapi = new);
    }

    async fn get(&self, path: &str, etag: Option<HeaderValue>) -> Result<Response<Bytes>, String> {
        let request = Request::get(path).header(ACCEPT, "application/json");
        let mut request = request.body(Body::empty()).map_err(|it| it.to_string())?;
        let headers = request.headers_mut();
        headers.extend(etag.map(|etag| (IF_NONE_MATCH, etag)));
        let user = UserInfo::new("system:kube-aggregator", &[GROUP_MASTERS]);
        front_proxy::set_user(headers, &user).map_err(|status| status.message)?;
        let client = &self.backend.client;
        let response = client.download(request, TIMEOUT, MAX_DOCUMENT_BYTES).await;
        response.map_err(|error| error.to_string())
    }
}
