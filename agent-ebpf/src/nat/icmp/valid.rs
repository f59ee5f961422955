//! The checks that netfilter makes before it relates an ICMP error to a connection (RFC 5508, REQ-3). An error that fails
//! them stays untranslated. The functions are global, so that the verifier checks each of them once.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::helpers::generated::bpf_skb_load_bytes;
use aya_ebpf::programs::TcContext;

use super::{ICMP, QUOTED_6, QUOTED_SOURCE};
use crate::argument::checked;
use crate::ip::fold;
use crate::ip6::{self, IPPROTO_ICMPV6};
use crate::packet::Packet;
use crate::zero::zeroed;

/// The bytes that are summed at once, for which the callers leave little stack.
const STEP: u32 = 16;
/// The RFCs limit errors to 1280 bytes. The checksum of a longer one is left to its receiver.
const LONGEST: u32 = 1_280;

/// Returns 1 if the error is addressed to the quoted packet's sender, and its checksum is right.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn icmp_is_valid(skb: *mut __sk_buff, packet: &Packet) -> u32 {
    let covered = checked(packet).and_then(|it| covered(&TcContext::new(skb), it));
    let Some((mut start, end, mut sum)) = covered else {
        return 0;
    };
    for _ in 0..LONGEST / STEP {
        sum += sum_part(skb, start, end);
        start += STEP;
    }
    u32::from(start < end || fold(sum) == u16::MAX)
}

/// The start and the end of the bytes that the checksum covers, and the sum of the rest of the pseudo-header. `None`:
/// the error has another destination.
#[inline(always)]
fn covered(ctx: &TcContext, packet: &Packet) -> Option<(u32, u32, u64)> {
    const TOTAL_LENGTH: usize = 2;
    const PAYLOAD_LENGTH: usize = 4;
    let at = packet.ip();
    let end = |from: usize, length| from as u32 + u32::from(u16::from_be(length));
    if !packet.is_ipv6() {
        let length = ctx.load(at + TOTAL_LENGTH).ok()?;
        let is_for_sender = ctx.load(at + QUOTED_SOURCE) == Ok(packet.key.destination);
        return is_for_sender.then(|| ((at + ICMP) as u32, end(at, length), 0));
    }
    for half in [at, at + 8] {
        if ctx.load::<u64>(half + ip6::DESTINATION).ok()?
            != ctx.load(half + QUOTED_6 + ip6::SOURCE).ok()?
        {
            return None;
        }
    }
    let length: u16 = ctx.load(at + PAYLOAD_LENGTH).ok()?;
    let pseudo = u64::from(length) + u64::from(u16::from(IPPROTO_ICMPV6).to_be());
    Some((
        (at + ip6::SOURCE) as u32,
        end(at + ip6::HEADER, length),
        pseudo,
    ))
}

/// The sum of up to [`STEP`] bytes.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn sum_part(skb: *mut __sk_buff, start: u32, end: u32) -> u64 {
    if start >= end {
        return 0;
    }
    // SAFETY: it is an array of integers.
    let mut words = unsafe { zeroed::<[u32; 4], 4>() };
    // The mask shows the bounds to the verifier.
    let length = (core::hint::black_box((end - start).min(STEP) - 1) & (STEP - 1)) + 1;
    // SAFETY: the buffer has at least `length` bytes. A failure leaves it zeroed.
    unsafe { bpf_skb_load_bytes(skb.cast(), start, words.as_mut_ptr().cast(), length) };
    words.into_iter().map(u64::from).sum()
}
