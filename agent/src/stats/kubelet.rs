//! The series of the kubelet's `/metrics` that dashboards join on, and that mean the same here.

use std::time::Duration;

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

use super::Sources;
use crate::runtime::{ContainerStatus, stats};

pub(super) fn registry(sources: &Sources) -> Registry {
    let mut registry = Registry::default();
    let name = Family::<_, Gauge>::default();
    let labels = [("node", sources.node_name.clone())];
    name.get_or_create(&labels).set(1);
    registry.register("kubelet_node_name", "The node's name", name);
    let (pods, containers): (Gauge, _) = (Gauge::default(), Family::<_, Gauge>::default());
    let in_state = |state| containers.get_or_create_owned(&[("container_state", state)]);
    let (running, exited) = (in_state("running"), in_state("exited"));
    for sandbox in sources.meter.runtime.list() {
        pods.inc_by(sandbox.alive.into());
        for container in sandbox.containers {
            let is_running = container.state == ContainerStatus::Running;
            let count = if is_running { &running } else { &exited };
            count.inc();
        }
    }
    registry.register("kubelet_running_pods", "Pods with a live sandbox", pods);
    let help = "Containers by state";
    registry.register("kubelet_running_containers", help, containers);
    if let Some((nanos, resident)) = stats::own_process() {
        let seconds = ConstCounter::new(Duration::from_nanos(nanos).as_secs_f64());
        registry.register("process_cpu_seconds", "CPU time used", seconds);
        let bytes = ConstGauge::new(i64::try_from(resident).unwrap_or(i64::MAX));
        registry.register("process_resident_memory_bytes", "Resident memory", bytes);
    }
    registry
}
