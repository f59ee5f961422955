//! Admits a new connection to a Service, and plans its flow: the backend, the source address and the route.
//!
//! A plan's flags have the route, and above it the owner. Its source port is the wanted one, which
//! [`snat`](crate::snat) may replace. The `extern` functions are global, so that the verifier checks each of them once.

use aya_ebpf::bindings::{TC_ACT_OK, TC_ACT_UNSPEC};
use pintle_ebpf_abi::table::{OWNER_SHIFT, Table};
use pintle_ebpf_abi::{
    Backend, ELSEWHERE, FINISHED, Flow, FlowKey, Frontend, FrontendKey, INSIDE, Reason,
};

use crate::argument::checked;
use crate::conntrack::{REPEATED, Translation, record};
use crate::maps::{self, Asker};
use crate::table::{self, Share};
use crate::tuple::{CLOSED_PORT, copy};
use crate::{choice, events};

/// In place of a verdict: the translation has a plan, or the flow of a record that goes on.
pub(crate) const PLANNED: i32 = TC_ACT_UNSPEC;
/// The node's stack takes the packet, and refuses what is for nobody.
pub(crate) const NOT_OURS: i32 = TC_ACT_OK;
/// In place of a wanted port.
pub(crate) const ANY_PORT: u16 = 0;
/// Flag of a plan: its port is that of the client's previous connection, and only wanted when ports run short.
pub(crate) const PREVIOUS: u32 = FINISHED;
/// Marks addresses among the clients of [`choice`], which are cookies otherwise.
pub(crate) const ADDRESS: u64 = 1 << 63;

// The results of `turn_away`.
const SERVED: u32 = 0;
const BARRED: u32 = 1;
const UNSERVED: u32 = 2;
const FULL: u32 = 3;

#[inline(always)]
fn frontend_key(key: &FlowKey, scope: u8) -> FrontendKey {
    FrontendKey {
        address: key.destination,
        port: key.destination_port,
        protocol: key.protocol as u8,
        scope,
    }
}

/// What a packet asks for.
#[inline(always)]
pub(crate) fn frontend(key: &FlowKey, scope: u8) -> Option<Frontend> {
    maps::frontend(&frontend_key(key, scope))
}

/// What a pod's packet asks for. Its own node also translates the other nodes' NodePorts and load balancers: behind
/// their SNAT, the policies of both pods would see a node.
#[inline(always)]
pub(crate) fn frontend_for_pod(key: &FlowKey) -> Option<Frontend> {
    let key = &frontend_key(key, INSIDE);
    maps::frontend(key).or_else(|| maps::frontend_of_other_node(key))
}

/// Why nobody is to answer, if that is so: the frontend is not for the client, or its connections stay on this node,
/// where it has no endpoint, so that the client tries another one, or there is no room for another connection.
#[inline(always)]
pub(crate) fn silence(frontend: &Frontend, key: &FlowKey, asker: Asker) -> Option<Reason> {
    let Frontend { service, flags, .. } = *frontend;
    match turn_away(service, flags, key.destination, key.source, asker.0) {
        SERVED => None,
        BARRED => Some(Reason::SourceRange),
        FULL => Some(Reason::TableFull),
        _ => Some(Reason::NoLocalEndpoints),
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn turn_away(service: u32, flags: u32, at: u32, client: u32, asker: u32) -> u32 {
    let frontend = Frontend {
        service,
        flags,
        ..Frontend::default()
    };
    if !maps::admits(&frontend, at, client) {
        return BARRED;
    }
    let owner = match maps::pod(client) {
        Some(_) => maps::owner_of_pod(client),
        None => flags >> OWNER_SHIFT,
    };
    let verdict = if flags & ELSEWHERE != 0 {
        UNSERVED
    } else if Asker(asker).is_syn() && !table::has_room(Table::Connections, owner, Share::Most) {
        FULL
    } else {
        return SERVED;
    };
    maps::count_service(service, 1, asker);
    verdict
}

/// Whether the packet is a [`REPEATED`] SYN whose backend still serves the frontend. Otherwise its record ends.
#[inline(always)]
pub(crate) fn is_kept(found: &Translation, outcome: u32, scope: u8) -> bool {
    outcome == REPEATED && keep_backend(found, scope.into()) != 0
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn keep_backend(found: &Translation, scope: u32) -> u32 {
    let Some(found) = checked(found) else {
        return 0;
    };
    let key = &copy(&found.key);
    let backend = Backend {
        address: found.flow.destination,
        port: found.flow.destination_port,
        flags: 0,
    };
    let frontend = if scope == u32::from(INSIDE) {
        frontend_for_pod(key)
    } else {
        frontend(key, scope as u8)
    };
    if frontend.is_some_and(|it| choice::find(&it, &backend).is_some()) {
        return 1;
    }
    if let Some(entry) = record::get(key) {
        record::remove(key, entry);
    }
    0
}

/// The backend of a new connection. Where there is no endpoint it is one that refuses; `None`: the node has no address.
#[inline(always)]
pub(crate) fn choose(
    client: u64,
    key: &FlowKey,
    frontend: &Frontend,
    asker: Asker,
) -> Option<Backend> {
    let chosen = choice::choose(
        ADDRESS | client,
        connection_of(client, key),
        frontend,
        asker,
    );
    if chosen.is_some() {
        return chosen;
    }
    events::tell_of_lack(key, frontend);
    closed(key.destination)
}

/// In place of [`choose`], for a connection that gets SNAT only.
#[inline(always)]
pub(crate) fn same_destination(key: &FlowKey) -> Backend {
    Backend {
        address: key.destination,
        port: key.destination_port,
        flags: 0,
    }
}

/// Replaces the flow that the lookup has left with a plan.
#[inline(always)]
pub(crate) fn plan(
    new: &mut Translation,
    backend: &Backend,
    source: u32,
    flags: u32,
    keeps_port: bool,
) {
    let previous = &new.flow;
    let (source_port, flags) = if keeps_port {
        (new.key.source_port, flags)
    } else if (previous.destination, previous.destination_port) == (backend.address, backend.port) {
        (previous.source_port, flags | PREVIOUS)
    } else {
        (ANY_PORT, flags)
    };
    new.flow = Flow {
        source,
        destination: backend.address,
        source_port,
        destination_port: backend.port,
        flags,
    };
}

/// What tells the client's connections apart. Nodes have addresses of their own, and are to choose alike.
#[inline(always)]
fn connection_of(client: u64, key: &FlowKey) -> u64 {
    client << 32 | u64::from(key.source_port) << 16 | u64::from(key.destination_port)
}

/// Where the node's stack refuses a connection. At the Service's own port, a process of the host might accept it.
#[inline(always)]
fn closed(address: u32) -> Option<Backend> {
    Some(Backend {
        address: if maps::is_own(address) {
            address
        } else {
            maps::node(address)?
        },
        port: CLOSED_PORT,
        flags: 0,
    })
}
