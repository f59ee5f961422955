//! The tables that never evict: hash maps that allocate as they fill, and that the agent replaces with larger ones.
//!
//! All have keys of 16 bytes and [`Tracked`] values. The programs insert and remove entries, and count them by
//! [`owner`]. The agent removes expired entries, and corrects the counts.

use crate::{Entry, mix};

/// An array of maps, with the slots [`Table::current`] and [`Table::previous`].
pub const TABLES: &str = "TABLES";
/// An array with the [`Room`] of each table.
pub const ROOMS: &str = "ROOMS";
/// [`Counter::key`] → insertions less removals by the programs, modulo 2^32.
pub const COUNTERS: &str = "COUNTERS";
/// [`Counter::key`] → what to subtract from [`COUNTERS`]. Only the agent writes it, since it cannot add atomically.
pub const CORRECTIONS: &str = "CORRECTIONS";
/// A per-CPU array of [`Batch`]es, which the programs have not yet added to [`COUNTERS`].
pub const BATCHES: &str = "BATCHES";
/// Capacity of [`BATCHES`].
pub const BATCH_SLOTS: u32 = 8;
/// A ring buffer that wakes the agent when a table is half full.
pub const ALARMS: &str = "ALARMS";

/// Room for tables, so that a new one needs no new maps.
pub const MAX_TABLES: u32 = 8;
/// Capacity of [`COUNTERS`]. Further owners count only towards their namespace or the total.
pub const MAX_COUNTERS: u32 = 16_384;
/// [`Tracked::expires`] of an entry that only its users remove.
pub const NEVER: u32 = u32::MAX;

/// One of the tables.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Table {
    /// `FlowKey` → `Flow`, for each direction of a connection that is translated per packet; see [`conntrack`](crate::conntrack).
    Connections = 0,
    /// What belongs to a socket and ends with it; see [`kind`](crate::kept::kind).
    Sockets = 1,
    /// `FlowKey` → `PolicyFlow`, for established flows of isolated pods that no socket of the pod accounts for.
    Policies = 2,
    /// `AffinityKey` → `KeptAffinity`.
    Affinities = 3,
    /// `Address6` → `KeptAlias`, and its `alias_key` → `Address6`, for the IPv6 clients in [`Self::Connections`].
    Clients = 4,
}

impl Table {
    /// The slot in [`TABLES`] of the map that takes new entries.
    pub const fn current(self) -> u32 {
        2 * self as u32
    }

    /// The slot of the map from which the agent is copying; usually empty.
    pub const fn previous(self) -> u32 {
        2 * self as u32 + 1
    }
}

/// A value of 16 bytes in a table.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tracked<V> {
    /// What the table's users keep.
    pub value: V,
    /// When the agent may remove it, in seconds of the monotonic clock, or [`NEVER`].
    pub expires: u32,
    /// Whose share it counts towards; see [`owner`].
    pub owner: u32,
}

impl<V: Entry<Bytes = [u8; 16]>> Entry for Tracked<V> {
    type Bytes = [u8; 24];

    fn to_bytes(&self) -> [u8; 24] {
        let mut out = [0; 24];
        out[..16].copy_from_slice(&self.value.to_bytes());
        out[16..20].copy_from_slice(&self.expires.to_ne_bytes());
        out[20..].copy_from_slice(&self.owner.to_ne_bytes());
        out
    }

    fn from_bytes(bytes: [u8; 24]) -> Self {
        let word = |at: usize| u32::from_ne_bytes(core::array::from_fn(|it| bytes[at + it]));
        Self {
            value: V::from_bytes(core::array::from_fn(|it| bytes[it])),
            expires: word(16),
            owner: word(20),
        }
    }
}

/// A key or value whose meaning does not matter.
impl Entry for [u8; 16] {
    type Bytes = Self;

    fn to_bytes(&self) -> Self {
        *self
    }

    fn from_bytes(bytes: Self) -> Self {
        bytes
    }
}

entry! {
    /// The size of a table, in entries.
    Room, 12 {
        /// Of its current map.
        capacity: u32,
        /// To which the agent lets it grow.
        limit: u32,
        /// 1 once the programs have written to [`ALARMS`]. The agent resets it.
        alarmed: u32,
    }
}

entry! {
    /// Changes of [`Table::Connections`] on one CPU.
    Batch, 8 {
        /// Their [`owner`].
        owner: u32,
        /// Insertions less removals.
        change: i32,
    }
}

/// The bits of `Frontend::flags` from here on are the frontend's [`owner`].
pub const OWNER_SHIFT: u32 = 8;
/// The low bits of an [`owner`], which tell a namespace's members apart.
const MEMBER: u32 = (1 << 10) - 1;
const OWNER_BITS: u32 = u32::BITS - OWNER_SHIFT;
/// The owner of what belongs to no Service or pod.
pub const UNOWNED: u32 = 0;
/// The namespace part of [`pod_owner`]. [`owner`] returns neither it nor that of [`UNOWNED`].
const PODS: u32 = MEMBER + 1;

/// A Service or pod in 24 bits: 14 for its namespace and 10 for its name. Two with the same hash have one share.
pub fn owner(namespace: &str, name: &str) -> u32 {
    let hash = |text: &str| {
        let hash = text.bytes().fold(0, |hash, it| mix(hash ^ u64::from(it)));
        (hash >> 32) as u32
    };
    let namespaces = (1 << OWNER_BITS) / PODS - 2;
    ((hash(namespace) % namespaces + 2) * PODS) | (hash(name) & MEMBER)
}

/// A pod of this node, by its address. All such pods together count as one namespace.
#[inline]
pub const fn pod_owner(address: u32) -> u32 {
    PODS | (u32::from_be(address) & MEMBER)
}

/// What is counted of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Counter {
    /// The entries of an [`owner`].
    Member(u32),
    /// Those of its whole namespace.
    Namespace(u32),
    /// All entries.
    Total,
    /// How often there was no room. It is never corrected.
    Refusals,
}

impl Counter {
    /// Its key in [`COUNTERS`] and [`CORRECTIONS`]. `table` is a [`Table`].
    #[inline]
    pub const fn key(self, table: u32) -> u32 {
        let (kind, owner) = match self {
            Self::Member(owner) => (0, owner),
            Self::Namespace(owner) => (1, owner & !MEMBER),
            Self::Total => (2, 0),
            Self::Refusals => (3, 0),
        };
        (((table << 2) | kind) << OWNER_BITS) | owner
    }

    /// The counter with this key, if it is one of `table`.
    pub const fn of(key: u32, table: Table) -> Option<Self> {
        let (kind, owner) = (key >> OWNER_BITS, key & (u32::MAX >> OWNER_SHIFT));
        if kind >> 2 != table as u32 {
            return None;
        }
        Some(match kind & 3 {
            0 => Self::Member(owner),
            1 => Self::Namespace(owner),
            2 => Self::Total,
            _ => Self::Refusals,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_of_one_namespace_have_one_counter_and_one_each() {
        let owners = [owner("a", "web"), owner("a", "db"), owner("b", "web")];
        let [web, db, other] = owners.map(|it| Counter::Namespace(it).key(0));
        assert!(web == db && web != other && owners[0] != owners[1]);
        for owner in owners.into_iter().chain([pod_owner(u32::MAX)]) {
            assert_eq!(owner >> OWNER_BITS, 0);
            let key = Counter::Member(owner).key(Table::Connections as u32);
            let found = Counter::of(key, Table::Connections);
            assert_eq!(found, Some(Counter::Member(owner)));
        }
        assert_eq!(Counter::of(Counter::Total.key(1), Table::Connections), None);
    }
}
