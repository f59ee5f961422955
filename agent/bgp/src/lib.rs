//! A BGP-4 speaker (RFC 4271) that announces IPv4 and IPv6 unicast routes and imports none. It knows no Kubernetes
//! types. It only connects, so it needs no port of the host and no collision detection.
//!
//! ```text
//! Speaker::apply ──▶ one task per peer ◀──▶ TCP
//! Speaker::status ◀──────┘    ▲
//!                             ▼ routes, bytes, time
//!                       Session (pure)
//! ```
//!
//! | the session ends by | the router |
//! |---|---|
//! | [`Speaker::shutdown`], or the peer's removal | drops the routes at once |
//! | dropping the [`Speaker`], or a crash | keeps them for the restart time (RFC 4724) |
//! | a power loss or a hang | drops them after the hold time |

// Layer: types
mod error;
mod peer;

// Layer: protocol
mod decode;
mod encode;
mod session;

// Layer: I/O
mod driver;
mod speaker;
mod sys;

#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;

pub use peer::{
    Attributes, Community, Config, InvalidPassword, MAX_COMMUNITIES, Password, Peer, Routes, State,
    Status,
};
pub use speaker::Speaker;
