//! UDP flows that the host's stack opened from the port of a frontend, for a socket or for a masqueraded pod.

use crate::Entry;

/// [`HostFlowKey`] → [`HostFlow`]. The programs add a flow when the host transmits, and the agent adds those that
/// netfilter tracked before the port was watched. An entry counts until it expires, and stays until it is evicted.
pub const HOST_FLOWS: &str = "HOST_FLOWS";
/// Port / 64 → one bit for each port that has a UDP frontend, or one at other nodes' addresses. Only the agent writes it.
pub const WATCHED_PORTS: &str = "WATCHED_PORTS";
/// The entries of [`WATCHED_PORTS`].
pub const WORDS: u32 = 1_024;

/// The local address, the remote address, and then both ports in that order, all as on the wire. An IPv4 address is
/// IPv4-mapped. A flow between two sockets of the host has zeros for both addresses.
pub type HostFlowKey = [u32; 9];

entry! {
    /// The timers of a flow, in seconds of the monotonic clock.
    HostFlow, 12 {
        /// The flow has ended after this time.
        expires: u32,
        /// The time of the first datagram.
        opened: u32,
        /// 1 after the first reply.
        is_answered: u32,
    }
}
