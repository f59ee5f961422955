//! The order in which TCP connections to a backend get their ports.
//!
//! A cursor walks each range in a secret permutation. So a port returns only after all others, however few closed
//! connections the node remembers, and a search usually needs one attempt. Backends may share a cursor, and CPUs may race
//! for it: either only skips ports or costs an attempt.

use aya_ebpf::helpers::generated::{bpf_get_prandom_u32, bpf_ktime_get_coarse_ns};
use pintle_ebpf_abi::{FIRST_PORT, LOWEST_PORT, TICK, mix};

use crate::arena::{self, Slots};
use crate::conntrack::Translation;
use crate::conntrack::recent::TIME_WAIT;

// The sizes of the ranges are primes that leave 2 when divided by 3, so that cubing permutes them.
const HIGH_PORTS: u32 = 4_523;
const LOW_PORTS: u32 = 59_957;
const BITS: u32 = 11;
/// After this many failed searches within a tick, the others are cut short.
const EXHAUSTED: u32 = 4;

#[repr(C)]
pub(super) struct Cursor {
    secret: u32,
    high: Walk,
    low: Walk,
    /// The second from which the high range is tried again.
    pub(super) high_resumes: u32,
    /// The second until which all low ports are in `TIME_WAIT`.
    hurried_until: u32,
    /// A tick, and the searches that failed in it.
    failures: [u32; 2],
}

#[repr(C)]
struct Walk {
    position: u32,
    /// The second in which this lap began.
    began: u32,
}

const CURSORS: Slots<Cursor> = Slots::new(arena::CURSORS, 1 << BITS);

#[inline(always)]
fn draw() -> u32 {
    // SAFETY: the helper has no preconditions.
    unsafe { bpf_get_prandom_u32() }
}

#[inline(always)]
fn tick() -> u32 {
    // SAFETY: the helper has no preconditions.
    (unsafe { bpf_ktime_get_coarse_ns() } >> TICK) as u32
}

/// Any port of the high range, or of both.
#[inline(always)]
pub(super) fn random(is_high: bool) -> u16 {
    let first = if is_high { FIRST_PORT } else { LOWEST_PORT };
    first + ((u64::from(draw()) * u64::from(u16::MAX - first)) >> 32) as u16
}

/// Any port of the range that netfilter gives a client with this privileged port.
#[inline(always)]
pub(super) fn privileged(port: u16) -> u16 {
    let (first, end) = if port < 512 {
        (1, 512)
    } else {
        (600, LOWEST_PORT)
    };
    first + ((u64::from(draw()) * u64::from(end - first)) >> 32) as u16
}

impl Walk {
    /// Steps grow with the misses, to get past a run of long-lived connections. True: a lap has ended within `TIME_WAIT`.
    #[inline(always)]
    fn step(&mut self, size: u32, misses: u32, now: u32) -> bool {
        if self.began == 0 {
            self.began = now;
        }
        self.position += 1 + misses * misses / 4;
        if self.position < size {
            return false;
        }
        self.position %= size;
        now - core::mem::take(&mut self.began) <= TIME_WAIT
    }

    #[inline(always)]
    fn offset(&self, size: u32, secret: u32) -> u16 {
        let (size, key) = (u64::from(size), mix(secret.into()));
        let base = (u64::from(self.position) + (key >> 40)) % size;
        let factor = (key >> 20 & 0xf_ffff) % (size - 1) + 1;
        ((base * base * base % size * factor + (key & 0xf_ffff)) % size) as u16
    }
}

impl Cursor {
    #[inline(always)]
    pub(super) fn of<'a>(new: &Translation) -> Option<&'a mut Self> {
        let ends = u64::from(new.flow.source) << 32 | u64::from(new.flow.destination);
        let hash = mix(mix(ends)
            ^ u64::from(new.flow.destination_port) << 8
            ^ u64::from(new.key.protocol));
        // SAFETY: the elements of an array are always there, and any values of the fields are valid.
        let cursor = unsafe { &mut *CURSORS.get_ptr_mut((hash >> (u64::BITS - BITS)) as u32)? };
        if cursor.secret == 0 {
            cursor.secret = draw();
        }
        Some(cursor)
    }

    #[inline(always)]
    pub(super) fn next_high(&mut self, misses: u32, now: u32) -> u16 {
        if self.high.step(HIGH_PORTS, misses, now) {
            self.high_resumes = now + TIME_WAIT;
        }
        FIRST_PORT + self.high.offset(HIGH_PORTS, self.secret)
    }

    #[inline(always)]
    pub(super) fn next_low(&mut self, misses: u32, now: u32) -> u16 {
        if self.low.step(LOW_PORTS, misses, now) {
            self.hurried_until = now + TIME_WAIT;
        }
        LOWEST_PORT + self.low.offset(LOW_PORTS, self.secret)
    }

    #[inline(always)]
    pub(super) fn is_hurried(&self, now: u32) -> bool {
        now < self.hurried_until
    }

    #[inline(always)]
    pub(super) fn note_exhaustion(&mut self) {
        let ([then, count], now) = (self.failures, tick());
        self.failures = [now, if then == now { count + 1 } else { 1 }];
    }

    #[inline(always)]
    pub(super) fn is_exhausted(&self) -> bool {
        self.failures[1] >= EXHAUSTED && self.failures[0] == tick()
    }
}
