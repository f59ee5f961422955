//! How the packets of a connection go on by the interface that they came by.
//!
//! Watches the connection table, where it tracks the packet, and the node's routes and neighbours. Changes [`WAYS`],
//! where each processor keeps what it was told until the kernel's clock ticks again, a few milliseconds at most:
//! packets come in trains, and to ask for each of them takes longer than all the rest.

use aya_ebpf::helpers::generated::bpf_jiffies64;
use aya_ebpf::macros::map;
use aya_ebpf::maps::PerCpuArray;
use aya_ebpf::programs::XdpContext;
use pintle_ebpf_abi::conntrack::{CURRENT, REPLY, Segment};
use pintle_ebpf_abi::{FlowKey, OPENING};

use super::ETHERNET;
use crate::conntrack::{self, DUE, IN_DRIVER, KNOWN, OF_OTHERS, Translation};
use crate::exit::Exit;
use crate::tuple::is_tcp;

/// Bits of a place in [`WAYS`].
const BITS: u32 = 10;

/// Each at a place that its connection says.
#[map]
static WAYS: PerCpuArray<Way> = PerCpuArray::with_max_entries(1 << BITS, 0);

/// What a packet goes on with.
#[repr(C)]
pub(super) struct Way {
    /// When the node said so, in ticks of the kernel's clock.
    tick: u64,
    pub(super) found: Translation,
    /// The interface that it came by and leaves by.
    pub(super) interface: u32,
    /// Hardware address of that.
    pub(super) sender: [u16; 3],
    /// That of the next machine.
    pub(super) receiver: [u16; 3],
    /// The longest packet that is known to fit the route.
    length: u64,
}

/// A packet that changes its record. That needs more stack than [`find`] has left, so it waits for [`settle`].
#[repr(C)]
struct Update {
    /// Its protocol is 0 if nothing is due.
    key: FlowKey,
    control: u32,
    end: u32,
    ack: u32,
}

#[map]
static UPDATE: PerCpuArray<Update> = PerCpuArray::with_max_entries(1, 0);

#[inline(always)]
fn update<'a>() -> Option<&'a mut Update> {
    // SAFETY: this CPU's value is not used elsewhere while the program runs.
    Some(unsafe { &mut *UPDATE.get_ptr_mut(0)? })
}

/// Tracks the packet, unless TC will. If another CPU interferes, the next packet makes up for it.
#[inline(always)]
pub(super) fn settle(is_forwarded: bool) {
    if let Some(due) = update().filter(|it| it.key.protocol != 0) {
        if is_forwarded {
            conntrack::advance_record(&due.key, due.control, due.end, due.ack);
        }
        due.key.protocol = 0;
    }
}

/// `None`: it does not go on, or not like that. A packet that exceeds the route's MTU is left to TC.
#[inline(always)]
pub(super) fn find(ctx: &XdpContext, key: &FlowKey, segment: Segment) -> Option<&'static Way> {
    let interface = ctx.ingress_ifindex() as u32;
    // SAFETY: the helper has no preconditions.
    let tick = unsafe { bpf_jiffies64() };
    let kept = WAYS.get_ptr_mut(place(key))?;
    // SAFETY: this processor's values are nobody else's while the program runs.
    let known = unsafe { &mut *kept };
    let length = ((ctx.data_end() - ctx.data()) as u64).wrapping_sub(ETHERNET.into());
    // Conntrack follows the sequence numbers of each TCP segment.
    if !is_tcp(key)
        && known.tick == tick
        && length <= known.length
        && known.interface == interface
        && known.found.key == *key
    {
        return Some(known);
    }
    (known.tick, known.found.key) = (0, *key);
    let Segment { control, end, ack } = segment;
    let outcome =
        conntrack::find_record(&mut known.found, control.into(), end, OF_OTHERS | IN_DRIVER);
    let flow = &known.found.flow;
    if outcome == DUE && flow.flags & (CURRENT | REPLY | OPENING) != CURRENT | REPLY | OPENING {
        *update()? = Update {
            key: *key,
            control: control.into(),
            end,
            ack,
        };
    } else if outcome != KNOWN {
        return None;
    }
    // Connections to one backend share its next hop.
    let exit = Exit::in_driver(ctx, (flow.source, flow.destination), length as u16)?;
    let [[a, b, c], [d, e, f]] = exit.addresses;
    if exit.interface != interface {
        return None;
    }
    (known.tick, known.interface, known.length) = (tick, interface, length);
    (known.sender, known.receiver) = ([d, e, f], [a, b, c]);
    Some(known)
}

/// Clients differ in address and port, their node ports hardly.
#[inline(always)]
fn place(key: &FlowKey) -> u32 {
    let ports = u32::from(key.source_port) << 16 | u32::from(key.destination_port);
    (key.source ^ key.destination ^ ports).wrapping_mul(0x9e37_79b1) >> (u32::BITS - BITS)
}
