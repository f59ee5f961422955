//! A history: what clients, servers and an operator do, in terms that hold for any cluster. Pure.
//!
//! Every sequence of steps is valid, so that shrinking can remove any of them. A step on a closed socket does nothing.

use serde::{Deserialize, Serialize};

/// The number of client sockets that a history can have open.
pub(super) const SOCKETS: u8 = 3;
/// The number of Services of a history.
pub(super) const SERVICES: u8 = 2;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct History {
    pub(super) seed: u64,
    pub(super) protocol: Protocol,
    pub(super) family: Family,
    pub(super) steps: Vec<Step>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) enum Protocol {
    Tcp,
    Mptcp,
    Udp,
}

impl Protocol {
    pub(super) fn api_name(self) -> &'static str {
        if self == Self::Udp { "UDP" } else { "TCP" }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) enum Family {
    V4,
    V6,
    /// IPv4 on IPv6 sockets, as Java uses it.
    Mapped,
}

impl Family {
    pub(super) const BOTH: [Self; 2] = [Self::V4, Self::V6];

    /// The position in a dual-stack list.
    pub(super) fn index(self) -> usize {
        usize::from(self == Self::V6)
    }

    pub(super) fn api_name(self) -> &'static str {
        ["IPv4", "IPv6"][self.index()]
    }
}

/// A is the server, and B is the worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(super) enum Node {
    A,
    B,
}

impl Node {
    pub(super) const BOTH: [Self; 2] = [Self::A, Self::B];

    pub(super) fn other(self) -> Self {
        Self::BOTH[1 - self as usize]
    }

    pub(super) fn name(self) -> &'static str {
        ["a", "b"][self as usize]
    }
}

/// A network namespace. Each has a server on [`Port::Backend`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(super) enum Host {
    /// One of two machines behind a router.
    Outside(u8),
    Node(Node),
    Pod(Node),
    /// A pod that is annotated for translation per packet.
    MeshPod(Node),
    /// The history's own pod, while it has a host port.
    OwnPod(Node),
}

impl Host {
    pub(super) const PODS: [Self; 4] = [
        Self::Pod(Node::A),
        Self::Pod(Node::B),
        Self::MeshPod(Node::A),
        Self::MeshPod(Node::B),
    ];
    pub(super) const MACHINES: [Self; 4] = [
        Self::Node(Node::A),
        Self::Node(Node::B),
        Self::Outside(0),
        Self::Outside(1),
    ];

    /// The hosts that all histories share.
    pub(super) fn shared() -> Vec<Self> {
        [Self::PODS, Self::MACHINES].concat()
    }

    pub(super) fn node(self) -> Option<Node> {
        match self {
            Self::Outside(_) => None,
            Self::Node(it) | Self::Pod(it) | Self::MeshPod(it) | Self::OwnPod(it) => Some(it),
        }
    }
}

/// One of a history's port numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Port {
    /// The kernel chooses it.
    Any,
    /// A fixed port in Linux's default ephemeral range.
    Fixed,
    /// A fixed port above that range, where Pintle prefers to take SNAT ports.
    High,
    /// A privileged port, as NFS clients have.
    Low,
    Backend,
    /// The NodePort of this Service.
    Node(u8),
    /// The `hostPort`.
    Host,
}

/// An address and port. The numbers are those of the history's Services.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Target {
    ClusterIp(u8),
    NodePort(u8, Node),
    /// The router sends it to node B.
    LoadBalancer(u8),
    /// The router sends it to node A.
    ExternalIp(u8),
    HostPort(Node),
    Direct(Host),
}

impl Target {
    pub(super) fn service(self) -> Option<u8> {
        match self {
            Self::ClusterIp(it)
            | Self::NodePort(it, _)
            | Self::LoadBalancer(it)
            | Self::ExternalIp(it) => Some(it),
            Self::HostPort(_) | Self::Direct(_) => None,
        }
    }
}

/// A Service's departure from the defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Setting {
    ExternalLocal,
    InternalLocal,
    Affinity,
    /// `loadBalancerSourceRanges` admits only this outside machine.
    SourceRange(u8),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Condition {
    Ready,
    /// The endpoint is terminating, and still serving.
    Terminating,
    NotReady,
}

/// A write to the API. The history continues once both clusters have applied it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Change {
    /// Creates or updates a Service of the type LoadBalancer.
    Service(u8, Vec<Setting>),
    DeleteService(u8),
    Endpoints(u8, Vec<(Host, Condition)>),
    /// Deletes the pod with the host port, and creates another if a node is given.
    HostPort(Option<Node>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum End {
    Client,
    Server,
}

/// How a message is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Shape {
    Small,
    /// Three fragments or segments.
    Large,
    /// As `Large`, and the first part arrives last if the sender is outside.
    Reordered,
    /// Two CPUs each send a small message at the same instant.
    Raced,
    /// A datagram that the server does not echo.
    Unanswered,
}

/// What happens to an open socket, or to the server's end of its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Action {
    /// A UDP server sends to the address from which it last heard this socket.
    Send(End, Shape),
    /// Changes a UDP socket's destination, with `connect` if it is connected.
    Retarget(Target),
    HalfClose(End),
    Close(End),
    Reset(End),
    /// Closes a TCP socket without a packet, as a power loss does.
    Vanish(End),
    /// Sends a segment with these TCP flags, far outside the window.
    Stray(End, u8),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Client {
    pub(super) host: Host,
    pub(super) port: Port,
    pub(super) target: Target,
    /// False for a UDP socket that uses `sendto`.
    pub(super) connects: bool,
}

/// Many short connections from ephemeral ports. Outside, each has its own address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Burst {
    pub(super) host: Host,
    pub(super) target: Target,
    pub(super) count: u16,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Step {
    Change(Change),
    /// Opens the socket with this number, unless it is open.
    Open(u8, Client),
    On(u8, Action),
    /// Starts or stops a node's own listener.
    Listen(Node, Port, bool),
    Burst(Burst),
    /// Waits for this many seconds.
    Idle(u64),
    /// Kills node B's agent. It starts again before the next step that is not a socket call.
    KillAgent,
    StartAgent,
}

impl Step {
    pub(super) fn socket(&self) -> Option<u8> {
        match *self {
            Self::Open(it, _) | Self::On(it, _) => Some(it),
            _ => None,
        }
    }
}

impl History {
    pub(super) fn idle_seconds(&self) -> u64 {
        let seconds = |step: &Step| if let Step::Idle(it) = step { *it } else { 0 };
        self.steps.iter().map(seconds).sum()
    }
}
