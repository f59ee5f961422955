//! The desired and the observed state of a peer.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;

/// Per route.
pub const MAX_COMMUNITIES: usize = 128;

/// A router and what to announce to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// A change restarts the session.
    pub config: Config,
    /// All routes: End-of-RIB follows them, and the router then drops any others that it has kept.
    pub routes: Routes,
}

/// The parameters of a session. Its local address is the next hop for routes of that family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The router.
    pub address: SocketAddr,
    /// The router's AS.
    pub peer_asn: u32,
    /// The session is iBGP if this is the router's AS too.
    pub local_asn: u32,
    /// The local BGP identifier.
    pub router_id: Ipv4Addr,
    /// For TCP MD5 signatures (RFC 2385).
    pub password: Option<Password>,
    /// In seconds, at least 3. The router's applies if it is shorter.
    pub hold_time: u16,
    /// In seconds, at most 4095. Zero disables graceful restart.
    pub restart_time: u16,
    /// Enables IPv4 routes on an IPv6 session.
    pub next_hop_v4: Option<Ipv4Addr>,
    /// Enables IPv6 routes on an IPv4 session.
    pub next_hop_v6: Option<Ipv6Addr>,
    /// Follows the IPv6 next hop, if that shares a subnet with the router (RFC 2545, section 3).
    pub link_local: Option<Ipv6Addr>,
}

/// The flags of graceful restart in an OPEN (RFC 4724, section 3).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Restart {
    /// The R bit: this side, and not the router, ended the last established session.
    pub(crate) has_restarted: bool,
    /// The F bit: the node has kept forwarding since then.
    pub(crate) has_forwarded: bool,
}

impl Config {
    pub(crate) fn is_internal(&self) -> bool {
        self.local_asn == self.peer_asn
    }
}

/// A TCP MD5 key.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(Vec<u8>);

/// A key that Linux would refuse, or take for a request to disable signatures.
#[derive(Debug, thiserror::Error)]
#[error("invalid password: expected 1 to {} bytes", Password::MAX_LENGTH)]
pub struct InvalidPassword;

impl Password {
    pub(crate) const MAX_LENGTH: usize = 80;

    /// Checks the length.
    pub fn new(key: Vec<u8>) -> Result<Self, InvalidPassword> {
        let is_valid = (1..=Self::MAX_LENGTH).contains(&key.len());
        is_valid.then_some(Self(key)).ok_or(InvalidPassword)
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Password(..)")
    }
}

/// Prefixes without host bits, and their attributes.
pub type Routes = BTreeMap<IpNet, Arc<Attributes>>;

/// The configurable path attributes.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Attributes {
    /// At most [`MAX_COMMUNITIES`].
    pub communities: BTreeSet<Community>,
    /// Sent over iBGP only. The default is 100.
    pub local_pref: Option<u32>,
}

/// A tag for the router's policies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Community {
    /// RFC 1997.
    Standard(u32),
    /// RFC 8092.
    Large(u32, u32, u32),
}

/// The states of RFC 4271, section 8, that a speaker without a listener has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum State {
    /// The session has failed and is being retried.
    Idle,
    /// The first attempt is in progress.
    #[default]
    Connect,
    /// Waiting for the router's OPEN.
    OpenSent,
    /// Waiting for the router to accept ours.
    OpenConfirm,
    /// Routes are announced.
    Established,
}

impl fmt::Display for State {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, out)
    }
}

/// A peer's session. Retries that fail in the same way do not change it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The steps of the handshake are not reported.
    pub state: State,
    /// The number of routes sent. BGP does not tell whether the router's policy accepts them.
    pub announced: usize,
    /// Whether both sides support graceful restart.
    pub graceful_restart: bool,
    /// Whether both sides have enabled IPv4 unicast. The session leaves out the routes of a family that they have not.
    pub ipv4: bool,
    /// The same for IPv6.
    pub ipv6: bool,
    /// Why the session is down. Text from the router is escaped.
    pub error: Option<String>,
    /// Why an established session does not carry all routes of its families.
    pub warning: Option<String>,
    /// How often the session has been established.
    pub established_total: u64,
}
