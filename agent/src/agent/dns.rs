//! Runs the node's DNS server, feeds it Services and EndpointSlices, and reports its upstream nameservers.

use std::net::SocketAddr;

use pintle_datapath::dns::{Dns, DnsConfig};
use pintle_datapath::service::DataPath;
use pintle_kube_types::cluster_dns::PORT;
use pintle_proto::admin::{Check, Health};
use pintle_util::error::chain;

use super::checks::check;
use super::network::{Networking, RETRY, ranges};
use crate::supervisor::{Kind, Supervisor};

/// Starts the server, however long that takes, and then feeds it.
pub(super) async fn run(net: Networking, data_path: DataPath, supervisor: Supervisor) {
    let dns = build(&net, data_path).await;
    let handle = net.dns.get_or_init(|| dns.handle());
    let (health, shutdown) = (net.view.health.clone(), supervisor.shutdown());
    health.set("dns", String::new());
    supervisor.spawn("dns", Kind::Essential, async move {
        if let Err(error) = Box::pin(dns.run(shutdown)).await {
            health.set("dns", chain(&error));
        }
    });
    let mut changes = net.view.state.subscribe_cluster();
    while let Some(change) = changes.recv().await {
        handle.apply(change);
    }
}

async fn build(net: &Networking, data_path: DataPath) -> Dns {
    let upstreams = net.config.dns_upstreams.clone();
    let config = DnsConfig {
        cluster_domain: net.config.cluster_domain.clone(),
        listen: SocketAddr::new(net.config.cluster_dns, PORT),
        steering: Some(data_path),
        service_ranges: ranges(&net.config.service_cidr),
        pod_ranges: ranges(&net.config.cluster_cidr),
        upstreams: (!upstreams.is_empty()).then_some(upstreams),
        keeper: Some(net.config.dns_keeper()),
    };
    let mut pause = RETRY.first;
    loop {
        let error = match Dns::build(config.clone()).await {
            Ok(dns) => return dns,
            Err(error) => chain(&error),
        };
        tracing::error!("dns: {error}");
        net.view.health.set("dns", error);
        tokio::time::sleep(pause).await;
        pause = RETRY.after(pause);
    }
}

/// A line of `pintle status` while an upstream nameserver is down. It does not affect readiness.
pub(super) fn upstreams_check(net: &Networking) -> Option<Check> {
    let problems = net.dns.get()?.upstream_problems();
    let hint = "check the nameservers in `dns.upstreams` or /etc/resolv.conf";
    (!problems.is_empty()).then(|| {
        check(
            "node",
            "dns upstreams",
            Health::Degraded,
            problems.join("; "),
            hint,
        )
    })
}
