//! The metrics of admission webhooks, under Kubernetes' names.

use std::time::Duration;

use pintle_api::admission::Operation;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use super::{Phase, Webhook};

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

    pub(super) fn observe(
        &self,
        webhook: &Webhook,
        operation: Operation,
        outcome: Outcome,
        elapsed: Duration,
    ) {
        let phase = match webhook.phase {
            Phase::Mutating => "admit",
            Phase::Validating => "validating",
        };
        let labels = |more: &[(&'static str, &str)]| -> Labels {
            let own = [("name", webhook.name.as_str()), ("type", phase)];
            let all = own.iter().chain(more);
            all.map(|(key, value)| (*key, (*value).to_owned()))
                .collect()
        };
        let (code, error_type) = match outcome {
            Outcome::Allowed => (200, None),
            Outcome::Denied(code) => (code, Some("no_error")),
            Outcome::FailedOpen => (503, None),
            Outcome::FailedClosed => (503, Some("calling_webhook_error")),
        };
        let (code, rejected) = (code.to_string(), error_type.is_some().to_string());
        let (operation, rejected) = (("operation", operation.as_str()), ("rejected", &*rejected));
        let durations = self
            .durations
            .get_or_create_owned(&labels(&[operation, rejected]));
        durations.observe(elapsed.as_secs_f64());
        let request = labels(&[operation, ("code", &code), rejected]);
        self.requests.get_or_create(&request).inc();
        if let Some(error) = error_type {
            let rejection = labels(&[operation, ("error_type", error), ("rejection_code", &code)]);
            self.rejections.get_or_create(&rejection).inc();
        } else if matches!(outcome, Outcome::FailedOpen) {
            self.failed_open.get_or_create(&labels(&[])).inc();
        }
    }
}
