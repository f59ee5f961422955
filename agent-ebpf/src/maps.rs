//! The maps, pinned by name under the agent's directory on bpffs.
//!
//! The agent writes [`NODE`], [`ADDRESSES`], [`FRONTENDS`], [`BACKENDS`], [`PLACES`], [`SOURCES`], [`PODS`],
//! [`NAMESPACES`] and what policies are compiled to: [`REMOTES`], [`PORTS`] and [`GENERATION`]; and what of this
//! cannot be said by [`alias`]; of [`QUIET`] one half. The programs write the other one, [`PEERS`], [`TURNS`],
//! [`OPEN`], [`LOADS`], [`AFFINITIES`], [`VERDICTS`], [`DROPS`], [`FRAGMENTS`],
//! [`UDP_FLOWS`] and [`CONNECTED`], and count in [`REASONS`] and [`SERVICES`]; what they drop they tell of by
//! [`DROPPED`]. From [`UDP_FLOWS`] the agent removes what sends datagrams to backends
//! that are gone; sockets that are [`CONNECTED`] to one it connects anew, and connections that are [`OPEN`] to one it
//! ends; from [`DROPS`] it removes pods that are gone. What is for who follows connections is in [`events`](crate::events).
//!
//! The hash maps are not preallocated, so readers never see one element turn into another while they look at it.
//! The programs find the maps that [`grow`](pintle_ebpf_abi::map::GROWING) through a slot, in which the agent replaces them.

use core::intrinsics::{AtomicOrdering, atomic_xadd};

use aya_ebpf::bindings::{BPF_F_NO_PREALLOC, BPF_NOEXIST};
use aya_ebpf::btf_maps::{self, ArrayOfMaps};
use aya_ebpf::macros::{btf_map, map};
use aya_ebpf::maps::lpm_trie::{Key, LpmTrie};
use aya_ebpf::maps::{Array, HashMap, LruHashMap, PerCpuArray, PerCpuHashMap, RingBuf};
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::table::{OWNER_SHIFT, UNOWNED, pod_owner};
use pintle_ebpf_abi::{
    ANYWHERE, ANYWHERE_6, ASKED_FROM_OUTSIDE, Address6, Affinity, AffinityKey, Backend, BackendKey,
    COUNTED, Connection, DIRECT, DROPPED_BYTES, Dropped, EXTERNAL, FROM_PODS, FlowKey, FragmentKey,
    Frontend, FrontendKey, MARKING, MAX_ADDRESSES, MAX_AFFINITIES, MAX_BACKENDS, MAX_CONNECTED,
    MAX_COUNTED, MAX_FRAGMENTS, MAX_FRONTENDS, MAX_LOADS, MAX_NAMESPACES, MAX_OPEN, MAX_PEERS,
    MAX_PLACES, MAX_PODS, MAX_PORTS, MAX_REASONS, MAX_REMOTES, MAX_SOURCES, MAX_TURNS,
    MAX_UDP_FLOWS, MAX_VERDICTS, NO_PORT, NODE_ADDRESS, NODE_EXTERNAL, ONLY_CLUSTER_IPS, OUTSIDE,
    OVERLAY_ADDRESS, OVERLAY_INTERFACE, OWN, PEER, Peer, PeerKey, PlaceKey, Pod, PortKey,
    RESTRICTED, Range6, Reason, RemoteKey, SHARED_EXTERNAL, ServiceCount, Source, UdpFlowKey,
    Verdict, identity,
};

use crate::alias;
use crate::ip::{IPPROTO_TCP, opens};

/// Addresses that are translated.
#[map]
static FRONTENDS: HashMap<FrontendKey, Frontend> =
    HashMap::pinned(MAX_FRONTENDS, BPF_F_NO_PREALLOC);

/// Where they are translated to.
#[map]
static BACKENDS: HashMap<BackendKey, Backend> = HashMap::pinned(MAX_BACKENDS, BPF_F_NO_PREALLOC);

/// An array with the one map that is in use. Its types are those of that map as words.
type Slot<const KEY: usize, const VALUE: usize> =
    ArrayOfMaps<btf_maps::HashMap<[u32; KEY], [u32; VALUE], 1, { BPF_F_NO_PREALLOC as usize }>, 1>;
type LruSlot<const KEY: usize, const VALUE: usize> =
    ArrayOfMaps<btf_maps::LruHashMap<[u32; KEY], [u32; VALUE], 1>, 1>;

const fn words<T>() -> usize {
    size_of::<T>() / size_of::<u32>()
}

#[btf_map]
static FRONTENDS_SLOT: Slot<{ words::<FrontendKey>() }, { words::<Frontend>() }> = Slot::new();

#[btf_map]
static BACKENDS_SLOT: Slot<{ words::<BackendKey>() }, { words::<Backend>() }> = Slot::new();

#[btf_map]
static AFFINITIES_SLOT: LruSlot<{ words::<AffinityKey>() }, { words::<Affinity>() }> =
    LruSlot::new();

#[btf_map]
static VERDICTS_SLOT: LruSlot<{ words::<FlowKey>() }, { words::<Verdict>() }> = LruSlot::new();

/// See [`pintle_ebpf_abi::map::LIMITS`].
#[map]
static LIMITS: Array<u32> = Array::pinned(pintle_ebpf_abi::map::GROWING.len() as u32, 0);

#[inline(always)]
fn as_words<T, const WORDS: usize>(value: &T) -> &[u32; WORDS] {
    const { assert!(size_of::<T>() == 4 * WORDS && align_of::<T>() >= align_of::<u32>()) };
    // SAFETY: size and alignment fit, and keys and values of maps have no padding.
    unsafe { &*core::ptr::from_ref(value).cast() }
}

#[inline(always)]
fn frontend_at(key: &FrontendKey) -> Option<Frontend> {
    let found = FRONTENDS_SLOT.get_value_ptr_mut(0, as_words(key))?;
    // SAFETY: the size fits. The map is BPF_F_NO_PREALLOC, so the element is not reused before an RCU grace
    // period, and the agent replaces values whole.
    Some(unsafe { found.cast::<Frontend>().read() })
}

/// Which slots the places of a service lead to.
#[map]
static PLACES: HashMap<PlaceKey, [u16; pintle_ebpf_abi::PLACES as usize]> =
    HashMap::pinned(MAX_PLACES, BPF_F_NO_PREALLOC);

/// How many connections services that give turns have had.
#[map]
static TURNS: LruHashMap<u32, u32> = LruHashMap::pinned(MAX_TURNS, 0);

/// Whom restricted frontends are for.
#[map]
static SOURCES: LpmTrie<Source, u32> = LpmTrie::pinned(MAX_SOURCES, 0);

/// Whom they are for that are reached by IPv6.
#[map]
static SOURCES_6: LpmTrie<Range6, u32> = LpmTrie::pinned(MAX_SOURCES, 0);

/// What a UDP socket believes it talks to.
#[map]
static PEERS: LruHashMap<PeerKey, Peer> = LruHashMap::pinned(MAX_PEERS, 0);

/// The backend a UDP socket keeps for a frontend.
#[map]
static UDP_FLOWS: LruHashMap<UdpFlowKey, Backend> = LruHashMap::pinned(MAX_UDP_FLOWS, 0);

/// The backend a UDP socket was connected to.
#[map]
static CONNECTED: LruHashMap<UdpFlowKey, Backend> = LruHashMap::pinned(MAX_CONNECTED, 0);

/// Connections of sockets to backends, until they end.
#[map]
static OPEN: HashMap<u64, Connection> = HashMap::pinned(MAX_OPEN, BPF_F_NO_PREALLOC);

/// How many of them each backend has, of those that count.
#[map]
static LOADS: LruHashMap<Backend, i32> = LruHashMap::pinned(MAX_LOADS, 0);

/// Where clients of services with session affinity went last.
#[map]
static AFFINITIES: LruHashMap<AffinityKey, Affinity> = LruHashMap::pinned(MAX_AFFINITIES, 0);

/// See [`pintle_ebpf_abi::conntrack::CONNTRACK`].
#[map]
static CONNTRACK: Array<u32> = Array::pinned(4, 0);

/// Ports of datagrams that come in fragments, of which only the first one has them.
#[map]
static FRAGMENTS: LruHashMap<FragmentKey, u32> = LruHashMap::pinned(MAX_FRAGMENTS, 0);

/// The node's address, 0 while it has none, and its end of the overlay.
#[map]
static NODE: Array<u32> = Array::pinned(3, 0);

/// The same of IPv6.
#[map]
static NODE_6: Array<u32> = Array::pinned(3, 0);

/// Whether any of those can be of clients outside.
#[map]
static QUIET: Array<u32> = Array::pinned(2, 0);

/// All addresses of the node, those of the others, and external ones.
#[map]
static ADDRESSES: HashMap<u32, u32> = HashMap::pinned(MAX_ADDRESSES, BPF_F_NO_PREALLOC);

/// Pods of this node by address.
#[map]
static PODS: HashMap<u32, Pod> = HashMap::pinned(MAX_PODS, BPF_F_NO_PREALLOC);

/// Network namespaces in which this node's Services exist.
#[map]
static NAMESPACES: HashMap<u64, u32> = HashMap::pinned(MAX_NAMESPACES, BPF_F_NO_PREALLOC);

/// Who may talk to whom: for each rule set every range of addresses that it names.
#[map]
static REMOTES: LpmTrie<RemoteKey, u32> = LpmTrie::pinned(MAX_REMOTES, 0);

/// The same for addresses of IPv6.
#[map]
static REMOTES_6: LpmTrie<Range6, u32> = LpmTrie::pinned(MAX_REMOTES, 0);

/// At which ports.
#[map]
static PORTS: LpmTrie<PortKey, u32> = LpmTrie::pinned(MAX_PORTS, 0);

/// Flows of isolated pods that may go on, and back.
#[map]
static VERDICTS: LruHashMap<FlowKey, Verdict> = LruHashMap::pinned(MAX_VERDICTS, 0);

/// Changes with the policies.
#[map]
static GENERATION: Array<u32> = Array::pinned(1, 0);

/// Packets of a pod that policies did not let pass.
#[map]
static DROPS: PerCpuHashMap<u32, u64> = PerCpuHashMap::pinned(MAX_PODS, BPF_F_NO_PREALLOC);

/// How often something was dropped or refused, by reason.
#[map]
static REASONS: PerCpuArray<u64> = PerCpuArray::pinned(MAX_REASONS, 0);

/// Some of that, for the agent.
#[map]
static DROPPED: RingBuf = RingBuf::pinned(DROPPED_BYTES, 0);

/// How often services were asked for.
#[map]
static SERVICES: PerCpuHashMap<u32, ServiceCount> =
    PerCpuHashMap::pinned(MAX_COUNTED, BPF_F_NO_PREALLOC);

/// Address of the pod whose network namespace has that cookie, 0 for the node's own; `None` where
/// there are no Services.
#[inline(always)]
pub(crate) fn owner(namespace: u64) -> Option<u32> {
    // SAFETY: as for `frontend`.
    unsafe { NAMESPACES.get(namespace) }.copied()
}

/// The frontend at an address: one of its own, or one that is at all of the node's.
#[inline(always)]
pub(crate) fn frontend(key: &FrontendKey) -> Option<Frontend> {
    if let Some(frontend) = frontend_at(key) {
        return Some(frontend);
    }
    // SAFETY: the map is BPF_F_NO_PREALLOC, so the element is not reused before an RCU grace
    // period, and the agent replaces values whole.
    let whose = *unsafe { ADDRESSES.get(key.address) }?;
    let anywhere = FrontendKey {
        address: if alias::is_of_ipv6(key.address) {
            ANYWHERE_6
        } else {
            ANYWHERE
        },
        ..*key
    };
    let mut frontend = frontend_at(&anywhere)?;
    // What another node hands on was for its own address.
    let is_handed_on = whose == PEER && key.scope == OUTSIDE && frontend.flags & DIRECT != 0;
    // That is one of each family. At the others of this node nobody else would find the Service.
    if whose == OWN && key.scope == OUTSIDE && node(key.address) != Some(key.address) {
        frontend.flags &= !DIRECT;
    }
    (whose == OWN || is_handed_on).then_some(frontend)
}

/// The frontend that a pod finds at another node's address.
#[inline(always)]
pub(crate) fn frontend_of_other_node(key: &FrontendKey) -> Option<Frontend> {
    if !is_other_node(key.address) {
        return None;
    }
    let mut key = FrontendKey {
        scope: FROM_PODS,
        ..*key
    };
    if let Some(frontend) = frontend_at(&key) {
        return Some(frontend);
    }
    key.address = if alias::is_of_ipv6(key.address) {
        ANYWHERE_6
    } else {
        ANYWHERE
    };
    frontend_at(&key)
}

/// Whether packets for an address leave this machine and reach a node.
#[inline(always)]
pub(crate) fn is_other_node(address: u32) -> bool {
    // SAFETY: as for `frontend`.
    let whose = unsafe { ADDRESSES.get(address) };
    matches!(whose, Some(&(PEER | NODE_EXTERNAL | SHARED_EXTERNAL)))
}

/// Whether this node has the other nodes' frontends, so that a connection to any other one is to be marked.
#[inline(always)]
pub(crate) fn marks_untranslated() -> bool {
    // SAFETY: as for `frontend`.
    unsafe { ADDRESSES.get(MARKING) }.is_some()
}

/// Whether Services may be reached at an address, other than a ClusterIP, from this node.
#[inline(always)]
pub(crate) fn is_served(address: u32) -> bool {
    if is_quiet() {
        return false;
    }
    // SAFETY: as for `frontend`.
    let whose = unsafe { ADDRESSES.get(address) };
    matches!(whose, Some(&(OWN | EXTERNAL | SHARED_EXTERNAL)))
}

/// Whether an address is the node's own, so that its stack takes what is for it.
#[inline(always)]
pub(crate) fn is_own(address: u32) -> bool {
    // SAFETY: as for `frontend`.
    let whose = unsafe { ADDRESSES.get(address) };
    whose == Some(&OWN)
}

/// Whether an address is another node's.
#[inline(always)]
pub(crate) fn is_peer(address: u32) -> bool {
    // SAFETY: as for `frontend`.
    let whose = unsafe { ADDRESSES.get(address) };
    whose == Some(&PEER)
}

/// One slot of a service.
#[inline(always)]
pub(crate) fn backend(service: u32, slot: u32) -> Option<Backend> {
    let found = BACKENDS_SLOT.get_value_ptr_mut(0, as_words(&BackendKey { service, slot }))?;
    // SAFETY: as for `frontend_at`.
    Some(unsafe { found.cast::<Backend>().read() })
}

/// The slot that a place of a service leads to.
#[inline(always)]
pub(crate) fn slot(service: u32, place: u32) -> Option<u32> {
    let key = PlaceKey {
        service,
        part: place / pintle_ebpf_abi::PLACES,
    };
    // SAFETY: as for `frontend`.
    let part = unsafe { PLACES.get(key) }?;
    let slot = part.get((place % pintle_ebpf_abi::PLACES) as usize)?;
    Some(u32::from(*slot))
}

/// The turn of a new connection. Two at the same moment may have the same one.
#[inline(always)]
pub(crate) fn turn(service: u32) -> u32 {
    let Some(next) = TURNS.get_ptr_mut(service) else {
        _ = TURNS.insert(service, 1_u32, 0);
        return 0;
    };
    // SAFETY: elements of a map stay readable until the program ends; one that is reused costs another
    // service its turn.
    let turn = unsafe { next.read() };
    // SAFETY: as above, for writing.
    unsafe { next.write(turn.wrapping_add(1)) };
    turn
}

/// How many connections a backend has, of those that are counted.
#[inline(always)]
pub(crate) fn load(backend: &Backend) -> i32 {
    // SAFETY: LRU elements can be reused while we look; the worst is a connection that another backend
    // should have got.
    unsafe { LOADS.get(backend) }.copied().unwrap_or_default()
}

/// Remembers the connection of a socket until the socket is closed, or connects anew; false: there is no room.
#[inline(always)]
pub(crate) fn open(socket: u64, connection: &Connection) -> bool {
    let only_new = u64::from(BPF_NOEXIST);
    if OPEN.insert(socket, connection, only_new).is_ok() {
        return true;
    }
    // Hardly ever, so that nobody else pays for a look at what it had before.
    close(socket);
    OPEN.insert(socket, connection, only_new).is_ok()
}

/// Counts a connection that was opened (1) or has ended (-1) for its backend, if it is [`COUNTED`].
#[inline(always)]
pub(crate) fn count_load(connection: &Connection, change: i32) {
    if connection.flags & COUNTED == 0 {
        return;
    }
    let backend = connection.backend();
    if change < 0 {
        if load(&backend) > 0 {
            add(&backend, change);
        }
    } else if !add(&backend, change) && LOADS.insert(backend, change, BPF_NOEXIST.into()).is_err() {
        // Another processor was first.
        add(&backend, change);
    }
}

/// The connection of a socket, if it is remembered.
#[inline(always)]
pub(crate) fn connection(socket: u64) -> Option<&'static Connection> {
    // SAFETY: as for `frontend`.
    unsafe { OPEN.get(socket) }
}

/// The end of that, if it is remembered.
#[inline(always)]
pub(crate) fn close(socket: u64) {
    // Only this socket's own calls change its entry.
    let Some(connection) = connection(socket).copied() else {
        return;
    };
    if OPEN.remove(socket).is_ok() {
        count_load(&connection, -1);
    }
}

/// Adds to the connections of a backend; false if none are known.
#[inline(always)]
fn add(backend: &Backend, number: i32) -> bool {
    let Some(load) = LOADS.get_ptr_mut(backend) else {
        return false;
    };
    // SAFETY: elements of a map stay readable and writable until the program ends; one that is reused
    // costs another backend a connection more or less.
    unsafe { atomic_xadd::<i32, i32, { AtomicOrdering::Relaxed }>(load, number) };
    true
}

/// Whether the frontend at an address is for the client with that address, 0 for the node itself.
#[inline(always)]
pub(crate) fn admits(frontend: &Frontend, at: u32, client: u32) -> bool {
    if frontend.flags & RESTRICTED == 0 {
        return true;
    }
    if alias::is_of_ipv6(at) {
        let Some(client) = alias::address(client) else {
            return false;
        };
        return SOURCES_6.get(range6(frontend.service, client)) == Some(&1);
    }
    let source = Source {
        service: frontend.service,
        address: client,
    };
    SOURCES.get(Key::new(64, source)) == Some(&1)
}

#[inline(always)]
pub(crate) fn range6(id: u32, address: Address6) -> Key<Range6> {
    Key::new(Range6::PREFIX + 128, Range6::of(id, address))
}

/// The pod at an address, if it is on this node.
#[inline(always)]
pub(crate) fn pod(address: u32) -> Option<&'static Pod> {
    // SAFETY: as for `frontend`.
    unsafe { PODS.get(address) }
}

/// Whose share of the tables the pod at an address uses. The node itself, at 0, has that of [`UNOWNED`].
#[inline(always)]
pub(crate) fn owner_of_pod(address: u32) -> u32 {
    match pod(address).map(|pod| pod.flags >> OWNER_SHIFT) {
        None => UNOWNED,
        Some(UNOWNED) => pod_owner(address),
        Some(owner) => owner,
    }
}

/// What a socket believes it talks to.
#[inline(always)]
pub(crate) fn peer(key: &PeerKey) -> Option<Peer> {
    // SAFETY: LRU elements can be reused while we look. The key carries the socket's cookie,
    // so the worst is one reply that shows the address of another service.
    unsafe { PEERS.get(key) }.copied()
}

/// Remembers what a socket believes it talks to. False: that was known.
#[inline(always)]
pub(crate) fn remember_peer(key: &PeerKey, peer: &Peer) -> bool {
    // Each datagram comes here. A lookup keeps the entry alive too, and takes no lock.
    // SAFETY: as for `peer`.
    if unsafe { PEERS.get(key) } == Some(peer) {
        return false;
    }
    _ = PEERS.insert(key, peer, 0);
    true
}

#[inline(always)]
pub(crate) fn forget_peer(key: &PeerKey) {
    _ = PEERS.remove(key);
}

#[inline(always)]
pub(crate) fn forget_udp_flow(key: &UdpFlowKey) {
    _ = UDP_FLOWS.remove(key);
}

#[inline(always)]
pub(crate) fn forget_connected(key: &UdpFlowKey) {
    _ = CONNECTED.remove(key);
}

/// The backend this socket used for the frontend before.
#[inline(always)]
pub(crate) fn udp_flow(key: &UdpFlowKey) -> Option<Backend> {
    // SAFETY: LRU elements can be reused while we look; the worst is one datagram sent to a
    // backend of another service, which UDP clients must cope with.
    unsafe { UDP_FLOWS.get(key) }.copied()
}

/// Remembers the choice. Failure costs only stickiness.
#[inline(always)]
pub(crate) fn remember_udp_flow(key: &UdpFlowKey, backend: &Backend) {
    _ = UDP_FLOWS.insert(key, backend, 0);
}

/// Remembers a connected socket. Failure costs that it does not follow its Service.
#[inline(always)]
pub(crate) fn remember_connected(key: &UdpFlowKey, backend: &Backend) {
    _ = CONNECTED.insert(key, backend, 0);
}

/// Where the client went last. It may be written to: should the element be reused meanwhile, the
/// worst is a client of another service that gets a backend anew.
#[inline(always)]
pub(crate) fn affinity(key: &AffinityKey) -> Option<*mut Affinity> {
    Some(AFFINITIES_SLOT.get_value_ptr_mut(0, as_words(key))?.cast())
}

/// Remembers where the client goes. Failure costs only affinity.
#[inline(always)]
pub(crate) fn remember_affinity(key: &AffinityKey, affinity: &Affinity) {
    if let Some(map) = AFFINITIES_SLOT.get(0) {
        _ = map.insert(as_words(key), as_words(affinity), 0);
    }
}

#[inline(always)]
pub(crate) fn conntrack_setting(index: u32) -> u32 {
    CONNTRACK.get(index).copied().unwrap_or_default()
}

/// The pod at an address, if the packet is from its interface. Others' packets are dropped by [`pod`](crate::pod).
#[inline(always)]
pub(crate) fn sender(ctx: &TcContext, address: u32) -> Option<&'static Pod> {
    // SAFETY: the context is valid for the whole program.
    let ifindex = unsafe { (*ctx.skb.skb).ifindex };
    pod(address).filter(|pod| pod.ifindex == ifindex)
}

/// Whether nobody outside has a connection by way of this node. Until the agent says so, somebody may.
#[inline(always)]
pub(crate) fn is_quiet() -> bool {
    QUIET.get(ONLY_CLUSTER_IPS) == Some(&1) && QUIET.get(ASKED_FROM_OUTSIDE) != Some(&1)
}

/// The end of that: a client outside has asked for a ClusterIP, which the agent cannot know of before.
#[inline(always)]
pub(crate) fn end_quiet() {
    if let Some(asked) = QUIET.get_ptr_mut(ASKED_FROM_OUTSIDE) {
        // SAFETY: elements of an array are always there, and nobody writes anything else here.
        unsafe { asked.write(1) };
    }
}

/// Ports of source and destination of a datagram, after its first fragment.
#[inline(always)]
pub(crate) fn fragment(datagram: &FragmentKey) -> Option<[u16; 2]> {
    // SAFETY: LRU elements can be reused while we look; the worst is one datagram that arrives in part,
    // as if a fragment of it were lost.
    let ports = unsafe { FRAGMENTS.get(datagram) }.copied()?;
    let [a, b, c, d] = ports.to_ne_bytes();
    Some([u16::from_ne_bytes([a, b]), u16::from_ne_bytes([c, d])])
}

/// Remembers them for the fragments that follow. Failure costs the datagram.
#[inline(always)]
pub(crate) fn remember_fragment(datagram: &FragmentKey, [source, destination]: &[u16; 2]) {
    let ([a, b], [c, d]) = (source.to_ne_bytes(), destination.to_ne_bytes());
    _ = FRAGMENTS.insert(datagram, u32::from_ne_bytes([a, b, c, d]), 0);
}

/// The node's address, of the family that `other` is of.
#[inline(always)]
pub(crate) fn node(other: u32) -> Option<u32> {
    let known = if alias::is_of_ipv6(other) {
        NODE_6.get(NODE_ADDRESS)
    } else {
        NODE.get(NODE_ADDRESS)
    };
    known.copied().filter(|address| *address != 0)
}

/// Whether programs see what comes in from other nodes.
#[inline(always)]
pub(crate) fn has_uplink() -> bool {
    NODE.get(NODE_ADDRESS).is_some_and(|address| *address != 0)
}

/// The index of the VXLAN or WireGuard device.
#[inline(always)]
pub(crate) fn overlay_interface() -> Option<u32> {
    NODE.get(OVERLAY_INTERFACE).copied()
}

/// The node's address on an interface that leads to nodes behind routers, of the family that `other` is of;
/// `None`: it is another one.
#[inline(always)]
pub(crate) fn overlay(interface: u32, other: u32) -> Option<u32> {
    NODE.get(OVERLAY_INTERFACE)
        .filter(|overlay| **overlay == interface)?;
    let known = if alias::is_of_ipv6(other) {
        NODE_6.get(OVERLAY_ADDRESS)
    } else {
        NODE.get(OVERLAY_ADDRESS)
    };
    known.copied()
}

/// The set of ports that a rule set allows with an address. A global function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn allowed_ports(rules: u32, address: u32) -> u32 {
    let found = remote(rules, address);
    if !identity::is_indirect(found) {
        return found;
    }
    let key = RemoteKey {
        rules: found,
        address: remote(identity::directory_of(found), address).to_be(),
    };
    let ports = REMOTES.get(Key::new(RemoteKey::PREFIX + 32, key));
    ports.copied().unwrap_or(NO_PORT)
}

/// The value of the longest prefix of an address in a rule set or a directory.
#[inline(always)]
fn remote(rules: u32, address: u32) -> u32 {
    if alias::is_of_ipv6(address) {
        let Some(address) = alias::address(address) else {
            return NO_PORT;
        };
        let ports = REMOTES_6.get(range6(rules, address));
        return ports.copied().unwrap_or(NO_PORT);
    }
    let key = Key::new(RemoteKey::PREFIX + 32, RemoteKey { rules, address });
    REMOTES.get(&key).copied().unwrap_or(NO_PORT)
}

/// Whether a set of ports has this one.
#[inline(always)]
pub(crate) fn has_port(ports: u32, protocol: u16, port: u16) -> bool {
    let port = PortKey {
        ports,
        protocol,
        port,
    };
    PORTS.get(Key::new(PortKey::PREFIX + 16, port)).is_some()
}

/// What was decided of a flow. It may be written to: should the element be reused meanwhile, the
/// worst is another flow that is judged once more, or once less until the policies change.
#[inline(always)]
pub(crate) fn verdict(key: &FlowKey) -> Option<*mut Verdict> {
    Some(VERDICTS_SLOT.get_value_ptr_mut(0, as_words(key))?.cast())
}

/// Remembers what was decided. Failure costs that the next packet is judged too.
#[inline(always)]
pub(crate) fn remember_verdict(key: &FlowKey, verdict: &Verdict) {
    if let Some(map) = VERDICTS_SLOT.get(0) {
        _ = map.insert(as_words(key), as_words(verdict), 0);
    }
}

/// Of the policies.
#[inline(always)]
pub(crate) fn generation() -> u32 {
    GENERATION.get(0).copied().unwrap_or_default()
}

/// Counts a packet that did not pass.
#[inline(always)]
pub(crate) fn count_drop(pod: u32) {
    if let Some(count) = DROPS.get_ptr_mut(pod) {
        // SAFETY: this processor's value is nobody else's, and stays until the program ends.
        unsafe { *count += 1 };
    } else {
        _ = DROPS.insert(pod, 1_u64, 0);
    }
}

/// Counts something that did not get through.
#[inline(always)]
pub(crate) fn count_reason(reason: Reason) {
    if let Some(count) = REASONS.get_ptr_mut(reason as u32) {
        // SAFETY: this processor's value is nobody else's, and stays until the program ends.
        unsafe { *count += 1 };
    }
}

/// Tells the agent. While nobody reads and the buffer is full, that is all.
#[inline(always)]
pub(crate) fn tell(dropped: &Dropped) {
    _ = DROPPED.output::<Dropped>(dropped, 0);
}

/// What asks for a service: the protocol of a packet and, below it, its flags of TCP.
#[derive(Clone, Copy)]
pub(crate) struct Asker(pub(crate) u32);

impl Asker {
    /// A process, by its socket.
    pub(crate) const SOCKET: Self = Self(0);

    #[inline(always)]
    pub(crate) fn packet(protocol: u32, flags: u8) -> Self {
        Self(protocol << 8 | u32::from(flags))
    }

    /// Whether it is the SYN that opens a TCP connection.
    #[inline(always)]
    pub(crate) fn is_syn(self) -> bool {
        self.0 >> 8 == u32::from(IPPROTO_TCP) && opens(self.0 as u8)
    }

    /// Whether it opens a connection, or may do so: of datagrams nobody can tell.
    #[inline(always)]
    fn is_new(self) -> bool {
        self.0 >> 8 != u32::from(IPPROTO_TCP) || opens(self.0 as u8)
    }
}

/// Counts who asked for a service, and got a backend or was refused, but for stray packets of connections that it had.
/// `asker` is an [`Asker`]. A function of its own for the reason that `slot_of` of [`choice`](crate::choice) is one.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn count_service(service: u32, is_refused: u32, asker: u32) -> u32 {
    if !Asker(asker).is_new() {
        return 0;
    }
    let (connections, refused) = if is_refused == 0 { (1, 0) } else { (0, 1) };
    if let Some(count) = SERVICES.get_ptr_mut(service) {
        // SAFETY: as for `count_reason`.
        let count = unsafe { &mut *count };
        count.connections += connections;
        count.refused += refused;
    } else {
        let first = ServiceCount {
            connections,
            refused,
        };
        _ = SERVICES.insert(service, first, 0);
    }
    0
}
