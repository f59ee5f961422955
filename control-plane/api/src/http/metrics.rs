//! `/metrics`: requests by verb, resource and code, open watches, how far the store and the
//! watch hub are, and how the store's disk does.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::Duration;

use ::http::{Request, Response, StatusCode};
use axum::body::Body;
use parking_lot::Mutex;
use pintle_store::{SYNC_BUCKETS_MICROS, SyncHistogram};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use super::{Frontend, respond};
use crate::pipeline::Core;
use crate::request::path::ResourcePath;

/// What a request is counted under.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(super) struct Labels {
    verb: String,
    group: String,
    resource: String,
    subresource: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CodeLabels {
    verb: String,
    group: String,
    resource: String,
    subresource: String,
    code: u16,
}

impl Labels {
    /// Only names that are served become labels: a series is never freed, and any client can choose a path.
    pub(super) fn of(
        frontend: &Frontend,
        request: &Request<Body>,
        path: Option<&ResourcePath>,
    ) -> Self {
        let verb = match request.method().as_str() {
            // A method nobody knows must not make a series of its own.
            known @ ("GET" | "POST" | "PUT" | "PATCH" | "DELETE" | "HEAD") => known,
            _ => "other",
        };
        let mut labels = Self {
            verb: verb.to_owned(),
            ..Self::default()
        };
        let Some(path) = path else { return labels };
        let registry = frontend.core.registry.snapshot();
        if let Some(resource) = registry.lookup(&path.group, &path.version, &path.resource) {
            labels.group.clone_from(&path.group);
            labels.resource.clone_from(&path.resource);
            let subresource = path.subresource.as_ref();
            let served = subresource.filter(|name| resource.subresource(name).is_some());
            labels.subresource = served.cloned().unwrap_or_default();
        } else if let Some(group) = frontend.aggregator.group_of(request.uri().path()) {
            labels.group = group;
        }
        labels
    }
}

/// The API's metrics.
pub struct Metrics {
    /// Other components register their metrics here.
    pub registry: Registry,
    requests: Family<CodeLabels, Counter>,
    durations: Family<Labels, Histogram>,
    watches: Gauge,
    store_revision: Gauge,
    hub_revision: Gauge,
    certificates: Family<[(&'static str, &'static str); 1], Gauge>,
    disk: Arc<Mutex<Option<Disk>>>,
}

/// What the store's disk does, as of the last time it was looked at; an etcd has its own metrics.
#[derive(Debug, Default)]
struct Disk {
    syncs: SyncHistogram,
    full: bool,
}

/// Gives the metrics of [`Disk`].
#[derive(Debug)]
struct DiskCollector(Arc<Mutex<Option<Disk>>>);

impl Collector for DiskCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let disk = self.0.lock();
        let Some(disk) = &*disk else {
            return Ok(());
        };
        let bounds = SYNC_BUCKETS_MICROS
            .iter()
            .map(|micros| Duration::from_micros(*micros).as_secs_f64())
            .chain([f64::INFINITY]);
        let buckets: Vec<(f64, u64)> = bounds.zip(disk.syncs.buckets).collect();
        encoder
            .encode_descriptor(
                "store_log_sync_duration_seconds",
                "Latency of WAL syncs",
                None,
                MetricType::Histogram,
            )?
            .encode_histogram::<NoLabelSet>(
                disk.syncs.total.as_secs_f64(),
                disk.syncs.count,
                &buckets,
                None,
            )?;
        encoder
            .encode_descriptor(
                "store_disk_full",
                "1 while the store rejects writes because its disk is full",
                None,
                MetricType::Gauge,
            )?
            .encode_gauge(&i64::from(disk.full))
    }
}

/// An open watch; closing it is dropping this.
#[derive(Debug)]
pub(super) struct OpenWatch(Gauge<i64, AtomicI64>);

impl Drop for OpenWatch {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl Default for Metrics {
    fn default() -> Self {
        let mut registry = Registry::default();
        let requests = Family::<CodeLabels, Counter>::default();
        let durations = Family::<Labels, Histogram>::new_with_constructor(|| {
            Histogram::new(exponential_buckets(0.0005, 2.0, 16))
        });
        let watches: Gauge = Gauge::default();
        let store_revision: Gauge = Gauge::default();
        let hub_revision: Gauge = Gauge::default();
        registry.register(
            "apiserver_request",
            "Requests by verb, resource and HTTP code",
            requests.clone(),
        );
        registry.register(
            "apiserver_request_duration_seconds",
            "Request latency until the start of the response",
            durations.clone(),
        );
        registry.register("apiserver_open_watches", "Open watches", watches.clone());
        registry.register(
            "apiserver_store_revision",
            "Current revision of the store",
            store_revision.clone(),
        );
        registry.register(
            "apiserver_hub_revision",
            "Current revision of the watch cache",
            hub_revision.clone(),
        );
        let certificates = Family::default();
        registry.register(
            "pintle_certificate_expiration_timestamp_seconds",
            "Expiry time of this server's certificates",
            certificates.clone(),
        );
        let disk = Arc::<Mutex<Option<Disk>>>::default();
        registry.register_collector(Box::new(DiskCollector(Arc::clone(&disk))));
        Self {
            registry,
            requests,
            durations,
            watches,
            store_revision,
            hub_revision,
            certificates,
            disk,
        }
    }
}

impl Metrics {
    pub(super) fn observe(&self, mut labels: Labels, code: u16, took: Duration) {
        if code == 404 {
            // Paths that lead nowhere must not make series of their own.
            labels.group.clear();
            labels.resource.clear();
            labels.subresource.clear();
        }
        self.requests
            .get_or_create(&CodeLabels {
                verb: labels.verb.clone(),
                group: labels.group.clone(),
                resource: labels.resource.clone(),
                subresource: labels.subresource.clone(),
                code,
            })
            .inc();
        self.durations
            .get_or_create(&labels)
            .observe(took.as_secs_f64());
    }

    /// Publishes when a certificate of this server expires.
    pub fn set_certificate_expiry(&self, name: &'static str, unix_seconds: i64) {
        let labels = [("certificate", name)];
        self.certificates.get_or_create(&labels).set(unix_seconds);
    }

    pub(super) fn open_watch(&self) -> OpenWatch {
        self.watches.inc();
        OpenWatch(self.watches.clone())
    }

    pub(super) fn render(&self, core: &Arc<Core>) -> Response<Body> {
        let gauge = |revision: u64| i64::try_from(revision).unwrap_or(i64::MAX);
        self.store_revision.set(gauge(core.store().revision()));
        self.hub_revision.set(gauge(core.hub().revision()));
        *self.disk.lock() = core.store().own().map(|store| {
            let health = store.health();
            Disk {
                syncs: health.sync,
                full: health.full.is_some(),
            }
        });
        let mut text = String::new();
        match encode(&mut text, &self.registry) {
            Ok(()) => respond::with_type(
                StatusCode::OK,
                "application/openmetrics-text; version=1.0.0; charset=utf-8",
                Body::from(text),
            ),
            Err(error) => respond::text(
                StatusCode::INTERNAL_SERVER_ERROR,
                format!("failed to encode metrics: {error}\n"),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncs_are_a_histogram() {
        let mut syncs = SyncHistogram {
            count: 3,
            total: Duration::from_secs(2),
            ..SyncHistogram::default()
        };
        syncs.buckets[0] = 2;
        syncs.buckets[SYNC_BUCKETS_MICROS.len()] = 1;
        let disk = Arc::new(Mutex::new(Some(Disk { syncs, full: true })));
        let mut registry = Registry::default();
        registry.register_collector(Box::new(DiskCollector(disk)));
        let mut text = String::new();
        encode(&mut text, &registry).unwrap();
        for line in [
            "store_log_sync_duration_seconds_sum 2.0\n",
            "store_log_sync_duration_seconds_count 3\n",
            "store_log_sync_duration_seconds_bucket{le=\"0.0001\"} 2\n",
            "store_log_sync_duration_seconds_bucket{le=\"1.0\"} 2\n",
            "store_log_sync_duration_seconds_bucket{le=\"+Inf\"} 3\n",
            "store_disk_full 1\n",
        ] {
            assert!(text.contains(line), "{line} in {text}");
        }
    }
}
