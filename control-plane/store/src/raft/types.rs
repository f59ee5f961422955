//! openraft's types filled in, and conversions to the log's own.
//!
//! Watches and changes nothing.

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use openraft::{
    AnyError, BasicNode, CommittedLeaderId, EntryPayload, LeaderId, LogId, Membership,
    StorageIOError, Vote,
};
use pintle_util::error::chain;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::error::StoreError;
use crate::mvcc::base::Base;
use crate::request::{self, DecodeError, Outcome, Request};
use crate::wal::frame::{self, Payload, Position};

openraft::declare_raft_types!(
    /// The store's Raft group.
    pub(crate) TypeConfig:
        D = Proposal,
        R = Applied,
        NodeId = u64,
        Node = BasicNode,
        SnapshotData = SnapshotData,
        AsyncRuntime = super::runtime::Untimed,
);

/// The index of a proposal, once it is in this member's log.
pub(crate) type Appended = Arc<OnceLock<u64>>;

/// What one log entry proposes: a batch of requests.
#[derive(Clone)]
pub(crate) struct Proposal {
    pub(crate) requests: Arc<[Request]>,
    /// The batch in bytes, which the log and every other member get.
    encoded: Arc<OnceLock<Bytes>>,
    /// Set by the log when it takes the entry; neither stored nor sent.
    appended: Option<Appended>,
}

impl Proposal {
    /// A batch; `appended` learns where in the log it is.
    pub(crate) fn new(requests: Arc<[Request]>, appended: Option<Appended>) -> Self {
        Self {
            requests,
            encoded: Arc::default(),
            appended,
        }
    }

    /// The inverse of [`Self::encoded`].
    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let requests = request::decode(bytes.clone())?;
        Ok(Self {
            requests: requests.into(),
            encoded: Arc::new(bytes.into()),
            appended: None,
        })
    }

    fn encoded(&self) -> &Bytes {
        self.encoded.get_or_init(|| request::encode(&self.requests))
    }

    /// Whether this member proposed it, as leader, and has not been started again since.
    pub(crate) fn is_own(&self) -> bool {
        self.appended.is_some()
    }

    /// It is in the log.
    pub(crate) fn appended(&self, index: u64) {
        if let Some(appended) = &self.appended {
            appended.get_or_init(|| index);
        }
    }
}

impl PartialEq for Proposal {
    fn eq(&self, other: &Self) -> bool {
        self.requests == other.requests
    }
}

impl Eq for Proposal {}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} requests", self.requests.len())
    }
}

impl Serialize for Proposal {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.encoded())
    }
}

impl<'de> Deserialize<'de> for Proposal {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = Bytes::deserialize(deserializer)?;
        Self::decode(bytes).map_err(de::Error::custom)
    }
}

/// What applying an entry came to: one outcome per request.
#[derive(Debug, Default)]
pub(crate) struct Applied(pub(crate) Vec<Outcome>);

impl Serialize for Applied {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Applied {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::deserialize(deserializer).map(Self)
    }
}

/// A snapshot.
#[derive(Default)]
pub(crate) enum SnapshotData {
    /// None yet.
    #[default]
    Empty,
    /// A consistent view of this member's state. Nothing is copied until it is sent.
    View(Arc<Base>),
    /// Another member's state, complete and on disk beside this member's own.
    Received(PathBuf),
}

impl fmt::Debug for SnapshotData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Empty => "Empty",
            Self::View(_) => "View",
            Self::Received(_) => "Received",
        })
    }
}

/// openraft's entry.
pub(crate) type RaftEntry = openraft::Entry<TypeConfig>;
/// openraft's storage error.
pub(crate) type RaftStorageError = openraft::StorageError<u64>;
/// openraft's membership.
pub(crate) type RaftMembership = Membership<u64, BasicNode>;

/// To the log's position.
pub(crate) fn position(id: LogId<u64>) -> Position {
    Position {
        term: id.leader_id.term,
        index: id.index,
    }
}

/// From the log's position.
pub(crate) fn log_id(position: Position) -> LogId<u64> {
    LogId::new(
        // Its node is not part of it.
        CommittedLeaderId::new(position.term, 0),
        position.index,
    )
}

/// As the node of a vote that is nobody's.
const NOBODY: u64 = u64::MAX;

/// To the log's vote.
pub(crate) fn encode_vote(vote: &Vote<u64>) -> frame::Vote {
    frame::Vote {
        term: vote.leader_id.term,
        node: vote.leader_id.voted_for.unwrap_or(NOBODY),
        committed: vote.committed,
    }
}

/// From the log's vote.
pub(crate) fn decode_vote(vote: frame::Vote) -> Vote<u64> {
    let leader_id = LeaderId {
        term: vote.term,
        voted_for: Some(vote.node).filter(|node| *node != NOBODY),
    };
    Vote {
        leader_id,
        committed: vote.committed,
    }
}

/// To the log's entry.
pub(crate) fn encode_entry(entry: &RaftEntry) -> Result<frame::Entry, StoreError> {
    let payload = match &entry.payload {
        EntryPayload::Blank => Payload::Blank,
        EntryPayload::Normal(proposal) => Payload::Requests(proposal.encoded().clone()),
        EntryPayload::Membership(membership) => Payload::Membership(encode_membership(membership)?),
    };
    Ok(frame::Entry {
        position: position(entry.log_id),
        payload,
    })
}

/// From the log's entry.
pub(crate) fn decode_entry(entry: frame::Entry) -> Result<RaftEntry, StoreError> {
    let payload = match entry.payload {
        Payload::Blank => EntryPayload::Blank,
        Payload::Requests(bytes) => {
            EntryPayload::Normal(Proposal::decode(bytes).map_err(|error| undecodable(&error))?)
        }
        Payload::Membership(bytes) => EntryPayload::Membership(decode_membership(&bytes)?),
    };
    Ok(RaftEntry {
        log_id: log_id(entry.position),
        payload,
    })
}

/// The membership as stored.
pub(crate) fn encode_membership(membership: &RaftMembership) -> Result<Bytes, StoreError> {
    let bytes = serde_json::to_vec(membership).map_err(|error| undecodable(&error))?;
    Ok(bytes.into())
}

/// The inverse of [`encode_membership`].
pub(crate) fn decode_membership(bytes: &[u8]) -> Result<RaftMembership, StoreError> {
    serde_json::from_slice(bytes).map_err(|error| undecodable(&error))
}

fn undecodable(error: &dyn std::error::Error) -> StoreError {
    StoreError::Failed {
        cause: format!("failed to decode a log entry: {}", chain(error)),
    }
}

/// A store error in openraft's clothes.
pub(crate) fn storage_error(
    wrap: impl FnOnce(AnyError) -> StorageIOError<u64>,
    error: &StoreError,
) -> RaftStorageError {
    wrap(AnyError::error(chain(error))).into()
}
