//! The addresses, ports and protocol of a packet, as map keys and as arguments of global functions.

use pintle_ebpf_abi::FlowKey;

use crate::ip::IPPROTO_TCP;

/// A port that no socket can have, so the node's stack refuses what is sent there.
pub(crate) const CLOSED_PORT: u16 = 0;

#[inline(always)]
pub(crate) fn is_tcp(key: &FlowKey) -> bool {
    key.protocol == u32::from(IPPROTO_TCP)
}

/// A copy on the stack. The map helpers of Linux 6.1 accept no pointer that is an argument of a global function,
/// and a plain copy between two references becomes a call of `memmove`.
#[inline(always)]
pub(crate) fn copy<T: Copy>(value: &T) -> T {
    // SAFETY: it is a reference. Volatile forces the copy.
    unsafe { core::ptr::from_ref(value).read_volatile() }
}

/// The tuple of the packets that come back.
#[inline(always)]
pub(crate) fn reversed(key: &FlowKey) -> FlowKey {
    FlowKey {
        source: key.destination,
        destination: key.source,
        source_port: key.destination_port,
        destination_port: key.source_port,
        protocol: key.protocol,
    }
}

// A key as two numbers.

#[inline(always)]
pub(crate) fn ends(key: &FlowKey) -> u64 {
    u64::from(key.source) << 32 | u64::from(key.destination)
}

#[inline(always)]
pub(crate) fn ports(key: &FlowKey) -> u64 {
    u64::from(key.source_port) << 48
        | u64::from(key.destination_port) << 32
        | u64::from(key.protocol)
}

#[inline(always)]
pub(crate) fn key(ends: u64, ports: u64) -> FlowKey {
    FlowKey {
        source: (ends >> 32) as u32,
        destination: ends as u32,
        source_port: (ports >> 48) as u16,
        destination_port: (ports >> 32) as u16,
        protocol: ports as u32,
    }
}
