//! Bursts of short connections, whose first packets race on two CPUs. The server closes first, and so keeps `TIME_WAIT`.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read as _};
use std::sync::atomic::{AtomicU16, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use socket2::Socket;

use super::addresses::{BURST_CIDRS, nth};
use super::cpus;
use super::event::Event;
use super::history::{Burst, Host, Protocol};
use super::player::{Player, receive, start_connect};
use super::site::{Site, for_socket};

/// The clients that are open at a time. Their datagrams fit into a server's receive buffer.
const WAVE: u16 = 100;
/// A SYN that meets `TIME_WAIT` is repeated after 10 ms, and a lost one after a second.
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_millis(1500);
/// Counts the clients of the first outside machine, to give each another address.
static CLIENTS: AtomicU16 = AtomicU16::new(0);

/// Returns the distinct outcomes of the clients. The burst ends with the first wave in which one is not served.
pub(super) fn run(site: &Site, player: &Player, burst: Burst) -> Result<Vec<Event>> {
    let mut events = BTreeSet::new();
    let mut left = burst.count;
    while left > 0 && events.iter().all(|it| matches!(it, Event::Served(_))) {
        let count = left.min(WAVE);
        wave(site, player, Burst { count, ..burst }, &mut events)?;
        left -= count;
    }
    Ok(events.into_iter().collect())
}

fn wave(site: &Site, player: &Player, burst: Burst, events: &mut BTreeSet<Event>) -> Result<()> {
    let scope = player.scope;
    let (is_udp, is_crowd) = (
        scope.protocol == Protocol::Udp,
        burst.host == Host::Outside(0),
    );
    let target = for_socket(scope.family, site.address(scope, burst.target));
    let mut sockets = Vec::new();
    for number in 0..burst.count {
        let socket = site.hosts[&burst.host].socket(scope)?;
        if is_crowd {
            let ip = nth(
                BURST_CIDRS[scope.family.index()],
                1 + CLIENTS.fetch_add(1, Ordering::Relaxed) % 65_000,
            );
            socket.bind(&for_socket(scope.family, (ip, 0)))?;
        }
        sockets.push((number.to_be_bytes(), socket));
    }
    let start = |(message, socket): &([u8; 2], Socket)| {
        start_connect(socket, &target)?;
        if is_udp {
            socket.send(message)?;
            return Ok(true);
        }
        // These clients are behind a strict firewall, which passes only a SYN-ACK or a RST in reply to a SYN.
        let is_connected = || socket.peer_addr().is_ok();
        let passes = !is_crowd || is_connected() || cpus::barrier().is_ok() && is_connected();
        socket.take_error()?.map_or(Ok(passes), Err)
    };
    let half = |first| {
        sockets
            .iter()
            .skip(first)
            .step_by(2)
            .map(|it| (it, start(it)))
            .collect::<Vec<_>>()
    };
    let mut waiting = Vec::new();
    for (client, result) in cpus::race(half)?.into_iter().flatten() {
        match result {
            Ok(true) => waiting.push(client),
            Ok(false) => drop(events.insert(Event::NoAnswer)),
            Err(error) => drop(events.insert(Event::Refused(error.into()))),
        }
    }
    let deadline = Instant::now() + RETRANSMISSION_TIMEOUT;
    for pass in 0.. {
        let expects_retransmission = !is_udp && !events.is_empty() && Instant::now() < deadline;
        serve(player, events);
        cpus::barrier()?;
        waiting.retain(|(message, socket)| {
            let mut reply = [0; 2];
            match (&mut &*socket).read(&mut reply) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return true,
                Err(error) => events.extend([Event::Refused(error.into())]),
                Ok(_) => events
                    .extend((is_udp && reply != *message).then_some(Event::Foreign(burst.host))),
            }
            false
        });
        if waiting.is_empty() || pass > 2 && !expects_retransmission {
            break;
        }
        sleep(Duration::from_millis(3));
    }
    events.extend(waiting.first().map(|_| Event::NoAnswer));
    drop(sockets);
    // A connection that completed late must not be left for the next step.
    cpus::barrier()?;
    serve(player, events);
    Ok(())
}

fn serve(player: &Player, events: &mut BTreeSet<Event>) {
    for ((host, _), listener) in &player.listeners {
        let answer = || match player.scope.protocol {
            Protocol::Udp => {
                receive(listener).map(|(data, peer)| drop(listener.send_to(&data, &peer)))
            }
            Protocol::Tcp | Protocol::Mptcp => listener.accept().map(drop),
        };
        while answer().is_ok() {
            events.insert(Event::Served(*host));
        }
    }
}
