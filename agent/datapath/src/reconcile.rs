//! The components that keep the node's network current: pod network, NetworkPolicy, Services, DNS, announcements, BGP.
//!
//! Each follows the node's view and the kernel. All of them restart after a panic, and adopt what the kernel holds just
//! as a new agent does, so pods and connections do not notice.

mod balancers;
mod bgp;
mod dns;
pub mod firewall;
mod handles;
mod interfaces;
mod nat;
mod network;
mod observe;
mod own_addresses;
mod peers;
mod pod_cidr;
mod proxy_health;
mod quarantine;
mod reachability;
mod repair;
mod reserved;
mod service_cidrs;
mod services;
mod tables;
mod wireguard;

use std::sync::Arc;

use pintle_proto::admin::{Check, Health};
use pintle_supervisor::Supervisor;
use pintle_view::health::{Subsystem, check};

use crate::observe::flows::FlowReader;
use crate::service::ServiceProxy;

pub use handles::{Config, Networking, Pods};
pub use observe::Observer;

/// Starts the components, and reports on them.
pub struct Reconcilers {
    net: Networking,
    observer: Observer,
    upstreams: dns::Upstreams,
    announcements: balancers::Announcements,
    bgp: bgp::Bgp,
    firewall: firewall::HostRules,
}

impl Reconcilers {
    /// Starts nothing.
    pub fn new(net: Networking, observer: Observer) -> Self {
        Self {
            firewall: firewall::HostRules::new(&net),
            net,
            observer,
            upstreams: dns::Upstreams::default(),
            announcements: balancers::Announcements::default(),
            bgp: bgp::Bgp::default(),
        }
    }

    /// Starts all components. None of them waits for the pod network.
    pub fn start(
        &self,
        proxy: ServiceProxy,
        flows: FlowReader,
        pods: Arc<dyn Pods>,
        supervisor: &Supervisor,
    ) {
        let (net, data_path) = (&self.net, proxy.data_path());
        network::start(net, data_path.clone(), pods, supervisor);
        interfaces::start(net, supervisor);
        reserved::start(net, supervisor);
        let guard = own_addresses::start(net, supervisor);
        services::start(net, proxy, guard, supervisor);
        self.firewall.start(supervisor);
        self.observer.start(&net.services, flows, supervisor);
        if !net.config.is_standalone {
            reachability::start(net, data_path.clone(), supervisor);
            dns::start(net, data_path, &self.upstreams, supervisor);
            proxy_health::start(net, supervisor);
            self.bgp.start(net, supervisor);
            balancers::start(net, &self.announcements, supervisor);
        }
    }

    /// Gives all announced addresses to other nodes, for good.
    pub async fn hand_over(&self) {
        self.announcements.hand_over(&self.net.view.state).await;
    }

    /// Withdraws the BGP routes of Services and of the API, for good.
    pub async fn withdraw_routes(&self) {
        self.bgp.leave().await;
    }

    /// The network's lines of `pintle status`.
    pub fn checks(&self) -> Vec<Check> {
        let net = &self.net;
        let (report, network) = (net.view.health.now(), net.slot.get());
        let mut checks = Vec::new();
        let mut add = |subsystem: Subsystem, more: Vec<Check>| {
            checks.extend(more.into_iter().map(|it| report.qualify(subsystem, it)));
        };
        add(Subsystem::Dns, Vec::from_iter(self.upstreams.check()));
        add(Subsystem::DataPath, Vec::from_iter(services::check(net)));
        add(Subsystem::DataPath, vec![self.firewall.check()]);
        add(
            Subsystem::Network,
            Vec::from_iter(service_cidrs::check(net)),
        );
        add(Subsystem::Interfaces, interfaces::checks(net));
        let announced = [self.announcements.check(), self.announcements.api_check()];
        let announced = announced.into_iter().flatten().collect();
        add(Subsystem::Announcements, announced);
        let node = net.view.state.node();
        add(Subsystem::Bgp, self.bgp.checks(node.as_deref()));
        let paths = net.paths.check().into_iter().chain(wireguard::status(net));
        let paths = paths.chain(reachability::check(net));
        add(Subsystem::Network, paths.chain(nat::check(net)).collect());
        add(Subsystem::Maps, self.observer.checks(network.as_deref()));
        if let Some(network) = network {
            let count = network.containers();
            let containers =
                (count > 0).then(|| format!("{count} of other runtimes on the pod network"));
            let lines = [
                ("pod network", Health::Ok, network.plugins()),
                ("containers", Health::Ok, containers),
                ("pod network", Health::Degraded, network.problem()),
            ];
            let lines = lines.into_iter().filter_map(|(name, health, detail)| {
                Some(check("node", name, health, detail?, ""))
            });
            add(Subsystem::Network, lines.collect());
        }
        checks
    }
}
