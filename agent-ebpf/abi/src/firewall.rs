//! How the programs tell netfilter the backend of a new external connection.

use crate::mix;

/// The lowest [`priority`].
pub const FIRST_PRIORITY: u32 = 1 << 31;
/// The lowest [`host_priority`]. The kernel gives no received packet one as high.
pub const FIRST_HOST_PRIORITY: u32 = 1 << 30;
/// The bit of `skb->mark` on the connections that kube-proxy would mark too, and accept in the FORWARD chain.
pub const ACCEPT_MARK: u32 = 0x4000;

/// The `skb->priority` of a first packet that netfilter is to translate to this backend.
#[inline]
pub const fn priority(address: u32, port: u16) -> u32 {
    (mix(((address as u64) << 16) | port as u64) >> 33) as u32 | FIRST_PRIORITY
}

/// The same for a backend on the host's network, whose whole connection netfilter translates.
#[inline]
pub const fn host_priority(address: u32, port: u16) -> u32 {
    priority(address, port) >> 1
}
