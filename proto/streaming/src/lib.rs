//! The server side of Kubernetes' streaming protocols, for the API server and for CRI.
//!
//! A client's upgraded HTTP/1.1 connection is on one side and a [`NodeStream`] on the other. The
//! caller authorizes the request and decides where the frames go.
//!
//! - [`remote`]: exec and attach, over WebSocket or SPDY/3.1.
//! - [`port_forward`]: connections to a pod's ports, over WebSocket or SPDY/3.1.
//! - [`upgrade`], [`websocket`], `spdy`, `channels`: the transports.

mod channels;
mod frames;
mod outcome;
pub mod port_forward;
pub mod remote;
mod spdy;
pub mod upgrade;
pub mod websocket;

pub use channels::Connection;
pub use frames::{FRAME_BYTES, FRAMES, Hangup, NodeStream, Sender, failure_of, truncated};
pub use outcome::Outcome;
pub use pintle_kube_types::Status;
