//! Why a session ends, and the NOTIFICATION that tells the router.

use std::io;
use std::net::{IpAddr, Ipv4Addr};

use netgauze_bgp_pkt::iana::BgpMessageType;
use netgauze_bgp_pkt::notification::{
    BgpNotificationMessage as Notification, CeaseError, FiniteStateMachineError,
    HoldTimerExpiredError, MessageHeaderError, OpenMessageError, UpdateMessageError,
};
use netgauze_bgp_pkt::wire::deserializer::open::BgpOpenMessageParsingError;

use crate::peer::State;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("failed to connect")]
    Connect(#[source] io::Error),
    #[error("failed to enable TCP MD5 signatures (CONFIG_TCP_MD5SIG)")]
    Md5(#[source] io::Error),
    // TCP drops a segment with a wrong, missing or unexpected signature in silence.
    #[error("no response from the router; check its address, its firewall and whether it {}",
        if *.has_password { "has the same MD5 password" } else { "requires an MD5 password" })]
    ConnectTimeout { has_password: bool },
    #[error("the router closed the connection; check that it has a neighbor {0}")]
    Rejected(IpAddr),
    #[error("the router closed the connection")]
    Closed,
    #[error("the router has accepted no data for the hold time")]
    SendTimeout,
    #[error("the connection failed")]
    Io(#[source] io::Error),
    #[error("the router sent NOTIFICATION {0}")]
    Notified(String),
    #[error("hold timer expired: no message from the router for {0} s")]
    HoldTimer(u64),
    #[error("invalid message header: expected the BGP marker")]
    Marker,
    #[error("invalid message length {0}")]
    Length(u16),
    #[error("invalid message type {0}")]
    Type(u8),
    #[error("invalid OPEN message: {0}")]
    Open(BgpOpenMessageParsingError),
    #[error("invalid UPDATE message: its fields exceed its length")]
    Update,
    #[error("unexpected {0} message in state {1}")]
    Unexpected(BgpMessageType, State),
    #[error("the router is in AS {actual}, expected AS {expected}")]
    PeerAs { actual: u32, expected: u32 },
    #[error("the router has this node's router ID {0}")]
    RouterId(Ipv4Addr),
    #[error(
        "the router's hold time is 0, so it would never detect a dead node; expected at least 3 s"
    )]
    NoHoldTime,
    #[error("the router sent too many messages")]
    Flood,
    #[error("failed to encode a message")]
    Encode(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("internal error: the session panicked")]
    Panic,
}

impl Error {
    /// RFC 4271, section 6.
    pub(crate) fn notification(&self) -> Option<Notification> {
        use Notification::{MessageHeaderError as Header, OpenMessageError as Open};
        let value = Box::default();
        Some(match self {
            Self::Marker => Header(MessageHeaderError::ConnectionNotSynchronized { value }),
            Self::Length(length) => Header(MessageHeaderError::BadMessageLength {
                value: length.to_be_bytes().into(),
            }),
            Self::Type(kind) => Header(MessageHeaderError::BadMessageType {
                value: [*kind].into(),
            }),
            Self::Open(error) => Open(error.clone().into()),
            Self::PeerAs { .. } => Open(OpenMessageError::BadPeerAs { value }),
            Self::RouterId(_) => Open(OpenMessageError::BadBgpIdentifier { value }),
            Self::NoHoldTime => Open(OpenMessageError::UnacceptableHoldTime { value }),
            Self::Update => {
                Notification::UpdateMessageError(UpdateMessageError::MalformedAttributeList {
                    value,
                })
            }
            Self::HoldTimer(_) => {
                Notification::HoldTimerExpiredError(HoldTimerExpiredError::Unspecific {
                    sub_code: 0,
                    value,
                })
            }
            Self::Unexpected(..) => {
                Notification::FiniteStateMachineError(FiniteStateMachineError::Unspecific { value })
            }
            Self::Flood => Notification::CeaseError(CeaseError::OutOfResources { value }),
            _ => return None,
        })
    }
}
