//! The two ends of a stream of `StreamFrame`s: the protocol server's and the agent's.

use bytes::Bytes;
use pintle_kube_types::status::{Reason, Status};
use pintle_proto::node::stream_frame::Frame;
use pintle_proto::node::{Channel, StreamData, StreamFrame};
use tokio::sync::mpsc;

/// The most output in one frame: what a pipe holds. Each frame costs wakeups and system calls on every hop.
pub const FRAME_BYTES: usize = 64 << 10;
/// Frames in a queue of one stream and direction. A slow reader then stops the writer.
pub const FRAMES: usize = 8;

/// The two directions of one stream to a node's agent.
#[derive(Debug)]
pub struct NodeStream {
    /// Frames from the agent.
    pub frames_in: mpsc::Receiver<StreamFrame>,
    /// Frames to the agent.
    pub frames_out: mpsc::Sender<StreamFrame>,
}

impl NodeStream {
    /// A stream within one process, and the agent's end of it.
    pub fn local() -> (Self, mpsc::Receiver<StreamFrame>, Sender) {
        let (sender, frames_in) = Sender::channel();
        let (frames_out, incoming) = mpsc::channel(FRAMES);
        let stream = Self {
            frames_in,
            frames_out,
        };
        (stream, incoming, sender)
    }
}

/// The frames of one stream to the server.
#[derive(Clone, Debug)]
pub struct Sender(mpsc::Sender<StreamFrame>);

/// The other side has gone.
#[derive(Clone, Copy, Debug, thiserror::Error, PartialEq, Eq)]
#[error("the peer disconnected")]
pub struct Hangup;

impl Sender {
    /// A sender and its other end.
    pub fn channel() -> (Self, mpsc::Receiver<StreamFrame>) {
        let (sender, receiver) = mpsc::channel(FRAMES);
        (Self(sender), receiver)
    }

    /// Sends bytes of one channel.
    pub async fn data(&self, channel: Channel, data: impl Into<Bytes>) -> Result<(), Hangup> {
        let data = data.into();
        let channel = channel.into();
        self.frame(Frame::Data(StreamData { channel, data })).await
    }

    /// Says that a channel has ended.
    pub async fn close(&self, channel: Channel) -> Result<(), Hangup> {
        self.frame(Frame::Close(channel.into())).await
    }

    /// Waits until nobody listens any more.
    pub async fn hung_up(&self) {
        self.0.closed().await;
    }

    /// Sends any frame.
    pub async fn frame(&self, frame: Frame) -> Result<(), Hangup> {
        let frame = Some(frame);
        self.0
            .send(StreamFrame { frame })
            .await
            .map_err(|_error: mpsc::error::SendError<StreamFrame>| Hangup)
    }
}

/// The failure of a stream that ended before the agent's final status.
pub fn truncated() -> Status {
    Status::internal_error("the node's stream ended without a result")
}

/// The failure an agent reports, or `None` for success.
pub fn failure_of(status: &[u8]) -> Option<Status> {
    let status: serde_json::Value = serde_json::from_slice(status).ok()?;
    if status.get("status").and_then(serde_json::Value::as_str) == Some("Success") {
        return None;
    }
    let text = |field: &str| {
        status
            .get(field)
            .and_then(serde_json::Value::as_str)
            .unwrap_or_default()
    };
    let mut failure = Status::new(Reason::parse(text("reason")), text("message"));
    let code = status.get("code").and_then(serde_json::Value::as_u64);
    if let Some(code) = code.and_then(|code| u16::try_from(code).ok())
        && code >= 400
    {
        failure.code = code;
    }
    Some(failure)
}
