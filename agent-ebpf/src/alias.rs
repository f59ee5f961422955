//! Addresses of IPv6, which go by an alias in all other maps.
//!
//! The agent gives one to everything that is of the cluster, by [`ALIASES`] and [`ALIASED`]. Clients
//! outside, and whom isolated pods talk with, get theirs here when they are first seen. These are in LRU maps.
//! A client's alias is in the keys of its connections, so it is also entered in [`Table::Clients`] when one is
//! established, until the agent finds that none is left. Policies identify a flow by its peer's address when the alias
//! is gone. Where the cluster has no IPv6 the verifier leaves out all that is for it.

use aya_ebpf::bindings::{BPF_F_NO_PREALLOC, BPF_NOEXIST};
use aya_ebpf::helpers::generated::bpf_get_prandom_u32;
use aya_ebpf::macros::map;
use aya_ebpf::maps::{HashMap, LruHashMap};
use pintle_ebpf_abi::kept::{KeptAlias, alias_key, is_alias_key};
use pintle_ebpf_abi::table::{NEVER, Table, Tracked};
use pintle_ebpf_abi::{
    Address6, Aliases, MAX_ALIASES, MAX_CLIENTS, MAX_REMOTE_ALIASES, alias, is_alias,
    is_client_alias, mix,
};

use crate::table::{self, Share, seconds};

/// Numbers that are tried for an address.
const ATTEMPTS: u32 = 4;
/// Instead of an alias: there is none.
pub(crate) const NOBODY: u32 = 0;

/// See [`pintle_ebpf_abi::program::DUAL_STACK`].
#[unsafe(no_mangle)]
static DUAL_STACK: u32 = 0;

/// What the agent has given aliases to.
#[map]
static ALIASES: HashMap<Address6, u32> = HashMap::pinned(MAX_ALIASES, BPF_F_NO_PREALLOC);

/// The way back.
#[map]
static ALIASED: HashMap<u32, Address6> = HashMap::pinned(MAX_ALIASES, BPF_F_NO_PREALLOC);

/// Clients with connections through this node.
#[map]
static CLIENTS: LruHashMap<Address6, u32> = LruHashMap::pinned(MAX_CLIENTS, 0);

/// The way back.
#[map]
static CLIENT_ADDRESSES: LruHashMap<u32, Address6> = LruHashMap::pinned(MAX_CLIENTS, 0);

/// Whom isolated pods talk with.
#[map]
static REMOTE_ALIASES: LruHashMap<Address6, u32> = LruHashMap::pinned(MAX_REMOTE_ALIASES, 0);

/// The way back.
#[map]
static REMOTE_ADDRESSES: LruHashMap<u32, Address6> = LruHashMap::pinned(MAX_REMOTE_ALIASES, 0);

/// Whether the cluster has IPv6.
#[inline(always)]
pub(crate) fn is_dual_stack() -> bool {
    // SAFETY: it is there for the whole program. Volatile, since the agent changes it before the program is
    // loaded, of which the compiler knows nothing.
    unsafe { (&raw const DUAL_STACK).read_volatile() != 0 }
}

/// The alias of an address of the cluster.
#[inline(always)]
pub(crate) fn of(address: &Address6) -> Option<u32> {
    // SAFETY: the map is BPF_F_NO_PREALLOC, so the element is not reused before an RCU grace period.
    unsafe { ALIASES.get(address) }.copied()
}

/// The same, or that of a client who has one.
#[inline(always)]
pub(crate) fn of_client(address: &Address6) -> Option<u32> {
    match of(address) {
        Some(alias) => Some(alias),
        None => client(address),
    }
}

/// The alias of an external client that has one.
#[inline(always)]
pub(crate) fn client(address: &Address6) -> Option<u32> {
    if let Some(kept) = kept_alias(address) {
        return Some(kept.alias);
    }
    // SAFETY: LRU elements can be reused while we look; the worst is one packet that is sent astray.
    unsafe { CLIENTS.get(address) }.copied()
}

#[inline(always)]
fn kept_alias<'a>(address: &Address6) -> Option<&'a mut KeptAlias> {
    if is_alias_key(address) {
        return None;
    }
    Some(&mut table::get(Table::Clients, address)?.value)
}

#[inline(always)]
fn kept_address<'a>(alias: u32) -> Option<&'a Address6> {
    Some(&table::get(Table::Clients, &alias_key(alias))?.value)
}

/// Protects an address of a connection from eviction, if it is a client's alias. False: that is not possible.
#[inline(always)]
pub(crate) fn keep(address: u32, owner: u32) -> bool {
    !is_dual_stack() || !is_client_alias(address) || keep_client(address, owner) != 0
}

/// A global function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn keep_client(alias: u32, owner: u32) -> u32 {
    // SAFETY: as for `client`.
    let Some(address) = kept_address(alias).or_else(|| unsafe { CLIENT_ADDRESSES.get(alias) })
    else {
        return 0;
    };
    if let Some(kept) = kept_alias(address) {
        kept.used = seconds();
        return u32::from(kept.alias == alias);
    }
    if is_alias_key(address) || !table::has_room(Table::Clients, owner, Share::Most) {
        return 0;
    }
    // The address first: an alias is never found without it. The agent removes one that stays alone.
    let reverse = Tracked {
        value: *address,
        expires: NEVER,
        owner,
    };
    if !table::insert(Table::Clients, &alias_key(alias), &reverse) {
        return 0;
    }
    let forward = Tracked {
        value: KeptAlias {
            alias,
            used: seconds(),
            rest: 0,
        },
        expires: NEVER,
        owner,
    };
    u32::from(table::insert(Table::Clients, address, &forward))
}

/// The address behind an alias, or that of IPv6 of a pod of this node. All zeros for the node itself, which
/// is nobody here.
#[inline(always)]
pub(crate) fn address(known: u32) -> Option<Address6> {
    if known == NOBODY {
        return Some(Address6 {
            a: 0,
            b: 0,
            c: 0,
            d: 0,
        });
    }
    let [first, ..] = known.to_ne_bytes();
    if first < Aliases::Clients as u8 {
        // SAFETY: as for `of`.
        unsafe { ALIASED.get(known) }.copied()
    } else if first < Aliases::Remotes as u8 {
        // SAFETY: as for `of_client`.
        let recent = unsafe { CLIENT_ADDRESSES.get(known) };
        recent.or_else(|| kept_address(known)).copied()
    } else {
        // SAFETY: as above.
        unsafe { REMOTE_ADDRESSES.get(known) }.copied()
    }
}

/// The alias of a client, who gets one if he has none.
#[inline(always)]
pub(crate) fn give_client(address: &Address6) -> Option<u32> {
    let [high, low] = halves(address);
    Some(client_alias(high, low)).filter(|alias| *alias != NOBODY)
}

/// The alias of somebody whom an isolated pod talks with, who gets one if he has none.
#[inline(always)]
pub(crate) fn give_remote(address: &Address6) -> Option<u32> {
    let [high, low] = halves(address);
    Some(remote_alias(high, low)).filter(|alias| *alias != NOBODY)
}

/// A function of its own for the reason that `slot_of` of [`choice`](crate::choice) is one.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn client_alias(high: u64, low: u64) -> u32 {
    known_or_new(&CLIENTS, &CLIENT_ADDRESSES, Aliases::Clients, high, low)
}

/// As above.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn remote_alias(high: u64, low: u64) -> u32 {
    known_or_new(
        &REMOTE_ALIASES,
        &REMOTE_ADDRESSES,
        Aliases::Remotes,
        high,
        low,
    )
}

/// The alias that the agent has given, else the one from here, else a new one. Two processors may look for
/// one at the same time: then both use what the first has written.
#[inline(always)]
fn known_or_new(
    aliases: &'static LruHashMap<Address6, u32>,
    addresses: &'static LruHashMap<u32, Address6>,
    by: Aliases,
    high: u64,
    low: u64,
) -> u32 {
    let address = Address6 {
        a: (high >> 32) as u32,
        b: high as u32,
        c: (low >> 32) as u32,
        d: low as u32,
    };
    if let Some(known) = of(&address) {
        return known;
    }
    if by == Aliases::Clients
        && let Some(kept) = kept_alias(&address)
    {
        return kept.alias;
    }
    // SAFETY: LRU elements can be reused while we look; what it says is compared.
    if let Some(known) = unsafe { aliases.get(address) }.copied() {
        // It may be forgotten the other way, and be another's since.
        // SAFETY: as above.
        if unsafe { addresses.get(known) } == Some(&address) {
            return known;
        }
        _ = aliases.remove(address);
    }
    for _ in 0..ATTEMPTS {
        // SAFETY: the helper has no preconditions.
        let new = alias(by, unsafe { bpf_get_prandom_u32() });
        if by == Aliases::Clients && kept_address(new).is_some() {
            continue;
        }
        if addresses
            .insert(new, address, u64::from(BPF_NOEXIST))
            .is_ok()
        {
            return match aliases.insert(address, new, u64::from(BPF_NOEXIST)) {
                Ok(()) => new,
                // SAFETY: as above.
                Err(_) => unsafe { aliases.get(address) }.copied().unwrap_or(NOBODY),
            };
        }
    }
    NOBODY
}

#[inline(always)]
fn halves(address: &Address6) -> [u64; 2] {
    let Address6 { a, b, c, d } = *address;
    [
        u64::from(a) << 32 | u64::from(b),
        u64::from(c) << 32 | u64::from(d),
    ]
}

/// A number for an address that is the same on all nodes.
#[inline(always)]
pub(crate) fn hash(address: &Address6) -> u64 {
    let [high, low] = halves(address);
    mix(mix(high) ^ low)
}

/// Whether an address in the maps is one of IPv6. Never where the cluster has none, whatever packets say.
#[inline(always)]
pub(crate) fn is_of_ipv6(address: u32) -> bool {
    is_dual_stack() && is_alias(address)
}
