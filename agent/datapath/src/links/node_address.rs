//! The node's InternalIPs, which follow the host's links and routes.
//!
//! They are updated at each netlink notification, and at each heartbeat for the routes of routing daemons. The Node's
//! status and the status of pods react next.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use pintle_util::error::chain;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tracing::field::display;

use super::{HostLinks, InterfaceSettings, NodeRoutes};
use crate::netlink::NetlinkError;

/// The addresses. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct NodeAddress {
    /// Fixes the address of its family.
    given: Option<IpAddr>,
    server: Option<IpAddr>,
    dual_stack: bool,
    interfaces: InterfaceSettings,
    /// The name of the link that had the address before this process started.
    last_link: Option<String>,
    selected: watch::Sender<Selected>,
}

/// The primary address of an earlier run.
#[derive(Debug, Serialize, Deserialize)]
pub struct LastAddress {
    /// The address.
    pub ip: IpAddr,
    link: String,
}

/// The current addresses, and what they were derived from.
#[derive(Clone, Copy, Debug, Default)]
pub struct Selected {
    v4: Option<Ipv4Addr>,
    v6: Option<Ipv6Addr>,
    /// The index of the link that last had `v4`.
    link: Option<u32>,
    /// The last primary address, which may be from an earlier run.
    last: Option<IpAddr>,
    routes: Option<NodeRoutes>,
}

impl Selected {
    /// An IPv6 address does not replace an IPv4 one: SLAAC may only be faster than DHCP.
    fn awaited(&self) -> Option<IpAddr> {
        self.last
            .filter(|it| self.v4.is_none() && (it.is_ipv4() || self.v6.is_none()))
    }
}

/// This machine's IPv4 address towards `server`, or else that of its default route.
pub fn routed(server: Option<IpAddr>) -> Option<IpAddr> {
    let routes = NodeRoutes::read(server).ok()?;
    HostLinks::read().ok()?.routed_ipv4(&routes).map(IpAddr::V4)
}

impl NodeAddress {
    /// The given one, else that towards the server, else that of the default route, else that of any link.
    pub fn of(given: Option<IpAddr>, server: Option<SocketAddr>) -> Self {
        Self::new(given, server, false, InterfaceSettings::default())
    }

    /// The same, with an IPv6 address in a dual-stack cluster.
    pub fn new(
        given: Option<IpAddr>,
        server: Option<SocketAddr>,
        dual_stack: bool,
        interfaces: InterfaceSettings,
    ) -> Self {
        let mut selected = Selected::default();
        match given {
            Some(IpAddr::V4(given)) => selected.v4 = Some(given),
            Some(IpAddr::V6(given)) => selected.v6 = Some(given),
            None => {}
        }
        let address = Self {
            given,
            server: server.map(|it| it.ip().to_canonical()),
            dual_stack,
            interfaces,
            last_link: None,
            selected: watch::Sender::new(selected),
        };
        address.check_routes();
        address
    }

    /// Selects again as a node that had the `last` address. A given address overrides that.
    #[must_use]
    pub fn resuming(mut self, last: Option<LastAddress>) -> Self {
        if let Some(LastAddress { ip, link }) = last.filter(|_| self.given.is_none()) {
            self.last_link = Some(link);
            self.selected.send_replace(Selected {
                last: Some(ip),
                ..Selected::default()
            });
            self.check_routes();
        }
        self
    }

    /// The primary address, if a later run should wait for it.
    pub fn present(&self) -> Option<LastAddress> {
        let ip = self.known();
        let is_substitute = matches!(ip, IpAddr::V4(it) if it.is_loopback() || it.is_link_local());
        if is_substitute || self.awaited().is_some() {
            return None;
        }
        let link = HostLinks::read().ok()?.with_address(ip)?.name.clone();
        Some(LastAddress { ip, link })
    }

    /// The address that the node had, while the machine has none in its place.
    pub fn awaited(&self) -> Option<IpAddr> {
        self.selected.borrow().awaited()
    }

    /// The addresses for the Node and its pods: the awaited one, or else [`Self::all`].
    pub fn reported(&self) -> Vec<IpAddr> {
        self.awaited().map_or_else(|| self.all(), |it| vec![it])
    }

    /// This one, whatever the kernel says.
    pub fn fixed(address: IpAddr) -> Self {
        Self::of(Some(address), None)
    }

    /// All of them, the primary one first. Loopback stands in until the machine has an address.
    pub fn all(&self) -> Vec<IpAddr> {
        match self.by_family() {
            (v4, None) => vec![v4.into()],
            (v4, Some(v6)) if v4.is_loopback() => vec![v6.into()],
            (v4, Some(v6)) => vec![v4.into(), v6.into()],
        }
    }

    /// The primary one.
    pub fn known(&self) -> IpAddr {
        self.all()[0]
    }

    pub(crate) fn by_family(&self) -> (Ipv4Addr, Option<Ipv6Addr>) {
        let selected = self.selected.borrow();
        (selected.v4.unwrap_or(Ipv4Addr::LOCALHOST), selected.v6)
    }

    /// Notifies of each change of an address.
    pub fn watch(&self) -> watch::Receiver<Selected> {
        self.selected.subscribe()
    }

    /// Selects again if a route has changed. Otherwise it lists no links.
    pub fn check_routes(&self) {
        if matches!(self.given, Some(IpAddr::V4(_))) && !self.dual_stack {
            return;
        }
        let known = self.selected.borrow().routes;
        let is_current = NodeRoutes::read(self.server).is_ok_and(|now| Some(now) == known);
        if !is_current && let Err(error) = self.update() {
            tracing::warn!(error = chain(&error), "failed to detect the node IP");
        }
    }

    /// Selects again, and returns the links that it read.
    pub(crate) fn update(&self) -> Result<HostLinks, NetlinkError> {
        let (routes, links) = (NodeRoutes::read(self.server)?, HostLinks::read()?);
        self.selected.send_if_modified(|selected| {
            let before = *selected;
            *selected = self.select(before, &links, routes);
            let has_changed = (before.v4, before.v6) != (selected.v4, selected.v6);
            if has_changed && before.routes.is_some() {
                let (ipv4, ipv6) = (selected.v4.map(display), selected.v6.map(display));
                tracing::info!(ipv4, ipv6, "node IP changed");
            }
            has_changed
        });
        Ok(links)
    }

    /// Without a route the node stays on its link, so a pulled cable does not move it to another network.
    fn select(&self, before: Selected, links: &HostLinks, routes: NodeRoutes) -> Selected {
        let link_of = |ip: Ipv4Addr| links.with_address(ip.into());
        let v4 = match (self.given, before.awaited()) {
            (Some(IpAddr::V4(given)), _) => Some(given),
            (_, Some(IpAddr::V4(last))) => self.successor(last, links, &routes),
            _ => (links.routed_ipv4(&routes))
                .or(before.v4.filter(|ip| link_of(*ip).is_some()))
                .or_else(|| links.get(before.link?)?.primary_ipv4())
                .or(before.v4)
                .or_else(|| links.any_ipv4(&self.interfaces)),
        };
        let v6 = match self.given {
            Some(IpAddr::V6(given)) => Some(given),
            _ if self.dual_stack || v4.is_none() => {
                links.node_ipv6(v4.unwrap_or(Ipv4Addr::LOCALHOST), &routes, &self.interfaces)
            }
            _ => None,
        };
        Selected {
            v4,
            v6,
            link: v4.and_then(link_of).map(|it| it.index).or(before.link),
            last: (v4.map(IpAddr::V4))
                .or(before.last.filter(IpAddr::is_ipv4))
                .or(v6.map(IpAddr::V6))
                .or(before.last),
            routes: Some(routes),
        }
    }

    /// The first IPv4 address of a node that had `last`. Docker's bridge, a second card or a DHCP client's link-local
    /// fallback may be up before the lease comes, and does not replace it.
    fn successor(
        &self,
        last: Ipv4Addr,
        links: &HostLinks,
        routes: &NodeRoutes,
    ) -> Option<Ipv4Addr> {
        let on_last_link = || {
            let by_name = || {
                links
                    .iter()
                    .find(|it| Some(&it.name) == self.last_link.as_ref())
            };
            let link = links.with_address(last.into()).or_else(by_name)?;
            if self.interfaces.restricts(link) {
                return link.primary_ipv4().and(links.any_ipv4(&self.interfaces));
            }
            link.primary_ipv4()
        };
        let is_leased = |it: &Ipv4Addr| !it.is_link_local();
        links
            .routed_ipv4(routes)
            .filter(is_leased)
            .or_else(on_last_link)
            .filter(is_leased)
    }
}

#[cfg(test)]
mod tests {
    use crate::links::{AddressState, HostAddress, HostLink};

    use super::*;

    /// One link for each entry, with that address or none.
    fn links(addresses: [&str; 2]) -> HostLinks {
        let address = |ip: IpAddr| HostAddress {
            ip,
            subnet: ip.into(),
            state: AddressState::Dynamic,
        };
        let link = |(text, index): (&str, u32)| HostLink {
            index,
            name: format!("eth{index}"),
            is_up: true,
            addresses: text.parse().into_iter().map(address).collect(),
            ..HostLink::default()
        };
        addresses.into_iter().zip(2..).map(link).collect()
    }

    #[test]
    fn without_a_route_the_node_stays_on_its_link() {
        let (address, mut selected) = (NodeAddress::default(), Selected::default());
        for (host, wanted) in [
            (["", ""], ""),
            (["", "192.0.2.7"], "192.0.2.7"),
            (["172.17.0.1", "192.0.2.7"], "192.0.2.7"),
            (["172.17.0.1", ""], "192.0.2.7"),
            (["172.17.0.1", "192.0.2.8"], "192.0.2.8"),
        ] {
            selected = address.select(selected, &links(host), NodeRoutes::default());
            assert_eq!(selected.v4, wanted.parse().ok(), "{host:?}");
        }
    }

    #[test]
    fn after_a_reboot_only_its_link_or_its_address_ends_the_wait() {
        let address = NodeAddress {
            last_link: Some("eth3".to_owned()),
            ..NodeAddress::default()
        };
        let before = Selected {
            last: "192.0.2.7".parse().ok(),
            ..Selected::default()
        };
        for (host, wanted) in [
            (["", ""], ""),
            (["172.17.0.1", ""], ""),
            (["", "169.254.1.1"], ""),
            (["", "2001:db8::7"], ""),
            (["172.17.0.1", "192.0.2.8"], "192.0.2.8"),
            (["192.0.2.7", ""], "192.0.2.7"),
        ] {
            let found = address.select(before, &links(host), NodeRoutes::default());
            assert_eq!(found.v4, wanted.parse().ok(), "{host:?}");
            assert_eq!(found.awaited(), before.last.filter(|_| wanted.is_empty()));
        }
    }

    #[test]
    fn a_given_address_fixes_only_its_family() {
        let fixed = IpAddr::from([192, 0, 2, 7]);
        assert_eq!(NodeAddress::fixed(fixed).all(), [fixed]);
        let address = NodeAddress {
            given: "fd00::9".parse().ok(),
            ..NodeAddress::default()
        };
        let found = address.select(
            Selected::default(),
            &links(["192.0.2.7", "fd00::1"]),
            NodeRoutes::default(),
        );
        assert_eq!(found.v4.map(IpAddr::V4), Some(fixed));
        assert_eq!(found.v6.map(IpAddr::V6), address.given);
    }
}
