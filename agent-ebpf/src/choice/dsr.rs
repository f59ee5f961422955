//! Keeps session affinity from making direct server return loop.
//!
//! With DSR, the backend's node chooses again. Both nodes have tracked the client, so they normally agree even after the
//! hash has come to select another backend. If they do not, each may forward an external address's packets to the other.

use aya_ebpf::helpers::generated::bpf_ktime_get_coarse_ns;
use pintle_ebpf_abi::{Backend, FlowKey, Frontend, mix};

use super::{part, places, slot_at};
use crate::arena::{self, Slots};
use crate::ip::IPPROTO_TCP;
use crate::maps;

const SLOTS: u32 = 1_024;
/// Periods of 2^27 ns, or 134 ms: longer than a loop on one link, and shorter than a SYN's retransmission timeout.
const PERIOD: u32 = 27;

/// Hashes of a connection and the period in which it was forwarded against the hash of its client.
const DIVERTED: Slots<u64> = Slots::new(arena::DIVERTED, SLOTS);

/// Whether a first packet may go untranslated to the node of the backend that [`choose`](super::choose) has returned for
/// this `client`. If not, it needs SNAT.
#[inline(always)]
pub(crate) fn allows_dsr(
    client: u64,
    key: &FlowKey,
    frontend: &Frontend,
    backend: &Backend,
) -> bool {
    may_loop(client, key, frontend, backend.address) == 0
}

/// A global function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn may_loop(
    client: u64,
    key: *const FlowKey,
    frontend: *const Frontend,
    backend: u32,
) -> u32 {
    // SAFETY: the only caller passes references. The verifier assumes that they may be null.
    let (Some(key), Some(frontend)) = (unsafe { (key.as_ref(), frontend.as_ref()) }) else {
        return 1;
    };
    // No other node uses DSR for a packet to this node's address.
    if frontend.affinity == 0 || maps::is_own(key.destination) {
        return 0;
    }
    let place = part((mix(client) >> 32) as u32, places(frontend));
    let slot = slot_at(frontend.service, frontend.places, place);
    if maps::backend(frontend.service, slot).is_some_and(|it| it.address == backend) {
        return 0;
    }
    // A datagram that returns looks like the next one of its flow.
    if key.protocol != u32::from(IPPROTO_TCP) {
        return 1;
    }
    // SAFETY: the helper has no preconditions.
    let period = unsafe { bpf_ktime_get_coarse_ns() } >> PERIOD;
    let ports = u64::from(key.source_port) << 16 | u64::from(key.destination_port);
    let tag = mix(mix(client) ^ (period << 32 | ports));
    let Some(seen) = DIVERTED.get_ptr_mut(tag as u32 % SLOTS) else {
        return 1;
    };
    // SAFETY: the elements of an array always exist. A race costs the SYN one more round.
    u32::from(unsafe { seen.replace(tag) } == tag)
}
