//! Finds other machines that answer for an IPv4 address which this node holds, with ARP probes (RFC 5227).
//!
//! A conflict is only reported: yielding would let any host on the link end a Service for good.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use pintle_ebpf_abi::announce::{Address, Lease};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::time::Instant;

use super::responder::{Responder, decode};
use crate::netlink::Mac;

/// After a claim, which gives the predecessor time to stop, and during a conflict.
const SHORT_INTERVAL: Duration = Duration::from_secs(3);
const INTERVAL: Duration = Duration::from_mins(1);
/// A conflict ends after two unanswered probes.
const EXPIRY: Duration = Duration::from_secs(8);
const PROBES_PER_ROUND: usize = 32;
const ETH_P_ARP: u16 = 0x0806;
/// Passes the first 18 bytes of an ARP packet whose target is 0.0.0.0, as in the reply to a probe.
const FILTER: [SockFilter; 4] = [
    // ld [24]; jeq #0; ret #18; ret #0
    SockFilter::new(0x20, 0, 0, 24),
    SockFilter::new(0x15, 0, 1, 0),
    SockFilter::new(0x06, 0, 0, 18),
    SockFilter::new(0x06, 0, 0, 0),
];

struct Watched {
    next_probe: Instant,
    /// Who last replied, and when.
    other: Option<(Mac, Instant)>,
}

#[derive(Default)]
pub(super) struct Conflicts {
    /// Opened for the first probe.
    replies: Option<Socket>,
    addresses: BTreeMap<Ipv4Addr, Watched>,
}

impl Conflicts {
    /// Reads the replies so far, and sends the probes that are due.
    pub(super) fn step(
        &mut self,
        leases: impl Iterator<Item = (Address, Lease)>,
        responder: &Responder,
    ) -> io::Result<()> {
        let now = Instant::now();
        self.receive(now);
        let mut known = std::mem::take(&mut self.addresses);
        let mut due = Vec::new();
        for (address, lease) in leases {
            let IpAddr::V4(address) = decode(address) else {
                continue;
            };
            let mut watched = known.remove(&address).unwrap_or(Watched {
                next_probe: now + SHORT_INTERVAL,
                other: None,
            });
            watched.other.take_if(|(_, seen)| now > *seen + EXPIRY);
            if now >= watched.next_probe && due.len() < PROBES_PER_ROUND {
                watched.next_probe = now + watched.other.map_or(INTERVAL, |_| SHORT_INTERVAL);
                due.push((address, lease));
            }
            self.addresses.insert(address, watched);
        }
        if self.replies.is_none() && !due.is_empty() {
            let protocol = Protocol::from(i32::from(ETH_P_ARP.to_be()));
            let socket = Socket::new(Domain::PACKET, Type::DGRAM.nonblocking(), Some(protocol))?;
            socket.attach_filter(&FILTER)?;
            self.replies = Some(socket);
        }
        due.iter()
            .try_for_each(|(address, lease)| responder.probe(*address, lease))
    }

    fn receive(&mut self, now: Instant) {
        let Some(socket) = &mut self.replies else {
            return;
        };
        let mut packet = [0; 18];
        for _ in 0..4 * PROBES_PER_ROUND {
            if socket.read(&mut packet).ok() != Some(packet.len()) {
                return;
            }
            let [_, _, _, _, _, _, _, _, mac @ .., a, b, c, d] = packet;
            if let Some(watched) = self.addresses.get_mut(&Ipv4Addr::new(a, b, c, d)) {
                watched.other = Some((mac, now));
                watched.next_probe = watched.next_probe.min(now + SHORT_INTERVAL);
            }
        }
    }

    pub(super) fn problems(&self) -> impl Iterator<Item = (IpAddr, String)> {
        self.addresses.iter().filter_map(|(address, watched)| {
            let mac = watched.other?.0.map(|byte| format!("{byte:02x}")).join(":");
            Some((
                (*address).into(),
                format!("{address} is also in use by {mac}"),
            ))
        })
    }
}
