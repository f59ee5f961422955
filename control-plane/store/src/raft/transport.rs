//! How messages reach other members.
//!
//! Watches and changes nothing: the seam between the group and the network. [`super::grpc`]
//! carries messages over mutual TLS; tests carry them through memory, with every fault a network
//! has. Who sends must know one thing of a failure: whether the message may have arrived, for
//! only then may it not be sent again to another member.

use futures_util::future::BoxFuture;
use pintle_progress::Progress;
use pintle_proto::raft::{Kind, RaftRequest, RaftResponse};

use super::message;

/// Messages that only show liveness are smaller than this, and a full TCP segment is larger.
pub(crate) const LARGE_BYTES: usize = 1024;
/// An append without entries is smaller than this.
const EMPTY_APPEND_BYTES: usize = 128;

/// Each lane to a member is a connection of its own, so that liveness never waits behind data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Heartbeats, votes, read indexes and all else that is always small.
    Control,
    /// Entries, proposals and snapshots.
    Bulk,
    /// The large ones of those, while the link is narrow.
    Paced,
}

impl Lane {
    pub(crate) fn of(request: &RaftRequest) -> Self {
        let is_empty = || {
            request.body.len() < EMPTY_APPEND_BYTES
                && message::decode_append(request.body.clone())
                    .is_ok_and(|append| append.entries.is_empty())
        };
        match request.kind() {
            Kind::Snapshot | Kind::Propose => Self::Bulk,
            Kind::Append if !is_empty() => Self::Bulk,
            _ => Self::Control,
        }
    }
}

/// Another member, and where to reach it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Peer {
    /// Its id within the group.
    pub id: u64,
    /// `HOST:PORT`, as recorded in the membership.
    pub address: String,
}

/// Why a message got no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// It never left: the member is not reachable.
    #[error("member {id} at {address:?} is not reachable: {cause}")]
    Unsent {
        /// The member.
        id: u64,
        /// Its address.
        address: String,
        /// The network's reason.
        cause: String,
    },
    /// It left, and no answer came: it may have been acted on.
    #[error("member {id} at {address:?} did not respond: {cause}")]
    Unanswered {
        /// The member.
        id: u64,
        /// Its address.
        address: String,
        /// The network's reason.
        cause: String,
    },
}

impl TransportError {
    /// A message that never left.
    pub fn unsent(peer: &Peer, cause: impl Into<String>) -> Self {
        Self::Unsent {
            id: peer.id,
            address: peer.address.clone(),
            cause: cause.into(),
        }
    }

    /// A message without an answer.
    pub fn unanswered(peer: &Peer, cause: impl Into<String>) -> Self {
        Self::Unanswered {
            id: peer.id,
            address: peer.address.clone(),
            cause: cause.into(),
        }
    }
}

/// What an operator can do when another server has the address of a member.
pub(super) fn displaced(member: u64) -> String {
    format!(
        "if the address of member {member} has changed, restart it to advertise the new one; if \
         it is permanently lost, run `pintle member remove {member}`"
    )
}

/// Carries messages to other members.
pub trait Transport: Send + Sync + 'static {
    /// Carries one message to `peer` and brings its answer. Dropping the future gives the
    /// answer up, not necessarily the message. It fails by itself once `peer` has gone silent.
    fn call(
        &self,
        peer: Peer,
        request: RaftRequest,
    ) -> BoxFuture<'static, Result<RaftResponse, TransportError>>;

    /// Advances while a large message to or from this member is in transit.
    fn bulk(&self) -> Progress {
        Progress::default()
    }
}

/// No transport: for a store that is alone in its group.
#[derive(Debug, Clone, Copy, Default)]
pub struct Unconnected;

impl Transport for Unconnected {
    fn call(
        &self,
        peer: Peer,
        _request: RaftRequest,
    ) -> BoxFuture<'static, Result<RaftResponse, TransportError>> {
        Box::pin(async move {
            Err(TransportError::unsent(
                &peer,
                "this member was started without a peer address",
            ))
        })
    }
}
