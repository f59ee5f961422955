//! The `apiserver_flowcontrol_*` metrics. Their series come and go with the schemas and levels.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;

use super::FlowControl;
use super::config::{Config, Level};
use super::queue_set::Rejection;

const BUCKETS: [f64; 12] = [
    0.0, 0.005, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 15.0, 30.0,
];
/// In the order of [`Rejection`].
const REASONS: [&str; 4] = ["concurrency-limit", "queue-full", "time-out", "cancelled"];

/// Rejections per second and schema that are answered at once.
const REJECTION_RATE: u32 = 50;

/// The metrics of one schema at one level.
pub(super) struct Stats {
    pub(super) dispatched: Counter,
    rejected: [Counter; 4],
    pub(super) queued: Gauge,
    pub(super) executing: Gauge,
    pub(super) seats: Gauge,
    /// Of the requests that were not served, and of those that were.
    pub(super) waited: [Histogram; 2],
    pub(super) executed: Histogram,
    /// The start of the current second, and the rejections in it.
    recent: Mutex<(Instant, u32)>,
    /// When a rejection was last logged.
    pub(super) logged: Mutex<Option<Instant>>,
}

impl Default for Stats {
    fn default() -> Self {
        Self {
            dispatched: Counter::default(),
            rejected: Default::default(),
            queued: Gauge::default(),
            executing: Gauge::default(),
            seats: Gauge::default(),
            waited: [Histogram::new(BUCKETS), Histogram::new(BUCKETS)],
            executed: Histogram::new(BUCKETS),
            recent: Mutex::new((Instant::now(), 0)),
            logged: Mutex::default(),
        }
    }
}

impl Stats {
    /// Counts a rejection and returns its label.
    pub(super) fn reject(&self, rejection: Rejection) -> &'static str {
        self.rejected[rejection as usize].inc();
        REASONS[rejection as usize]
    }

    /// Counts a rejection towards [`REJECTION_RATE`].
    pub(super) fn exceeds_rejection_rate(&self, now: Instant) -> bool {
        let mut recent = self.recent.lock();
        if now.duration_since(recent.0) >= Duration::from_secs(1) {
            *recent = (now, 0);
        }
        recent.1 += 1;
        recent.1 > REJECTION_RATE
    }
}

/// Publishes the metrics of a server's flow control.
pub(crate) struct Metrics(pub(crate) Arc<FlowControl>);

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

struct Writer<'a, 'b> {
    encoder: DescriptorEncoder<'a>,
    config: &'b Config,
}

impl Writer<'_, '_> {
    /// `label` tells apart the metrics that `select` returns, if there are several.
    fn by_schema<M: EncodeMetric + prometheus_client::metrics::TypedMetric>(
        &mut self,
        name: &str,
        help: &str,
        label: Option<(&str, &[&str])>,
        select: fn(&Stats) -> &[M],
    ) -> fmt::Result {
        let name = format!("apiserver_flowcontrol_{name}");
        let mut family = self.encoder.encode_descriptor(&name, help, None, M::TYPE)?;
        let schemas = self.config.schemas.iter();
        let is_used = |stats: &Stats| {
            let mut counters = stats.rejected.iter().chain([&stats.dispatched]);
            counters.any(|it| it.get() > 0) || stats.queued.get() > 0
        };
        for schema in schemas.filter(|schema| is_used(&schema.stats)) {
            for (index, metric) in select(&schema.stats).iter().enumerate() {
                let mut labels = vec![
                    ("flow_schema", &*schema.name),
                    ("priority_level", &*schema.level.name),
                ];
                labels.extend(label.map(|(name, values)| (name, values[index])));
                metric.encode(family.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }

    fn by_level(&mut self, name: &str, help: &str, seats: impl Fn(&Level) -> u32) -> fmt::Result {
        let name = format!("apiserver_flowcontrol_{name}");
        let mut family = self
            .encoder
            .encode_descriptor(&name, help, None, MetricType::Gauge)?;
        for level in &self.config.levels {
            let labels = [("priority_level", &*level.name)];
            family
                .encode_family(&labels)?
                .encode_gauge(&i64::from(seats(level)))?;
        }
        Ok(())
    }
}

impl Collector for Metrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        use std::slice::from_ref as one;

        let config = self.0.config.read();
        let out = &mut Writer {
            encoder,
            config: &config,
        };
        let (reason, execute) = (
            Some(("reason", &REASONS[..])),
            Some(("execute", &["false", "true"][..])),
        );
        out.by_schema("dispatched_requests", "Requests dispatched", None, |it| {
            one(&it.dispatched)
        })?;
        out.by_schema("rejected_requests", "Requests rejected", reason, |it| {
            &it.rejected[..]
        })?;
        out.by_schema("current_inqueue_requests", "Queued requests", None, |it| {
            one(&it.queued)
        })?;
        out.by_schema(
            "current_executing_requests",
            "Executing requests",
            None,
            |it| one(&it.executing),
        )?;
        out.by_schema(
            "current_executing_seats",
            "Seats of executing requests",
            None,
            |it| one(&it.seats),
        )?;
        out.by_schema(
            "request_wait_duration_seconds",
            "Time that requests spent queued",
            execute,
            |it| &it.waited[..],
        )?;
        out.by_schema(
            "request_execution_seconds",
            "Time that requests spent executing",
            None,
            |it| one(&it.executed),
        )?;
        out.by_level(
            "nominal_limit_seats",
            "Nominal concurrency limit, in seats",
            |it| it.limits.nominal,
        )?;
        out.by_level(
            "lower_limit_seats",
            "Lower concurrency limit after lending, in seats",
            |it| it.limits.nominal.saturating_sub(it.limits.lendable),
        )?;
        out.by_level(
            "upper_limit_seats",
            "Upper concurrency limit with borrowing, in seats",
            |it| it.limits.nominal + it.limits.borrowable,
        )?;
        out.by_level(
            "current_limit_seats",
            "Current concurrency limit, in seats",
            |it| self.0.seats.lock().current_limit(&it.name),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rejection_rate_resets_each_second() {
        let (stats, start) = (Stats::default(), Instant::now());
        for second in [1, 2] {
            let now = start + Duration::from_secs(second);
            let late = (0..60).filter(|_| stats.exceeds_rejection_rate(now));
            assert_eq!(late.count(), 10);
        }
    }
}
