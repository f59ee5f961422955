//! The state of a tracked connection, as pure functions.
//!
//! A connection's record is one entry of [`Table::Connections`](crate::table::Table) for each direction. The flags of an
//! entry say what its sender has sent, and a [`Pair`] of them gives the [`Phase`] and the timeout.

#[cfg(test)]
mod tests;

use crate::{FINISHED, LAST, OPENING, TCP_TIMEOUT, UNTOUCHED};

/// An array that holds the eviction queues. The programs write a ticket there for each [`EVICTABLE`] record.
pub const EVICTIONS: &str = "EVICTIONS";
/// The queues divide [`EVICTIONS`] into this many equal parts.
pub const QUEUE_PARTS: u32 = 6;
/// An array of settings that the agent writes, at the indexes below.
pub const CONNTRACK: &str = "CONNTRACK";
/// The slots in one of the [`QUEUE_PARTS`].
pub const PART_SIZE: u32 = 0;
/// The host's `nf_conntrack_udp_timeout`, and at the next index its `nf_conntrack_udp_timeout_stream`.
pub const HOST_TIMEOUTS: u32 = 2;

/// Flag of every entry. Without it, the programs of 0.6.0 would reset the state of a connection after a rollback.
pub const CURRENT: u32 = 1 << 31;
/// Flag: the entry is for packets from the backend.
pub const REPLY: u32 = 1 << 30;
/// Flag: a valid RST has gone this way.
pub const RESET: u32 = 1 << 29;
/// Flag of both entries: the record is in an eviction queue, and counts towards no share.
pub const EVICTABLE: u32 = 1 << 28;
/// Flag: a segment has gone this way to which a live peer would respond, and none has yet.
pub const AWAITING: u32 = 64;
/// For TCP, the [`mark`] of the sender's next sequence number, or 0 if that is unknown. For UDP, the second in which the
/// flow began.
pub const MARK: u32 = 0xf_ffff << LAST;

/// Seconds: `nf_conntrack_tcp_timeout_syn_sent` and `nf_conntrack_tcp_timeout_time_wait`.
pub const TRANSITORY_TIMEOUT: u32 = 120;
/// `nf_conntrack_tcp_timeout_close`.
pub const RESET_TIMEOUT: u32 = 10;
/// The timeout of a TCP connection after one FIN, while it is [`AWAITING`], or if its replies bypass this node. It lasts
/// until the first keepalive (RFC 5382, REQ-5).
pub const PARTIAL_TIMEOUT: u32 = 7_800;
/// `nf_conntrack_udp_timeout`.
pub const UDP_TIMEOUT: u32 = 30;
/// `nf_conntrack_udp_timeout_stream`.
pub const UDP_STREAM_TIMEOUT: u32 = 120;
/// An answered UDP flow is a stream once it has traffic this many seconds after its start, as in netfilter.
const UDP_STREAM_AGE: u32 = 2;
/// The long timeouts of TCP are longer by this many seconds, within which they need no renewal.
const SLACK: u32 = 8;

/// The FIN flag of a TCP header.
pub const FIN: u8 = 0x01;
/// The SYN flag.
pub const SYN: u8 = 0x02;
/// The RST flag.
pub const RST: u8 = 0x04;
/// The PSH flag.
pub const PSH: u8 = 0x08;
/// The ACK flag.
pub const ACK: u8 = 0x10;

/// What tracking needs of a TCP segment.
#[derive(Clone, Copy, Debug)]
pub struct Segment {
    /// Its flags.
    pub control: u8,
    /// The sequence number after its data, SYN and FIN. For a RST, its own sequence number.
    pub end: u32,
    /// Its acknowledgment number.
    pub ack: u32,
}

/// How far a connection has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The handshake is incomplete, or no datagram has come back.
    Unanswered,
    /// Data can flow in at least one direction.
    Established,
    /// It has had a valid RST, or a FIN in each direction.
    Closed,
}

/// The flags of both directions, seen from one packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pair {
    /// The packet's direction.
    pub own: u32,
    /// The opposite one.
    pub other: u32,
}

/// A sequence number in 20 bits, never 0: its top byte places it within 16 MiB, and a remainder tells it from its
/// neighbours.
#[inline]
pub const fn mark(sequence: u32) -> u32 {
    (((sequence >> 24) << 12) | (sequence % 4_093 + 1)) << LAST
}

/// Whether the number may be in the window of this direction.
#[inline]
const fn is_near(flags: u32, sequence: u32) -> bool {
    let distance = (sequence >> 24).wrapping_sub(flags >> (LAST + 12));
    flags & MARK == 0 || distance.wrapping_add(1) & 0xff <= 2
}

#[inline]
const fn is_at(flags: u32, sequence: u32) -> bool {
    flags & MARK == mark(sequence)
}

/// The flags with this as the next sequence number.
#[inline]
pub const fn at(flags: u32, sequence: u32) -> u32 {
    flags & !MARK | mark(sequence)
}

/// The flags after an ordinary segment. A stray one changes nothing, nor does a keepalive, which is one byte behind.
#[inline]
pub const fn follow(flags: u32, end: u32) -> u32 {
    if is_near(flags, end) && !is_at(flags, end.wrapping_add(1)) {
        at(flags, end)
    } else {
        flags
    }
}

/// Whether a TCP segment needs no look at the other direction, given the seconds that its entry has left.
#[inline]
pub const fn is_steady(flags: u32, control: u8, left: u32) -> bool {
    let timeout = if flags & UNTOUCHED == 0 {
        TCP_TIMEOUT
    } else {
        PARTIAL_TIMEOUT
    };
    flags & (EVICTABLE | OPENING) == 0 && control & (SYN | FIN | RST) == 0 && left >= timeout
}

impl Pair {
    /// Stands for replies that bypass this node, so that the client's FIN closes the connection.
    pub const UNSEEN: u32 = CURRENT | REPLY | FINISHED;

    /// Whether either direction has one of these flags.
    #[inline]
    pub const fn has(self, flags: u32) -> bool {
        (self.own | self.other) & flags != 0
    }

    /// The connection's phase.
    #[inline]
    pub const fn phase(self) -> Phase {
        if self.has(RESET) || self.own & self.other & FINISHED != 0 {
            Phase::Closed
        } else if self.has(OPENING) {
            Phase::Unanswered
        } else {
            Phase::Established
        }
    }

    /// The seconds of silence that a TCP connection outlasts.
    #[inline]
    pub const fn tcp_timeout(self) -> u32 {
        match self.phase() {
            Phase::Closed if self.has(RESET) => RESET_TIMEOUT,
            Phase::Closed | Phase::Unanswered => TRANSITORY_TIMEOUT,
            Phase::Established if self.has(FINISHED | AWAITING) => PARTIAL_TIMEOUT + SLACK,
            Phase::Established => TCP_TIMEOUT + SLACK,
        }
    }

    /// The same for a UDP flow that has a datagram in this second.
    #[inline]
    pub const fn udp_timeout(self, now: u32) -> u32 {
        let age = (now << LAST).wrapping_sub(self.own & MARK) & MARK;
        if self.has(OPENING) || age < UDP_STREAM_AGE << LAST {
            UDP_TIMEOUT
        } else {
            UDP_STREAM_TIMEOUT
        }
    }

    /// Whether a datagram in this second changes nothing, given the seconds that its entry has left. An answered flow that
    /// is still [`EVICTABLE`] has found no room, and tries again.
    #[inline]
    pub const fn is_udp_steady(self, now: u32, left: u32) -> bool {
        self.own & OPENING == 0
            && (self.own & EVICTABLE == 0 || self.other & OPENING != 0)
            && left >= self.udp_timeout(now)
    }

    /// The state after a segment. The endpoints decide what they accept, so a segment that fails a check here still passes.
    #[inline]
    #[must_use]
    pub const fn after(mut self, segment: Segment) -> Self {
        if segment.control & RST != 0 {
            self.reset(segment);
        } else if segment.control & SYN != 0 {
            self.synchronize(segment);
        } else if self.has(OPENING) {
            self.confirm(segment);
        } else {
            self.proceed(segment, segment.control & PSH != 0);
        }
        self
    }

    /// Only the exact sequence number resets a connection (RFC 5961, 3.2).
    #[inline]
    const fn reset(&mut self, segment: Segment) {
        if self.own & (REPLY | OPENING) == REPLY | OPENING {
            if segment.control & ACK != 0 && is_at(self.other, segment.ack) {
                self.own |= RESET;
            }
        } else if is_at(self.own, segment.end) {
            self.own |= RESET;
        } else if self.own & OPENING != 0 {
            // The client has answered an ACK from `TIME_WAIT`, which frees the tuple.
            self.other &= !AWAITING;
        } else if is_near(self.own, segment.end) {
            // After a loss, the mark may be behind. A peer that ignores the RST sends a challenge ACK.
            self.own |= if self.own & FINISHED == 0 {
                AWAITING
            } else {
                RESET
            };
        }
    }

    #[inline]
    const fn synchronize(&mut self, segment: Segment) {
        const ENDED: u32 = FINISHED | RESET | AWAITING;
        let is_answer = segment.control & ACK != 0;
        if !self.has(OPENING) {
            if is_answer && self.other & AWAITING != 0 {
                // The endpoints have opened a new connection on the tuple.
                self.own = at(self.own & !ENDED, segment.end);
                self.other = at(self.other & !ENDED, segment.ack);
            }
            self.own |= AWAITING;
        } else if !is_answer {
            self.own = at(self.own, segment.end);
        } else if is_near(self.other, segment.ack) && self.own & REPLY | self.other & MARK != 0 {
            self.own = at(self.own & !(OPENING | ENDED), segment.end);
        }
    }

    /// A segment without SYN during the handshake.
    #[inline]
    const fn confirm(&mut self, segment: Segment) {
        if self.own & (REPLY | OPENING) == REPLY | OPENING {
            // The backend has an older connection on the tuple.
            self.own |= AWAITING;
            return;
        }
        if self.own & OPENING == 0 {
            // The backend has accepted an ACK of an earlier SYN cookie.
            if self.own & REPLY != 0 && segment.control & (PSH | FIN) != 0 {
                self.own = at(self.own, segment.end);
                self.other &= !OPENING;
            }
        } else if self.other & OPENING == 0
            && (self.other & MARK == 0 || is_at(self.other, segment.ack))
        {
            self.own &= !OPENING;
        }
        self.proceed(segment, false);
    }

    /// A sender gives up on a vanished peer without a FIN or RST, so data awaits a response.
    #[inline]
    const fn proceed(&mut self, segment: Segment, has_data: bool) {
        if !is_near(self.own, segment.end) {
            return;
        }
        self.own = follow(self.own, segment.end) & !RESET;
        if segment.control & FIN != 0 {
            self.own |= FINISHED;
        }
        if has_data && self.other & AWAITING == 0 {
            self.own |= AWAITING;
        }
        self.other &= !AWAITING;
    }
}
