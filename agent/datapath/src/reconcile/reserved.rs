//! Tells the data path which addresses this node depends on, whenever its addresses, the ServiceCIDRs or the DNS
//! records of its servers change.

use std::net::Ipv4Addr;
use std::time::Duration;

use pintle_ebpf_abi::OVERLAY_PORT;
use pintle_ebpf_abi::link::WIREGUARD_PORT;
use pintle_kube_types::external::{ExternalPort, Reserved};
use pintle_kube_types::fencing;
use pintle_kube_types::node_session::IMAGE_PORT;
use pintle_supervisor::Supervisor;
use pintle_supervisor::work;

use super::Networking;
use crate::service::reserved::Endpoints;

/// DNS has no notifications.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(30);
const LOOKUP_RETRY: Duration = Duration::from_secs(5);

/// Everything but the results of lookups is reserved when this returns.
pub(super) fn start(net: &Networking, supervisor: &Supervisor) {
    let endpoints = Endpoints::new(&net.config.servers);
    publish(net, &endpoints);
    let component = supervisor.component("node/reserved-addresses");
    component.restart_with((net.clone(), endpoints), |mut state| async move {
        let (net, endpoints) = &mut *state;
        follow(net, endpoints).await;
    });
}

async fn follow(net: &Networking, endpoints: &mut Endpoints) {
    let mut uplinks = net.services.uplink();
    let mut cluster = net.view.state.watch_cluster_config();
    let mut cidrs = net.view.state.watch_service_cidrs();
    let mut node = net.view.state.watch_node();
    loop {
        let pause = if work(endpoints.resolve()).await {
            LOOKUP_INTERVAL
        } else {
            LOOKUP_RETRY
        };
        let was_fenced = has_fencing_record(net);
        publish(net, endpoints);
        let fencing_changed = async {
            while has_fencing_record(net) == was_fenced {
                node.changed().await.ok()?;
            }
            Some(())
        };
        tokio::select! {
            Some(()) = fencing_changed => {}
            Ok(()) = uplinks.changed() => {}
            Ok(()) = cluster.changed() => {}
            Ok(()) = cidrs.changed() => {}
            () = tokio::time::sleep(pause), if endpoints.has_names() => {}
            else => return,
        }
    }
}

/// The node exchanges heartbeats until its record is removed, which is after the setting is turned off.
fn has_fencing_record(net: &Networking) -> bool {
    net.view.state.node().is_some_and(|node| {
        let annotations = node.metadata.annotations.as_ref();
        annotations.is_some_and(|it| it.contains_key(fencing::RECORD))
    })
}

fn publish(net: &Networking, endpoints: &Endpoints) {
    let config = &net.config;
    let [pods, services] = [config.cluster_cidr, config.service_cidr].map(|it| it.to_string());
    let mut reserved = Reserved::of_cidrs(&pods, &services);
    reserved.cidrs.extend(super::service_cidrs::served(net));
    let is_fencing_on = net.view.state.watch_cluster_config().borrow().fencing == Some(true);
    reserved.is_fencing_off = !is_fencing_on && !has_fencing_record(net);
    let wireguard = super::wireguard::is_on(net).then_some(WIREGUARD_PORT);
    let shares_images = net.view.state.watch_cluster_config().borrow().image_sharing == Some(true);
    let settings = net.view.state.watch_cluster_config();
    let kubelet_port = settings.borrow().kubelet_port(config.kubelet_port);
    for (port, protocol) in [
        (Some(OVERLAY_PORT), "UDP"),
        (wireguard, "UDP"),
        (kubelet_port, "TCP"),
        (config.proxy_health_port, "TCP"),
        (shares_images.then_some(IMAGE_PORT), "TCP"),
    ] {
        let port = port.map_or(0, i32::from);
        let own = ExternalPort::new(Ipv4Addr::UNSPECIFIED.into(), port, Some(protocol));
        reserved.endpoints.extend(own);
    }
    let reserved = endpoints.reserve(reserved);
    net.slot.set_reserved(reserved.clone());
    net.services.set_reserved(reserved);
}
