//! Takes over connections from the LRU maps of earlier releases. Release 0.4.0 has its handshakes and closed connections
//! there, and 0.3.0 all of them. The agent adopts the idle ones, and then empties the maps.

use aya_ebpf::helpers::generated::bpf_ktime_get_coarse_ns;
use aya_ebpf::macros::map;
use aya_ebpf::maps::LruHashMap;
use pintle_ebpf_abi::conntrack::{CURRENT, EVICTABLE, HAS_LEGACY, UDP_TIMEOUT};
use pintle_ebpf_abi::table::{Table, UNOWNED};
use pintle_ebpf_abi::{
    ESTABLISHED, FINISHED, Flow, FlowKey, LAST, MAX_FLOWS, OF_POD, OPENING, ROUTE_FLAGS, TICK,
    UNTOUCHED,
};

use super::record::{Entry, reply_flow};
use crate::argument::checked;
use crate::ip::{SYN, opens};
use crate::maps;
use crate::table::{self, seconds};
use crate::tuple::{CLOSED_PORT, copy, is_tcp};

/// Ticks of silence after which an entry with a time has expired: 120 seconds.
const IDLE: u32 = 1_800;

#[map]
static FLOWS: LruHashMap<FlowKey, Flow> = LruHashMap::pinned(MAX_FLOWS, 0);

#[map]
static POD_FLOWS: LruHashMap<FlowKey, Flow> = LruHashMap::pinned(MAX_FLOWS, 0);

#[inline(always)]
fn flows(whose: u32) -> &'static LruHashMap<FlowKey, Flow> {
    if whose & OF_POD == 0 {
        &FLOWS
    } else {
        &POD_FLOWS
    }
}

#[inline(always)]
fn get(key: &FlowKey, whose: u32) -> Option<&'static Flow> {
    // SAFETY: the element stays readable until the program ends, even if another entry reuses it.
    unsafe { flows(whose).get(key) }
}

#[inline(always)]
fn is_present() -> bool {
    maps::conntrack_setting(HAS_LEGACY) != 0
}

#[inline(always)]
fn ticks() -> u32 {
    // SAFETY: the helper has no preconditions.
    (unsafe { bpf_ktime_get_coarse_ns() } >> TICK) as u32
}

#[inline(always)]
fn is_live(flow: &Flow) -> bool {
    flow.goes_on() || ticks().wrapping_sub(flow.flags >> LAST) & (u32::MAX >> LAST) <= IDLE
}

/// Whether such a connection has the tuple.
#[inline(always)]
pub(crate) fn has(key: &FlowKey, whose: u32) -> bool {
    is_present() && get(key, whose).is_some_and(is_live)
}

#[inline(always)]
pub(super) fn forget(key: &FlowKey, whose: u32) {
    if is_present() {
        _ = flows(whose).remove(key);
    }
}

/// Whether the packet belongs to such a connection, which then has a record.
#[inline(always)]
pub(super) fn import(key: &FlowKey, whose: u32, control: u8) -> bool {
    is_present() && import_flow(key, whose, control.into()) != 0
}

/// A global function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn import_flow(key: &FlowKey, whose: u32, control: u32) -> u32 {
    let Some(key) = &checked(key).map(copy) else {
        return 0;
    };
    let Some(own) = get(key, whose) else {
        return 0;
    };
    let back = &own.reverse(key.protocol);
    let is_single = own.flags & UNTOUCHED != 0;
    let other = match get(back, whose) {
        Some(other) if other.reverse(key.protocol) == *key => other,
        Some(_) if !is_single => return 0,
        _ => own,
    };
    let is_closed = |flow: &Flow| is_tcp(key) && !flow.goes_on() && flow.flags & OPENING == 0;
    // A SYN-ACK on a closed tuple answers a direct connection.
    let is_new = opens(control as u8) || control as u8 & SYN != 0 && is_closed(own);
    if is_new || key.source_port == CLOSED_PORT || !is_live(own) && !is_live(other) {
        forget(back, whose);
        forget(key, whose);
        return 0;
    }
    let flags = |flow: &Flow| {
        flow.flags & ROUTE_FLAGS
            | CURRENT
            | ESTABLISHED
            | EVICTABLE
            | (FINISHED * u32::from(is_closed(flow)))
    };
    // Tracking the packet renews the record, which protects or queues it.
    let mut entry = Entry {
        value: reply_flow(key, flags(other)),
        expires: seconds() + UDP_TIMEOUT - 1,
        owner: UNOWNED,
    };
    if !is_single && table::insert_uncounted(Table::Connections, back, &entry).is_none() {
        return 0;
    }
    entry.value = Flow {
        flags: flags(own),
        ..*own
    };
    u32::from(table::insert_uncounted(Table::Connections, key, &entry).is_some())
}
