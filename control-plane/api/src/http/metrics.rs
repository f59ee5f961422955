//! `/metrics` and `/metrics/slis` of a server: the API, the store, the controllers and the scheduler.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::Duration;

use ::http::{Response, StatusCode};
use axum::body::Body;
use pintle_metrics::process;
use pintle_store::{SYNC_BUCKETS_MICROS, SyncHistogram};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::{encode_eof, encode_registry};
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

use self::requests::Requests;
use super::{Frontend, health, respond};
use crate::pipeline::Core;
use crate::serving::State;

mod requests;
mod storage;

pub use requests::exclude_wait;
pub(super) use requests::{Observation, left_queue};

/// The API's metrics.
pub struct Metrics {
    /// Other components register their metrics here.
    pub registry: Registry,
    requests: Arc<Requests>,
    watches: Gauge,
    certificates: Family<[(&'static str, &'static str); 1], Gauge>,
}

/// The disk of the built-in store; an etcd has its own metrics.
#[derive(Debug, Default)]
struct Disk {
    syncs: SyncHistogram,
    full: bool,
}

impl Collector for Disk {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let bounds = SYNC_BUCKETS_MICROS
            .iter()
            .map(|micros| Duration::from_micros(*micros).as_secs_f64())
            .chain([f64::INFINITY]);
        let buckets: Vec<(f64, u64)> = bounds.zip(self.syncs.buckets).collect();
        encoder
            .encode_descriptor(
                "store_log_sync_duration_seconds",
                "Latency of WAL syncs",
                None,
                MetricType::Histogram,
            )?
            .encode_histogram::<NoLabelSet>(
                self.syncs.total.as_secs_f64(),
                self.syncs.count,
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
            .encode_gauge(&i64::from(self.full))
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
        pintle_metrics::server::register(&mut registry);
        let requests = Arc::<Requests>::default();
        registry.register_collector(Box::new(requests.clone()));
        let watches: Gauge = Gauge::default();
        registry.register("apiserver_open_watches", "Open watches", watches.clone());
        let certificates = Family::default();
        registry.register(
            "pintle_certificate_expiration_timestamp_seconds",
            "Expiry time of this server's certificates",
            certificates.clone(),
        );
        Self {
            registry,
            requests,
            watches,
            certificates,
        }
    }
}

impl Metrics {
    /// Publishes when a certificate of this server expires.
    pub fn set_certificate_expiry(&self, name: &'static str, unix_seconds: i64) {
        let labels = [("certificate", name)];
        self.certificates.get_or_create(&labels).set(unix_seconds);
    }

    pub(super) fn open_watch(&self) -> OpenWatch {
        self.watches.inc();
        OpenWatch(self.watches.clone())
    }
}

/// `/metrics`. It reads only this server's state, so it works without a quorum.
pub(super) fn page(frontend: &Frontend) -> Response<Body> {
    requests::prune(frontend);
    let mut current = store_state(&frontend.core);
    storage::register(&mut current, &frontend.core);
    process::register(&mut current, &frontend.core.config.version.git_version);
    let mut components = frontend.core.config.components.reports();
    components.retain(|it| it.id.starts_with("server/"));
    process::register_components(&mut current, &components);
    frontend.aggregator.register_metrics(&mut current);
    render(&[&frontend.metrics.registry, &current])
}

/// `/metrics/slis`.
pub(super) fn slis(core: &Core) -> Response<Body> {
    let checks = ["healthz", "livez", "readyz"]
        .into_iter()
        .flat_map(|endpoint| {
            let checks = health::checks(core, endpoint).into_iter();
            checks.map(move |(name, result)| ([name, endpoint], result.is_ok()))
        });
    render(&[&process::slis(checks)])
}

fn store_state(core: &Core) -> Registry {
    let mut registry = Registry::default();
    let mut gauge =
        |name: &str, help: &str, value: u64| registry.register(name, help, ConstGauge::new(value));
    gauge(
        "apiserver_store_revision",
        "Current revision of the store",
        core.store().revision(),
    );
    gauge(
        "apiserver_hub_revision",
        "Current revision of the watch cache",
        core.hub().revision(),
    );
    let is_ready = core.serving.state() == State::Ready;
    gauge(
        "pintle_server_ready",
        "1 while this server is current and can commit",
        is_ready.into(),
    );
    if let Some(store) = core.store().own() {
        let (health, mut voters) = (store.health(), store.members());
        voters.retain(|member| member.voter);
        let is_voter = voters.iter().any(|member| member.id == health.node_id);
        gauge("store_voters", "Voting members", voters.len() as u64);
        gauge("store_is_voter", "1 if this member votes", is_voter.into());
        gauge("store_term", "Current Raft term", health.term);
        registry.register_collector(Box::new(Disk {
            syncs: health.sync,
            full: health.full.is_some(),
        }));
    }
    registry
}

fn render(registries: &[&Registry]) -> Response<Body> {
    let mut text = String::new();
    let encoded = registries
        .iter()
        .try_for_each(|it| encode_registry(&mut text, it));
    match encoded.and_then(|()| encode_eof(&mut text)) {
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
        let mut registry = Registry::default();
        registry.register_collector(Box::new(Disk { syncs, full: true }));
        let mut text = String::new();
        encode_registry(&mut text, &registry).unwrap();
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
