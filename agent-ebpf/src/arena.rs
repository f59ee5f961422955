//! Arrays that only the programs use. They are regions of two maps, because a program may use at most 64 maps.

use core::marker::PhantomData;

use aya_ebpf::macros::map;
use aya_ebpf::maps::{Array, PerCpuArray};

/// The bytes of one array.
pub(crate) struct Region {
    is_per_cpu: bool,
    start: usize,
    end: usize,
}

/// Lays regions out one after another, each on cache lines of its own, and declares the map's size.
macro_rules! regions {
    ($total:ident, $is_per_cpu:literal, $start:expr; $name:ident: $size:expr, $($rest:tt)*) => {
        pub(crate) const $name: Region = Region { is_per_cpu: $is_per_cpu, start: $start, end: $start + $size };
        regions!($total, $is_per_cpu, $name.end.next_multiple_of(64); $($rest)*);
    };
    ($total:ident, $is_per_cpu:literal, $start:expr;) => {
        const $total: usize = $start;
    };
}

regions! {
    PER_CPU_BYTES, true, 0;
    POLICY_UPDATES: 32,
    POSITIONS: 24,
    TUPLE: 36,
    LOOKUP: 64,
    EXPIRIES: 8,
    NOW: 12,
    TOLD: 12 << 8,
    EXITS: 64 << 8,
}

// These outlast the programs, so a change of their layout needs a new version in `pintle_ebpf_abi::LASTING`.
regions! {
    SHARED_BYTES, false, 0;
    HEADS: 24,
    SHARED_PORTS: 1 << 12,
    UDP_PORTS: 4 << 10,
    DIVERTED: 8 << 10,
    CURSORS: 36 << 11,
    MASQUERADED: 2 << 16,
    RECENT: 8 << 16,
    FRAGMENT_RING: 8 + (1 << 19) + (1 << 14),
}

#[map]
static PER_CPU: PerCpuArray<[u8; PER_CPU_BYTES]> = PerCpuArray::with_max_entries(1, 0);

#[map]
static ARENA: Array<[u8; SHARED_BYTES]> = Array::pinned(1, 0);

/// An array in a region. Its elements start as zeros.
pub(crate) struct Slots<T> {
    region: Region,
    count: u32,
    element: PhantomData<T>,
}

impl<T> Slots<T> {
    pub(crate) const fn new(region: Region, count: u32) -> Self {
        assert!(count as usize * size_of::<T>() == region.end - region.start);
        Self {
            region,
            count,
            element: PhantomData,
        }
    }

    #[inline(always)]
    pub(crate) fn get_ptr_mut(&self, index: u32) -> Option<*mut T> {
        let base: *mut u8 = if self.region.is_per_cpu {
            PER_CPU.get_ptr_mut(0)?.cast()
        } else {
            ARENA.get_ptr_mut(0)?.cast()
        };
        let first = base.wrapping_add(self.region.start).cast::<T>();
        // The check must stay even if the compiler can prove it: Linux 6.1 loses bounds in a byte swap or on the stack.
        let index = crate::argument::opaque(index as usize as *mut u8) as usize;
        (index < self.count as usize).then(|| first.wrapping_add(index))
    }
}
