//! Port-forward over `v4.channel.k8s.io`, as the Python, Java and JavaScript clients speak it.
//!
//! Each port of the query gets one connection, with data on channel `2n` and an error on `2n + 1`. The
//! first message on each channel is the port, little-endian. The WebSocket closes after the last connection.

use bytes::Bytes;
use futures_util::StreamExt as _;
use pintle_kube_types::Status;
use pintle_proto::node::Channel;
use pintle_proto::node::stream_frame::Frame;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::tungstenite::Message;

use super::Forwarder;
use crate::channels::Connection;
use crate::remote::{STDIN_DRAIN_TIMEOUT, forward, stdin};
use crate::websocket::{self, Encoding};
use crate::{FRAMES, NodeStream, failure_of, truncated};

/// The ports of `80,443`.
pub(super) fn ports(list: &str, encoding: Encoding) -> Result<Vec<u16>, Status> {
    let mut ports = Vec::new();
    for port in list.split(',') {
        let Ok(number @ 1..) = port.parse::<u16>() else {
            return Err(Status::bad_request(format!(
                "invalid port {port:?} in query parameter \"ports\": expected 1 to 65535"
            )));
        };
        ports.push(number);
    }
    let limit = encoding.channels() / 2;
    if ports.len() > limit {
        return Err(Status::bad_request(format!(
            "too many ports: expected at most {limit}"
        )));
    }
    Ok(ports)
}

pub(super) async fn serve(
    connection: impl Connection,
    forwarder: Forwarder,
    ports: Vec<u16>,
    encoding: Encoding,
) {
    let (to_client, output) = mpsc::channel(FRAMES);
    let (input, mut from_client) = mpsc::channel(1);
    let (mut to_ports, mut connections) = (Vec::new(), Vec::new());
    for (number, channel) in ports.into_iter().zip((0..=u8::MAX).step_by(2)) {
        let (to_port, input) = mpsc::channel(1);
        let port = Port {
            number,
            channel,
            encoding,
            to_client: to_client.clone(),
        };
        to_ports.push(to_port);
        connections.push(port.run(&forwarder, input));
    }
    let errors = to_client.downgrade();
    drop(to_client);
    let route = async move {
        while let Some(message) = from_client.recv().await {
            let message = match encoding.decode(message) {
                Ok(message) => message,
                Err(status) => return errors.upgrade()?.send(Err(status)).await.ok(),
            };
            if let Some(&channel) = message.first()
                && channel.is_multiple_of(2)
                && let Some(to_port) = to_ports.get(usize::from(channel / 2))
                && to_port.send(message.slice(1..)).await.is_err()
            {
                tracing::trace!(channel, "input for a closed connection");
            }
        }
        None
    };
    let socket = websocket::serve(connection, ReceiverStream::new(output).boxed(), Some(input));
    tokio::join!(socket, route, futures_util::future::join_all(connections));
}

struct Port {
    number: u16,
    channel: u8,
    encoding: Encoding,
    to_client: mpsc::Sender<Result<Message, Status>>,
}

impl Port {
    /// False if the client has left.
    async fn send(&self, channel: u8, bytes: &[u8]) -> bool {
        self.to_client
            .send(Ok(self.encoding.encode(channel, bytes)))
            .await
            .is_ok()
    }

    async fn run(self, forwarder: &Forwarder, input: mpsc::Receiver<Bytes>) {
        for channel in [self.channel, self.channel + 1] {
            self.send(channel, &self.number.to_le_bytes()).await;
        }
        let failure = match forwarder.open(self.number).await {
            Ok(node) => self.carry(node, input).await,
            Err(status) => Some(status),
        };
        if let Some(status) = failure {
            self.send(
                self.channel + 1,
                forwarder.describe(self.number, &status).as_bytes(),
            )
            .await;
        }
    }

    async fn carry(
        &self,
        mut node: NodeStream,
        mut input: mpsc::Receiver<Bytes>,
    ) -> Option<Status> {
        let to_pod = async {
            while let Some(bytes) = input.recv().await {
                forward(&node.frames_out, stdin(bytes)).await;
            }
            forward(&node.frames_out, Frame::Close(Channel::Stdin.into())).await;
            std::future::pending::<()>().await;
        };
        let from_pod = async {
            while let Some(frame) = node.frames_in.recv().await {
                match frame.frame {
                    // As in TCP, output for a client that has closed aborts the connection.
                    Some(Frame::Data(data)) => {
                        self.send(self.channel, &data.data).await.then_some(())?;
                    }
                    // The protocol has no half-close.
                    Some(Frame::Close(_)) => {
                        forward(&node.frames_out, Frame::Close(Channel::Stdin.into())).await;
                    }
                    Some(Frame::Status(status)) => return failure_of(&status),
                    _ => {}
                }
            }
            Some(truncated())
        };
        let abandoned = async {
            self.to_client.closed().await;
            tokio::time::sleep(STDIN_DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            () = to_pod => None,
            () = abandoned => None,
            failure = from_pod => failure,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn input_reaches_a_slow_pod_after_the_client_has_closed() {
        let (to_api, frames_in) = mpsc::channel(1);
        let (frames_out, mut from_api) = mpsc::channel::<pintle_proto::node::StreamFrame>(1);
        let (client, input) = mpsc::channel(1);
        client.send("a".into()).await.unwrap();
        drop(client);
        let port = Port {
            number: 1,
            channel: 0,
            encoding: Encoding::Binary,
            to_client: mpsc::channel(1).0,
        };
        let pod = async {
            for expected in [stdin("a".into()), Frame::Close(Channel::Stdin.into())] {
                tokio::time::sleep(STDIN_DRAIN_TIMEOUT / 4).await;
                assert!(!to_api.is_closed(), "the node's stream was cancelled");
                assert_eq!(from_api.recv().await.unwrap().frame, Some(expected));
            }
        };
        tokio::join!(
            port.carry(
                NodeStream {
                    frames_in,
                    frames_out
                },
                input
            ),
            pod
        );
        assert!(to_api.is_closed(), "a pod that never closes is given up");
    }
}
