//! The sockets of one history in one cluster. No call blocks.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read as _};
use std::net::{Shutdown, SocketAddr};
use std::time::Duration;

use anyhow::Result;
use nix::libc::EINPROGRESS;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{SockAddr, Socket};

use super::event::{Call, Event, Peer};
use super::history::{
    Action, Client, End, Family, Host, Node, Port, Protocol, SERVICES, Shape, Target,
};
use super::objects::Scope;
use super::site::{Site, Stack, for_socket, on_wire, wildcard};
use super::{cpus, packets};

const SMALL: usize = 16;
const LARGE: usize = 3200;

/// A client's socket, and the server's end of its connection.
struct Flow {
    client: Client,
    local_port: u16,
    /// The open sockets, by [`End`]. A UDP server has only its listener.
    ends: [Option<Socket>; 2],
    at_eof: [bool; 2],
    is_connecting: bool,
    /// The listener that last heard the client, and the address that it saw.
    server: Option<((Host, Port), SockAddr)>,
}

pub(super) struct Player {
    pub(super) scope: Scope,
    pub(super) listeners: BTreeMap<(Host, Port), Socket>,
    flows: BTreeMap<u8, Flow>,
    events: Vec<Event>,
    /// The bytes that this step has written to a stream and that are not read yet.
    in_flight: usize,
}

impl Player {
    pub(super) fn new(site: &Site, scope: Scope) -> Result<Self> {
        let mut it = Self {
            scope,
            listeners: BTreeMap::new(),
            flows: BTreeMap::new(),
            events: Vec::new(),
            in_flight: 0,
        };
        for (host, stack) in &site.hosts {
            it.listen(stack, *host, Port::Backend)?;
        }
        anyhow::ensure!(
            it.events.is_empty(),
            "failed to start the servers: {:?}",
            it.events
        );
        Ok(it)
    }

    fn is_udp(&self) -> bool {
        self.scope.protocol == Protocol::Udp
    }

    /// Records a failed call.
    fn check<T>(&mut self, socket: u8, end: End, call: Call, result: io::Result<T>) -> Option<T> {
        result
            .map_err(|it| {
                self.events
                    .push(Event::Failed(socket, end, call, it.into()));
            })
            .ok()
    }

    fn socket(&self, stack: &Stack, port: Port) -> Result<Socket> {
        let socket = stack.socket(self.scope)?;
        socket.set_reuse_address(port != Port::Any)?;
        if !self.is_udp() {
            socket.set_tcp_nodelay(true)?;
            // The machine's default may pace segments with a timer.
            socket.set_tcp_congestion(b"reno")?;
        }
        Ok(socket)
    }

    pub(super) fn listen(&mut self, stack: &Stack, host: Host, port: Port) -> Result<()> {
        let Scope { slot, family, .. } = self.scope;
        let socket = self.socket(stack, port)?;
        let mut result = socket.bind(&for_socket(
            family,
            (stack.ips[family.index()], slot.port(port)),
        ));
        if !self.is_udp() {
            result = result.and_then(|()| socket.listen(1024));
        }
        if self.check(0, End::Server, Call::Bind, result).is_some() {
            self.listeners.insert((host, port), socket);
        }
        Ok(())
    }

    /// Closes the sockets of the pod with the host port, as the end of its process would.
    pub(super) fn leave_pod(&mut self) {
        let is_pod = |host| matches!(host, Host::OwnPod(_));
        self.listeners.retain(|key, _| !is_pod(key.0));
        for flow in self.flows.values_mut() {
            if flow
                .server
                .as_ref()
                .is_some_and(|server| is_pod(server.0.0))
            {
                abort(flow.ends[1].take());
                // A stream without a server would be given the next connection that is accepted.
                flow.server
                    .take_if(|_| self.scope.protocol == Protocol::Udp);
            }
        }
    }

    /// The client of a socket, with its current target.
    pub(super) fn client(&self, number: u8) -> Option<Client> {
        self.flows.get(&number).map(|it| it.client)
    }

    /// The connected UDP sockets on a host.
    pub(super) fn connected_udp(&self, host: Host) -> impl Iterator<Item = &Socket> {
        let flows = self
            .flows
            .values()
            .filter(move |it| self.is_udp() && it.client.connects && it.client.host == host);
        flows.filter_map(|it| it.ends[0].as_ref())
    }

    /// Resets a connection, and closes both its ends.
    pub(super) fn discard(&mut self, number: u8) {
        self.flows
            .remove(&number)
            .into_iter()
            .flat_map(|it| it.ends)
            .for_each(abort);
    }

    pub(super) fn open(&mut self, site: &Site, number: u8, client: Client) -> Result<()> {
        if self
            .flows
            .get(&number)
            .is_some_and(|it| it.ends[0].is_some())
        {
            return Ok(());
        }
        self.discard(number);
        let Scope { slot, family, .. } = self.scope;
        let socket = self.socket(&site.hosts[&client.host], client.port)?;
        if client.port != Port::Any || !client.connects {
            let bound = socket.bind(&for_socket(
                family,
                (wildcard(family), slot.port(client.port)),
            ));
            if self.check(number, End::Client, Call::Bind, bound).is_none() {
                return Ok(());
            }
        }
        let mut flow = Flow {
            client,
            local_port: 0,
            ends: [Some(socket), None],
            at_eof: [false; 2],
            is_connecting: false,
            server: None,
        };
        self.connect(site, number, &mut flow)?;
        self.flows.insert(number, flow);
        Ok(())
    }

    fn connect(&mut self, site: &Site, number: u8, flow: &mut Flow) -> Result<()> {
        let Some(socket) = &flow.ends[0] else {
            return Ok(());
        };
        if flow.client.connects {
            let result = start_connect(
                socket,
                &for_socket(
                    self.scope.family,
                    site.address(self.scope, flow.client.target),
                ),
            );
            if self
                .check(number, End::Client, Call::Connect, result)
                .is_none()
            {
                flow.ends[0] = None;
                return Ok(());
            }
            flow.is_connecting = true;
        }
        flow.local_port = on_wire(&socket.local_addr()?)?.port();
        Ok(())
    }

    pub(super) fn act(&mut self, site: &Site, number: u8, action: Action) -> Result<()> {
        let Some(mut flow) = self.flows.remove(&number) else {
            return Ok(());
        };
        match action {
            Action::Send(end, shape) => self.send(site, number, &flow, end, shape)?,
            Action::Retarget(target) => {
                flow.client.target = target;
                self.connect(site, number, &mut flow)?;
            }
            Action::HalfClose(end) => {
                if let Some(socket) = &flow.ends[end as usize] {
                    self.check(
                        number,
                        end,
                        Call::Shutdown,
                        socket.shutdown(Shutdown::Write),
                    );
                }
            }
            Action::Close(end) => flow.ends[end as usize] = None,
            Action::Reset(end) => abort(flow.ends[end as usize].take()),
            Action::Vanish(end) => {
                if let Some(socket) = flow.ends[end as usize].take() {
                    setsockopt(&socket, sockopt::TcpRepair, &1)?;
                }
            }
            Action::Stray(end, flags) => {
                if let Some(socket) = &flow.ends[end as usize]
                    && let Some(stack) = flow.host(end).and_then(|it| site.hosts.get(&it))
                    && let Ok(peer) = socket.peer_addr()
                {
                    let tuple = [on_wire(&socket.local_addr()?)?, on_wire(&peer)?];
                    stack.inject(tuple[1].ip(), &[packets::stray(tuple, flags)?])?;
                }
            }
        }
        self.flows.insert(number, flow);
        Ok(())
    }

    /// A message repeats four bytes: the slot, the socket, and whether the server echoes it.
    fn message(&self, number: u8, is_echoed: bool, length: usize) -> Vec<u8> {
        let [high, low] = self.scope.slot.0.to_be_bytes();
        [high, low, number, is_echoed.into()].repeat(length / 4)
    }

    fn is_own(&self, data: &[u8]) -> bool {
        data.len() >= SMALL && data == self.message(data[2], data[3] == 1, data.len())
    }

    fn send(&mut self, site: &Site, number: u8, flow: &Flow, end: End, shape: Shape) -> Result<()> {
        let family = self.scope.family;
        let target = for_socket(family, site.address(self.scope, flow.client.target));
        let (socket, to) = match (&flow.server, end) {
            (Some((key, peer)), End::Server) if self.is_udp() => {
                (self.listeners.get(key), Some(peer))
            }
            _ => (
                flow.ends[end as usize].as_ref(),
                (!flow.client.connects).then_some(&target),
            ),
        };
        let Some(socket) = socket else { return Ok(()) };
        let length = if matches!(shape, Shape::Large | Shape::Reordered) {
            LARGE
        } else {
            SMALL
        };
        let data = self.message(
            number,
            end == End::Client && shape != Shape::Unanswered,
            length,
        );
        let send =
            |data: &[u8]| to.map_or_else(|| socket.send(data), |to| socket.send_to(data, to));
        let results = match (shape, flow.host(end)) {
            // The error that the first datagram causes may be reported by the second call.
            (Shape::Raced, _) if self.is_udp() => {
                for result in cpus::race(|_| send(&data))? {
                    self.check(number, end, Call::Receive, result);
                }
                Vec::new()
            }
            (Shape::Reordered, Some(host @ Host::Outside(_))) if self.is_udp() => {
                let stack = &site.hosts[&host];
                let from = SocketAddr::new(
                    stack.ips[family.index()],
                    on_wire(&socket.local_addr()?)?.port(),
                );
                let to = on_wire(to.unwrap_or(&target))?;
                let mut fragments = packets::fragments([from, to], fastrand::u16(1..), &data)?;
                fragments.reverse();
                stack.inject(to.ip(), &fragments)?;
                Vec::new()
            }
            // The router drops the first segment, which is retransmitted after the others.
            (Shape::Reordered, Some(Host::Outside(_))) if self.scope.protocol == Protocol::Tcp => {
                let limit = |hops| {
                    if family == Family::V6 {
                        socket.set_unicast_hops_v6(hops)
                    } else {
                        socket.set_ttl_v4(hops)
                    }
                };
                limit(1)?;
                let first = send(&data[..SMALL]);
                limit(64)?;
                vec![first, send(&data[SMALL..])]
            }
            _ => vec![send(&data)],
        };
        for result in results {
            let sent = self.check(number, end, Call::Send, result);
            self.in_flight += sent.filter(|_| !self.is_udp()).unwrap_or(0);
        }
        Ok(())
    }

    /// Reads every socket, lets the servers answer, and returns the events of the step so far.
    pub(super) fn observe(&mut self, site: &Site) -> Result<Vec<Event>> {
        self.serve(site)?;
        let mut flows = std::mem::take(&mut self.flows);
        for (number, flow) in &mut flows {
            self.finish_connect(site, *number, flow)?;
            for end in [End::Client, End::Server] {
                while !flow.is_connecting && self.read(site, *number, flow, end)? {}
            }
        }
        self.flows = flows;
        self.events.sort_unstable();
        // A socket holds one error, so two that follow each other may count as one.
        self.events
            .dedup_by(|one, other| one == other && matches!(one, Event::Failed(..)));
        let mut events = self.events.clone();
        events.extend(
            self.flows
                .values()
                .any(|it| it.is_connecting)
                .then_some(Event::NoAnswer),
        );
        Ok(events)
    }

    /// Whether a retransmission may still add events.
    pub(super) fn is_waiting(&self) -> bool {
        self.in_flight > 0 || self.flows.values().any(|it| it.is_connecting)
    }

    /// Gives up the connections whose retransmissions would fall into a later step.
    pub(super) fn end_step(&mut self) {
        self.flows.retain(|_, it| !it.is_connecting);
        self.events.clear();
        self.in_flight = 0;
    }

    fn serve(&mut self, site: &Site) -> Result<()> {
        let listeners = std::mem::take(&mut self.listeners);
        for (&(at, port), listener) in &listeners {
            loop {
                let (flow, peer, bytes) = if self.is_udp() {
                    let Ok((data, peer)) = receive(listener) else {
                        break;
                    };
                    if !self.is_own(&data) {
                        self.events.push(Event::Foreign(at));
                        continue;
                    }
                    if data[3] == 1 {
                        let sent =
                            listener.send_to(&self.message(data[2], false, data.len()), &peer);
                        self.check(data[2], End::Server, Call::Send, sent);
                        cpus::barrier()?;
                    }
                    (self.flows.get_mut(&data[2]), peer, data.len())
                } else {
                    let Ok((socket, peer)) = listener.accept() else {
                        break;
                    };
                    socket.set_nonblocking(true)?;
                    // A history opens one connection at a time.
                    let flow = self
                        .flows
                        .values_mut()
                        .find(|it| it.server.is_none() && it.ends[0].is_some());
                    let is_open = (&socket)
                        .read(&mut [0])
                        .is_err_and(|it| it.kind() == ErrorKind::WouldBlock);
                    let Some(flow) = flow.filter(|_| is_open) else {
                        self.events.push(Event::Unsolicited(at));
                        continue;
                    };
                    flow.ends[1] = Some(socket);
                    (Some(flow), peer, 0)
                };
                let address = on_wire(&peer)?;
                let mut from = site
                    .owner(address.ip())
                    .map_or(Peer::Unknown(address), Peer::Host);
                if let Some(flow) = flow {
                    if flow.client.port == Port::Low && address.port() >= 1_024 {
                        self.events.push(Event::Unprivileged(at));
                    }
                    if from == Peer::Host(flow.client.host) && address.port() == flow.local_port {
                        from = Peer::Client;
                    } else if from == Peer::Unknown(address)
                        && address.ip() == site.address(self.scope, flow.client.target).ip()
                    {
                        from = Peer::Target(flow.client.target);
                    }
                    flow.server = Some(((at, port), peer));
                }
                self.events.push(Event::Request {
                    at,
                    port,
                    from,
                    bytes,
                });
            }
        }
        self.listeners = listeners;
        Ok(())
    }

    fn finish_connect(&mut self, site: &Site, number: u8, flow: &mut Flow) -> Result<()> {
        let (true, Some(socket)) = (flow.is_connecting, &flow.ends[0]) else {
            return Ok(());
        };
        if let Some(error) = socket.take_error()? {
            self.events.push(Event::Failed(
                number,
                End::Client,
                Call::Connect,
                error.into(),
            ));
            (flow.ends[0], flow.is_connecting) = (None, false);
        } else if let Ok(peer) = socket.peer_addr() {
            self.events
                .push(Event::Connected(number, self.name(site, &peer)?));
            flow.is_connecting = false;
        }
        Ok(())
    }

    /// Reads once, and returns whether there may be more.
    fn read(&mut self, site: &Site, number: u8, flow: &mut Flow, end: End) -> Result<bool> {
        let Some(mut socket) = flow.ends[end as usize].as_ref() else {
            return Ok(false);
        };
        let result = if self.is_udp() {
            match receive(socket) {
                Ok((data, peer)) if self.is_own(&data) => Ok(Event::Datagram {
                    socket: number,
                    from: self.name(site, &peer)?,
                    bytes: data.len(),
                }),
                other => other.map(|_| Event::Foreign(flow.client.host)),
            }
        } else {
            socket
                .read(&mut [0; LARGE])
                .map(|bytes| Event::Read(number, end, bytes))
        };
        match result {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
            // An MPTCP socket repeats this error after a reset.
            Err(error) if error.kind() == ErrorKind::NotConnected && flow.at_eof[end as usize] => {
                return Ok(false);
            }
            Err(error) => {
                self.events
                    .push(Event::Failed(number, end, Call::Receive, error.into()));
                flow.at_eof[end as usize] = true;
                return Ok(false);
            }
            Ok(Event::Read(_, _, 0)) => {
                if !std::mem::replace(&mut flow.at_eof[end as usize], true) {
                    self.events.push(Event::Eof(number, end));
                }
                return Ok(false);
            }
            Ok(event @ Event::Read(_, _, bytes)) => {
                self.in_flight = self.in_flight.saturating_sub(bytes);
                let is_same = |it: &&mut Event| matches!(it, Event::Read(socket, at, _) if (*socket, *at) == (number, end));
                match self.events.iter_mut().find(is_same) {
                    Some(Event::Read(_, _, total)) => *total += bytes,
                    _ => self.events.push(event),
                }
            }
            Ok(event) => self.events.push(event),
        }
        Ok(true)
    }

    /// Names an address that a client sees.
    fn name(&self, site: &Site, address: &SockAddr) -> Result<Peer> {
        use Target::{ClusterIp, Direct, ExternalIp, HostPort, LoadBalancer, NodePort};
        let address = on_wire(address)?;
        let owner = site.owner(address.ip());
        let frontends = |it| {
            [
                ClusterIp(it),
                LoadBalancer(it),
                ExternalIp(it),
                NodePort(it, Node::A),
                NodePort(it, Node::B),
            ]
        };
        let mut targets = (0..SERVICES)
            .flat_map(frontends)
            .chain(Node::BOTH.map(HostPort))
            .chain(owner.map(Direct));
        let target = targets.find(|it| site.address(self.scope, *it) == address);
        Ok(target
            .map(Peer::Target)
            .or(owner.map(Peer::Host))
            .unwrap_or(Peer::Unknown(address)))
    }
}

impl Flow {
    fn host(&self, end: End) -> Option<Host> {
        match end {
            End::Client => Some(self.client.host),
            End::Server => self.server.as_ref().map(|it| it.0.0),
        }
    }
}

/// Closes a socket with a RST.
fn abort(socket: Option<Socket>) {
    if let Some(socket) = socket {
        let _closed_anyway = socket.set_linger(Some(Duration::ZERO));
    }
}

pub(super) fn start_connect(socket: &Socket, to: &SockAddr) -> io::Result<()> {
    match socket.connect(to) {
        Err(error) if error.raw_os_error() == Some(EINPROGRESS) => Ok(()),
        other => other,
    }
}

/// The next datagram and its sender.
pub(super) fn receive(mut socket: &Socket) -> io::Result<(Vec<u8>, SockAddr)> {
    let peer = socket.peek_sender()?;
    let mut data = vec![0; 2 * LARGE];
    let length = socket.read(&mut data)?;
    data.truncate(length);
    Ok((data, peer))
}
