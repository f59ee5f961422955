//! Reading and writing maps, many entries with each call.
//!
//! Owns nothing; changes the entries of the map it is given. Linux 5.6, for tries and arrays 5.13.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use aya::Pod as Plain;
use aya::maps::{HashMap, IterableMap, MapData};
use pintle_ebpf_abi::Entry;

use super::info;

const BPF_MAP_DELETE_ELEM: libc::c_long = 3;
const BPF_MAP_LOOKUP_BATCH: libc::c_long = 24;
const BPF_MAP_UPDATE_BATCH: libc::c_long = 26;
const ARRAY: u32 = 2;
const PER_PROCESSOR_HASH: u32 = 5;
const PER_PROCESSOR_ARRAY: u32 = 6;
const LRU: u32 = 9;
const PER_PROCESSOR_LRU: u32 = 10;
const ARRAY_OF_MAPS: u32 = 12;
/// Entries asked for at once, at first, and bytes that they may take.
const BATCH: usize = 4_096;
const BATCH_BYTES: usize = 1 << 20;

/// `struct` for batches in `union bpf_attr`.
#[repr(C)]
struct Batch {
    from: u64,
    to: u64,
    keys: u64,
    values: u64,
    count: u32,
    map_fd: u32,
    elem_flags: u64,
    flags: u64,
}

/// What a map is like.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Layout {
    kind: u32,
    /// Entries it has room for; of a ring buffer, bytes.
    pub(crate) capacity: u32,
    key_size: usize,
    value_size: usize,
    /// Bytes from one processor's value to that of the next one.
    stride: usize,
    processors: usize,
}

impl Layout {
    pub(crate) fn of(map: BorrowedFd<'_>) -> io::Result<Self> {
        let [kind, _id, key_size, value_size, capacity] = info(map)?;
        let value_size = value_size as usize;
        let (stride, processors) = match kind {
            PER_PROCESSOR_HASH | PER_PROCESSOR_ARRAY | PER_PROCESSOR_LRU => {
                let count = aya::util::nr_cpus().map_err(|(_path, error)| error)?;
                (value_size.next_multiple_of(8), count.get() as usize)
            }
            _ => (value_size, 1),
        };
        Ok(Self {
            kind,
            capacity,
            key_size: key_size as usize,
            value_size,
            stride,
            processors,
        })
    }

    /// Whether a new entry evicts an old one when the map is full.
    pub(crate) fn evicts(&self) -> bool {
        [LRU, PER_PROCESSOR_LRU].contains(&self.kind)
    }

    /// Whether the map has entries that come and go: an array always has all, and a buffer none.
    pub(crate) fn fills(&self) -> bool {
        ![ARRAY, PER_PROCESSOR_ARRAY, ARRAY_OF_MAPS].contains(&self.kind) && self.key_size > 0
    }
}

/// The entries of a map. One that is written or removed meanwhile may be there or not; the others are,
/// once.
pub(crate) fn entries<K: Entry, V: Entry>(map: BorrowedFd<'_>) -> io::Result<Vec<(K, V)>> {
    let mut found = Vec::new();
    each::<K, V>(map, |key, values| {
        found.extend(values.next().map(|value| (key, value)));
    })?;
    Ok(found)
}

/// The same where each processor has its own value: `add` makes one of them.
pub(crate) fn sums<K: Entry, V: Entry>(
    map: BorrowedFd<'_>,
    add: impl Fn(V, V) -> V,
) -> io::Result<Vec<(K, V)>> {
    let mut found = Vec::new();
    each::<K, V>(map, |key, values| {
        found.extend(values.reduce(&add).map(|value| (key, value)));
    })?;
    Ok(found)
}

/// Writes entries of a hash map, in their order. An error comes with the number of those before it, which
/// are written.
pub(crate) fn put<K: Plain, V: Plain>(
    map: &mut HashMap<MapData, K, V>,
    entries: impl IntoIterator<Item = (K, V)>,
) -> Result<(), (usize, io::Error)> {
    let (keys, values): (Vec<K>, Vec<V>) = entries.into_iter().unzip();
    let count = u32::try_from(keys.len()).map_err(|error| (0, io::Error::other(error)))?;
    let mut attr = Batch {
        from: 0,
        to: 0,
        keys: keys.as_ptr() as u64,
        values: values.as_ptr() as u64,
        count,
        map_fd: map.map().fd().as_fd().as_raw_fd().cast_unsigned(),
        elem_flags: 0,
        flags: 0,
    };
    // SAFETY: `attr` and what it points to are initialised and outlive the call. The kernel reads `count`
    // keys and values, and both arrays have that many, of the sizes that the map has: that was checked when
    // it got its type. It writes only the count.
    let result = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            BPF_MAP_UPDATE_BATCH,
            &raw mut attr,
            size_of::<Batch>(),
        )
    };
    if result < 0 {
        let error = io::Error::last_os_error();
        // Untouched where not even the first was tried.
        let written = if attr.count < count { attr.count } else { 0 };
        return Err((written as usize, error));
    }
    Ok(())
}

/// How many entries a map has.
pub(crate) fn count(map: BorrowedFd<'_>) -> io::Result<usize> {
    let mut count = 0;
    read(map, &Layout::of(map)?, |_, _| count += 1)?;
    Ok(count)
}

/// Visits the entries that [`entries`] would return.
pub(crate) fn visit<K: Entry, V: Entry>(
    map: BorrowedFd<'_>,
    mut visit: impl FnMut(K, V),
) -> io::Result<()> {
    each::<K, V>(map, |key, values| {
        if let Some(value) = values.next() {
            visit(key, value);
        }
    })
}

/// Empties a slot of an array of maps.
pub(crate) fn clear_slot(map: BorrowedFd<'_>, slot: u32) -> io::Result<()> {
    /// The first members of `union bpf_attr` for `BPF_MAP_DELETE_ELEM`.
    #[repr(C)]
    struct Delete {
        map_fd: u32,
        padding: u32,
        key: u64,
    }
    if Layout::of(map)?.key_size != size_of_val(&slot) {
        return Err(io::Error::from(io::ErrorKind::InvalidInput));
    }
    let attr = Delete {
        map_fd: map.as_raw_fd().cast_unsigned(),
        padding: 0,
        key: &raw const slot as u64,
    };
    // SAFETY: `attr` and the key, which has the size of the map's keys, outlive the call, which writes nothing.
    let result = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            BPF_MAP_DELETE_ELEM,
            &raw const attr,
            size_of::<Delete>(),
        )
    };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

fn each<K: Entry, V: Entry>(
    map: BorrowedFd<'_>,
    mut take: impl FnMut(K, &mut dyn Iterator<Item = V>),
) -> io::Result<()> {
    let layout = Layout::of(map)?;
    if layout.key_size != size_of::<K::Bytes>() || layout.value_size != size_of::<V::Bytes>() {
        return Err(io::Error::from(io::ErrorKind::InvalidData));
    }
    read(map, &layout, |key, values| {
        let mut values = values
            .chunks_exact(layout.stride)
            .filter_map(|value| V::from_slice(&value[..layout.value_size]));
        if let Some(key) = K::from_slice(key) {
            take(key, &mut values);
        }
    })
}

/// Gives each entry as the bytes of its key and those of its values.
fn read(
    map: BorrowedFd<'_>,
    layout: &Layout,
    mut take: impl FnMut(&[u8], &[u8]),
) -> io::Result<()> {
    let (key_size, value_size) = (layout.key_size, layout.stride * layout.processors);
    if key_size == 0 || value_size == 0 {
        return Err(io::Error::from(io::ErrorKind::InvalidInput));
    }
    let mut room = BATCH.min(BATCH_BYTES / value_size).max(1);
    // Where the next call goes on: the number of a hash map's bucket, or a key.
    let position = vec![0_u8; key_size.max(size_of::<u32>())];
    let (mut from, mut to) = (position.clone(), position);
    let mut is_first = true;
    loop {
        let mut keys = vec![0_u8; room * key_size];
        let mut values = vec![0_u8; room * value_size];
        let mut attr = Batch {
            from: if is_first { 0 } else { from.as_ptr() as u64 },
            to: to.as_mut_ptr() as u64,
            keys: keys.as_mut_ptr() as u64,
            values: values.as_mut_ptr() as u64,
            count: u32::try_from(room).map_err(io::Error::other)?,
            map_fd: map.as_raw_fd().cast_unsigned(),
            elem_flags: 0,
            flags: 0,
        };
        // SAFETY: `attr` and what it points to are initialised and outlive the call. The kernel writes
        // `count` keys and values at most, of the sizes that it told itself, and both arrays have that
        // many; a position is a key or the number of a bucket, and there is room for either.
        let result = unsafe {
            libc::syscall(
                libc::SYS_bpf,
                BPF_MAP_LOOKUP_BATCH,
                &raw mut attr,
                size_of::<Batch>(),
            )
        };
        let error = (result < 0).then(io::Error::last_os_error);
        let code = error.as_ref().and_then(io::Error::raw_os_error);
        if code == Some(libc::ENOSPC) {
            // A single bucket has more.
            room *= 2;
            continue;
        }
        let is_last = code == Some(libc::ENOENT);
        if let Some(error) = error.filter(|_| !is_last) {
            return Err(error);
        }
        let entries = keys
            .chunks_exact(key_size)
            .zip(values.chunks_exact(value_size));
        for (key, value) in entries.take(attr.count as usize) {
            take(key, value);
        }
        if is_last {
            return Ok(());
        }
        std::mem::swap(&mut from, &mut to);
        is_first = false;
    }
}
