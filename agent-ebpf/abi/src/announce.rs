//! The maps of announced addresses, and the frames by which the nodes of a link elect their holders.
//!
//! Nodes of different releases exchange [`Message`]s, so its layout is a wire format. Both supported architectures
//! are little-endian. A MAC address is the first six bytes of a `u64`.

use crate::Entry;

/// Map from an [`Address`] to its [`Lease`].
pub const ANNOUNCED: &str = "ANNOUNCED";
/// Array of one [`Voter`].
pub const VOTER: &str = "VOTER";
/// Ring buffer of authenticated [`Message`]s for the agent, with the interface index in place of the tag.
pub const BALLOTS: &str = "BALLOTS";

/// Capacity of [`ANNOUNCED`].
pub const MAX_ANNOUNCED: u32 = 4_096;
/// Size of [`BALLOTS`].
pub const BALLOT_BYTES: u32 = 131_072;
/// IEEE 802's first local experimental EtherType.
pub const ETHER_TYPE: u16 = 0x88b5;
/// For how many later rounds a [`REPLY`] is accepted.
pub const REPLY_WINDOW: u64 = 5;

/// Asks the holder of an address for a [`REPLY`].
pub const QUERY: u16 = 1;
/// Describes the holder's lease. It repeats the query's round, so a replay is detected.
pub const REPLY: u16 = 2;
/// Deletes the lease with this tenure. Tenures are random, so a replay has no effect.
pub const REVOKE: u16 = 3;
/// The sender's lease has changed. It can be replayed, so receivers only check with a [`QUERY`].
/// With a tenure, it instead confirms that provisional lease to its holder.
pub const NOTICE: u16 = 4;

/// The bytes of an IPv6 or IPv4-mapped address.
pub type Address = [u64; 2];

entry! {
    /// This node answers ARP or NDP for an address.
    Lease, 56 {
        /// Random for each time that a node takes the address.
        tenure: u64,
        /// Nanoseconds after [`Voter::heartbeat`] from which the priority counts as 0.
        grace: u64,
        /// Of the interface.
        mac: u64,
        /// The previous holder, which receives the packets of TCP connections that this node does not track.
        predecessor: u64,
        /// The monotonic time at which that ends.
        drain_until: u64,
        /// The only interface that answers.
        ifindex: u64,
        /// Higher than that of every earlier holder known to this node, or 0 while the lease is provisional.
        term: u32,
        /// A node with a higher one takes the address over.
        priority: u16,
        /// 0.
        padding: u16,
    }
}

entry! {
    /// The agent's part in the elections.
    Voter, 32 {
        /// The first half of the cluster's election key.
        key_0: u64,
        /// The second half.
        key_1: u64,
        /// The monotonic time of its last round; 0 while there is no key.
        heartbeat: u64,
        /// The number of that round. It starts at random.
        round: u64,
    }
}

entry! {
    /// The payload of an election frame.
    Message, 56 {
        /// The first half of the [`Address`].
        address_0: u64,
        /// The second half.
        address_1: u64,
        /// Of the node that queries.
        round: u64,
        /// See [`Lease::tenure`].
        tenure: u64,
        /// Its MAC address; the one in the Ethernet header is not authenticated.
        sender: u64,
        /// See [`Lease::term`].
        term: u32,
        /// See [`Lease::priority`].
        priority: u16,
        /// [`QUERY`], [`REPLY`], [`REVOKE`] or [`NOTICE`].
        kind: u16,
        /// See [`Voter::tag`].
        tag: u64,
    }
}

impl Message {
    /// The address that it is about.
    #[inline]
    pub fn address(&self) -> Address {
        [self.address_0, self.address_1]
    }
}

impl Lease {
    /// Turns a query into its reply, but for the tag. `silence` is the time since the agent's heartbeat.
    #[inline]
    pub fn reply(&self, message: &mut Message, silence: u64) {
        message.kind = REPLY;
        message.sender = self.mac;
        message.tenure = self.tenure;
        message.term = self.term;
        message.priority = if silence > self.grace {
            0
        } else {
            self.priority
        };
    }
}

impl Voter {
    /// SipHash-2-4 of the fields before the tag: Linux 6.1 offers BPF programs no cryptography.
    #[inline]
    pub fn tag(&self, message: &Message) -> u64 {
        let mut state = SipHash([
            self.key_0 ^ 0x736f_6d65_7073_6575,
            self.key_1 ^ 0x646f_7261_6e64_6f6d,
            self.key_0 ^ 0x6c79_6765_6e65_7261,
            self.key_1 ^ 0x7465_6462_7974_6573,
        ]);
        state.absorb(message.address_0);
        state.absorb(message.address_1);
        state.absorb(message.round);
        state.absorb(message.tenure);
        state.absorb(message.sender);
        state.absorb(
            u64::from(message.term)
                | u64::from(message.priority) << 32
                | u64::from(message.kind) << 48,
        );
        // The length in bytes.
        state.absorb(48 << 56);
        state.0[2] ^= 0xff;
        // The four final rounds.
        state.absorb(0);
        state.absorb(0);
        let [v0, v1, v2, v3] = state.0;
        v0 ^ v1 ^ v2 ^ v3
    }
}

struct SipHash([u64; 4]);

impl SipHash {
    #[expect(
        clippy::inline_always,
        reason = "a call would cost a BPF program another stack frame"
    )]
    #[inline(always)]
    fn absorb(&mut self, word: u64) {
        let [mut v0, mut v1, mut v2, mut v3] = self.0;
        v3 ^= word;
        for _ in 0..2 {
            v0 = v0.wrapping_add(v1);
            v1 = v1.rotate_left(13) ^ v0;
            v2 = v2.wrapping_add(v3);
            v3 = v3.rotate_left(16) ^ v2;
            v0 = v0.rotate_left(32).wrapping_add(v3);
            v3 = v3.rotate_left(21) ^ v0;
            v2 = v2.wrapping_add(v1);
            v1 = v1.rotate_left(17) ^ v2;
            v2 = v2.rotate_left(32);
        }
        self.0 = [v0 ^ word, v1, v2, v3];
    }
}
