//! Hears of links, addresses, routes and routing rules that come, go or change.
//!
//! Watches the kernel's notifications (rtnetlink(7)) in the namespace it was opened in; changes
//! nothing. Who reacts next: the routes to other nodes, which the kernel drops without a word
//! when the link they use goes down.

use std::io;
use std::time::Duration;

use netlink_packet_route::RouteNetlinkMessage::{DelLink, DelRoute, NewLink, NewRoute};
use netlink_packet_route::route::RouteProtocol::{Boot, Dhcp, Ra, Static, Unspec};
use rtnetlink::MulticastGroup::{
    self, Ipv4Ifaddr, Ipv4Route, Ipv4Rule, Ipv6Ifaddr, Ipv6Route, Ipv6Rule,
};
use tokio::time::Instant;

use crate::link_names::link_prefix;
use crate::netlink::{Link, Notification, Notifications};

const GROUPS: [MulticastGroup; 7] = [
    MulticastGroup::Link,
    Ipv4Ifaddr,
    Ipv4Route,
    Ipv6Ifaddr,
    Ipv6Route,
    Ipv4Rule,
    Ipv6Rule,
];
/// Changes come in crowds: a link that comes up says so several times.
const SETTLE: Duration = Duration::from_millis(100);

/// A subscription.
#[derive(Debug)]
pub struct LinkMonitor {
    notifications: Notifications,
    /// Links of pods, which come and go without a bearing on routes to other nodes.
    own_prefix: String,
    /// When a change that has been read is reported.
    due: Option<Instant>,
}

impl LinkMonitor {
    /// Subscribes, in the calling thread's network namespace.
    pub fn open(instance_id: &str) -> io::Result<Self> {
        Ok(Self {
            notifications: Notifications::open(&GROUPS)?
                .without_additions(&link_prefix(instance_id)),
            own_prefix: link_prefix(instance_id),
            due: None,
        })
    }

    /// Waits for a change of something that is not ours, and a moment longer for the changes
    /// that come with it. Cancel safe.
    pub async fn changed(&mut self) -> io::Result<()> {
        while self.due.is_none() {
            self.due = self.read().await?.then(|| Instant::now() + SETTLE);
        }
        while let Some(due) = self.due {
            tokio::select! {
                biased;
                () = tokio::time::sleep_until(due) => self.due = None,
                read = self.read() => read.map(drop)?,
            }
        }
        Ok(())
    }

    /// Reads one datagram; true when it speaks of something that is not ours.
    async fn read(&mut self) -> io::Result<bool> {
        let notifications = self.notifications.next().await?;
        Ok(notifications.into_iter().any(|it| match it {
            Notification::Decoded(NewLink(link) | DelLink(link)) => {
                !Link::from(link).name.starts_with(&self.own_prefix)
            }
            // Of a routing daemon's routes only the default one counts: it may have a million others.
            Notification::Decoded(NewRoute(route) | DelRoute(route)) => {
                route.header.destination_prefix_length == 0
                    || matches!(route.header.protocol, Boot | Dhcp | Ra | Static | Unspec)
            }
            _ => true,
        }))
    }
}
