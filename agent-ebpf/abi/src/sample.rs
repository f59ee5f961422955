//! Samples of new connections, which tell the agent about backends that do not respond.
//!
//! The maps are not pinned: each agent reads those of the programs that it loaded.

/// Slot → the last sampled connection to a backend that hashes to it: [`entry`], and [`ANSWERED`].
pub const SAMPLES: &str = "SAMPLES";
/// Ring buffer of the sampled backends' addresses.
pub const SAMPLED: &str = "SAMPLED";
/// The size of [`SAMPLES`].
pub const SLOTS: u32 = 1_024;
/// The size of [`SAMPLED`]: a page on every architecture, and a record for each slot.
pub const SAMPLED_BYTES: u32 = 16_384;
/// The backend has responded since the sample.
pub const ANSWERED: u64 = 1;

/// A slot keeps its sample for 200 ms, which limits the rate. The unit is 2^24 ns.
const HOLD: u32 = 12;

/// The slot of a backend's address.
#[inline]
pub const fn slot(address: u32) -> u32 {
    (crate::mix(address as u64) >> 32) as u32 % SLOTS
}

/// An unanswered sample.
#[inline]
pub const fn entry(address: u32, nanoseconds: u64) -> u64 {
    (address as u64) << 32 | (nanoseconds >> 23) & 0xffff_fffe
}

/// The backend of a sample.
#[inline]
pub const fn address(entry: u64) -> u32 {
    (entry >> 32) as u32
}

/// Whether the sample `new` is late enough to replace `old`.
#[inline]
pub const fn replaces(new: u64, old: u64) -> bool {
    ((new | ANSWERED).wrapping_sub(old | ANSWERED) & 0xffff_ffff) >= 2 * HOLD as u64
}

/// The nanoseconds from a sample until `now`, to within 17 ms.
#[inline]
pub const fn age(sample: u64, now: u64) -> u64 {
    (entry(0, now).wrapping_sub(sample & !ANSWERED) & 0xffff_ffff) << 23
}
