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
