//! How the packets of a connection go on by the interface that they came by.
//!
//! Watches FLOWS, where it notes what [`goes_on`] does, and the node's routes and neighbours. Changes [`WAYS`],
//! where each processor keeps what it was told until the kernel's clock ticks again, a few milliseconds at most:
//! packets come in trains, and to ask for each of them takes longer than all the rest.

use aya_ebpf::helpers::generated::bpf_jiffies64;
use aya_ebpf::macros::map;
use aya_ebpf::maps::PerCpuArray;
use aya_ebpf::programs::XdpContext;
use pintle_ebpf_abi::{Flow, FlowKey, THROUGH};

use super::ETHERNET;
use crate::exit::Exit;
use crate::flows::goes_on;
use crate::maps::{self, OF_OTHERS};

/// Bits of a place in [`WAYS`].
const BITS: u32 = 10;

/// Each at a place that its connection says.
#[map]
static WAYS: PerCpuArray<Way> = PerCpuArray::with_max_entries(1 << BITS, 0);

/// What a packet goes on with.
#[derive(Clone, Copy)]
#[repr(C)]
pub(super) struct Way {
    /// When the node said so, in ticks of the kernel's clock.
    tick: u64,
    key: FlowKey,
    /// Its next addresses and ports.
    pub(super) flow: Flow,
    /// The interface that it came by and leaves by.
    pub(super) interface: u32,
    /// Hardware address of that.
    pub(super) sender: [u16; 3],
    /// That of the next machine.
    pub(super) receiver: [u16; 3],
    /// The longest packet that is known to fit the route.
    length: u64,
}

/// `None`: it does not go on, or not like that. A packet that exceeds the route's MTU is left to TC.
#[inline(always)]
pub(super) fn find(ctx: &XdpContext, key: &FlowKey, flags: u8) -> Option<&'static Way> {
    let interface = ctx.ingress_ifindex() as u32;
    // SAFETY: the helper has no preconditions.
    let tick = unsafe { bpf_jiffies64() };
    let kept = WAYS.get_ptr_mut(place(key))?;
    // SAFETY: this processor's values are nobody else's while the program runs.
    let known = unsafe { &mut *kept };
    let length = ((ctx.data_end() - ctx.data()) as u64).wrapping_sub(ETHERNET.into());
    if known.tick == tick
        && length <= known.length
        && known.interface == interface
        && known.key == *key
    {
        return Some(known);
    }
    let flow = maps::flow(key, OF_OTHERS).filter(|flow| flow.flags & THROUGH != 0)?;
    if !goes_on(key, &flow, flags) {
        return None;
    }
    // Connections to one backend share its next hop.
    let exit = Exit::in_driver(ctx, (flow.source, flow.destination), length as u16)?;
    let [[a, b, c], [d, e, f]] = exit.addresses;
    if exit.interface != interface {
        return None;
    }
    *known = Way {
        tick,
        key: *key,
        flow,
        interface,
        sender: [d, e, f],
        receiver: [a, b, c],
        length,
    };
    Some(known)
}

/// Clients differ in address and port, their node ports hardly.
#[inline(always)]
fn place(key: &FlowKey) -> u32 {
    let ports = u32::from(key.source_port) << 16 | u32::from(key.destination_port);
    (key.source ^ key.destination ^ ports).wrapping_mul(0x9e37_79b1) >> (u32::BITS - BITS)
}
