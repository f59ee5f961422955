//! Inserts, changes and removes the entries of a connection, safely on many CPUs.
//!
//! The kernel may reuse a removed element at once. So flags change only by a compare-and-swap that covers the entry's
//! ports, and a CPU removes an entry only after it has cleared [`ESTABLISHED`] in that way. An insertion never replaces an
//! entry, so a tuple has one owner.

use core::intrinsics::{AtomicOrdering, atomic_cxchg};

use pintle_ebpf_abi::conntrack::{
    CURRENT, EVICTABLE, MARK, REPLY, RESET_TIMEOUT, TRANSITORY_TIMEOUT, UDP_TIMEOUT, at,
};
use pintle_ebpf_abi::table::{OWNER_SHIFT, Table, Tracked};
use pintle_ebpf_abi::{ESTABLISHED, Flow, FlowKey, LAST, OF_POD, OPENING, ROUTE_FLAGS, UNTOUCHED};

use super::{Translation, queue};
use crate::argument::{checked, checked_mut};
use crate::table::{self, seconds};
use crate::tuple::{CLOSED_PORT, copy, is_tcp};

pub(crate) type Entry = Tracked<Flow>;

// The results of `create_record`.
pub(crate) const CREATED: u32 = 0;
/// Another packet of the connection was first. The flow is now that packet's.
pub(crate) const JOINED: u32 = 1;
/// Another connection has the tuple of the replies.
pub(crate) const TAKEN: u32 = 2;
pub(crate) const FULL: u32 = 3;

/// An entry's ports and flags, as they were read. The target is little-endian.
#[derive(Clone, Copy)]
pub(crate) struct Seen(u64);

impl Seen {
    #[inline(always)]
    fn word(entry: &mut Entry) -> *mut u64 {
        const { assert!(core::mem::offset_of!(Entry, value.flags) == 12) };
        core::ptr::from_mut(entry).cast::<u64>().wrapping_add(1)
    }

    #[inline(always)]
    pub(crate) fn of(entry: &mut Entry) -> Self {
        // SAFETY: the word is within the entry, and values of maps are aligned to 8 bytes.
        Self(unsafe { Self::word(entry).read_volatile() })
    }

    #[inline(always)]
    pub(crate) fn flags(self) -> u32 {
        (self.0 >> 32) as u32
    }

    /// False: the entry has changed since.
    #[inline(always)]
    pub(crate) fn replace(self, entry: &mut Entry, flags: u32) -> bool {
        const ORDER: AtomicOrdering = AtomicOrdering::SeqCst;
        let new = self.0 & u64::from(u32::MAX) | u64::from(flags) << 32;
        // SAFETY: as in `of`.
        unsafe { atomic_cxchg::<u64, ORDER, ORDER>(Self::word(entry), self.0, new).1 }
    }
}

/// An entry that no CPU is removing. It may have expired.
#[inline(always)]
pub(crate) fn get<'a>(key: &FlowKey) -> Option<&'a mut Entry> {
    table::get::<_, Flow>(Table::Connections, key).filter(|it| it.value.flags & ESTABLISHED != 0)
}

/// The entry at `back`, if it is the other direction of the one at `key`.
#[inline(always)]
pub(super) fn partner<'a>(key: &FlowKey, back: &FlowKey) -> Option<&'a mut Entry> {
    get(back).filter(|it| it.value.reverse(key.protocol) == *key)
}

/// A refusal has only a reply direction, since there may be an endpoint for the client's next packet.
#[inline(always)]
pub(super) fn is_refusal(key: &FlowKey, flags: u32) -> bool {
    key.source_port == CLOSED_PORT && flags & REPLY != 0
}

/// Removes the record that has this entry.
#[inline(always)]
pub(crate) fn remove(key: &FlowKey, entry: &Entry) {
    remove_record(key, entry.value.flags, entry.expires);
}

/// Removes a record if its entry still has these values. The `extern` functions are global, so that the verifier checks
/// each of them once.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn remove_record(key: &FlowKey, flags: u32, expires: u32) -> u32 {
    let Some(key) = &checked(key).map(copy) else {
        return 0;
    };
    let Some(entry) = get(key).filter(|it| it.expires == expires) else {
        return 0;
    };
    let (back, owner) = (&entry.value.reverse(key.protocol), entry.owner);
    if !take(key, entry, flags) {
        return 0;
    }
    let mut removed = 1;
    if flags & UNTOUCHED == 0
        && let Some(other) = partner(key, back)
    {
        removed += i32::from(take(back, other, other.value.flags));
    }
    if flags & EVICTABLE == 0 {
        table::count(Table::Connections, owner, -removed);
    }
    1
}

#[inline(always)]
fn take(key: &FlowKey, entry: &mut Entry, flags: u32) -> bool {
    let seen = Seen::of(entry);
    if seen.flags() != flags
        || flags & ESTABLISHED == 0
        || !seen.replace(entry, flags & !ESTABLISHED)
    {
        return false;
    }
    // The agent may be copying the table, and then sweeps the copy.
    entry.expires = 0;
    table::remove_uncounted(Table::Connections, key)
}

/// What the replies to packets with this key become.
#[inline(always)]
fn reply_flow(key: &FlowKey, flags: u32) -> Flow {
    Flow {
        source: key.destination,
        destination: key.source,
        source_port: key.destination_port,
        destination_port: key.source_port,
        flags,
    }
}

/// Inserts the record for a first packet, whose sequence number ends at `end`. The flow's flags have its route and its
/// owner.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn create_record(new: &mut Translation, end: u32) -> u32 {
    let Some(new) = checked_mut(new) else {
        return FULL;
    };
    let now = seconds();
    let flags = new.flow.flags & ROUTE_FLAGS | CURRENT | ESTABLISHED | EVICTABLE;
    let is_refused = new.flow.destination_port == CLOSED_PORT;
    let (original, reply, timeout) = if is_tcp(&new.key) {
        (at(flags | OPENING, end), flags, TRANSITORY_TIMEOUT)
    } else {
        let flags = flags | now << LAST & MARK;
        (flags, flags, UDP_TIMEOUT)
    };
    let mut entry = Entry {
        value: reply_flow(&new.key, reply | REPLY | OPENING),
        expires: now + if is_refused { RESET_TIMEOUT } else { timeout },
        owner: new.flow.flags >> OWNER_SHIFT,
    };
    let (key, back) = (&copy(&new.key), &new.flow.reverse(new.key.protocol));
    if flags & UNTOUCHED == 0 {
        match table::insert_uncounted(Table::Connections, back, &entry) {
            None => return FULL,
            Some(0) if partner(key, back).is_none() => return TAKEN,
            Some(0) if is_refused => return JOINED,
            Some(_) if is_refused => {
                queue::push(back, entry.value.flags, entry.expires, OPENING);
                return CREATED;
            }
            Some(_) => {}
        }
    }
    entry.value = Flow {
        flags: original,
        ..new.flow
    };
    if table::insert_uncounted(Table::Connections, key, &entry) == Some(1) {
        queue::push(key, original, entry.expires, OPENING);
        return CREATED;
    }
    let winner = get(key).filter(|it| (it.value.flags ^ flags) & OF_POD == 0);
    if winner
        .as_ref()
        .is_none_or(|it| it.value.reverse(key.protocol) != *back)
        && let Some(unused) = partner(key, back)
    {
        remove(back, unused);
    }
    let Some(winner) = winner else {
        return FULL;
    };
    new.flow = copy(&winner.value);
    JOINED
}
