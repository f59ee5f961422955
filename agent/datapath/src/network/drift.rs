//! Notices that the node's network state may have been removed from the kernel, as by a firewall reload.
//!
//! Subscribes to rtnetlink and nf_tables notifications in the namespace it was opened in. They only say where to
//! look; [`Network::repair`](super::Network::repair) compares the state itself.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use netlink_sys::protocols::{NETLINK_NETFILTER, NETLINK_ROUTE};
use netlink_sys::{Socket, SocketAddr};
use nix::net::if_::if_indextoname;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::netlink::ROUTE_PROTOCOL;
use super::node::table_name;
use super::pod::link_prefix;
use super::{nft, raw};
use crate::sys;

/// `RTNLGRP_` `LINK`, `NEIGH`, `TC`, and `IFADDR`, `ROUTE` and `NETCONF` of both families.
const ROUTE_GROUPS: [u32; 9] = [1, 3, 4, 5, 7, 9, 11, 24, 25];
const NFNLGRP_NFTABLES: u32 = 7;
const IFLA_IFNAME: u16 = 3;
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
}

impl Drift {
    /// Everything is in doubt.
    pub fn unknown() -> Self {
        Self {
            is_general: true,
            links: BTreeSet::new(),
            is_overflow: true,
        }
    }

    pub(super) fn concerns(&self, link: &str) -> bool {
        self.is_overflow || self.links.contains(link)
    }
}

#[derive(Debug)]
struct Subscription {
    socket: Socket,
    readiness: AsyncFd<OwnedFd>,
}

impl Subscription {
    fn open(protocol: isize, groups: &[u32]) -> io::Result<Self> {
        let mut socket = Socket::new(protocol)?;
        let mask = groups.iter().map(|group| 1_u32 << (group - 1)).sum();
        socket.bind(&SocketAddr::new(0, mask))?;
        socket.set_non_blocking(true)?;
        let readiness = sys::watch(socket.as_fd().try_clone_to_owned()?, Interest::READABLE)?;
        Ok(Self { socket, readiness })
    }

    /// The next datagram; `None`: some were lost.
    async fn receive(&self) -> io::Result<Option<Vec<u8>>> {
        let read = |_: &OwnedFd| self.socket.recv_from_full();
        match self.readiness.async_io(Interest::READABLE, read).await {
            Ok((bytes, _)) => Ok(Some(bytes)),
            Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// See the module's description.
#[derive(Debug)]
pub struct DriftMonitor {
    routing: Subscription,
    /// `None`: the kernel has no nf_tables, which the network reports itself.
    nftables: Option<Subscription>,
    link_prefix: String,
    table: String,
    pending: Drift,
}

impl DriftMonitor {
    /// Subscribes, in the calling thread's network namespace.
    pub fn open(instance_id: &str) -> io::Result<Self> {
        let nftables = Subscription::open(NETLINK_NETFILTER, &[NFNLGRP_NFTABLES])
            .inspect_err(|error| tracing::warn!(%error, "failed to watch nf_tables"));
        Ok(Self {
            routing: Subscription::open(NETLINK_ROUTE, &ROUTE_GROUPS)?,
            nftables: nftables.ok(),
            link_prefix: link_prefix(instance_id),
            table: table_name(instance_id),
            pending: Drift::default(),
        })
    }

    /// Waits for a notification that concerns this instance, and for those that follow it. Cancel safe.
    pub async fn next(&mut self) -> io::Result<Drift> {
        while self.pending == Drift::default() {
            self.read().await?;
        }
        let mut settled = std::pin::pin!(tokio::time::sleep(SETTLE));
        loop {
            tokio::select! {
                () = &mut settled => return Ok(std::mem::take(&mut self.pending)),
                read = self.read() => read?,
            }
        }
    }

    async fn read(&mut self) -> io::Result<()> {
        let nftables = async {
            match &self.nftables {
                Some(nftables) => nftables.receive().await,
                None => std::future::pending().await,
            }
        };
        let (datagram, is_routing) = tokio::select! {
            datagram = self.routing.receive() => (datagram?, true),
            datagram = nftables => (datagram?, false),
        };
        let Some(datagram) = datagram else {
            self.pending.is_general = true;
            self.pending.is_overflow |= is_routing;
            return Ok(());
        };
        for (kind, payload) in raw::messages(&datagram) {
            if is_routing {
                self.note(kind, payload);
            } else {
                self.pending.is_general |= nft::table_of(payload) == Some(self.table.as_str());
            }
        }
        Ok(())
    }

    /// Offsets are those of the headers in linux/rtnetlink.h and its neighbours.
    fn note(&mut self, kind: u16, payload: &[u8]) {
        let word = |fixed, kind| raw::u32_at(raw::attribute(payload, fixed, kind)?, 0);
        // An interface that has no name any more has a notification of its own.
        let name = |index: Option<u32>| {
            let name = if_indextoname(index?).ok()?.into_string().ok()?;
            (!name.is_empty()).then_some(name)
        };
        let is_own = |name: &String| name.starts_with(&self.link_prefix);
        let is_down = || raw::u32_at(payload, 8).is_some_and(|flags| flags & 1 == 0);
        let (is_general, link) = match kind {
            libc::RTM_NEWLINK | libc::RTM_DELLINK if kind == libc::RTM_DELLINK || is_down() => {
                let link = raw::string(payload, 16, IFLA_IFNAME);
                (false, link.map(str::to_owned).filter(is_own))
            }
            libc::RTM_DELADDR | libc::RTM_DELNEIGH => {
                (false, name(raw::u32_at(payload, 4)).filter(is_own))
            }
            libc::RTM_DELQDISC | libc::RTM_DELTFILTER => (false, name(raw::u32_at(payload, 4))),
            libc::RTM_DELROUTE if payload.get(5) == Some(&u8::from(ROUTE_PROTOCOL)) => {
                let index = word(12, libc::RTA_OIF);
                match name(index) {
                    Some(link) if is_own(&link) => (false, Some(link)),
                    link => (link.is_some() || index.is_none(), None),
                }
            }
            RTM_NEWNETCONF => {
                let is_all = word(4, NETCONFA_IFINDEX) == Some(NETCONFA_IFINDEX_ALL);
                (is_all && word(4, NETCONFA_FORWARDING) == Some(0), None)
            }
            _ => return,
        };
        self.pending.is_general |= is_general;
        self.pending.links.extend(link);
    }
}
