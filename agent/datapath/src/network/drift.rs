//! Notices that the node's network state may have been removed from the kernel, as by a firewall reload.
//!
//! Subscribes to rtnetlink and nf_tables notifications in the namespace it was opened in. They only say where to
//! look; [`Network::repair`](super::Network::repair) compares the state itself.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::RouteNetlinkMessage::{
    DelAddress, DelLink, DelNeighbour, DelRoute, NewLink,
};
use netlink_packet_route::route::{RouteAttribute, RouteType};
use nix::net::if_::if_indextoname;
use rtnetlink::MulticastGroup;
use tokio::time::Instant;

use super::nft::{self, table_name};
use super::overlay::{neighbour_of, overlay_name};
use super::routes::{destination_of, is_own_route};
use crate::link_names::link_prefix;
use crate::netlink::{Link, Notification, Notifications, ROUTE_PROTOCOL, raw};

const ROUTE_GROUPS: [MulticastGroup; 9] = [
    MulticastGroup::Link,
    MulticastGroup::Neigh,
    MulticastGroup::Tc,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv4Netconf,
    MulticastGroup::Ipv6Ifaddr,
    MulticastGroup::Ipv6Route,
    MulticastGroup::Ipv6Netconf,
];
const RTM_NEWNETCONF: u16 = 80;
const NETCONFA_IFINDEX: u16 = 1;
const NETCONFA_FORWARDING: u16 = 2;
const NETCONFA_IFINDEX_ALL: u32 = u32::MAX;
/// Collects the notifications of one reload, and limits the rate of repairs against a program that undoes them.
const SETTLE: Duration = Duration::from_millis(250);

/// What notifications have put in doubt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Drift {
    /// Something that is not tied to one of the node's own interfaces.
    pub(super) is_general: bool,
    /// Interfaces that went down or away, or lost a route, neighbour, qdisc or filter.
    pub(super) links: BTreeSet<String>,
    /// Notifications were lost, so any interface may have.
    pub(super) is_overflow: bool,
    /// The destinations of removed routes to other nodes. Like the next two, they may be the node's own changes.
    pub(super) peer_routes: BTreeSet<IpNet>,
    /// The overlay's neighbours that lost an entry.
    pub(super) neighbours: BTreeSet<IpAddr>,
    /// The addresses that were added to the masquerade table's set, or else removed.
    pub(super) exempt: BTreeMap<IpAddr, bool>,
}

impl Drift {
    /// Everything is in doubt.
    pub fn unknown() -> Self {
        Self {
            is_general: true,
            is_overflow: true,
            ..Self::default()
        }
    }

    pub(super) fn concerns(&self, link: &str) -> bool {
        self.is_overflow || self.links.contains(link)
    }
}

/// See the module's description.
#[derive(Debug)]
pub struct DriftMonitor {
    routing: Notifications,
    nftables: nft::host::Subscription,
    instance_id: String,
    link_prefix: String,
    table: String,
    pending: Drift,
    /// The table was deleted without which external clients are refused.
    is_urgent: bool,
    /// When a drift was last reported at once.
    hurried_at: Option<Instant>,
}

impl DriftMonitor {
    /// Subscribes, in the calling thread's network namespace.
    pub fn open(instance_id: &str) -> io::Result<Self> {
        Ok(Self {
            routing: Notifications::open(&ROUTE_GROUPS)?
                .without_additions(&link_prefix(instance_id)),
            nftables: nft::host::Subscription::open(),
            instance_id: instance_id.to_owned(),
            link_prefix: link_prefix(instance_id),
            table: table_name(instance_id),
            pending: Drift::default(),
            is_urgent: false,
            hurried_at: None,
        })
    }

    /// Waits for a notification that concerns this instance, and for those that follow it. Cancel safe.
    pub async fn next(&mut self) -> io::Result<Drift> {
        while self.pending == Drift::default() {
            self.read().await?;
        }
        let mut settled = std::pin::pin!(tokio::time::sleep(SETTLE));
        while !self.hurries() {
            tokio::select! {
                () = &mut settled => break,
                read = self.read() => read?,
            }
        }
        Ok(std::mem::take(&mut self.pending))
    }

    /// Whether to report without settling, which is done at most once per [`SETTLE`].
    fn hurries(&mut self) -> bool {
        let is_due = std::mem::take(&mut self.is_urgent)
            && self.hurried_at.is_none_or(|at| at.elapsed() >= SETTLE);
        if is_due {
            self.hurried_at = Some(Instant::now());
        }
        is_due
    }

    async fn read(&mut self) -> io::Result<()> {
        tokio::select! {
            notifications = self.routing.next() => {
                for notification in notifications? {
                    self.note(notification);
                }
            }
            datagram = self.nftables.next() => match datagram? {
                Some(datagram) => raw::messages(&datagram).for_each(|it| self.note_nftables(it)),
                None => self.pending.is_general = true,
            },
        }
        Ok(())
    }

    fn note_nftables(&mut self, message: raw::Message<'_>) {
        if let Some((addresses, is_added)) = nft::nodes::changed(message, &self.table) {
            let changes = addresses.into_iter().map(|it| (it, is_added));
            self.pending.exempt.extend(changes);
        } else if nft::table_of(message.payload).is_some_and(|it| it.starts_with(&self.table))
            && !nft::external::is_extension(message)
        {
            self.pending.is_general = true;
            self.is_urgent |= nft::external::is_deletion(message);
        }
    }

    /// Offsets are those of `struct tcmsg` and `struct netconfmsg`.
    fn note(&mut self, notification: Notification) {
        use Notification::{Decoded, Lost, Other};
        // An interface that has no name any more has a notification of its own.
        let name = |index: Option<u32>| {
            let name = if_indextoname(index?).ok()?.into_string().ok()?;
            (!name.is_empty()).then_some(name)
        };
        let is_own = |name: &String| name.starts_with(&self.link_prefix);
        let own = |name: Option<String>| (false, name.filter(is_own));
        let (is_general, link) = match notification {
            Lost => {
                self.pending.is_overflow = true;
                (true, None)
            }
            Decoded(NewLink(link)) => {
                let link = Link::from(link);
                own((!link.is_up).then_some(link.name))
            }
            Decoded(DelLink(link)) => own(Some(Link::from(link).name)),
            Decoded(DelAddress(address)) => own(name(Some(address.header.index))),
            Decoded(DelNeighbour(entry)) => {
                let link = name(Some(entry.header.ifindex));
                if link == Some(overlay_name(&self.instance_id))
                    && let Some(neighbour) = neighbour_of(&entry)
                {
                    self.pending.neighbours.insert(neighbour);
                    return;
                }
                own(link)
            }
            Decoded(DelRoute(route))
                if route.header.kind == RouteType::Unicast
                    && is_own_route(&route, &self.instance_id) =>
            {
                let destination = match route.header.address_family {
                    AddressFamily::Inet => destination_of::<Ipv4Addr>(&route).into(),
                    _ => destination_of::<Ipv6Addr>(&route).into(),
                };
                self.pending.peer_routes.insert(destination);
                return;
            }
            Other(libc::RTM_DELQDISC | libc::RTM_DELTFILTER, payload) => {
                (false, name(raw::u32_at(&payload, 4)))
            }
            Decoded(DelRoute(route)) if route.header.protocol == ROUTE_PROTOCOL => {
                let index = route.attributes.iter().find_map(|it| match it {
                    RouteAttribute::Oif(index) => Some(*index),
                    _ => None,
                });
                match name(index) {
                    Some(link) if is_own(&link) => (false, Some(link)),
                    link => (link.is_some() || index.is_none(), None),
                }
            }
            Other(RTM_NEWNETCONF, payload) => {
                let word = |kind| raw::u32_at(raw::attribute(&payload, 4, kind)?, 0);
                let is_all = word(NETCONFA_IFINDEX) == Some(NETCONFA_IFINDEX_ALL);
                (is_all && word(NETCONFA_FORWARDING) == Some(0), None)
            }
            _ => return,
        };
        self.pending.is_general |= is_general;
        self.pending.links.extend(link);
    }
}
