//! What policies look at in a packet.
//!
//! Watches and changes nothing. Packets with IP options and fragments are read too: what is allowed
//! has to arrive, and nothing may pass because it looks odd.

use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::FlowKey;

use crate::alias;
use crate::ip::{IPPROTO_SCTP, IPPROTO_TCP, IPPROTO_UDP, header, opens};
use crate::ip6;
use crate::packet::{HAS_TRANSPORT, ICMP, LATER_FRAGMENT, Packet, VALID_LENGTH};

/// The type of the SCTP chunk that opens an association.
const INIT: u8 = 1;
/// An ICMP error quotes the packet it is about behind its own header.
const QUOTED: usize = 8;

/// What a packet is to its flow.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// The first one.
    Opens,
    /// Not the first one, of a TCP connection.
    Within,
    /// The answer to a request.
    Answers,
    /// An error about a packet of the other direction.
    Error,
    /// A fragment other than the first.
    Rest,
    /// Any datagram.
    Any,
}

/// The flow that a packet belongs to. For an ICMP error that is the flow of the quoted packet.
pub(crate) struct Subject {
    pub(super) source: u32,
    pub(super) destination: u32,
    pub(super) source_port: u16,
    pub(super) destination_port: u16,
    pub(super) protocol: u8,
    pub(super) role: Role,
}

impl Subject {
    /// `None`: the packet is malformed.
    #[inline(always)]
    pub(crate) fn of(ctx: &TcContext, packet: &Packet) -> Option<Self> {
        // Without a valid length, ports and flags may have been read from padding that the receiver discards.
        if !packet.is(HAS_TRANSPORT) || !packet.is(VALID_LENGTH) {
            return None;
        }
        let mut subject = Self {
            source: packet.key.source,
            destination: packet.key.destination,
            source_port: packet.key.source_port,
            destination_port: packet.key.destination_port,
            protocol: packet.protocol(),
            role: Role::Any,
        };
        if packet.is_ipv6() {
            subject.source = remote(ctx, packet.ip() + ip6::SOURCE)?;
            subject.destination = remote(ctx, packet.ip() + ip6::DESTINATION)?;
        }
        if packet.is(ICMP) {
            return if packet.is_ipv6() {
                subject.icmp6(ctx, packet)
            } else {
                subject.icmp(ctx, packet)
            };
        }
        subject.role = match subject.protocol {
            _ if packet.is(LATER_FRAGMENT) => Role::Rest,
            IPPROTO_TCP if opens(packet.control) => Role::Opens,
            IPPROTO_TCP => Role::Within,
            IPPROTO_SCTP if packet.control == INIT => Role::Opens,
            _ => Role::Any,
        };
        Some(subject)
    }

    /// Whether it opens a connection, as far as a packet alone says so.
    #[inline(always)]
    pub(crate) fn opens(&self) -> bool {
        self.role == Role::Opens
    }

    #[inline(always)]
    pub(crate) fn flow(&self) -> FlowKey {
        FlowKey {
            source: self.source,
            destination: self.destination,
            source_port: self.source_port,
            destination_port: self.destination_port,
            protocol: u32::from(self.protocol),
        }
    }

    #[inline(always)]
    fn ports(&mut self, ctx: &TcContext, start: usize) -> Option<()> {
        if matches!(self.protocol, IPPROTO_TCP | IPPROTO_UDP | IPPROTO_SCTP) {
            let ports: [u16; 2] = ctx.load(start).ok()?;
            [self.source_port, self.destination_port] = ports;
        }
        Some(())
    }

    #[inline(always)]
    fn icmp(mut self, ctx: &TcContext, packet: &Packet) -> Option<Self> {
        match packet.control {
            // Echo, timestamp, information and address mask requests.
            8 | 13 | 15 | 17 => self.role = Role::Opens,
            // Unreachable, quench, redirect, time exceeded and bad parameter: of the flow that the
            // quoted packet belongs to, going the way of its answers.
            3 | 4 | 5 | 11 | 12 => {
                let (quoted, start) = header(ctx, packet.transport() + QUOTED)?;
                // An error is for who sent that packet. One for somebody else quotes an invented one.
                if quoted.source != self.destination {
                    return None;
                }
                self.protocol = quoted.protocol;
                self.ports(ctx, start)?;
                self.source = quoted.destination;
                return Some(self.error());
            }
            _ => self.role = Role::Answers,
        }
        Some(self)
    }

    /// The same of IPv6 (RFC 4443).
    #[inline(always)]
    fn icmp6(mut self, ctx: &TcContext, packet: &Packet) -> Option<Self> {
        match packet.control {
            // Echo and node information requests.
            128 | 139 => self.role = Role::Opens,
            // Unreachable, too big, time exceeded and bad parameter.
            1..=4 => {
                let at = packet.transport() + QUOTED;
                let quoted = ip6::payload(ctx, at, ip6::header(ctx, at)?.next)?;
                if remote(ctx, at + ip6::SOURCE)? != self.destination {
                    return None;
                }
                self.protocol = quoted.protocol;
                if !quoted.is_rest {
                    self.ports(ctx, quoted.start)?;
                }
                self.source = remote(ctx, at + ip6::DESTINATION)?;
                return Some(self.error());
            }
            _ => self.role = Role::Answers,
        }
        Some(self)
    }

    /// An error about a packet with these ports, which went the other way.
    #[inline(always)]
    fn error(self) -> Self {
        Self {
            source_port: self.destination_port,
            destination_port: self.source_port,
            role: Role::Error,
            ..self
        }
    }
}

/// The alias of the IPv6 address at `at`, which gets one if it is outside the cluster.
#[inline(always)]
fn remote(ctx: &TcContext, at: usize) -> Option<u32> {
    alias::give_remote(&ip6::address(ctx, at)?)
}
