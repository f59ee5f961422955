//! Reads and writes a frame's headers in place, which saves the helpers' calls and copies.
//!
//! A program with one such write makes the kernel check at its start that a cloned packet's headers are writable, as
//! they are for TCP. So only the programs that redirect packets write in place, and not those that mostly let them pass.

use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::link::ETHERNET;

use crate::ip::{self, amend};

/// The offset of the IP header in an Ethernet frame.
pub(crate) const IP: usize = ETHERNET as usize;
/// The offset of what follows an IPv4 header without options.
pub(crate) const TRANSPORT: usize = IP + size_of::<ip::Header>();

/// The destination and source of an Ethernet header.
pub(crate) type MacAddresses = [[u16; 3]; 2];

/// An IPv4 header without options, and the ports of TCP or UDP.
#[repr(C)]
pub(crate) struct Headers {
    pub(crate) ip: ip::Header,
    pub(crate) ports: [u16; 2],
}

/// The integers at an offset, if they are within the linear data. The verifier refuses their use after a helper has
/// changed the packet, and an access that the CPU cannot align.
#[inline(always)]
fn at<'a, T>(ctx: &TcContext, offset: usize) -> Option<&'a mut T> {
    let data = ctx.data();
    if data + offset + size_of::<T>() > ctx.data_end() {
        return None;
    }
    // SAFETY: the bytes are within the linear data, and the callers' types consist of integers.
    Some(unsafe { &mut *((data + offset) as *mut T) })
}

/// The headers of a [`COMMON`](crate::packet::COMMON) packet.
#[inline(always)]
pub(crate) fn headers<'a>(ctx: &TcContext) -> Option<&'a mut Headers> {
    at(ctx, IP)
}

/// Its TCP sequence number, acknowledgment number, and the word with the data offset.
#[inline(always)]
pub(crate) fn tcp_numbers(ctx: &TcContext) -> Option<[u32; 3]> {
    at::<[u32; 3]>(ctx, TRANSPORT + size_of::<[u16; 2]>()).map(|&mut [a, b, c]| [a, b, c])
}

/// False: the frame has no Ethernet header.
#[inline(always)]
pub(crate) fn set_mac_addresses(ctx: &TcContext, [[a, b, c], [d, e, f]]: MacAddresses) -> bool {
    let Some(header) = at::<MacAddresses>(ctx, 0) else {
        return false;
    };
    // Word by word: a copy of an array becomes a call of `memmove`.
    *header = [[a, b, c], [d, e, f]];
    true
}

impl Headers {
    /// Updates the IP header's checksum by an [`ip::difference`].
    #[inline(always)]
    pub(crate) fn amend(&mut self, difference: u32) {
        self.ip.checksum = amend(self.ip.checksum, difference);
    }
}
