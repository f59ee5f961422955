//! Which backend a new connection gets.
//!
//! Watches BACKENDS and PLACES; counts in TURNS, and remembers in AFFINITIES where the clients of a
//! Service with session affinity went. Who reacts next: [`socket`](crate::socket), which translates, and [`backend`](crate::backend).

mod dsr;
mod kept;

use aya_ebpf::helpers::generated::{bpf_get_prandom_u32, bpf_ktime_get_ns};
use pintle_ebpf_abi::table::OWNER_SHIFT;
use pintle_ebpf_abi::{
    Affinity, AffinityKey, Backend, DIRECT, Frontend, HASHED, IN_TURNS, LEAST_USED, mix,
};

use crate::maps::{self, Asker};
use crate::sample;
pub(crate) use dsr::allows_dsr;

/// Slots in which a backend is looked for; behind them its clients choose anew.
const SEARCHED: u32 = 256;
/// Instead of a slot: there is none.
const NO_SLOT: u32 = u32::MAX;

/// The backend of a connection, which is counted. `connection` is the same on all nodes that it might
/// come to.
#[inline(always)]
pub(crate) fn choose(
    client: u64,
    connection: u64,
    frontend: &Frontend,
    asker: Asker,
) -> Option<Backend> {
    let backend = pick(client, connection, frontend);
    maps::count_service(frontend.service, u32::from(backend.is_none()), asker.0);
    if let Some(backend) = &backend {
        sample::sample_backend(backend.address);
    }
    backend
}

/// With session affinity that of the client's last connection, else one as the Service wants it.
#[inline(always)]
fn pick(client: u64, connection: u64, frontend: &Frontend) -> Option<Backend> {
    if frontend.count == 0 {
        return None;
    }
    if frontend.affinity == 0 {
        return draw(connection, frontend).map(|(_, backend)| backend);
    }
    let key = AffinityKey {
        client,
        service: frontend.service,
        flags: 0,
    };
    // SAFETY: the helper has no preconditions.
    let now = unsafe { bpf_ktime_get_ns() };
    kept::restore_affinity(client, frontend.service);
    let owner = frontend.flags >> OWNER_SHIFT;
    let keep = || kept::keep_affinity(client, frontend.service, frontend.affinity, owner);
    // A new client is hashed by its address, so that all nodes pick the same backend. After the timeout that
    // hash would lead to the old backend again, so the connection is hashed, unless the backend's node has to agree.
    let hashed = match last(&key, frontend, now) {
        Last::Backend(backend) => {
            keep();
            return Some(backend);
        }
        Last::Expired if frontend.flags & DIRECT == 0 => connection,
        Last::Expired | Last::Unknown => client,
    };
    let (slot, backend) = draw(hashed, frontend)?;
    let affinity = Affinity {
        seen: now,
        address: backend.address,
        slot,
        port: backend.port,
        flags: 0,
        rest: 0,
    };
    maps::remember_affinity(&key, &affinity);
    keep();
    Some(backend)
}

/// A backend and its slot. While the agent shrinks a service the last slot can be gone a moment before
/// the count is seen to drop; slot 0 exists as long as there is any.
#[inline(always)]
fn draw(connection: u64, frontend: &Frontend) -> Option<(u32, Backend)> {
    let service = frontend.service;
    let count = places(frontend);
    let place = if frontend.flags & IN_TURNS != 0 {
        maps::turn(service).checked_rem(count).unwrap_or_default()
    } else {
        let number = if frontend.flags & HASHED != 0 {
            (mix(connection) >> 32) as u32
        } else {
            // SAFETY: the helper has no preconditions.
            unsafe { bpf_get_prandom_u32() }
        };
        part(number, count)
    };
    let slot = if frontend.flags & LEAST_USED == 0 {
        slot_at(service, frontend.places, place)
    } else {
        less_used(service, frontend.places, count, place)
    };
    match maps::backend(service, slot) {
        Some(backend) => Some((slot, backend)),
        None => Some((0, maps::backend(service, 0)?)),
    }
}

/// The size of a frontend's lookup table, or without one the number of its backends.
#[inline(always)]
fn places(frontend: &Frontend) -> u32 {
    if frontend.places == 0 {
        frontend.count
    } else {
        frontend.places
    }
}

/// Where a random number lies in `0..count`.
#[inline(always)]
fn part(number: u32, count: u32) -> u32 {
    ((u64::from(number) * u64::from(count)) >> 32) as u32
}

/// The slot that a place leads to, which is itself in a service without `places`.
#[inline(always)]
fn slot_at(service: u32, places: u32, place: u32) -> u32 {
    if places == 0 {
        place
    } else {
        maps::slot(service, place).unwrap_or_default()
    }
}

/// Of a place and another one the slot whose backend has fewer connections. To look at two is nearly as
/// good as to look at all (Mitzenmacher, "The Power of Two Choices in Randomized Load Balancing"). A function
/// of its own for the reason that `slot_of` is one.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn less_used(service: u32, places: u32, count: u32, place: u32) -> u32 {
    let slot = slot_at(service, places, place);
    if count < 2 {
        return slot;
    }
    // SAFETY: the helper has no preconditions.
    let other = place + 1 + part(unsafe { bpf_get_prandom_u32() }, count - 1);
    let other = if other < count { other } else { other - count };
    let other = slot_at(service, places, other);
    let load = |slot| maps::backend(service, slot).map(|backend| maps::load(&backend));
    match (load(slot), load(other)) {
        (Some(load), Some(others)) if others < load => other,
        _ => slot,
    }
}

/// What AFFINITIES holds for a client.
enum Last {
    Backend(Backend),
    /// The client was idle for longer than the timeout.
    Expired,
    /// The client is new, or its backend was removed.
    Unknown,
}

/// Where the client's last connection went, if that is not too long ago and the backend is still
/// one of the service's.
#[inline(always)]
fn last(key: &AffinityKey, frontend: &Frontend, now: u64) -> Last {
    let Some(affinity) = maps::affinity(key) else {
        return Last::Unknown;
    };
    // SAFETY: elements of a map stay readable until the program ends; see `maps::affinity` for
    // what happens to one that is reused.
    let Affinity {
        seen,
        address,
        slot,
        port,
        ..
    } = unsafe { affinity.read() };
    // Another CPU may have written a later time since `now` was read.
    if now.saturating_sub(seen) > u64::from(frontend.affinity) * 1_000_000_000 {
        return Last::Expired;
    }
    let backend = Backend {
        address,
        port,
        flags: 0,
    };
    let slot = if maps::backend(frontend.service, slot) == Some(backend) {
        slot
    } else if let Some(slot) = find(frontend, &backend) {
        slot
    } else {
        return Last::Unknown;
    };
    // SAFETY: as above, for writing.
    unsafe {
        (&raw mut (*affinity).seen).write(now);
        (&raw mut (*affinity).slot).write(slot);
    }
    Last::Backend(backend)
}

/// The slot a backend has now: the last one moves into the place of one that is gone.
#[inline(always)]
pub(crate) fn find(frontend: &Frontend, backend: &Backend) -> Option<u32> {
    let port = u32::from(backend.port);
    let slot = slot_of(frontend.service, frontend.count, backend.address, port);
    (slot != NO_SLOT).then_some(slot)
}

/// A function of its own, not only to the compiler: the verifier looks at a global one once and
/// knows nothing of what it returns. In a caller it would follow each turn of the loop to the
/// caller's end, which took a fifth of a second of each start.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn slot_of(service: u32, count: u32, address: u32, port: u32) -> u32 {
    let backend = Backend {
        address,
        port: port as u16,
        flags: 0,
    };
    for slot in 0..SEARCHED {
        if slot >= count {
            return NO_SLOT;
        }
        if maps::backend(service, slot) == Some(backend) {
            return slot;
        }
    }
    NO_SLOT
}
