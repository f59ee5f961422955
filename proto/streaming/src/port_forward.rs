//! Port-forward: connections to ports of a pod.
//!
//! Watches and changes no state. The client opens, on SPDY (directly, or inside a WebSocket), a
//! pair of streams per connection: one for the bytes, one for an error. Each pair becomes one
//! stream to the node's agent. `channel` has the older WebSocket protocol.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use pintle_kube_types::status::Status;
use pintle_proto::node::stream_frame::Frame;
use pintle_proto::node::{Channel, StreamData, StreamFrame};
use tokio::sync::mpsc;
use tokio_util::task::TaskTracker;

use super::spdy::{self, SpdyStream};
use super::upgrade::{self, Transport};
use super::websocket::Encoding;
use super::{NodeStream, channels, failure_of, truncated};

mod channel;

const TUNNELED_SPDY: &str = "SPDY/3.1+portforward.k8s.io";
const OVER_WEBSOCKET: [&str; 4] = [
    TUNNELED_SPDY,
    "v4.channel.k8s.io",
    "v4.base64.channel.k8s.io",
    "",
];
const OVER_SPDY: [&str; 1] = ["portforward.k8s.io"];
/// Streams accepted and not yet paired.
const QUEUE: usize = 16;

/// An accepted port-forward request.
#[derive(Debug)]
pub struct Session {
    upgrade: OnUpgrade,
    protocol: Protocol,
}

#[derive(Debug)]
enum Protocol {
    Spdy,
    TunneledSpdy,
    Channels(Vec<u16>, Encoding),
}

/// Negotiates the protocol. The session starts once the response has been sent.
///
/// `ports`, separated by commas, are for the channel protocol; SPDY names a port for each connection.
pub fn accept<B>(request: &mut Request<B>, ports: &str) -> Result<(Response<()>, Session), Status> {
    let agreement = upgrade::agree(request.headers(), &OVER_WEBSOCKET, &OVER_SPDY)?;
    let protocol = match (agreement.transport, agreement.protocol) {
        (Transport::Spdy, _) => Protocol::Spdy,
        (Transport::WebSocket, TUNNELED_SPDY) => Protocol::TunneledSpdy,
        (Transport::WebSocket, protocol) => {
            let encoding = Encoding::of(protocol);
            Protocol::Channels(channel::ports(ports, encoding)?, encoding)
        }
    };
    let upgrade = hyper::upgrade::on(request);
    Ok((agreement.response, Session { upgrade, protocol }))
}

impl Session {
    /// Carries the client's connections until it leaves.
    pub async fn run(self, dialer: Arc<dyn Dialer>) {
        let Some(upgraded) = upgrade::upgraded(self.upgrade).await else {
            return;
        };
        let (connection, forwarder) = (TokioIo::new(upgraded), Forwarder(dialer));
        let (accepted, streams) = mpsc::channel(QUEUE);
        match self.protocol {
            Protocol::Spdy => {
                let (source, sink) = channels::direct(connection);
                tokio::join!(spdy::serve(source, sink, accepted), forwarder.pair(streams));
            }
            Protocol::TunneledSpdy => {
                let (source, sink) = channels::in_websocket(connection).await;
                tokio::join!(spdy::serve(source, sink, accepted), forwarder.pair(streams));
            }
            Protocol::Channels(ports, encoding) => {
                channel::serve(connection, forwarder, ports, encoding).await;
            }
        }
    }
}

/// Opens connections to the ports of one pod.
pub trait Dialer: Send + Sync {
    /// The pod's name and UID, for error messages.
    fn pod(&self) -> (&str, &str);

    /// A stream whose stdin and stdout are a TCP connection to `port`.
    fn dial(&self, port: u16) -> BoxFuture<'_, Result<NodeStream, Status>>;
}

#[derive(Clone)]
struct Forwarder(Arc<dyn Dialer>);

impl Forwarder {
    /// Pairs the client's streams and carries each pair.
    async fn pair(self, mut streams: mpsc::Receiver<SpdyStream>) {
        let mut errors: HashMap<String, SpdyStream> = HashMap::new();
        let connections = TaskTracker::new();
        while let Some(stream) = streams.recv().await {
            let request = stream.header("requestid").to_owned();
            match stream.header("streamtype") {
                // Clients open the error stream first.
                "error" if errors.len() < QUEUE => {
                    errors.insert(request, stream);
                }
                "data" => {
                    if let Some(error) = errors.remove(&request) {
                        connections.spawn(self.clone().connection(stream, error));
                    }
                }
                _ => {}
            }
        }
        connections.close();
        connections.wait().await;
    }

    async fn connection(self, data: SpdyStream, error: SpdyStream) {
        let port: u16 = data.header("port").parse().unwrap_or_default();
        let failure = match self.open(port).await {
            Ok(stream) => carry(data, stream).await,
            // The client reads the error stream only after the data stream has ended.
            Err(status) => data.outgoing.finish().await.ok().map(|()| status),
        };
        let told = match failure {
            Some(status) => {
                let message = self.describe(port, &status);
                error.outgoing.send(Bytes::from(message)).await
            }
            None => Ok(()),
        };
        if told.is_err() || error.outgoing.finish().await.is_err() {
            tracing::trace!(
                port,
                "the client disconnected before the forwarded connection closed"
            );
        }
    }

    fn describe(&self, port: u16, status: &Status) -> String {
        let (pod, uid) = self.0.pod();
        format!(
            "error forwarding port {port} to pod {pod}, uid {uid}: {}",
            status.message
        )
    }

    async fn open(&self, port: u16) -> Result<NodeStream, Status> {
        if port == 0 {
            return Err(Status::bad_request("invalid port: expected 1 to 65535"));
        }
        self.0.dial(port).await
    }
}

/// Carries bytes both ways until the pod's side ends; gives the agent's failure.
async fn carry(data: SpdyStream, node: NodeStream) -> Option<Status> {
    let NodeStream {
        mut frames_in,
        frames_out,
    } = node;
    let SpdyStream {
        mut incoming,
        outgoing,
        ..
    } = data;
    let to_pod = async {
        while let Some(bytes) = incoming.recv().await {
            let frame = Frame::Data(StreamData {
                channel: Channel::Stdin.into(),
                data: bytes,
            });
            let frame = StreamFrame { frame: Some(frame) };
            if frames_out.send(frame).await.is_err() {
                break;
            }
        }
        let close = Frame::Close(Channel::Stdin.into());
        let close = StreamFrame { frame: Some(close) };
        if frames_out.send(close).await.is_err() {
            tracing::trace!("the pod closed the connection first");
        }
        std::future::pending::<()>().await;
    };
    let from_pod = async {
        let (mut failure, mut finished) = (Some(truncated()), false);
        while let Some(frame) = frames_in.recv().await {
            let passed_on = match frame.frame {
                Some(Frame::Data(data)) => outgoing.send(data.data).await,
                Some(Frame::Close(_)) if !finished => {
                    finished = true;
                    outgoing.finish().await
                }
                Some(Frame::Status(status)) => {
                    failure = failure_of(&status);
                    break;
                }
                _ => Ok(()),
            };
            if passed_on.is_err() {
                return None;
            }
        }
        if !finished && outgoing.finish().await.is_err() {
            tracing::trace!("the client closed the connection first");
        }
        failure
    };
    tokio::select! {
        () = to_pod => None,
        () = outgoing.closed() => None,
        failure = from_pod => failure,
    }
}
