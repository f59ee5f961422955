//! NetworkPolicy for the fragments after a datagram's first, which have no ports.
//!
//! They pass if the first fragment did. Fragments may be reordered, so they also pass if the rules for their direction
//! allow the peer any port. Both functions are global, so that the verifier checks them once.

use aya_ebpf::macros::map;
use aya_ebpf::maps::LruHashMap;
use pintle_ebpf_abi::{MAX_FRAGMENTS, NO_PORT};

use super::seconds;
use crate::maps;

/// Seconds for which a first fragment admits the others.
const TIMEOUT: u32 = 5;

/// Pod, peer, IP identification and direction → when the first fragment passed.
#[map]
static ALLOWED_FRAGMENTS: LruHashMap<[u32; 4], u32> = LruHashMap::pinned(MAX_FRAGMENTS, 0);

/// Records a first fragment that passed. A failure costs at most the datagram.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn track_fragment(pod: u32, peer: u32, id: u32, direction: u32) -> u32 {
    let key = [pod, peer, id, direction];
    u32::from(ALLOWED_FRAGMENTS.insert(key, seconds(), 0).is_ok())
}

/// 1 if a later fragment may pass. `rules` is the pod's rule set for `direction`.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn allows_fragment(
    pod: u32,
    peer: u32,
    id: u32,
    direction: u32,
    rules: u32,
) -> u32 {
    if rules == 0 || maps::allowed_ports(rules, peer) != NO_PORT {
        return 1;
    }
    // SAFETY: an LRU element may be reused during the read, which at worst extends this datagram's timeout.
    match unsafe { ALLOWED_FRAGMENTS.get([pod, peer, id, direction]) } {
        Some(first) => u32::from(seconds().wrapping_sub(*first) < TIMEOUT),
        None => 0,
    }
}
