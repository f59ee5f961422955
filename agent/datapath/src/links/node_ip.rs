//! Selects the node's InternalIP of each family.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::{AddressState, HostLink, HostLinks, InterfaceSettings, LinkKind};
use crate::cidr::Address;
use crate::netlink::{Netlink, NetlinkError};

/// Documentation addresses (RFC 5737, RFC 3849), which normally match only a default route.
const ELSEWHERE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const ELSEWHERE_6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1);

/// The source addresses of the routes that decide the node's addresses. Cheap to read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeRoutes {
    server: Option<IpAddr>,
    default: Option<IpAddr>,
    default_6: Option<IpAddr>,
}

impl NodeRoutes {
    /// Looks up the route to `server` and the default routes, in the calling thread's network namespace.
    pub fn read(server: Option<IpAddr>) -> Result<Self, NetlinkError> {
        let mut netlink = Netlink::open()?;
        let mut source = |to: IpAddr| netlink.route_to(to).map(|path| path?.source);
        Ok(Self {
            server: server.map(&mut source).transpose()?.flatten(),
            default: source(ELSEWHERE.into())?,
            default_6: source(ELSEWHERE_6.into())?,
        })
    }
}

impl HostLink {
    /// Its most durable IPv4 address.
    pub fn primary_ipv4(&self) -> Option<Ipv4Addr> {
        let all = self
            .usable()
            .filter_map(|it| Some((it, Ipv4Addr::try_from_ip(it.ip)?)));
        let best = all.min_by_key(|(it, ip)| {
            (
                ip.is_link_local(),
                it.state > AddressState::Dynamic,
                it.is_single(),
            )
        });
        best.map(|(_, ip)| ip)
    }
}

impl HostLinks {
    /// The IPv4 address towards the server, or else that of the default route.
    pub fn routed_ipv4(&self, routes: &NodeRoutes) -> Option<Ipv4Addr> {
        let mut sources = [routes.server, routes.default].into_iter().flatten();
        sources.find_map(|source| {
            let link = self.with_address(source)?;
            let own = link.usable().find(|it| it.ip == source)?;
            // A /32 inside the subnet of another address is a virtual IP, as keepalived and kube-vip add it.
            let wider = link
                .usable()
                .find(|it| own.is_single() && !it.is_single() && it.subnet.contains(&source));
            Ipv4Addr::try_from_ip(wider.unwrap_or(own).ip).or_else(|| link.primary_ipv4())
        })
    }

    /// For a host without such a route. Bridges come last, since most are for local containers or VMs.
    pub fn any_ipv4(&self, settings: &InterfaceSettings) -> Option<Ipv4Addr> {
        let links = self.iter().filter(|link| link.is_up);
        let all = links.filter_map(|link| Some((link, link.primary_ipv4()?)));
        let best = all.min_by_key(|(link, ip)| {
            (
                ip.is_link_local(),
                link.is_stub,
                settings.restricts(link),
                link.kind == LinkKind::Bridge,
            )
        });
        best.map(|(_, ip)| ip)
    }

    /// The IPv6 address of the node at `ipv4`. Other nodes may route pod traffic to it, so it is on another link only if
    /// that bypasses no VPN and the operator has not restricted that link.
    pub fn node_ipv6(
        &self,
        ipv4: Ipv4Addr,
        routes: &NodeRoutes,
        settings: &InterfaceSettings,
    ) -> Option<Ipv6Addr> {
        let own = self.with_address(ipv4.into());
        let is_vpn = own.is_some_and(|link| link.kind == LinkKind::Layer3);
        let is_own = |link: &HostLink| link.has(ipv4.into());
        let is_routed = |link: &HostLink| {
            [routes.server, routes.default_6]
                .into_iter()
                .flatten()
                .any(|it| link.has(it))
        };
        let all = self.usable().filter(|(link, it)| {
            let is_nic =
                link.kind.has_ethernet_header() && link.kind != LinkKind::Bridge && !link.is_stub;
            let is_allowed = !is_vpn && link.is_up && !settings.restricts(link);
            it.ip.is_ipv6()
                && it.state <= AddressState::Dynamic
                && (is_own(link) || is_allowed && (is_nic || is_routed(link)))
        });
        let (_, best) = all
            .min_by_key(|(link, it)| (!is_own(link), !is_routed(link), it.is_single(), it.state))?;
        Ipv6Addr::try_from_ip(best.ip)
    }
}
