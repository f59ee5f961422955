//! The series that every Kubernetes component has: its version, its process and its health checks.

use std::fs::read_to_string;

use pintle_supervisor::Report;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use crate::family::register_gauges;

/// `USER_HZ`.
const TICKS_PER_SECOND: f64 = 100.0;

/// Adds `kubernetes_build_info` for a version such as `v1.36.0`, the current `process_*`, and the number of tasks.
pub fn register(registry: &mut Registry, git_version: &str) {
    let mut parts = git_version.trim_start_matches('v').split('.');
    let [major, minor] = [parts.next(), parts.next()].map(Option::unwrap_or_default);
    register_gauges(
        registry,
        "kubernetes_build_info",
        "The versions of Kubernetes and Pintle",
        ["git_version", "major", "minor", "pintle_version"],
        [([git_version, major, minor, env!("CARGO_PKG_VERSION")], 1)],
    );
    if let Some(seconds) = cpu_seconds().map(ConstCounter::new) {
        registry.register("process_cpu_seconds", "CPU time used", seconds);
    }
    if let Some(bytes) = resident_bytes().map(ConstGauge::new) {
        registry.register("process_resident_memory_bytes", "Resident memory", bytes);
    }
    // A server has two runtimes, and each serves its own page.
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        let tasks = i64::try_from(runtime.metrics().num_alive_tasks()).unwrap_or(i64::MAX);
        let help = "Asynchronous tasks that have not ended";
        registry.register("pintle_runtime_tasks", help, ConstGauge::new(tasks));
    }
}

/// Adds the health of these supervised components.
pub fn register_components(registry: &mut Registry, components: &[Report]) {
    let health = components.iter();
    register_gauges(
        registry,
        "pintle_component_healthy",
        "0 while the component is restarting, stalled or failed",
        ["component"],
        health.map(|it| ([it.id.as_str()], it.health.is_working().into())),
    );
    let mut counters = |name, help, value: fn(&Report) -> u64| {
        let family = Family::<[(&str, String); 1], Counter>::default();
        for component in components {
            let labels = [("component", component.id.clone())];
            family.get_or_create(&labels).inc_by(value(component));
        }
        registry.register(name, help, family);
    };
    counters(
        "pintle_component_failures",
        "Panics and unexpected exits of the component",
        |it| it.failures,
    );
    counters(
        "pintle_component_object_panics",
        "Panics that ended only the work for one object",
        |it| it.object_panics,
    );
}

/// The page `/metrics/slis`, from each check's name, endpoint and result.
pub fn slis<'a>(checks: impl IntoIterator<Item = ([&'a str; 2], bool)>) -> Registry {
    let mut registry = Registry::default();
    register_gauges(
        &mut registry,
        "kubernetes_healthcheck",
        "1 if the health check passes",
        ["name", "type"],
        checks.into_iter().map(|(labels, ok)| (labels, ok.into())),
    );
    registry
}

fn cpu_seconds() -> Option<f64> {
    let stat = read_to_string("/proc/self/stat").ok()?;
    // The name before it may contain spaces and parentheses.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    let mut ticks = || fields.next()?.parse::<f64>().ok();
    Some((ticks()? + ticks()?) / TICKS_PER_SECOND)
}

fn resident_bytes() -> Option<i64> {
    let status = read_to_string("/proc/self/status").ok()?;
    let kib = status.split_once("\nVmRSS:")?.1.split_whitespace().next()?;
    kib.parse::<i64>().ok()?.checked_mul(1024)
}
