//! Minimal TCP and UDP packets over IPv4, sent and captured in a network namespace.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};

use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn, recv, sendto,
    setsockopt, socket, sockopt,
};

use crate::netns::Netns;

pub(crate) const FIN: u8 = 0x01;
pub(crate) const SYN: u8 = 0x02;
pub(crate) const ACK: u8 = 0x10;
const TCP: u8 = 6;
const UDP: u8 = 17;
/// An IP and a TCP header, without options.
const LENGTH: usize = 40;
const RECEIVE_BUFFER: usize = 8 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tuple {
    pub(crate) source: SocketAddrV4,
    pub(crate) destination: SocketAddrV4,
}

impl Tuple {
    pub(crate) fn reversed(self) -> Self {
        Self {
            source: self.destination,
            destination: self.source,
        }
    }
}

/// A TCP segment without data.
#[derive(Clone, Copy)]
pub(crate) struct Segment {
    pub(crate) tuple: Tuple,
    pub(crate) flags: u8,
    pub(crate) seq: u32,
    pub(crate) ack: u32,
}

/// Sends packets with any source address, by the namespace's routes.
pub(crate) struct Sender(OwnedFd);

impl Sender {
    pub(crate) fn new(netns: &Netns) -> Result<Self> {
        open(netns, AddressFamily::Inet, SockType::Raw, SockProtocol::Raw).map(Self)
    }

    pub(crate) fn segment(&self, segment: Segment) -> Result<()> {
        let mut rest = [0; 12];
        rest[..4].copy_from_slice(&segment.seq.to_be_bytes());
        rest[4..8].copy_from_slice(&segment.ack.to_be_bytes());
        // The header's length, the flags and the window.
        rest[8..].copy_from_slice(&[0x50, segment.flags, 255, 255]);
        self.send(segment.tuple, TCP, &rest, 36)
    }

    /// With 12 bytes of data.
    pub(crate) fn datagram(&self, tuple: Tuple) -> Result<()> {
        self.send(tuple, UDP, &[0, 20], 26)
    }

    /// `rest` follows the ports. The kernel fills in the IP header's length and checksum.
    fn send(&self, tuple: Tuple, protocol: u8, rest: &[u8], checksum_at: usize) -> Result<()> {
        let (from, to) = (tuple.source, tuple.destination);
        let mut packet = [0; LENGTH];
        packet[..10].copy_from_slice(&[0x45, 0, 0, 0, 0, 1, 0x40, 0, 64, protocol]);
        packet[12..16].copy_from_slice(&from.ip().octets());
        packet[16..20].copy_from_slice(&to.ip().octets());
        packet[20..22].copy_from_slice(&from.port().to_be_bytes());
        packet[22..24].copy_from_slice(&to.port().to_be_bytes());
        packet[24..24 + rest.len()].copy_from_slice(rest);
        // Modulo 65 535 this is the ones' complement sum, with the pseudo-header's protocol and length.
        let (mut sum, mut at) = (u32::from(protocol) + 20, 12);
        while at < LENGTH {
            sum += u32::from(packet[at]) * 256 + u32::from(packet[at + 1]);
            at += 2;
        }
        let checksum = !u16::try_from(sum % 0xffff)?;
        packet[checksum_at..checksum_at + 2].copy_from_slice(&checksum.to_be_bytes());
        let address = SockaddrIn::from(to);
        sendto(self.0.as_raw_fd(), &packet, &address, MsgFlags::empty())
            .with_context(|| format!("failed to send a packet to {to}"))?;
        Ok(())
    }
}

/// Receives a copy of each packet that arrives in the namespace, whatever its destination.
pub(crate) struct Capture(OwnedFd);

impl Capture {
    pub(crate) fn new(netns: &Netns) -> Result<Self> {
        let (family, protocol) = (AddressFamily::Packet, SockProtocol::EthIp);
        let socket = open(netns, family, SockType::Datagram, protocol)?;
        setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER)?;
        Ok(Self(socket))
    }

    /// The next TCP segment that has already arrived.
    pub(crate) fn receive(&self) -> Result<Option<Segment>> {
        let mut packet = [0; LENGTH];
        loop {
            match recv(self.0.as_raw_fd(), &mut packet, MsgFlags::MSG_DONTWAIT) {
                Ok(LENGTH) if packet[0] == 0x45 && packet[9] == TCP => break,
                Ok(_) => {}
                Err(Errno::EAGAIN) => return Ok(None),
                Err(error) => return Err(error).context("failed to capture a packet"),
            }
        }
        let word = |at: usize| {
            u32::from_be_bytes([packet[at], packet[at + 1], packet[at + 2], packet[at + 3]])
        };
        let address = |ip: usize, port: usize| {
            let port = u16::from_be_bytes([packet[port], packet[port + 1]]);
            SocketAddrV4::new(Ipv4Addr::from_bits(word(ip)), port)
        };
        Ok(Some(Segment {
            tuple: Tuple {
                source: address(12, 20),
                destination: address(16, 22),
            },
            flags: packet[33],
            seq: word(24),
            ack: word(28),
        }))
    }
}

impl AsFd for Capture {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

fn open(
    netns: &Netns,
    family: AddressFamily,
    kind: SockType,
    protocol: SockProtocol,
) -> Result<OwnedFd> {
    netns
        .run(|| socket(family, kind, SockFlag::SOCK_CLOEXEC, protocol))
        .context("failed to open a raw socket")
}
