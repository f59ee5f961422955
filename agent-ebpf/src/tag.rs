//! What one program tells the later ones about a packet. It is in `skb->tc_index`, which survives routing, fragmentation
//! and stacked devices, and which neither routing rules nor firewalls match.

use aya_ebpf::programs::TcContext;

/// The values are arbitrary, but unlike the class IDs that filters put there.
#[derive(Clone, Copy)]
pub(crate) enum Tag {
    None = 0,
    /// It has its final addresses, so the links' egress programs leave them alone.
    Translated = 0xe9f4,
    /// It opens a connection, and is on its way through the [`firewall`](crate::firewall).
    Filtered = 0xe9f5,
    /// The same, but it is first received again.
    Requeued = 0xe9f6,
}

impl Tag {
    #[inline(always)]
    pub(crate) fn set(self, ctx: &TcContext) {
        // SAFETY: the context is valid for the whole program, which may write this field.
        unsafe { (*ctx.skb.skb).tc_index = self as u32 };
    }

    #[inline(always)]
    pub(crate) fn is_on(self, ctx: &TcContext) -> bool {
        // SAFETY: the context is valid for the whole program.
        unsafe { (*ctx.skb.skb).tc_index == self as u32 }
    }
}

/// What goes into a function of its own or comes out of it, by way of the packet's scratch space, of which the
/// verifier knows nothing. Where it does know such a number, and a decision hangs on it, before Linux 6.4 it takes
/// everything it knows for important, and hardly ever finds two ways that are the same to the rest.
#[inline(always)]
pub(crate) fn noted(ctx: &TcContext, number: u32) -> u32 {
    // SAFETY: the context is valid for the whole program, and this is a place in it.
    let scratch = unsafe { &raw mut (*ctx.skb.skb).cb[0] };
    // SAFETY: as above; the space is for programs like this one.
    unsafe { scratch.write_volatile(number) };
    // SAFETY: as above.
    unsafe { scratch.read_volatile() }
}
