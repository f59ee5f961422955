//! The series of `/metrics` that stand for the kubelet's and kube-proxy's, and `/metrics/slis`.

use pintle_metrics::{process, register_gauges};
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::{MetricsError, Sources};
use crate::runtime::ContainerStatus;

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
    process::register(&mut registry, &sources.kubernetes_version);
    let mut components = sources.components.reports();
    components.retain(|it| it.id.starts_with("node/"));
    process::register_components(&mut registry, &components);
    pintle_metrics::node::register(&mut registry);
    register_volumes(sources, &mut registry);
    register_service_faults(sources, &mut registry);
    registry
}

fn register_volumes(sources: &Sources, registry: &mut Registry) {
    let volumes = sources.volumes.states();
    let samples = volumes.iter().flat_map(|(plugin, is_desired, is_mounted)| {
        [
            (
                [plugin.as_str(), "desired_state_of_world"],
                i64::from(*is_desired),
            ),
            (
                [plugin.as_str(), "actual_state_of_world"],
                i64::from(*is_mounted),
            ),
        ]
    });
    let (name, help) = ("volume_manager_total_volumes", "Persistent and CSI volumes");
    register_gauges(registry, name, help, ["plugin_name", "state"], samples);
}

fn register_service_faults(sources: &Sources, registry: &mut Registry) {
    let status = sources.services.status().borrow().clone();
    let faults = [
        ("sync", status.problem),
        ("capacity", status.shortage),
        ("interface", status.unattached),
    ];
    register_gauges(
        registry,
        "pintle_net_service_fault",
        "1 while the data path does not implement every Service",
        ["cause"],
        faults.map(|(cause, fault)| ([cause], fault.is_some().into())),
    );
}

/// The node's `/healthz` checks only that the agent responds.
pub(super) fn slis() -> Result<String, MetricsError> {
    let mut page = String::new();
    encode(&mut page, &process::slis([(["ping", "healthz"], true)]))?;
    Ok(page)
}
