//! TCP connections and floods that exist only as packets, so that their number needs no descriptors.
//!
//! [`Flows`] plays both ends. A connection's index is in the client's sequence numbers, so the backend recognizes it
//! after any NAT, and responds only while it is translated as its SYN was.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::{Range, RangeInclusive};
use std::os::fd::AsFd as _;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use nix::poll::{PollFd, PollFlags, poll};

use crate::netns::Netns;
use crate::packets::{ACK, Capture, FIN, SYN, Segment, Sender, Tuple};
use crate::wait::poll_timeout;

/// The addresses of all clients. The node needs a route for them to the clients' namespace.
pub const CLIENT_CIDR: &str = "198.19.128.0/17";
const CLIENTS: Ipv4Addr = Ipv4Addr::new(198, 19, 128, 0);
const FLOODERS: Ipv4Addr = Ipv4Addr::new(198, 19, 192, 0);
/// Of each of these two.
const ADDRESSES: u32 = 1 << 14;
/// The backends' initial sequence number.
const BACKEND_SEQ: u32 = 1 << 31;
/// The sequence numbers that belong to one connection.
const STRIDE: u32 = 4;
/// Connections in progress at a time.
const BATCH: usize = 64;
/// The wait after each transmission. Then the client gives up.
const TIMEOUTS: [Duration; 3] = [
    Duration::from_millis(200),
    Duration::from_secs(1),
    Duration::from_secs(2),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// The flag says whether it is closed as soon as it is established.
    Opening(bool),
    Established,
    Probing,
    Closing,
    Closed,
    Failed,
}

struct Flow {
    /// As the client sends it.
    original: Tuple,
    /// As the backend received its SYN.
    translated: Option<Tuple>,
    state: State,
}

impl Flow {
    /// The segment for whose response the client waits.
    fn outstanding(&self, index: u32) -> Option<Segment> {
        let (flags, offset, ack) = match self.state {
            State::Opening(_) => (SYN, 0, 0),
            State::Probing => (ACK, 1, BACKEND_SEQ + 1),
            State::Closing => (FIN | ACK, 1, BACKEND_SEQ + 1),
            State::Established | State::Closed | State::Failed => return None,
        };
        Some(Segment {
            tuple: self.original,
            flags,
            seq: index * STRIDE + offset,
            ack,
        })
    }
}

/// Connections from many clients in one namespace to backends in others.
pub struct Flows {
    /// The clients' comes first.
    namespaces: Vec<Netns>,
    ports: RangeInclusive<u16>,
    all: Vec<Flow>,
}

impl Flows {
    /// Takes over these TCP ports of the backends, whose kernels can no longer send from them.
    pub fn new(clients: &Netns, backends: &[Netns], ports: RangeInclusive<u16>) -> Result<Self> {
        clients.sysctl("ipv4/ip_forward", "0")?;
        let (first, last) = (ports.start(), ports.end());
        for backend in backends {
            backend.ip(&format!(
                "rule add ipproto 6 sport {first}-{last} blackhole"
            ))?;
        }
        Ok(Self {
            namespaces: [clients].into_iter().chain(backends).cloned().collect(),
            ports,
            all: Vec::new(),
        })
    }

    /// Opens connections to the targets in turn. Returns how many completed the handshake and got a segment back.
    pub fn open(&mut self, targets: &[SocketAddrV4], count: u32) -> Result<u32> {
        self.add(targets, count, false)
    }

    /// Like [`Self::open`], but both sides close each connection at once.
    pub fn churn(&mut self, targets: &[SocketAddrV4], count: u32) -> Result<u32> {
        self.add(targets, count, true)
    }

    /// Sends a segment each way on every established connection. Returns how many no longer work, and drops them.
    pub fn count_lost(&mut self) -> Result<u32> {
        for flow in &mut self.all {
            if flow.state == State::Established {
                flow.state = State::Probing;
            }
        }
        self.complete(0..self.all.len().try_into()?)
    }

    fn add(&mut self, targets: &[SocketAddrV4], count: u32, closes: bool) -> Result<u32> {
        ensure!(
            !targets.is_empty(),
            "invalid targets: expected at least one"
        );
        let first = u32::try_from(self.all.len())?;
        for (index, target) in (first..first + count).zip(targets.iter().cycle()) {
            self.all.push(Flow {
                original: tuple(CLIENTS, index, *target)?,
                translated: None,
                state: State::Opening(closes),
            });
        }
        Ok(count - self.complete(first..first + count)?)
    }

    /// Sends and retransmits what is outstanding on these connections, and returns how many have failed.
    fn complete(&mut self, indexes: Range<u32>) -> Result<u32> {
        // The sockets exist only meanwhile, because a capture slows down all traffic of its namespace.
        let open = |netns: &Netns| anyhow::Ok((Sender::new(netns)?, Capture::new(netns)?));
        let ends: Vec<_> = self.namespaces.iter().map(open).collect::<Result<_>>()?;
        let mut pending: Vec<_> = indexes.collect();
        for timeout in TIMEOUTS {
            self.keep_outstanding(&mut pending);
            let mut left = pending.len();
            for batch in pending.chunks(BATCH) {
                for &index in batch {
                    if let Some(segment) = self.all[index as usize].outstanding(index) {
                        ends[0].0.segment(segment)?;
                    }
                }
                left -= self.respond(&ends)?;
            }
            let due = Instant::now() + timeout;
            while left > 0 && Instant::now() < due {
                let captures = ends.iter().map(|(_, capture)| capture.as_fd());
                let mut fds: Vec<_> = captures
                    .map(|fd| PollFd::new(fd, PollFlags::POLLIN))
                    .collect();
                poll(&mut fds, poll_timeout(Some(due)))?;
                left -= self.respond(&ends)?;
            }
        }
        self.keep_outstanding(&mut pending);
        for &index in &pending {
            self.all[index as usize].state = State::Failed;
        }
        Ok(pending.len().try_into()?)
    }

    fn keep_outstanding(&self, indexes: &mut Vec<u32>) {
        indexes.retain(|&index| self.all[index as usize].outstanding(index).is_some());
    }

    /// Responds until nothing more has arrived, and returns on how many connections the client has stopped waiting.
    fn respond(&mut self, ends: &[(Sender, Capture)]) -> Result<usize> {
        let (mut done, mut is_idle) = (0, false);
        while !is_idle {
            is_idle = true;
            for (at, (sender, capture)) in ends.iter().enumerate() {
                while let Some(segment) = capture.receive()? {
                    let response = if at == 0 {
                        self.at_client(segment, &mut done)
                    } else {
                        self.at_backend(segment)
                    };
                    if let Some(response) = response {
                        sender.segment(response)?;
                        is_idle = false;
                    }
                }
            }
        }
        Ok(done)
    }

    fn at_client(&mut self, segment: Segment, done: &mut usize) -> Option<Segment> {
        let index = segment.ack / STRIDE;
        let flow = self.all.get_mut(index as usize)?;
        if segment.tuple.reversed() != flow.original {
            return None;
        }
        let acknowledgement = Segment {
            tuple: flow.original,
            flags: ACK,
            seq: segment.ack,
            ack: segment.seq.wrapping_add(1),
        };
        match (flow.state, segment.flags) {
            (State::Opening(_), flags) if flags == SYN | ACK => Some(acknowledgement),
            (State::Opening(true), ACK) => {
                flow.state = State::Closing;
                flow.outstanding(index)
            }
            (State::Opening(false) | State::Probing, ACK) => {
                flow.state = State::Established;
                *done += 1;
                None
            }
            (State::Closing, flags) if flags == FIN | ACK => {
                flow.state = State::Closed;
                *done += 1;
                Some(acknowledgement)
            }
            _ => None,
        }
    }

    fn at_backend(&mut self, segment: Segment) -> Option<Segment> {
        let flow = self.all.get_mut((segment.seq / STRIDE) as usize)?;
        if !self.ports.contains(&segment.tuple.destination.port()) {
            return None;
        }
        let is_known = flow.translated == Some(segment.tuple) && segment.seq % STRIDE == 1;
        let (flags, seq, ack) = match segment.flags {
            SYN => {
                flow.translated = Some(segment.tuple);
                (SYN | ACK, BACKEND_SEQ, segment.seq + 1)
            }
            ACK if is_known => (ACK, BACKEND_SEQ + 1, segment.seq),
            flags if is_known && flags == FIN | ACK => (flags, BACKEND_SEQ + 1, segment.seq + 1),
            _ => return None,
        };
        Some(Segment {
            tuple: segment.tuple.reversed(),
            flags,
            seq,
            ack,
        })
    }
}

/// Packets from clients that never send a second one.
pub struct Flood {
    sender: Sender,
    sent: u32,
}

impl Flood {
    /// From the namespace of the clients of [`Flows`].
    pub fn new(clients: &Netns) -> Result<Self> {
        let sender = Sender::new(clients)?;
        Ok(Self { sender, sent: 0 })
    }

    /// Sends one SYN to each target.
    pub fn syn(&mut self, targets: &[SocketAddrV4]) -> Result<()> {
        targets.iter().try_for_each(|target| {
            let tuple = self.new_tuple(*target)?;
            self.sender.segment(Segment {
                tuple,
                flags: SYN,
                // No connection of `Flows` has this index.
                seq: BACKEND_SEQ,
                ack: 0,
            })
        })
    }

    /// Sends one datagram to each target.
    pub fn udp(&mut self, targets: &[SocketAddrV4]) -> Result<()> {
        targets.iter().try_for_each(|target| {
            let tuple = self.new_tuple(*target)?;
            self.sender.datagram(tuple)
        })
    }

    /// The packets so far.
    pub fn sent(&self) -> u32 {
        self.sent
    }

    fn new_tuple(&mut self, target: SocketAddrV4) -> Result<Tuple> {
        self.sent += 1;
        tuple(FLOODERS, self.sent, target)
    }
}

/// Each index has a source of its own.
fn tuple(first: Ipv4Addr, index: u32, destination: SocketAddrV4) -> Result<Tuple> {
    let ip = Ipv4Addr::from_bits(first.to_bits() + index % ADDRESSES);
    let port = u16::try_from(32_768 + index / ADDRESSES)?;
    Ok(Tuple {
        source: SocketAddrV4::new(ip, port),
        destination,
    })
}
