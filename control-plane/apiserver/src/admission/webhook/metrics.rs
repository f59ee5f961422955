//! The metrics of admission webhooks, under Kubernetes' names.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use pintle_api::admission::Operation;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use super::Phase;

type Labels = Vec<(&'static str, String)>;

#[derive(Debug, Clone, Copy)]
pub(super) enum Outcome {
    Allowed,
    Denied(u16),
    FailedOpen,
    FailedClosed,
}

/// Clones share their values.
#[derive(Clone)]
pub(crate) struct Metrics {
    durations: Family<Labels, Histogram>,
    requests: Family<Labels, Counter>,
    /// Gauges, because the library would append `_total` to the name of a counter.
    rejections: Family<Labels, Gauge>,
    failed_open: Family<Labels, Gauge>,
    webhooks: Arc<Mutex<HashMap<Identity, Weak<Series>>>>,
}

/// The labels `name` and `type`.
type Identity = (String, &'static str);

/// The series of the webhooks with one name and phase. They end with the last of those.
pub(super) struct Series {
    metrics: Metrics,
    identity: Identity,
    used: Mutex<HashSet<Labels>>,
}

impl Drop for Series {
    fn drop(&mut self) {
        let metrics = &self.metrics;
        for labels in self.used.get_mut().drain() {
            metrics.durations.remove(&labels);
            metrics.requests.remove(&labels);
            metrics.rejections.remove(&labels);
            metrics.failed_open.remove(&labels);
        }
        let mut webhooks = metrics.webhooks.lock();
        if webhooks
            .get(&self.identity)
            .is_some_and(|it| it.strong_count() == 0)
        {
            webhooks.remove(&self.identity);
        }
    }
}

impl Default for Metrics {
    fn default() -> Self {
        Self {
            durations: Family::new_with_constructor(|| {
                Histogram::new([0.005, 0.025, 0.1, 0.5, 1.0, 2.5, 10.0, 25.0])
            }),
            requests: Family::default(),
            rejections: Family::default(),
            failed_open: Family::default(),
            webhooks: Arc::default(),
        }
    }
}

impl Metrics {
    pub(crate) fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("apiserver_admission_webhook");
        let metrics = self.clone();
        let help = "Duration of admission webhook calls";
        registry.register("admission_duration_seconds", help, metrics.durations);
        registry.register("request", "Admission webhook calls", metrics.requests);
        let help = "Requests that an admission webhook denied or failed";
        registry.register("rejection_count", help, metrics.rejections);
        let help = "Failed admission webhook calls that were ignored";
        registry.register("fail_open_count", help, metrics.failed_open);
    }

    pub(super) fn series(&self, name: &str, phase: Phase) -> Arc<Series> {
        let phase = match phase {
            Phase::Mutating => "admit",
            Phase::Validating => "validating",
        };
        let identity = (name.to_owned(), phase);
        let mut webhooks = self.webhooks.lock();
        let known = webhooks.entry(identity.clone()).or_default();
        known.upgrade().unwrap_or_else(|| {
            let series = Arc::new(Series {
                metrics: self.clone(),
                identity,
                used: Mutex::default(),
            });
            *known = Arc::downgrade(&series);
            series
        })
    }
}

impl Series {
    pub(super) fn observe(&self, operation: Operation, outcome: Outcome, elapsed: Duration) {
        let (metrics, (name, phase)) = (&self.metrics, &self.identity);
        let labels = |more: &[(&'static str, &str)]| -> Labels {
            let own = [("name", name.as_str()), ("type", *phase)];
            let all = own.iter().chain(more);
            let labels: Labels = all
                .map(|(key, value)| (*key, (*value).to_owned()))
                .collect();
            self.used.lock().insert(labels.clone());
            labels
        };
        let (code, error_type) = match outcome {
            Outcome::Allowed => (200, None),
            Outcome::Denied(code) => (code, Some("no_error")),
            Outcome::FailedOpen => (503, None),
            Outcome::FailedClosed => (503, Some("calling_webhook_error")),
        };
        let (code, rejected) = (code.to_string(), error_type.is_some().to_string());
        let (operation, rejected) = (("operation", operation.as_str()), ("rejected", &*rejected));
        let durations = metrics
            .durations
            .get_or_create_owned(&labels(&[operation, rejected]));
        durations.observe(elapsed.as_secs_f64());
        let request = labels(&[operation, ("code", &code), rejected]);
        metrics.requests.get_or_create(&request).inc();
        if let Some(error) = error_type {
            let rejection = labels(&[operation, ("error_type", error), ("rejection_code", &code)]);
            metrics.rejections.get_or_create(&rejection).inc();
        } else if matches!(outcome, Outcome::FailedOpen) {
            metrics.failed_open.get_or_create(&labels(&[])).inc();
        }
    }
}
