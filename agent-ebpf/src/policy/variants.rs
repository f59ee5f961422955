//! The [variants](pintle_ebpf_abi::tiers) of an egress rule set, which may allow a flow that the set itself denies.

use aya_ebpf::macros::map;
use aya_ebpf::maps::lpm_trie::LpmTrie;
use pintle_ebpf_abi::tiers::{MAX_RESOLVED, MAX_VARIANTS, NAMES_BYTES, OWN_NODE, Resolved, SLOTS};
use pintle_ebpf_abi::{Address6, FlowKey, Range6};

use super::{allows, node, seconds};
use crate::argument::checked;
use crate::{alias, maps};

/// These are tries, which cost no memory for their capacity.
#[map]
static VARIANTS: LpmTrie<Range6, u32> = LpmTrie::pinned(MAX_VARIANTS, 0);

#[map]
static RESOLVED: LpmTrie<Range6, [Resolved; SLOTS]> = LpmTrie::pinned(MAX_RESOLVED, 0);

#[map]
static RESOLVED_NAMES: LpmTrie<Range6, [u8; NAMES_BYTES]> = LpmTrie::pinned(MAX_RESOLVED, 0);

#[inline(always)]
fn variant_allows(rules: u32, selector: Address6, flow: &FlowKey) -> bool {
    let variant = VARIANTS.get(maps::range6(rules, selector));
    variant.is_some_and(|rules| allows(*rules, flow, flow.destination_port))
}

/// 1 if the variant for the pod's own node allows the flow. Both functions are global, so that the verifier checks them once.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn allows_own_node(flow: &FlowKey, rules: u32) -> u32 {
    u32::from(checked(flow).is_some_and(|flow| variant_allows(rules, OWN_NODE, flow)))
}

/// 1 if a domain name allows the flow. An established flow outlives the TTL.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn allows_by_name(
    flow: &FlowKey,
    rules: u32,
    interface: u32,
    is_established: u32,
) -> u32 {
    let Some(flow) = checked(flow) else { return 0 };
    let address = if alias::is_of_ipv6(flow.destination) {
        let Some(address) = alias::address(flow.destination) else {
            return 0;
        };
        address
    } else {
        Address6 {
            a: 0,
            b: 0,
            c: 0xffff_u32.to_be(),
            d: flow.destination,
        }
    };
    let Some(slots) = RESOLVED.get(maps::range6(interface, address)) else {
        return 0;
    };
    let now = if is_established == 0 { seconds() } else { 0 };
    for slot in slots {
        if now <= slot.expires && variant_allows(rules, slot.selector(), flow) {
            return 1;
        }
    }
    0
}

/// Whether a variant of the pod's egress rule set allows the flow.
#[inline(always)]
pub(super) fn allow(flow: &FlowKey, rules: u32, interface: u32, is_established: bool) -> bool {
    allows_by_name(flow, rules, interface, is_established.into()) != 0
        || allows_own_node(flow, rules) != 0 && node::has_address(flow.destination)
}
