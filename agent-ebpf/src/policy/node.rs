//! The exemption of a pod's own node from NetworkPolicy.
//!
//! The agent lists the addresses of the node's interfaces in [`LOCAL_ADDRESSES`]. Routes say nothing about them: with
//! policy routing, a lookup also fails for addresses that the node forwards to.

use aya_ebpf::macros::map;
use aya_ebpf::maps::lpm_trie::LpmTrie;
use pintle_ebpf_abi::{MAX_LOCAL_ADDRESSES, Range6};

use crate::cidr;

/// A trie, because it costs no memory for its capacity.
#[map]
static LOCAL_ADDRESSES: LpmTrie<Range6, u32> = LpmTrie::pinned(MAX_LOCAL_ADDRESSES, 0);

/// Whether the node has this IPv4 address or alias.
#[inline(always)]
pub(crate) fn has_address(address: u32) -> bool {
    local_address(address) != 0
}

/// A global function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn local_address(address: u32) -> u32 {
    u32::from(cidr::is_listed(&LOCAL_ADDRESSES, address))
}
