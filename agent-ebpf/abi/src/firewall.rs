//! How the programs tell netfilter the backend of a new external connection.

use crate::mix;

/// Set before the programs are loaded: 1 if such connections pass the host's netfilter rules.
pub const ENABLED: &str = "HOST_FIREWALL";
/// The lowest [`priority`]. The kernel gives no received packet one as high.
pub const FIRST_PRIORITY: u32 = 1 << 31;

/// The `skb->priority` of a packet that netfilter is to translate to this backend.
#[inline]
pub const fn priority(address: u32, port: u16) -> u32 {
    (mix(((address as u64) << 16) | port as u64) >> 33) as u32 | FIRST_PRIORITY
}
