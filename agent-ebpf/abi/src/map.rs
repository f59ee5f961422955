//! Names of the maps in the object, also their pins.

/// `FrontendKey` → `Frontend`.
pub const FRONTENDS: &str = "FRONTENDS";
/// `BackendKey` → `Backend`.
pub const BACKENDS: &str = "BACKENDS";
/// `PlaceKey` → `PLACES` slots of 16 bits.
pub const PLACES: &str = "PLACES";
/// `Frontend::service` → the turn of the next connection.
pub const TURNS: &str = "TURNS";
/// Prefix of a `Source` → 1 to let clients from there in, 0 not to; the longest one counts.
pub const SOURCES: &str = "SOURCES";
/// `PeerKey` → `Peer`.
pub const PEERS: &str = "PEERS";
/// `UdpFlowKey` → `Backend`, of unconnected sockets.
pub const UDP_FLOWS: &str = "UDP_FLOWS";
/// The same of connected ones, which were translated once, when they were.
pub const CONNECTED: &str = "CONNECTED";
/// Cookie of a socket → `Connection` that it has through a Service.
pub const OPEN: &str = "OPEN";
/// `Backend` → connections that are open; below 0 means none.
pub const LOADS: &str = "LOADS";
/// `AffinityKey` → `Affinity`.
pub const AFFINITIES: &str = "AFFINITIES";
/// A slot for the address of a pod or a backend → 1 once SNAT has used a port below `FIRST_PORT` for it.
pub const LOW_PORTS: &str = "LOW_PORTS";
/// One entry, with the arrays that only the programs use.
pub const ARENA: &str = "ARENA";
/// `FragmentKey` → ports of source and destination.
pub const FRAGMENTS: &str = "FRAGMENTS";
/// `NODE_ADDRESS`, `OVERLAY_INTERFACE` or `OVERLAY_ADDRESS` → that.
pub const NODE: &str = "NODE";
/// `NODE_ADDRESS` or `OVERLAY_ADDRESS` → alias of that of IPv6, or 0.
pub const NODE_6: &str = "NODE_6";
/// `Address6` of the cluster → its alias.
pub const ALIASES: &str = "ALIASES";
/// Alias → `Address6`; and address of a pod of this node → the one it has of IPv6.
pub const ALIASED: &str = "ALIASED";
/// `Address6` of a client outside → its alias.
pub const CLIENTS: &str = "CLIENTS";
/// The other way round.
pub const CLIENT_ADDRESSES: &str = "CLIENT_ADDRESSES";
/// `Address6` that an isolated pod talks with → its alias.
pub const REMOTE_ALIASES: &str = "REMOTE_ALIASES";
/// The other way round.
pub const REMOTE_ADDRESSES: &str = "REMOTE_ADDRESSES";
/// `Range6` of a service number by longest prefix → as `SOURCES`.
pub const SOURCES_6: &str = "SOURCES_6";
/// `Range6` of a rule set by longest prefix → as `REMOTES`.
pub const REMOTES_6: &str = "REMOTES_6";
/// `ONLY_CLUSTER_IPS` or `ASKED_FROM_OUTSIDE` → 1 if that is so.
pub const QUIET: &str = "QUIET";
/// Address of a node → `OWN`, `PEER` or `NODE_EXTERNAL`; external address of Services → `EXTERNAL` or `SHARED_EXTERNAL`.
pub const ADDRESSES: &str = "ADDRESSES";
/// `Range6` of an address on one of the node's interfaces → 1.
pub const LOCAL_ADDRESSES: &str = "LOCAL_ADDRESSES";
/// `Range6` of an added ServiceCIDR by longest prefix → 1.
pub const SERVICE_CIDRS: &str = "SERVICE_CIDRS";
/// Address of a pod on this node → `Pod`.
pub const PODS: &str = "PODS";
/// Cookie of a network namespace → address of the pod it belongs to, 0 for the host's.
pub const NAMESPACES: &str = "NAMESPACES";
/// `RemoteKey` by longest prefix → first half of `PortKey`s, `NO_PORT` or `EVERY_PORT`; see also [`crate::identity`].
pub const REMOTES: &str = "REMOTES";
/// `PortKey` by longest prefix → 1: allowed.
pub const PORTS: &str = "PORTS";
/// `FlowKey`, the pod being the source → `Verdict`.
pub const VERDICTS: &str = "VERDICTS";
/// 0 → generation of the policies.
pub const GENERATION: &str = "GENERATION";
/// Address of a pod → packets that policies did not let pass, on each processor.
pub const DROPS: &str = "DROPS";
/// `Reason` → how often something did not get through for it, on each processor.
pub const REASONS: &str = "REASONS";
/// Ring buffer of `Dropped`: some of what did not get through, for the agent.
pub const DROPPED: &str = "DROPPED";
/// `FOLLOWED_UNTIL` or `LOST_EVENTS` → that.
pub const FOLLOWED: &str = "FOLLOWED";
/// Ring buffer of `FlowEvent`: connections, for who follows them.
pub const FLOW_EVENTS: &str = "FLOW_EVENTS";
/// `Frontend::service` → `ServiceCount`, on each processor. Only of those that were asked for.
pub const SERVICES: &str = "SERVICES";
/// One entry, which the agent sets to 1 while the XDP program must pass every frame to TC. It is not pinned, and ends with
/// the program.
pub const XDP_PAUSED: &str = "XDP_PAUSED";
/// Cookie of a TCP socket that may be the kernel's own → `Connection`. The `connect` hook writes it. No hook reports the
/// end of such a socket, so the entry stays until it is evicted.
pub const KERNEL_SOCKETS: &str = "KERNEL_SOCKETS";

/// The maps that start small, each with its slot: an array of one map, through which the programs find it.
pub const GROWING: [(&str, &str); 4] = [
    (FRONTENDS, "FRONTENDS_SLOT"),
    (BACKENDS, "BACKENDS_SLOT"),
    (AFFINITIES, "AFFINITIES_SLOT"),
    (VERDICTS, "VERDICTS_SLOT"),
];
/// An index in [`GROWING`] → the capacity to which that map may grow. Only user space reads it.
pub const LIMITS: &str = "LIMITS";
