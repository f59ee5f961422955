//! DNS over UDP, with responses from a port that the receiving socket need not be bound to.

use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use hickory_proto::op::{Header, Message, MessageType, ResponseCode};
use hickory_proto::serialize::binary::BinDecodable as _;
use hickory_server::net::BufDnsStreamHandle;
use hickory_server::net::runtime::TokioTime;
use hickory_server::net::xfer::Protocol;
use hickory_server::server::{Request, RequestHandler as _, ResponseHandle};
use socket2::{Domain, SockFilter, Socket, Type};
use tokio::net::UdpSocket;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::handler::Handler;

const MAX_QUERY: usize = 4_096;
const UDP_HEADER: usize = 8;
/// Classic BPF: `BPF_RET | BPF_K`.
const RETURN: u16 = 0x06;
/// For the queries in flight at shutdown, which the next agent cannot answer.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(200);

/// The server's UDP sockets.
#[derive(Debug)]
pub(super) struct Udp {
    socket: UdpSocket,
    /// A raw socket for responses, and their source port.
    raw: Option<(Socket, u16)>,
}

impl Udp {
    /// Responds from the socket's own port.
    pub(super) fn direct(socket: UdpSocket) -> Self {
        Self { socket, raw: None }
    }

    /// Responds from `source`, without occupying its port.
    pub(super) fn steered(socket: UdpSocket, source: SocketAddrV4) -> io::Result<Self> {
        let raw = Socket::new(
            Domain::IPV4,
            Type::RAW.nonblocking(),
            Some(socket2::Protocol::UDP),
        )?;
        // It would otherwise queue a copy of each query.
        raw.attach_filter(&[SockFilter::new(RETURN, 0, 0, 0)])?;
        raw.set_freebind_v4(true)?;
        raw.bind(&SocketAddrV4::new(*source.ip(), 0).into())?;
        Ok(Self {
            socket,
            raw: Some((raw, source.port())),
        })
    }

    /// Answers until `shutdown`.
    pub(super) async fn serve(self, handler: Handler, shutdown: &CancellationToken) {
        let shared = Arc::new((self, handler));
        let tasks = TaskTracker::new();
        let mut buffer = vec![0; MAX_QUERY];
        while let Some(received) = shutdown
            .run_until_cancelled(shared.0.socket.recv_from(&mut buffer))
            .await
        {
            let (length, client) = match received {
                Ok(received) => received,
                Err(error) => {
                    tracing::warn!(%error, "failed to receive DNS query");
                    continue;
                }
            };
            let (query, shared) = (buffer[..length].to_vec(), shared.clone());
            tasks.spawn(async move {
                let (udp, handler) = &*shared;
                if let Some(response) = respond(handler, query, client).await
                    && let Err(error) = udp.send(&response, client).await
                {
                    tracing::debug!(%client, %error, "failed to send DNS response");
                }
            });
        }
        tasks.close();
        let _timed_out = tokio::time::timeout(DRAIN_TIMEOUT, tasks.wait()).await;
    }

    async fn send(&self, response: &[u8], client: SocketAddr) -> io::Result<usize> {
        let Some((raw, port)) = &self.raw else {
            return self.socket.send_to(response, client).await;
        };
        let length = u16::try_from(UDP_HEADER + response.len()).map_err(io::Error::other)?;
        // IPv4 allows a zero checksum, and the clients are on this node.
        let header = [*port, client.port(), length, 0].map(u16::to_be_bytes);
        raw.send_to(&[header.as_flattened(), response].concat(), &client.into())
    }
}

/// The response to a datagram, if that is a query.
async fn respond(handler: &Handler, query: Vec<u8>, client: SocketAddr) -> Option<Vec<u8>> {
    let header = Header::from_bytes(&query).ok()?.metadata;
    if header.message_type != MessageType::Query
        || client.port() == 0
        || client.ip().is_unspecified()
    {
        return None;
    }
    let Ok(request) = Request::from_bytes(query, client, Protocol::Udp) else {
        return Message::error_msg(header.id, header.op_code, ResponseCode::FormErr)
            .to_vec()
            .ok();
    };
    let (sender, mut responses) = BufDnsStreamHandle::new(client);
    let sender = ResponseHandle::new(client, sender, Protocol::Udp);
    handler
        .handle_request::<_, TokioTime>(&request, sender)
        .await;
    Some(responses.next().await?.into_parts().0)
}
