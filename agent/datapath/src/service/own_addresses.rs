//! LoadBalancer Services at this node's own addresses, and the ports there that stay the host's.
//!
//! The status lists such an address with `ipMode: Proxy`. Each node turns those into virtual IPs in its own copy of the
//! Service, but only the node that has one serves it. So whether a port is taken from a host depends on that host alone.

mod rivals;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Service};
use pintle_kube_types::external::{ExternalPort, TCP, Usage};
use pintle_kube_types::load_balancer::{self, NodeAddresses, Port};
use pintle_util::sort::{CollectTree as _, Tree as _};

use super::sock_diag;
pub(crate) use rivals::Rivals;

/// How long a port stays the host's after its socket is closed, as in a restart of sshd.
const RELEASE_DELAY: Duration = Duration::from_secs(30);
/// The same after the agent's start, which at boot may precede that of the host's services.
const BOOT_DELAY: Duration = Duration::from_mins(3);
/// How long a closed port is remembered for the next start. At shutdown, sshd stops long before the agent.
const MEMORY: Duration = Duration::from_mins(15);
/// From here on, a UDP socket may be a short-lived client's.
const EPHEMERAL_PORTS: u16 = 32_768;

/// The load balancer settings as they apply to this node. The default serves none of its addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OwnAddresses {
    /// `loadBalancerClasses`.
    pub(crate) classes: Vec<String>,
    /// Each address of this node that a status may list, with the addresses at which the Service is then served.
    pub(crate) served: BTreeMap<IpAddr, BTreeSet<IpAddr>>,
    /// The ports that the host uses at the latter.
    pub(crate) host_ports: BTreeSet<ExternalPort>,
}

impl OwnAddresses {
    /// The value of [`Self::served`]. `stated` are the Node's addresses, and `singles` those that pools name.
    pub(crate) fn plan(
        local: &BTreeSet<IpAddr>,
        stated: &BTreeSet<IpAddr>,
        singles: &BTreeSet<IpAddr>,
        is_on: bool,
    ) -> BTreeMap<IpAddr, BTreeSet<IpAddr>> {
        let is_reachable = |it: &IpAddr| match it {
            IpAddr::V4(it) => !it.is_loopback(),
            IpAddr::V6(it) => !it.is_loopback() && !it.is_unicast_link_local(),
        };
        let mut served = BTreeMap::new();
        for address in local.union(stated).filter(|it| is_reachable(it)) {
            let is_single = singles.contains(address);
            if !(is_single || (is_on && stated.contains(address))) {
                continue;
            }
            let mut all = BTreeSet::from_items([*address]);
            // Behind NAT, packets for the ExternalIP arrive at any other address.
            if !is_single || !local.contains(address) {
                let others = local
                    .iter()
                    .filter(|it| is_reachable(it) && !singles.contains(*it));
                all.extend(others.filter(|it| it.is_ipv4() == address.is_ipv4()));
            }
            served.insert(*address, all);
        }
        served
    }

    /// Sets [`Self::host_ports`]. A socket at the unspecified address keeps its port in both families, so that no
    /// client reaches a Service only because it prefers IPv6.
    pub(crate) fn reserve(&mut self, used: &BTreeSet<ExternalPort>, local: &BTreeSet<IpAddr>) {
        self.host_ports.clear();
        for (published, all) in &self.served {
            for at in used {
                let takes = |address: IpAddr| {
                    let is_translated = address == *published && !local.contains(&address);
                    at.address.is_unspecified()
                        || at.address == address
                        || (is_translated && all.contains(&at.address))
                };
                let taken = all.iter().copied().filter(|it| takes(*it));
                self.host_ports
                    .extend(taken.map(|address| ExternalPort { address, ..*at }));
            }
        }
    }

    /// The host's ports that matter to the controller; `None` if no address is served.
    pub(crate) fn report(&self, used: &BTreeSet<ExternalPort>) -> Option<BTreeSet<Port>> {
        let published = self
            .host_ports
            .iter()
            .filter(|it| self.served.contains_key(&it.address));
        let lasting: BTreeSet<_> = used.iter().map(|it| (it.port, it.protocol)).collect_tree();
        let ports = published.filter(|it| lasting.contains(&(it.port, it.protocol)));
        let name = |protocol: u8| if protocol == TCP { "TCP" } else { "UDP" };
        let ports = ports.map(|it| (i32::from(it.port), name(it.protocol).to_owned()));
        (!self.served.is_empty()).then(|| ports.collect_tree())
    }

    /// The Service as this node serves it, and those of its addresses that are other nodes'. `None`: it is another load
    /// balancer's.
    pub(super) fn localize(&self, service: &Service) -> Option<(Service, NodeAddresses)> {
        if !load_balancer::is_served(service, &self.classes) {
            return None;
        }
        let mut others = load_balancer::node_addresses(service);
        let own = others.keys().filter_map(|address| self.served.get(address));
        let own: BTreeSet<IpAddr> = own.flatten().copied().collect_tree();
        others.retain(|address, _| !own.contains(address));
        let at = |addresses: &mut dyn Iterator<Item = &IpAddr>| {
            let mut service = service.clone();
            let balancer = service.status.as_mut()?.load_balancer.as_mut()?;
            let ingress = balancer.ingress.as_mut()?;
            ingress.retain(|entry| entry.ip_mode.as_deref() != Some(load_balancer::PROXY));
            ingress.extend(addresses.map(|address| LoadBalancerIngress {
                ip: Some(address.to_string()),
                ..LoadBalancerIngress::default()
            }));
            Some(service)
        };
        let at_all = at(&mut own.iter().chain(others.keys()))?;
        // Beyond that limit no address would be served.
        if Usage::of(&at_all).within(Usage::SERVICE).is_ok() {
            return Some((at_all, others));
        }
        Some((at(&mut own.iter())?, NodeAddresses::new()))
    }
}

/// The ports that the host uses, or has used a moment ago or before a reboot.
#[derive(Debug, Default)]
pub(crate) struct UsedPorts {
    /// Until when each stays the host's.
    held: BTreeMap<ExternalPort, Instant>,
    /// Until when each is remembered.
    recent: BTreeMap<ExternalPort, Instant>,
    /// Those of the last scan.
    seen: BTreeSet<ExternalPort>,
}

impl UsedPorts {
    /// Starts with the ports that the previous agent has [remembered](Self::remembered).
    pub(crate) fn new(remembered: BTreeSet<ExternalPort>, now: Instant) -> Self {
        let held = remembered.into_iter().map(|it| (it, now + BOOT_DELAY));
        Self {
            held: held.collect_tree(),
            ..Self::default()
        }
    }

    /// Whether the host has this port, or has had it a moment ago.
    pub(crate) fn has(&self, at: &ExternalPort) -> bool {
        self.held.contains_key(at) || self.seen.contains(at)
    }

    /// Gives up the remembered ports that a Service has had since.
    pub(crate) fn release(&mut self, is_served: &dyn Fn(&ExternalPort) -> bool) {
        self.held.retain(|at, _| !is_served(at));
    }

    /// Reads the sockets of the caller's network namespace. `of_pods` are the `hostPort`s that count as such.
    pub(crate) fn scan(&mut self, of_pods: &[ExternalPort], now: Instant) -> io::Result<()> {
        let mut bound = sock_diag::bound_ports()?;
        bound.extend(of_pods);
        self.update(bound, sock_diag::connected_ports, now)?;
        // The next agent knows the pods before it serves any address.
        for at in of_pods {
            self.recent.remove(at);
        }
        Ok(())
    }

    fn update(
        &mut self,
        mut bound: BTreeSet<ExternalPort>,
        connected: impl FnOnce() -> io::Result<BTreeSet<u16>>,
        now: Instant,
    ) -> io::Result<()> {
        bound.retain(|it| !it.address.is_loopback());
        for at in &bound {
            if at.protocol == TCP || at.port < EPHEMERAL_PORTS || self.seen.contains(at) {
                self.held.insert(*at, now + RELEASE_DELAY);
                self.recent.insert(*at, now + MEMORY);
            }
        }
        self.seen = bound;
        self.recent.retain(|_, until| *until > now);
        if self.held.values().any(|it| *it <= now) {
            // An SSH session outlives its listener.
            let connected = connected()?;
            for (at, until) in &mut self.held {
                if *until <= now && at.protocol == TCP && connected.contains(&at.port) {
                    *until = now + RELEASE_DELAY;
                }
            }
            self.held.retain(|_, until| *until > now);
        }
        Ok(())
    }

    /// Those that the next agent starts with.
    pub(crate) fn remembered(&self) -> BTreeSet<ExternalPort> {
        self.held
            .keys()
            .chain(self.recent.keys())
            .copied()
            .collect_tree()
    }

    /// Those to report.
    pub(crate) fn lasting(&self) -> BTreeSet<ExternalPort> {
        self.held.keys().copied().collect_tree()
    }

    /// Those that no Service may take.
    pub(crate) fn all(&self) -> BTreeSet<ExternalPort> {
        &self.lasting() | &self.seen
    }
}

#[cfg(test)]
mod tests {
    use pintle_kube_types::external::Reserved;
    use pintle_view::ClusterChange;
    use serde_json::json;

    use super::super::cluster::{ClusterServices, Owner};
    use super::*;

    fn addresses(list: &str) -> BTreeSet<IpAddr> {
        list.split_whitespace()
            .map(|it| it.parse().unwrap())
            .collect()
    }

    fn tcp(list: &str) -> BTreeSet<ExternalPort> {
        let all = list.split_whitespace();
        all.map(|it| ExternalPort::tcp(it.parse().unwrap()))
            .collect()
    }

    /// Where a node behind NAT serves port 22 of a Service whose status lists its addresses and another node's.
    fn served(
        singles: &str,
        is_on: bool,
        used: &str,
        class: Option<&str>,
    ) -> BTreeSet<ExternalPort> {
        let local = addresses("127.0.0.1 10.0.0.2 10.1.0.2 2001:db8::2 fe80::2");
        let stated = addresses("10.0.0.2 198.51.100.2 2001:db8::2");
        let mut own = OwnAddresses {
            served: OwnAddresses::plan(&local, &stated, &addresses(singles), is_on),
            ..OwnAddresses::default()
        };
        own.reserve(&tcp(used), &local);
        let ingress = ["198.51.100.2", "198.51.100.3", "2001:db8::2"];
        let service = json!({
            "spec": {"type": "LoadBalancer", "loadBalancerClass": class, "clusterIPs": ["10.96.0.9", "fd00::9"], "ports": [{"port": 22}]},
            "status": {"loadBalancer": {"ingress": ingress.map(|ip| json!({"ip": ip, "ipMode": "Proxy"}))}},
        });
        let service = std::sync::Arc::new(serde_json::from_value(service).unwrap());
        let mut cluster = ClusterServices::default();
        cluster.apply(ClusterChange::Service("a/git".to_owned(), Some(service)));
        cluster.set_own_addresses(own);
        cluster.reserve(Reserved::default());
        let all = &(&local | &stated) | &addresses("198.51.100.3");
        let all = all.into_iter().map(|it| ExternalPort::tcp((it, 22).into()));
        all.filter(|at| cluster.has(&Owner::Service("a/git".to_owned()), at))
            .filter(|at| cluster.unserved_elsewhere("a/git", at.address).is_none())
            .collect()
    }

    #[test]
    fn a_node_serves_only_its_own_addresses_and_no_port_of_its_host() {
        const ALL: &str = "10.0.0.2:22 10.1.0.2:22 198.51.100.2:22 [2001:db8::2]:22";
        for (singles, is_on, used, expected) in [
            ("", false, "", ""),
            ("", true, "0.0.0.0:80 10.96.0.10:22", ALL),
            ("", true, "0.0.0.0:22", ""),
            ("", true, "[::]:22", ""),
            ("", true, "10.1.0.2:22", "10.0.0.2:22 [2001:db8::2]:22"),
            ("2001:db8::2", false, "", "[2001:db8::2]:22"),
            ("2001:db8::2", false, "[2001:db8::2]:22", ""),
            (
                "198.51.100.2 10.1.0.2",
                false,
                "",
                "10.0.0.2:22 198.51.100.2:22",
            ),
        ] {
            assert_eq!(
                served(singles, is_on, used, None),
                tcp(expected),
                "{singles} {used}"
            );
        }
        assert_eq!(served("", true, "", Some("example.com/lb")), tcp(""));
    }

    #[test]
    fn a_port_stays_the_hosts_through_a_boot_a_restart_and_its_last_session() {
        let start = Instant::now();
        let mut ports = UsedPorts::new(tcp("[::]:22 [::]:80"), start);
        for (second, bound, connected, expected) in [
            (170, "127.0.0.53:53", None, "[::]:22 [::]:80"),
            (181, "[::]:22", None, "[::]:22"),
            (200, "", None, "[::]:22"),
            (220, "", Some(22), "[::]:22"),
            (251, "", None, ""),
        ] {
            let now = start + Duration::from_secs(second);
            let connected = || Ok(connected.into_iter().collect());
            ports.update(tcp(bound), connected, now).unwrap();
            assert_eq!(ports.all(), tcp(expected), "{second}");
        }
        assert_eq!(ports.remembered(), tcp("[::]:22"), "after a slow shutdown");
    }

    #[test]
    fn a_udp_client_is_spared_but_not_remembered() {
        let at = ExternalPort::new([0, 0, 0, 0].into(), 51_820, Some("UDP")).unwrap();
        let mut ports = UsedPorts::default();
        for lasting in [0, 1] {
            ports
                .update([at].into(), || unreachable!(), Instant::now())
                .unwrap();
            assert_eq!((ports.all().len(), ports.lasting().len()), (1, lasting));
        }
    }
}
