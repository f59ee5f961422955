//! The tables that never evict; see [`pintle_ebpf_abi::table`].
//!
//! While the agent copies a table into a larger map, an entry may be in both. Lookups try the current map first and
//! removals the previous one, so that the agent can tell when it has copied an entry that is gone.
//!
//! The `extern` functions are global, so that the verifier checks each of them once.

use core::intrinsics::{AtomicOrdering, atomic_xadd};

use aya_ebpf::bindings::{BPF_F_NO_PREALLOC, BPF_NOEXIST};
use aya_ebpf::btf_maps::{self, ArrayOfMaps};
use aya_ebpf::helpers::generated::bpf_ktime_get_coarse_ns;
use aya_ebpf::macros::{btf_map, map};
use aya_ebpf::maps::{Array, HashMap, PerCpuArray, RingBuf};
use pintle_ebpf_abi::DROPPED_BYTES;
use pintle_ebpf_abi::table::{
    BATCH_SLOTS, Batch, Counter, MAX_COUNTERS, MAX_TABLES, Room, Table, Tracked,
};

type Key = [u32; 4];
type Value = [u32; 6];
type Map = btf_maps::HashMap<Key, Value, 1, { BPF_F_NO_PREALLOC as usize }>;

const EEXIST: i32 = -17;
/// A CPU adds a batch to the shared counters once it has this many entries.
const BATCH: u32 = 16;

#[btf_map]
static TABLES: ArrayOfMaps<Map, { 2 * MAX_TABLES as usize }> = ArrayOfMaps::new();

#[map]
static ROOMS: Array<Room> = Array::pinned(MAX_TABLES, 0);

#[map]
static COUNTERS: HashMap<u32, i32> = HashMap::pinned(MAX_COUNTERS, BPF_F_NO_PREALLOC);

#[map]
static CORRECTIONS: HashMap<u32, i32> = HashMap::pinned(MAX_COUNTERS, BPF_F_NO_PREALLOC);

#[map]
static BATCHES: PerCpuArray<Batch> = PerCpuArray::pinned(BATCH_SLOTS, 0);

/// It has the size of the other ring buffer, which suits every page size.
#[map]
static ALARMS: RingBuf = RingBuf::pinned(DROPPED_BYTES, 0);

/// How much of a table an owner may take: 2^n times what is left free, and its namespace twice that.
#[derive(Clone, Copy)]
pub(crate) enum Share {
    /// Up to a half, for entries that the programs cannot remove by themselves.
    Half = 0,
    /// Up to eight ninths.
    Most = 3,
    /// Nearly all, for a connection that was admitted with its SYN.
    All = 7,
}

#[inline(always)]
fn raw<K>(key: &K) -> &Key {
    const { assert!(size_of::<K>() == size_of::<Key>() && align_of::<K>() >= align_of::<Key>()) };
    // SAFETY: size and alignment fit, and keys of maps have no padding.
    unsafe { &*core::ptr::from_ref(key).cast() }
}

/// An entry, which may be changed in place. `V` must be what was inserted.
#[inline(always)]
pub(crate) fn get<'a, K, V>(table: Table, key: &K) -> Option<&'a mut Tracked<V>> {
    const { assert!(size_of::<Tracked<V>>() == size_of::<Value>()) };
    let entry = match TABLES.get_value_ptr_mut(table.current(), raw(key)) {
        Some(entry) => entry,
        None => TABLES.get_value_ptr_mut(table.previous(), raw(key))?,
    };
    // SAFETY: the size fits, and values of maps are aligned to 8 bytes and stay accessible until the program ends. One
    // that is removed meanwhile may be reused, which at worst misroutes one packet or changes another entry's timeout.
    Some(unsafe { &mut *entry.cast() })
}

/// Adds an entry that [`get`] did not find, whatever its owner's share. False: the table is full. An entry that
/// another CPU has just added stays as it is.
#[inline(always)]
pub(crate) fn insert<K, V>(table: Table, key: &K, entry: &Tracked<V>) -> bool {
    let added = insert_uncounted(table, key, entry);
    if added == Some(1) {
        count(table, entry.owner, 1);
    }
    added.is_some()
}

/// [`insert`] for a caller that will [`count`] several entries at once. Returns how many it added, or `None` if the
/// table is full.
#[inline(always)]
pub(crate) fn insert_uncounted<K, V>(table: Table, key: &K, entry: &Tracked<V>) -> Option<i32> {
    const { assert!(size_of::<Tracked<V>>() == size_of::<Value>()) };
    let map = TABLES.get(table.current())?;
    // SAFETY: the size fits, the alignment is at least that of its `u32`s, and values of maps have no padding.
    let value: &Value = unsafe { &*core::ptr::from_ref(entry).cast() };
    match map.insert(raw(key), value, BPF_NOEXIST.into()) {
        Ok(()) => Some(1),
        Err(errno) => (errno == EEXIST).then_some(0),
    }
}

/// Removes an entry of this owner, if it is there.
#[inline(always)]
pub(crate) fn remove<K>(table: Table, key: &K, owner: u32) {
    if remove_uncounted(table, key) {
        count(table, owner, -1);
    }
}

/// [`remove`] for a caller that will [`count`] several entries at once. False: it was not there.
#[inline(always)]
pub(crate) fn remove_uncounted<K>(table: Table, key: &K) -> bool {
    let remove = |slot| {
        TABLES
            .get(slot)
            .is_some_and(|it| it.remove(raw(key)).is_ok())
    };
    let previous = remove(table.previous());
    remove(table.current()) || previous
}

/// Changes an owner's counts.
#[inline(always)]
pub(crate) fn count(table: Table, owner: u32, change: i32) {
    count_entries(table as u32, owner, change);
}

/// Whether the owner may add entries. A refusal is counted for `pintle status`.
#[inline(always)]
pub(crate) fn has_room(table: Table, owner: u32, share: Share) -> bool {
    check_room(table as u32, owner, share as u32) != 0
}

/// The clock of [`Tracked::expires`].
#[inline(always)]
pub(crate) fn seconds() -> u32 {
    // SAFETY: the helper has no preconditions.
    (unsafe { bpf_ktime_get_coarse_ns() } / 1_000_000_000) as u32
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn count_entries(table: u32, mut owner: u32, mut change: i32) -> u32 {
    // Connections that come and go cancel out in a batch. The other tables are also changed by preemptible programs.
    if table == Table::Connections as u32
        && let Some(batch) = BATCHES.get_ptr_mut(owner % BATCH_SLOTS)
    {
        // SAFETY: this CPU's value is not used elsewhere while the program runs.
        let batch = unsafe { &mut *batch };
        if batch.owner == owner {
            batch.change += change;
            if batch.change.unsigned_abs() < BATCH {
                return 0;
            }
            change = core::mem::take(&mut batch.change);
        } else {
            Batch { owner, change } = core::mem::replace(batch, Batch { owner, change });
        }
    }
    if change == 0 {
        return 0;
    }
    add(Counter::Total.key(table), change);
    add(Counter::Namespace(owner).key(table), change);
    add(Counter::Member(owner).key(table), change);
    0
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn check_room(table: u32, owner: u32, shift: u32) -> u32 {
    let Some(room) = ROOMS.get_ptr_mut(table) else {
        return 0;
    };
    // SAFETY: the elements of an array are always there. Two CPUs may both raise the alarm, which is harmless.
    let room = unsafe { &mut *room };
    if shift == Share::All as u32 && room.alarmed == 0 {
        return 1;
    }
    let total = used(Counter::Total.key(table));
    let free = u64::from(room.capacity).saturating_sub(total);
    if total < free {
        return 1;
    }
    if room.alarmed == 0 {
        room.alarmed = 1;
        // A full buffer has woken the agent already.
        _ = ALARMS.output::<u32>(table, 0);
    }
    let share = free << (shift & 7);
    if used(Counter::Member(owner).key(table)) < share
        && used(Counter::Namespace(owner).key(table)) < 2 * share
    {
        return 1;
    }
    add(Counter::Refusals.key(table), 1);
    0
}

#[inline(always)]
fn used(key: u32) -> u64 {
    // SAFETY: the element stays readable until the program ends.
    let read = |map: &HashMap<u32, i32>| unsafe { map.get(key) }.copied().unwrap_or_default();
    read(&COUNTERS).wrapping_sub(read(&CORRECTIONS)).max(0) as u64
}

#[inline(always)]
fn add(key: u32, change: i32) {
    match COUNTERS.get_ptr_mut(key) {
        Some(count) => {
            // SAFETY: the element stays writable until the program ends.
            _ = unsafe { atomic_xadd::<i32, i32, { AtomicOrdering::Relaxed }>(count, change) }
        }
        // The agent's next sweep makes up for a failure.
        None => _ = COUNTERS.insert(key, change, BPF_NOEXIST.into()),
    }
}
