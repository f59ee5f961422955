//! Policy routing: rules, and routes in other tables.

use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::route::{RouteAttribute, RouteFlags, RouteMessage};
use netlink_packet_route::rule::{RuleAction, RuleAttribute};
use rtnetlink::{RouteMessageBuilder, RuleMessageBuilder};

use super::{Netlink, NetlinkError, ROUTE_PROTOCOL, Route};
use crate::cidr::Address;

/// The packets that a rule selects.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Selector {
    From(IpNet),
    To(IpNet),
}

fn family_of(address: IpAddr) -> AddressFamily {
    match address {
        IpAddr::V4(_) => AddressFamily::Inet,
        IpAddr::V6(_) => AddressFamily::Inet6,
    }
}

impl Netlink {
    /// Idempotent.
    pub(crate) fn add_lookup_rule(
        &mut self,
        selector: Selector,
        priority: u32,
        table: u8,
    ) -> Result<(), NetlinkError> {
        let rule = RuleMessageBuilder::<IpAddr>::new().action(RuleAction::ToTable);
        let rule = rule.priority(priority).table_id(table.into());
        let (Selector::From(cidr) | Selector::To(cidr)) = selector;
        let rule = match selector {
            Selector::From(_) => rule.source_prefix(cidr.addr(), cidr.prefix_len()),
            Selector::To(_) => rule.destination_prefix(cidr.addr(), cidr.prefix_len()),
        };
        let request = self.handle.rule().add(rule.build());
        match self.run(
            format!("add the routing rule for {cidr}"),
            request.execute(),
        ) {
            Err(error) if error.source.raw_os_error() == Some(libc::EEXIST) => Ok(()),
            result => result,
        }
    }

    /// Of IPv4. A kernel without policy routing has none.
    pub(crate) fn has_lookup_rule(
        &mut self,
        priority: u32,
        table: u8,
    ) -> Result<bool, NetlinkError> {
        let rules = self.handle.rule().dump().match_family(AddressFamily::Inet);
        let rules = match self.list("list routing rules", rules.execute()) {
            Err(error)
                if matches!(
                    error.source.raw_os_error(),
                    Some(libc::EAFNOSUPPORT | libc::EOPNOTSUPP)
                ) =>
            {
                return Ok(false);
            }
            rules => rules?,
        };
        let priority = RuleAttribute::Priority(priority);
        Ok((rules.iter()).any(|it| it.header.table == table && it.attributes.contains(&priority)))
    }

    pub(crate) fn add_route_to_table<A: Address>(
        &mut self,
        route: &Route<A>,
        table: u8,
    ) -> Result<(), NetlinkError> {
        self.copy_route(route.message(), table)
    }

    /// Adds a listed route to another table.
    pub(crate) fn copy_route(
        &mut self,
        mut route: RouteMessage,
        table: u8,
    ) -> Result<(), NetlinkError> {
        route.header.table = table;
        route.header.flags &= RouteFlags::OnLink;
        (route.attributes)
            .retain(|it| !matches!(it, RouteAttribute::Table(_) | RouteAttribute::CacheInfo(_)));
        let request = self.handle.route().replace(route);
        self.run(format!("add a route to table {table}"), request.execute())
    }

    /// The kernel refuses a gateway that is not on the link.
    pub(crate) fn add_default_route(
        &mut self,
        gateway: IpAddr,
        index: u32,
    ) -> Result<(), NetlinkError> {
        let route = RouteMessageBuilder::<IpAddr>::new_static().protocol(ROUTE_PROTOCOL);
        let mut route = route.output_interface(index).build();
        route.header.address_family = family_of(gateway);
        route
            .attributes
            .push(RouteAttribute::Gateway(gateway.into()));
        let request = self.handle.route().add(route);
        self.run(
            format!("add the default route via {gateway}"),
            request.execute(),
        )
    }
}
