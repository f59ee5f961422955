//! The state machine of one connection: routes, received bytes and the time go in, and bytes to send come out.
//!
//! Between calls it holds less than one received message. It encodes nothing while earlier output is pending, so a
//! router that does not read costs at most one copy of the routes, however often they change or are requested.

#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;
use std::mem::take;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use netgauze_bgp_pkt::BgpMessage;
use netgauze_bgp_pkt::iana::BgpMessageType as Type;
use netgauze_bgp_pkt::notification::{BgpNotificationMessage, CeaseError};
use netgauze_parse_utils::WritablePdu;

use crate::decode;
use crate::encode::{self, MAX_PREFIXES, family};
use crate::error::Error;
use crate::peer::{Attributes, Config, MAX_COMMUNITIES, Peer, Restart, Routes, State, Status};

/// The hold time until the router's OPEN arrives.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// A router that exceeds one of the next three limits within this time is flooding.
const WINDOW: Duration = Duration::from_mins(1);
/// About twice the Internet's table at one route per UPDATE.
const MAX_BYTES: usize = 256 << 20;
const MAX_KEEPALIVES: usize = 1000;
const MAX_REFRESHES: usize = 100;

/// What was received in the current [`WINDOW`].
#[derive(Default)]
struct Usage {
    bytes: usize,
    keepalives: usize,
    refreshes: usize,
}

/// The Adj-RIB-Out of a negotiated address family.
struct Rib {
    next_hop: IpAddr,
    routes: Routes,
    needs_refresh: bool,
    needs_end_marker: bool,
}

pub(crate) struct Session {
    config: Config,
    state: State,
    /// One for each offered family.
    next_hops: Vec<IpAddr>,
    four_octet_as: bool,
    graceful_restart: bool,
    desired: Routes,
    ribs: Vec<Rib>,
    /// Whether `ribs` may have something to send.
    is_dirty: bool,
    warning: Option<String>,
    input: Vec<u8>,
    output: Vec<u8>,
    hold_time: Duration,
    last_received: Instant,
    last_keepalive: Instant,
    window_start: Instant,
    usage: Usage,
}

impl Session {
    /// Starts on a connection from the address `local`.
    pub(crate) fn new(
        peer: Peer,
        local: IpAddr,
        restart: Restart,
        now: Instant,
    ) -> Result<Self, Error> {
        let other = match local {
            IpAddr::V4(_) => peer.config.next_hop_v6.map(IpAddr::V6),
            IpAddr::V6(_) => peer.config.next_hop_v4.map(IpAddr::V4),
        };
        let next_hops: Vec<_> = std::iter::once(local).chain(other).collect();
        let mut output = Vec::new();
        write(
            &mut output,
            &encode::open(&peer.config, &next_hops, restart),
        )?;
        Ok(Self {
            config: peer.config,
            state: State::OpenSent,
            next_hops,
            four_octet_as: false,
            graceful_restart: false,
            desired: peer.routes,
            ribs: Vec::new(),
            is_dirty: true,
            warning: None,
            input: Vec::new(),
            output,
            hold_time: OPEN_TIMEOUT,
            last_received: now,
            last_keepalive: now,
            window_start: now,
            usage: Usage::default(),
        })
    }

    pub(crate) fn config(&self) -> &Config {
        &self.config
    }

    pub(crate) fn is_established(&self) -> bool {
        self.state == State::Established
    }

    pub(crate) fn status(&self) -> Status {
        Status {
            state: self.state,
            announced: self.ribs.iter().map(|it| it.routes.len()).sum(),
            graceful_restart: self.graceful_restart,
            ipv4: self.ribs.iter().any(|it| it.next_hop.is_ipv4()),
            ipv6: self.ribs.iter().any(|it| it.next_hop.is_ipv6()),
            warning: self.warning.clone(),
            ..Status::default()
        }
    }

    pub(crate) fn set_routes(&mut self, routes: Routes) {
        self.desired = routes;
        self.is_dirty = true;
    }

    /// The bytes to send.
    pub(crate) fn output(&self) -> &[u8] {
        &self.output
    }

    pub(crate) fn consume_output(&mut self, count: usize) {
        self.output.drain(..count);
    }

    /// Runs the timers and produces output. Call it after every event, and at the time that it returns.
    pub(crate) fn advance(&mut self, now: Instant) -> Result<Instant, Error> {
        let expiry = self.last_received + self.hold_time;
        if now >= expiry {
            return Err(Error::HoldTimer(self.hold_time.as_secs()));
        }
        if self.state == State::OpenSent || !self.output.is_empty() {
            return Ok(expiry);
        }
        self.send_routes()?;
        let interval = self.hold_time / 3;
        if now >= self.last_keepalive + interval {
            self.send_keepalive(now)?;
        }
        Ok(expiry.min(self.last_keepalive + interval))
    }

    pub(crate) fn receive(&mut self, bytes: &[u8], now: Instant) -> Result<(), Error> {
        if now >= self.window_start + WINDOW {
            (self.window_start, self.usage) = (now, Usage::default());
        }
        charge(&mut self.usage.bytes, bytes.len(), MAX_BYTES)?;
        let input = [&self.input[..], bytes].concat();
        let mut rest = &input[..];
        while let Some((kind, body)) = decode::frame(&mut rest)? {
            self.handle(kind, body, now)?;
            self.last_received = now;
        }
        self.input = rest.to_vec();
        Ok(())
    }

    /// The last bytes to send after an error, if the router is to be notified.
    pub(crate) fn fail(mut self, error: &Error) -> Option<Vec<u8>> {
        write(
            &mut self.output,
            &BgpMessage::Notification(error.notification()?),
        )
        .ok()?;
        Some(self.output)
    }

    /// The last bytes to send at a planned end. The routes are withdrawn explicitly, in case the router takes the
    /// closed connection for a restart.
    pub(crate) fn cease(mut self) -> Result<Vec<u8>, Error> {
        self.set_routes(Routes::new());
        self.send_routes()?;
        let cease = BgpNotificationMessage::CeaseError(CeaseError::AdministrativeShutdown {
            value: Box::default(),
        });
        write(&mut self.output, &BgpMessage::Notification(cease))?;
        Ok(self.output)
    }

    fn handle(&mut self, kind: Type, body: &[u8], now: Instant) -> Result<(), Error> {
        match (self.state, kind) {
            (_, Type::Notification) => Err(Error::Notified(decode::notification(body))),
            (State::OpenSent, Type::Open) => {
                self.negotiate(&decode::open(body).map_err(Error::Open)?)?;
                self.state = State::OpenConfirm;
                self.send_keepalive(now)
            }
            (State::OpenConfirm | State::Established, Type::KeepAlive) => {
                self.state = State::Established;
                charge(&mut self.usage.keepalives, 1, MAX_KEEPALIVES)
            }
            (State::Established, Type::Update) => decode::check_update(body),
            (State::Established, Type::RouteRefresh) => {
                let requested = decode::route_refresh(body);
                for rib in &mut self.ribs {
                    rib.needs_refresh |= requested == Some(family(rib.next_hop));
                }
                self.is_dirty = true;
                charge(&mut self.usage.refreshes, 1, MAX_REFRESHES)
            }
            (state, kind) => Err(Error::Unexpected(kind, state)),
        }
    }

    fn negotiate(&mut self, open: &decode::Open) -> Result<(), Error> {
        let (actual, expected) = (open.asn, self.config.peer_asn);
        if actual != expected {
            return Err(Error::PeerAs { actual, expected });
        }
        // An identifier need be unique only within its AS (RFC 6286).
        if self.config.is_internal() && open.router_id == self.config.router_id {
            return Err(Error::RouterId(open.router_id));
        }
        if open.hold_time == 0 {
            return Err(Error::NoHoldTime);
        }
        self.hold_time = Duration::from_secs(open.hold_time.min(self.config.hold_time).into());
        self.four_octet_as = open.four_octet_as;
        self.graceful_restart = open.graceful_restart && self.config.restart_time > 0;
        for &next_hop in &self.next_hops {
            if open.families.contains(&family(next_hop)) {
                self.ribs.push(Rib {
                    next_hop,
                    routes: Routes::new(),
                    needs_refresh: false,
                    needs_end_marker: true,
                });
            }
        }
        Ok(())
    }

    fn send_keepalive(&mut self, now: Instant) -> Result<(), Error> {
        self.last_keepalive = now;
        write(&mut self.output, &BgpMessage::KeepAlive)
    }

    /// Sends the difference between the desired routes and those that the router has.
    fn send_routes(&mut self) -> Result<(), Error> {
        if !self.is_established() || !take(&mut self.is_dirty) {
            return Ok(());
        }
        self.warning = None;
        let mut wanted = vec![Routes::new(); self.ribs.len()];
        for (prefix, attributes) in &self.desired {
            match self.rib_of(prefix, attributes) {
                Ok(Some(index)) => drop(wanted[index].insert(*prefix, attributes.clone())),
                Ok(None) => {}
                Err(reason) => {
                    self.warning
                        .get_or_insert_with(|| format!("{prefix} is not announced: {reason}"));
                }
            }
        }
        for (rib, wanted) in self.ribs.iter_mut().zip(wanted) {
            let family = family(rib.next_hop);
            let mut changed = BTreeMap::<_, Vec<_>>::new();
            for (prefix, attributes) in &wanted {
                if rib.needs_refresh || rib.routes.get(prefix) != Some(attributes) {
                    changed.entry(attributes).or_default().push(*prefix);
                }
            }
            for (attributes, prefixes) in changed {
                for chunk in prefixes.chunks(MAX_PREFIXES) {
                    let update = encode::announce(
                        &self.config,
                        self.four_octet_as,
                        rib.next_hop,
                        attributes,
                        chunk,
                    )?;
                    write(&mut self.output, &update)?;
                }
            }
            let gone = rib.routes.keys().filter(|it| !wanted.contains_key(it));
            for chunk in gone.copied().collect::<Vec<_>>().chunks(MAX_PREFIXES) {
                write(&mut self.output, &encode::withdraw(family, chunk)?)?;
            }
            if take(&mut rib.needs_end_marker) {
                write(&mut self.output, &encode::withdraw(family, &[])?)?;
            }
            (rib.routes, rib.needs_refresh) = (wanted, false);
        }
        Ok(())
    }

    /// The index of a route's RIB, if the session has that family, or why the route is invalid.
    fn rib_of(
        &self,
        prefix: &IpNet,
        attributes: &Attributes,
    ) -> Result<Option<usize>, &'static str> {
        let own = family(prefix.addr());
        if !encode::is_unicast(prefix) {
            return Err("it is not a unicast prefix");
        }
        if attributes.communities.len() > MAX_COMMUNITIES {
            return Err("it has too many communities");
        }
        Ok(self.ribs.iter().position(|it| family(it.next_hop) == own))
    }
}

fn write(output: &mut Vec<u8>, message: &BgpMessage) -> Result<(), Error> {
    message
        .write(output)
        .map_err(|error| Error::Encode(error.into()))
}

fn charge(used: &mut usize, amount: usize, limit: usize) -> Result<(), Error> {
    *used += amount;
    (*used <= limit).then_some(()).ok_or(Error::Flood)
}
