//! Session affinity in [`Table::Affinities`], from which a client's entry returns to AFFINITIES after others have evicted
//! it there. The agent removes those that time out.
//!
//! Both functions are global, so that the verifier checks each of them once.

use pintle_ebpf_abi::kept::KeptAffinity;
use pintle_ebpf_abi::table::{Table, Tracked};
use pintle_ebpf_abi::{Affinity, AffinityKey};

use crate::maps;
use crate::table::{self, Share, seconds};

#[inline(always)]
fn key(client: u64, service: u32) -> AffinityKey {
    AffinityKey {
        client,
        service,
        flags: 0,
    }
}

/// Copies a client's entry from AFFINITIES, for `timeout` seconds. Without room it stays evictable: to refuse the client
/// would let a flood of spoofed addresses close the Service for hours.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn keep_affinity(client: u64, service: u32, timeout: u32, owner: u32) -> u32 {
    let key = &key(client, service);
    let expires = seconds() + timeout + 2;
    let Some(affinity) = maps::affinity(key) else {
        return 0;
    };
    // SAFETY: elements of a map stay readable until the program ends.
    let affinity = unsafe { &*affinity };
    let value = || KeptAffinity {
        seen: affinity.seen,
        address: affinity.address,
        port: affinity.port,
        slot: affinity.slot as u16,
    };
    if let Some(kept) = table::get(Table::Affinities, key) {
        (kept.value, kept.expires) = (value(), expires);
    } else if table::has_room(Table::Affinities, owner, Share::Half) {
        let entry = Tracked {
            value: value(),
            expires,
            owner,
        };
        table::insert(Table::Affinities, key, &entry);
    }
    0
}

/// Copies it back, if AFFINITIES has none.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn restore_affinity(client: u64, service: u32) -> u32 {
    let key = &key(client, service);
    if maps::affinity(key).is_none()
        && let Some(kept) = table::get::<_, KeptAffinity>(Table::Affinities, key)
    {
        let affinity = Affinity {
            seen: kept.value.seen,
            address: kept.value.address,
            slot: kept.value.slot.into(),
            port: kept.value.port,
            flags: 0,
            rest: 0,
        };
        maps::remember_affinity(key, &affinity);
    }
    0
}
