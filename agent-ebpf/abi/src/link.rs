//! The host's links, as the TC programs see them.

use crate::Entry;

/// The map from an interface index to its [`Link`]. The programs treat a link without an entry as [`PLAIN`] when it
/// receives a packet, and leave its link-layer header to the kernel when it transmits one.
pub const MAP: &str = "LINKS";
/// Its capacity.
pub const CAPACITY: u32 = 4_096;
/// An array that saves the lookup in [`MAP`]: the indexes of [`PLAIN`] links, each at its index modulo [`SLOTS`].
pub const PLAIN_MAP: &str = "PLAIN_LINKS";
/// Its length.
pub const SLOTS: u32 = 64;

/// Flag: frames have an Ethernet header. Its value is that header's length, so the offset of IP needs no branch.
pub const ETHERNET: u32 = 14;
/// Flag: only other nodes may open connections to NodePorts, `hostPort`s and external addresses.
pub const EXCLUDED: u32 = 1 << 4;
/// Flag: packets for pods and ClusterIPs are left to the host's routing and firewall.
pub const KERNEL: u32 = 1 << 5;
/// Flag: packets for pods, ClusterIPs and VXLAN are dropped.
pub const CLOSED: u32 = 1 << 6;
/// Flag: other nodes and their pods are exempt from [`CLOSED`].
pub const HAS_NODES: u32 = 1 << 7;
/// Flag: [`KERNEL`], but only for IPv6 ClusterIPs.
pub const KERNEL_6: u32 = 1 << 8;
/// Flag: WireGuard is on, so no traffic of pods and Services between nodes passes this link in clear.
pub const GUARDED: u32 = 1 << 9;
/// Flag: it is the node's WireGuard device, which takes the overlay's entries of the node's maps.
pub const WIREGUARD: u32 = 1 << 10;
/// Flag of that device: the node has no IPv6 InternalIP, so peers accept only its pod gateway as an IPv6 source.
pub const NO_NODE_6: u32 = 1 << 11;
/// Flag: it is a bridge, on which `br_netfilter` may run the prerouting hook before the programs. It matters only
/// with [`FILTERED`].
pub const BRIDGE: u32 = 1 << 12;
/// Flag: the link has one IPv4 address, which netfilter would also choose for masquerading. Set only with [`MASQUERADE`].
pub const SOLE_ADDRESS: u32 = 1 << 13;
/// Flag: the same for IPv6.
pub const SOLE_ADDRESS_6: u32 = 1 << 14;
/// Flag: new connections to Services pass the host's firewall.
pub const FILTERED: u32 = 1 << 15;
/// The global variable that is 1 if the programs masquerade pods' TCP connections.
pub const MASQUERADE: &str = "MASQUERADE";
/// The flags of an Ethernet link without restrictions.
pub const PLAIN: u32 = ETHERNET;

/// The egress program of [`GUARDED`] and [`WIREGUARD`] links.
pub const GUARDED_EGRESS: &str = "guarded_egress";
/// The trie of the connections between node addresses whose replies take WireGuard.
pub const TUNNELLED_MAP: &str = "TUNNELLED";
/// The UDP port of WireGuard. It is not 51820, which a VPN of the host may have.
pub const WIREGUARD_PORT: u16 = 8473;

entry! {
    /// A link that has the TC programs.
    Link, 12 {
        /// The flags of this module.
        flags: u32,
        /// The SNAT source for backends outside the cluster that are routed over this link; 0: the node's address.
        address: u32,
        /// The same for IPv6, as an alias.
        address_6: u32,
    }
}
