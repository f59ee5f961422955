//! The counts and latencies of HTTP requests. One lookup finds all series of a request.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use ::http::{Request, StatusCode};
use axum::body::Body;
use parking_lot::Mutex;
use pintle_metrics::Table;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelValue, EncodeMetric};
use prometheus_client::metrics::TypedMetric;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

use crate::http::Frontend;
use crate::request::path::ResourcePath;

const LABELS: [&str; 4] = ["verb", "group", "resource", "subresource"];
/// Kubernetes' objectives are 1, 5 and 30 seconds, by scope.
const SLI_BUCKETS: [f64; 13] = [
    0.001, 0.005, 0.025, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 30.0, 60.0,
];

/// New entries after which those of deleted resources are removed, should there be no scrape.
const PRUNE_AFTER: usize = 64;

/// The series with the same values of [`LABELS`].
#[derive(Debug, Default)]
struct Series {
    by_code: BTreeMap<u16, Counter>,
    terminations_by_code: BTreeMap<u16, Counter>,
    duration: Option<Histogram>,
    sli_by_scope: BTreeMap<&'static str, Histogram>,
}

impl Series {
    fn count(&mut self, code: StatusCode, elapsed: Duration) {
        self.by_code.entry(code.as_u16()).or_default().inc();
        let new = || Histogram::new(exponential_buckets(0.0005, 2.0, 16));
        self.duration
            .get_or_insert_with(new)
            .observe(elapsed.as_secs_f64());
    }
}

/// The request metrics of one server.
#[derive(Debug, Default)]
pub(super) struct Requests {
    table: Table<Arc<Mutex<Series>>, 4>,
    /// Entries added since the last [`prune`].
    added: AtomicUsize,
}

/// Removes the series of deleted CRDs and APIServices.
pub(super) fn prune(frontend: &Frontend) {
    let (requests, registry) = (
        &frontend.metrics.requests,
        frontend.core.registry.snapshot(),
    );
    requests.added.store(0, Ordering::Relaxed);
    requests.table.retain(|[_, group, resource, _]| {
        if resource.is_empty() {
            group.is_empty() || frontend.aggregator.serves_group(group)
        } else {
            registry
                .resources_of(group)
                .any(|it| it.plural == **resource)
        }
    });
}

impl Requests {
    fn series(&self, labels: [&str; 4]) -> Arc<Mutex<Series>> {
        self.table.get_or_insert_with(labels, || {
            self.added.fetch_add(1, Ordering::Relaxed);
            Arc::default()
        })
    }

    /// Encodes a metric that has one label besides [`LABELS`].
    fn encode_by<K: EncodeLabelValue + Clone, M: EncodeMetric + TypedMetric + Clone>(
        &self,
        encoder: &mut DescriptorEncoder<'_>,
        [name, help, label]: [&str; 3],
        select: fn(&Series) -> &BTreeMap<K, M>,
    ) -> fmt::Result {
        let mut family = encoder.encode_descriptor(name, help, None, M::TYPE)?;
        for (values, series) in self.table.rows() {
            let common: Vec<_> = LABELS.into_iter().zip(values).collect();
            let metrics = select(&series.lock()).clone();
            for (value, metric) in metrics {
                metric.encode(family.encode_family(&(&common[..], [(label, value)]))?)?;
            }
        }
        Ok(())
    }
}

impl Collector for Requests {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let total = [
            "apiserver_request",
            "Requests by verb, resource and HTTP code",
            "code",
        ];
        self.encode_by(&mut encoder, total, |it| &it.by_code)?;
        let terminations = [
            "apiserver_request_terminations",
            "Requests that flow control rejected or that timed out",
            "code",
        ];
        self.encode_by(&mut encoder, terminations, |it| &it.terminations_by_code)?;
        let sli = [
            "apiserver_request_sli_duration_seconds",
            "Request latency without admission webhooks and flow control's queues",
            "scope",
        ];
        self.encode_by(&mut encoder, sli, |it| &it.sli_by_scope)?;
        let mut family = encoder.encode_descriptor(
            "apiserver_request_duration_seconds",
            "Request latency until the start of the response",
            None,
            Histogram::TYPE,
        )?;
        for (values, series) in self.table.rows() {
            let labels: Vec<_> = LABELS.into_iter().zip(values).collect();
            let duration = series.lock().duration.clone();
            if let Some(duration) = duration {
                duration.encode(family.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}

/// What the handlers of a request report.
#[derive(Clone, Copy, Default)]
struct Report {
    excluded: Duration,
    excluded_until: Option<Instant>,
    is_rejected: bool,
}

tokio::task_local! {
    static REPORT: Cell<Report>;
}

fn report(change: impl FnOnce(&mut Report)) {
    let _in_process_request = REPORT.try_with(|cell| {
        let mut report = cell.get();
        change(&mut report);
        cell.set(report);
    });
}

/// Takes a wait that ends now out of the current request's SLI. Parallel waits count once.
pub fn exclude_wait(since: Instant) {
    report(|report| {
        let now = Instant::now();
        let counted = report.excluded_until.replace(now);
        report.excluded += now - counted.map_or(since, |until| until.max(since));
    });
}

/// Flow control has decided on the current request, which reached it at `since`.
pub(in crate::http) fn left_queue(since: Instant, is_rejected: bool) {
    exclude_wait(since);
    report(|report| report.is_rejected = is_rejected);
}

/// A request in flight.
pub(in crate::http) struct Observation<'a> {
    requests: &'a Requests,
    series: Arc<Mutex<Series>>,
    verb: &'static str,
    scope: &'static str,
    started: Instant,
    report: Report,
}

impl<'a> Observation<'a> {
    /// Only names that are served become labels: any client can choose a path.
    pub(in crate::http) fn begin(
        frontend: &'a Frontend,
        request: &Request<Body>,
        path: Option<&ResourcePath>,
    ) -> Self {
        let (started, verb) = (Instant::now(), verb(request, path));
        let aggregated;
        let mut labels = [verb, "", "", ""];
        if let Some(path) = path {
            let registry = frontend.core.registry.snapshot();
            if let Some(resource) = registry.lookup(&path.group, &path.version, &path.resource) {
                let subresource = path.subresource.as_deref();
                let served = subresource.filter(|name| resource.subresource(name).is_some());
                labels = [
                    verb,
                    &path.group,
                    &path.resource,
                    served.unwrap_or_default(),
                ];
            } else {
                aggregated = frontend.aggregator.group_of(request.uri().path());
                labels = [verb, aggregated.as_deref().unwrap_or_default(), "", ""];
            }
        }
        let requests = &*frontend.metrics.requests;
        if requests.added.load(Ordering::Relaxed) >= PRUNE_AFTER {
            prune(frontend);
        }
        Self {
            requests,
            series: requests.series(labels),
            verb,
            scope: match path {
                None => "",
                Some(path) if path.name.is_some() || verb == "POST" => "resource",
                Some(path) if path.namespace.is_some() => "namespace",
                Some(_) => "cluster",
            },
            started,
            report: Report::default(),
        }
    }

    /// Runs the request's handler, and collects its reports.
    pub(in crate::http) async fn run<T>(&mut self, handler: impl Future<Output = T> + Unpin) -> T {
        let reporting = async {
            let output = handler.await;
            self.report = REPORT.with(Cell::get);
            output
        };
        REPORT.scope(Cell::default(), reporting).await
    }

    /// The response starts.
    pub(in crate::http) fn end(self, code: StatusCode) {
        let (elapsed, mut series) = (self.started.elapsed(), self.series.lock());
        if self.report.is_rejected || code == StatusCode::GATEWAY_TIMEOUT {
            series
                .terminations_by_code
                .entry(code.as_u16())
                .or_default()
                .inc();
        }
        if !self.report.is_rejected && code != StatusCode::UNAUTHORIZED && self.verb != "WATCH" {
            let sli = series.sli_by_scope.entry(self.scope);
            let sli = sli.or_insert_with(|| Histogram::new(SLI_BUCKETS));
            sli.observe(elapsed.saturating_sub(self.report.excluded).as_secs_f64());
        }
        if code == StatusCode::NOT_FOUND {
            drop(series);
            // Every release counts these without a resource.
            let unnamed = self.requests.series([self.verb, "", "", ""]);
            unnamed.lock().count(code, elapsed);
        } else {
            series.count(code, elapsed);
        }
    }
}

fn verb(request: &Request<Body>, path: Option<&ResourcePath>) -> &'static str {
    let has_watch_flag = || {
        let pairs = request.uri().query().unwrap_or_default().split('&');
        let mut pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        let flag = pairs.find(|(name, _)| *name == "watch");
        flag.is_some_and(|(_, value)| value != "0" && !value.eq_ignore_ascii_case("false"))
    };
    match (request.method().as_str(), path) {
        ("GET", Some(path)) if path.watch || (path.name.is_none() && has_watch_flag()) => "WATCH",
        ("GET", Some(path)) if path.name.is_none() => "LIST",
        (method, _) => ["GET", "POST", "PUT", "PATCH", "DELETE", "HEAD"]
            .into_iter()
            .find(|known| *known == method)
            .unwrap_or("other"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parallel_waits_are_excluded_once() {
        let wait = Duration::from_secs(1);
        let since = Instant::now().checked_sub(wait).unwrap();
        let report = REPORT.sync_scope(Cell::default(), || {
            exclude_wait(since);
            exclude_wait(since);
            REPORT.with(Cell::get)
        });
        assert!((wait..=since.elapsed()).contains(&report.excluded));
    }
}
