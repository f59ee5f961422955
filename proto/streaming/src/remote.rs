//! exec and attach over WebSocket or SPDY.
//!
//! Watches and changes no state. In a WebSocket, one binary message carries one channel number
//! and its bytes: 0 stdin, 1 stdout, 2 stderr, 3 the final Status, 4 the terminal's size and,
//! since `v5.channel.k8s.io`, 255 with the number of a channel that the client has closed. On
//! SPDY the client opens one stream for each of them. See Kubernetes'
//! `apimachinery/pkg/util/remotecommand`.
//!
//! Before v4 the error channel carries only the message of a failure; before v3 SPDY has no resize stream.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt as _, StreamExt as _};
use http::{Request, Response};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use pintle_kube_types::status::Status;
use pintle_proto::node::open_stream::Target;
use pintle_proto::node::stream_frame::Frame;
use pintle_proto::node::{Channel, StreamData, StreamFrame, TerminalSize};
use serde::Deserialize;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role};
use tokio_tungstenite::tungstenite::{Message, Utf8Bytes};

use super::channels::{self, Connection};
use super::spdy::{self, SpdyStream};
use super::upgrade::{self, Transport};
use super::websocket::Encoding;
use super::{NodeStream, failure_of, truncated};

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;
const CLOSE: u8 = 255;

const OVER_WEBSOCKET: [&str; 8] = [
    "v5.channel.k8s.io",
    "v4.channel.k8s.io",
    "v4.base64.channel.k8s.io",
    "v3.channel.k8s.io",
    "v2.channel.k8s.io",
    "channel.k8s.io",
    "base64.channel.k8s.io",
    "",
];
const OVER_SPDY: [&str; 4] = [
    "v4.channel.k8s.io",
    "v3.channel.k8s.io",
    "v2.channel.k8s.io",
    "channel.k8s.io",
];
/// Nothing is said in a WebSocket before that. Up to 1.33, kubectl reads before it has made the streams
/// that it reads for, and discards what is for one of them ("Unknown stream id 1, discarding message",
/// kubernetes/kubernetes#131203): output that comes at once would be lost.
const CLIENT_STARTS: Duration = Duration::from_millis(10);
/// A SPDY client has this long to open its streams.
const STREAMS_TIMEOUT: Duration = Duration::from_secs(30);
/// kubectl gives up after a minute without a pong, but its pings queue behind stdin and the pongs
/// behind output. Unsolicited pongs (RFC 6455, section 5.5.3) keep a slow transfer alive: one per
/// [`PONG_BYTES`] of output, and one per interval.
const PONG_INTERVAL: Duration = Duration::from_secs(20);
const PONG_BYTES: usize = 64 << 10;
/// How long a process may take to read the stdin that was in flight when its client closed.
pub(crate) const STDIN_DRAIN_TIMEOUT: Duration = Duration::from_mins(5);

/// The streams and the subprotocol that a request asked for.
#[derive(Debug, Clone, Copy)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "the four flags of PodExecOptions"
)]
struct Wanted {
    stdin: bool,
    stdout: bool,
    stderr: bool,
    tty: bool,
    version: u8,
    encoding: Encoding,
}

impl Wanted {
    fn of(target: &Target, protocol: &str) -> Self {
        let (stdin, stdout, stderr, tty) = match target {
            Target::Exec(exec) => (exec.stdin, exec.stdout, exec.stderr, exec.tty),
            Target::Attach(attach) => (attach.stdin, attach.stdout, attach.stderr, attach.tty),
            Target::Logs(_)
            | Target::PortForward(_)
            | Target::Metrics(_)
            | Target::Rehearsal(_)
            | Target::Status(_)
            | Target::Upgrade(_)
            | Target::VolumeMove(_)
            | Target::Volume(_) => (false, false, false, false),
        };
        Self {
            stdin,
            stdout,
            stderr,
            tty,
            version: match protocol.as_bytes() {
                [b'v', digit, ..] => digit - b'0',
                _ => 1,
            },
            encoding: Encoding::of(protocol),
        }
    }

    /// What the error channel carries for the agent's final Status, or for its absence.
    fn result(self, status: Option<Bytes>) -> Option<Bytes> {
        let status = status.unwrap_or_else(no_result);
        if self.version >= 4 {
            return Some(status);
        }
        failure_of(&status).map(|failure| failure.message.into())
    }

    /// The channel on which an empty message tells the client that the stream is up.
    fn first_output(self) -> u8 {
        match (self.stdout, self.stderr) {
            (true, _) => STDOUT,
            (false, true) => STDERR,
            (false, false) => ERROR,
        }
    }
}

/// An accepted exec or attach request.
#[derive(Debug)]
pub struct Session {
    upgrade: OnUpgrade,
    transport: Transport,
    wanted: Wanted,
}

/// Negotiates the protocol for `target`. The session starts once the response has been sent.
pub fn accept<B>(
    request: &mut Request<B>,
    target: &Target,
) -> Result<(Response<()>, Session), Status> {
    let agreement = upgrade::agree(request.headers(), &OVER_WEBSOCKET, &OVER_SPDY)?;
    let session = Session {
        upgrade: hyper::upgrade::on(request),
        transport: agreement.transport,
        wanted: Wanted::of(target, agreement.protocol),
    };
    Ok((agreement.response, session))
}

impl Session {
    /// Carries the session until `stream` ends or the client leaves.
    pub async fn run(self, stream: NodeStream) {
        let Some(upgraded) = upgrade::upgraded(self.upgrade).await else {
            return;
        };
        let connection = TokioIo::new(upgraded);
        match self.transport {
            Transport::WebSocket => over_websocket(connection, stream, self.wanted).await,
            Transport::Spdy => over_spdy(connection, stream, self.wanted).await,
        }
    }
}

async fn over_websocket(mut connection: impl Connection, mut stream: NodeStream, wanted: Wanted) {
    let socket = WebSocketStream::from_raw_socket(
        &mut connection,
        Role::Server,
        Some(crate::channels::websocket_limits()),
    )
    .await;
    let (sink, source) = socket.split();
    let output = async {
        tokio::time::sleep(CLIENT_STARTS).await;
        to_client(sink, &mut stream.frames_in, wanted).await;
    };
    // The node's side decides when it is over; a client that leaves ends both.
    let closed_by_client = tokio::select! {
        () = output => false,
        closed = to_node(source, &stream.frames_out, wanted.encoding) => closed,
    };
    let node = async move {
        if closed_by_client && wanted.stdin && !wanted.tty {
            drain_stdin(stream).await;
        }
    };
    tokio::join!(node, channels::linger(connection));
}

/// Keeps the node's stream open until the process has read its stdin and exited. A v4 client can
/// end stdin only by closing the WebSocket.
async fn drain_stdin(mut stream: NodeStream) {
    let close = forward(&stream.frames_out, Frame::Close(Channel::Stdin.into()));
    let exit = async { while stream.frames_in.recv().await.is_some() {} };
    let drained = futures_util::future::join(close, exit);
    if tokio::time::timeout(STDIN_DRAIN_TIMEOUT, drained)
        .await
        .is_err()
    {
        tracing::debug!("the process outlived its client");
    }
}

async fn to_client(
    mut sink: SplitSink<WebSocketStream<impl Connection>, Message>,
    frames: &mut mpsc::Receiver<StreamFrame>,
    wanted: Wanted,
) {
    let message = |channel: u8, bytes: &[u8]| wanted.encoding.encode(channel, bytes);
    if sink
        .send(message(wanted.first_output(), &[]))
        .await
        .is_err()
    {
        return;
    }
    let mut result = None;
    let (mut pong_at, mut since_pong) = (Instant::now() + PONG_INTERVAL, 0);
    loop {
        if since_pong >= PONG_BYTES || pong_at <= Instant::now() {
            if sink.feed(Message::Pong(Bytes::new())).await.is_err() {
                return;
            }
            (pong_at, since_pong) = (Instant::now() + PONG_INTERVAL, 0);
        }
        // Frames that are waiting share a write.
        if frames.is_empty() && sink.flush().await.is_err() {
            return;
        }
        let frame = match tokio::time::timeout_at(pong_at, frames.recv()).await {
            Ok(Some(frame)) => frame,
            Ok(None) => break,
            Err(_elapsed) => continue,
        };
        let message = match frame.frame {
            Some(Frame::Data(data)) if data.channel() == Channel::Stderr => {
                message(STDERR, &data.data)
            }
            Some(Frame::Data(data)) => message(STDOUT, &data.data),
            Some(Frame::Status(status)) => {
                result = Some(status);
                break;
            }
            _ => continue,
        };
        since_pong += message.len();
        if sink.feed(message).await.is_err() {
            return;
        }
    }
    if let Some(result) = wanted.result(result)
        && sink.send(message(ERROR, &result)).await.is_err()
    {
        return;
    }
    // kubectl takes a close without a code for a failure.
    let normal = CloseFrame {
        code: CloseCode::Normal,
        reason: Utf8Bytes::default(),
    };
    if let Err(error) = sink.send(Message::Close(Some(normal))).await {
        tracing::debug!(%error, "failed to close WebSocket");
    }
}

/// The Status for a stream whose agent was lost.
fn no_result() -> Bytes {
    Bytes::from(serde_json::to_vec(&truncated()).unwrap_or_default())
}

/// Forwards the client's messages; true if it ended with a close frame.
async fn to_node(
    mut source: SplitStream<WebSocketStream<impl Connection>>,
    frames: &mpsc::Sender<StreamFrame>,
    encoding: Encoding,
) -> bool {
    while let Some(Ok(message)) = source.next().await {
        let bytes = match message {
            Message::Binary(bytes) => bytes,
            Message::Text(text) => Bytes::from(text),
            Message::Close(_) => return true,
            Message::Ping(_) | Message::Pong(_) | Message::Frame(_) => continue,
        };
        // Skipping a corrupt message would leave a gap in stdin.
        let Ok(bytes) = encoding.decode(bytes) else {
            return false;
        };
        let Some(frame) = frame(&bytes) else {
            continue;
        };
        forward(frames, frame).await;
    }
    false
}

/// Sends a frame to the node, or discards it if the process has exited.
pub(crate) async fn forward(frames: &mpsc::Sender<StreamFrame>, frame: Frame) {
    let frame = StreamFrame { frame: Some(frame) };
    if frames.send(frame).await.is_err() {
        tracing::trace!("input after the end of the node's stream");
    }
}

/// The size of a terminal as clients send it.
#[derive(Deserialize)]
struct Size {
    #[serde(rename = "Width")]
    width: u32,
    #[serde(rename = "Height")]
    height: u32,
}

fn resize(json: &[u8]) -> Option<Frame> {
    let size: Size = serde_json::from_slice(json).ok()?;
    Some(Frame::Resize(TerminalSize {
        width: size.width,
        height: size.height,
    }))
}

/// A frame of standard input.
pub fn stdin(data: Bytes) -> Frame {
    Frame::Data(StreamData {
        channel: Channel::Stdin.into(),
        data,
    })
}

/// What a client's message means to the node; nothing when it means nothing.
fn frame(message: &Bytes) -> Option<Frame> {
    let (channel, bytes) = message.split_first()?;
    match *channel {
        STDIN if !bytes.is_empty() => Some(stdin(message.slice(1..))),
        RESIZE => resize(bytes),
        CLOSE if bytes == [STDIN] => Some(Frame::Close(Channel::Stdin.into())),
        _ => None,
    }
}

async fn over_spdy(mut connection: impl Connection, stream: NodeStream, wanted: Wanted) {
    spdy_session(&mut connection, stream, wanted).await;
    channels::linger(connection).await;
}

async fn spdy_session(connection: impl Connection, stream: NodeStream, wanted: Wanted) {
    let (source, sink) = channels::direct(connection);
    let (accepted, streams) = mpsc::channel(8);
    let session = async {
        let opened = tokio::time::timeout(STREAMS_TIMEOUT, Opened::collect(streams, wanted));
        if let Ok(Some(opened)) = opened.await {
            opened.carry(stream, wanted).await;
        } else {
            tracing::debug!("a SPDY client did not open its streams");
        }
    };
    let mut connection = std::pin::pin!(spdy::serve(source, sink, accepted));
    tokio::select! {
        () = &mut connection => {}
        // What was said last still has to go out.
        () = session => connection.await,
    }
}

/// The streams a SPDY client opened.
struct Opened {
    error: SpdyStream,
    stdin: Option<SpdyStream>,
    stdout: Option<SpdyStream>,
    stderr: Option<SpdyStream>,
    resize: Option<SpdyStream>,
    /// Kept so that the connection stays up.
    _streams: mpsc::Receiver<SpdyStream>,
}

impl Opened {
    async fn collect(mut streams: mpsc::Receiver<SpdyStream>, wanted: Wanted) -> Option<Self> {
        let (mut error, mut stdin, mut stdout, mut stderr, mut resize) =
            (None, None, None, None, None);
        loop {
            let complete = error.is_some()
                && stdin.is_some() >= wanted.stdin
                && stdout.is_some() >= wanted.stdout
                && stderr.is_some() >= wanted.stderr
                && resize.is_some() >= (wanted.tty && wanted.version >= 3);
            if complete {
                return Some(Self {
                    error: error?,
                    stdin,
                    stdout,
                    stderr,
                    resize,
                    _streams: streams,
                });
            }
            let stream = streams.recv().await?;
            let place = match stream.header("streamtype") {
                "error" => &mut error,
                "stdin" => &mut stdin,
                "stdout" => &mut stdout,
                "stderr" => &mut stderr,
                "resize" => &mut resize,
                _ => continue,
            };
            *place = Some(stream);
        }
    }

    async fn carry(self, node: NodeStream, wanted: Wanted) {
        let NodeStream {
            frames_in,
            frames_out,
        } = node;
        let (mut in_, mut sizes) = (self.stdin, self.resize);
        let input = async {
            if let Some(stream) = &mut in_ {
                while let Some(bytes) = stream.incoming.recv().await {
                    forward(&frames_out, stdin(bytes)).await;
                }
                forward(&frames_out, Frame::Close(Channel::Stdin.into())).await;
            }
            std::future::pending::<()>().await;
        };
        let resizes = async {
            if let Some(stream) = &mut sizes {
                while let Some(bytes) = stream.incoming.recv().await {
                    if let Some(frame) = resize(&bytes) {
                        forward(&frames_out, frame).await;
                    }
                }
            }
            std::future::pending::<()>().await;
        };
        let output = output(
            &self.error,
            self.stdout.as_ref(),
            self.stderr.as_ref(),
            frames_in,
            wanted,
        );
        tokio::select! {
            () = input => {}
            () = resizes => {}
            () = output => {}
        }
    }
}

/// The node's frames to the client's streams, until the final status.
async fn output(
    error: &SpdyStream,
    stdout: Option<&SpdyStream>,
    stderr: Option<&SpdyStream>,
    mut frames: mpsc::Receiver<StreamFrame>,
    wanted: Wanted,
) {
    // client-go takes an empty error stream for success, even when the connection broke. Leading
    // whitespace leaves the final Status valid JSON and makes a missing one a decoding error.
    if wanted.version >= 4 && error.outgoing.send(Bytes::from_static(b" ")).await.is_err() {
        return;
    }
    let mut result = None;
    while let Some(frame) = frames.recv().await {
        let (stream, bytes) = match frame.frame {
            Some(Frame::Data(data)) if data.channel() == Channel::Stderr => (stderr, data.data),
            Some(Frame::Data(data)) => (stdout, data.data),
            Some(Frame::Status(status)) => {
                result = Some(status);
                break;
            }
            _ => continue,
        };
        if let Some(stream) = stream
            && stream.outgoing.send(bytes).await.is_err()
        {
            return;
        }
    }
    let mut ended = match wanted.result(result) {
        Some(result) => error.outgoing.send(result).await,
        None => Ok(()),
    };
    for stream in [Some(error), stdout, stderr].into_iter().flatten() {
        if ended.is_ok() {
            ended = stream.outgoing.finish().await;
        }
    }
    if ended.is_err() {
        tracing::trace!("the client disconnected before the result was sent");
    }
}

#[cfg(test)]
mod drain_tests;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_become_frames() {
        let of = |bytes: &'static [u8]| frame(&Bytes::from_static(bytes));
        assert!(matches!(of(b"\x00ls\n"), Some(Frame::Data(d)) if &d.data[..] == b"ls\n"));
        assert_eq!(
            of(b"\x04{\"Width\":80,\"Height\":24}"),
            Some(Frame::Resize(TerminalSize {
                width: 80,
                height: 24
            }))
        );
        assert_eq!(of(b"\xff\x00"), Some(Frame::Close(Channel::Stdin.into())));
        assert_eq!(of(b""), None);
        assert_eq!(of(b"\x00"), None);
        assert_eq!(of(b"\x04nonsense"), None);
    }
}
