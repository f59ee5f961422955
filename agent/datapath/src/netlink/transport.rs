//! Drives `rtnetlink`'s connection from the caller's thread, without a task.
//!
//! The kernel executes a request inside `sendmsg` and continues a dump inside `recvmsg`. Both can block on
//! `rtnl_lock`, so a task would stall a runtime thread; its socket would also keep a pod's namespace alive.
//!
//! The connection ends at an I/O error, and rejects a whole message for one undecodable attribute, so each datagram is
//! checked here first.

use std::cell::Cell;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::pin;
use std::task::{Context, Poll};
use std::{fmt, io};

use futures_util::{FutureExt, StreamExt};
use netlink_packet_route::RouteNetlinkMessage;
use rtnetlink::packet_core::{NLM_F_DUMP_INTR, NetlinkMessage, NetlinkPayload};
use rtnetlink::proto::{Connection, NetlinkUnsolicitedStream};
use rtnetlink::sys::{AsyncSocket, Socket, SocketAddr};
use rtnetlink::{Error, Handle, MulticastGroup};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::{filter, raw};
use crate::sys;

/// Sends at once, and receives what [`Transport::deliver`] has checked.
struct CheckedSocket {
    socket: Socket,
    inbox: Cell<Option<Vec<u8>>>,
    /// Kept from the connection, which would not recover from it.
    send_error: Cell<Option<io::Error>>,
    #[cfg(test)]
    meter: Meter,
}

/// Lets tests count a socket's work, and make it fail.
#[cfg(test)]
#[derive(Default)]
pub(crate) struct Meter {
    /// Received so far.
    pub(crate) messages: Cell<usize>,
    /// The request after so many others is not sent, for lack of memory.
    pub(crate) fail_after: Cell<Option<usize>>,
}

type Polled<T> = Poll<io::Result<T>>;

impl AsyncSocket for CheckedSocket {
    fn from_socket(socket: Socket) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        Ok(Self {
            socket,
            inbox: Cell::default(),
            send_error: Cell::default(),
            #[cfg(test)]
            meter: Meter::default(),
        })
    }

    fn socket_ref(&self) -> &Socket {
        &self.socket
    }

    fn poll_send(&self, _: &mut Context<'_>, bytes: &[u8]) -> Polled<usize> {
        #[cfg(test)]
        if let Some(left) = self.meter.fail_after.take() {
            self.meter.fail_after.set(left.checked_sub(1));
            if left == 0 {
                self.send_error
                    .set(Some(io::Error::from_raw_os_error(libc::ENOBUFS)));
                return Poll::Ready(Ok(bytes.len()));
            }
        }
        self.send_error.set(self.socket.send(bytes, 0).err());
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_send_to(&self, cx: &mut Context<'_>, bytes: &[u8], _: &SocketAddr) -> Polled<usize> {
        self.poll_send(cx, bytes)
    }

    fn poll_recv(&self, cx: &mut Context<'_>, into: &mut [u8]) -> Polled<usize> {
        self.poll_recv_from(cx, into).map_ok(|(length, _)| length)
    }

    fn poll_recv_from(&self, cx: &mut Context<'_>, into: &mut [u8]) -> Polled<(usize, SocketAddr)> {
        self.poll_recv_from_full(cx).map_ok(|(bytes, sender)| {
            let length = bytes.len().min(into.len());
            into[..length].copy_from_slice(&bytes[..length]);
            (length, sender)
        })
    }

    fn poll_recv_from_full(&self, _: &mut Context<'_>) -> Polled<(Vec<u8>, SocketAddr)> {
        let ready = |bytes| Poll::Ready(Ok((bytes, SocketAddr::new(0, 0))));
        self.inbox.take().map_or(Poll::Pending, ready)
    }
}

/// A connection in the network namespace of the thread that opened it.
pub(super) struct Transport {
    connection: Box<Connection<RouteNetlinkMessage, CheckedSocket>>,
    notifications: NetlinkUnsolicitedStream<RouteNetlinkMessage>,
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transport").finish_non_exhaustive()
    }
}

impl Transport {
    pub(super) fn open(groups: &[MulticastGroup]) -> io::Result<(Self, Handle)> {
        // `rtnetlink`'s own constructors hide the errno of a failure to create the socket.
        let socket = CheckedSocket::new(libc::NETLINK_ROUTE)?;
        // Otherwise a pod with CAP_NET_ADMIN could send responses.
        socket.socket.connect(&SocketAddr::new(0, 0))?;
        for group in groups {
            socket.socket.add_membership(*group as u32)?;
        }
        let (connection, handle, notifications) = rtnetlink::from_socket(socket);
        let transport = Self {
            connection: Box::new(connection),
            notifications,
        };
        Ok((transport, handle))
    }

    pub(super) fn socket(&mut self) -> &Socket {
        &self.connection.socket_mut().socket
    }

    #[cfg(test)]
    pub(super) fn meter(&mut self) -> &Meter {
        &self.connection.socket_mut().meter
    }

    /// Completes a future that makes one request with this connection's handle.
    pub(super) fn run<T>(
        &mut self,
        request: impl Future<Output = Result<T, Error>>,
    ) -> io::Result<T> {
        let mut request = pin!(request);
        let mut result = request.as_mut().now_or_never();
        if result.is_none() {
            self.exchange()?;
            result = request.now_or_never();
        }
        let result = result.ok_or(io::ErrorKind::UnexpectedEof)?;
        result.map_err(|error| match error {
            Error::NetlinkError(error) => error.to_io(),
            other => io::Error::other(other),
        })
    }

    /// Reads on after an error: an unfinished dump would fail the next one with `EBUSY`.
    fn exchange(&mut self) -> io::Result<()> {
        self.connection.as_mut().now_or_never();
        let send_error = self.connection.socket_mut().send_error.take();
        let mut result = send_error.map_or(Ok(()), Err);
        loop {
            let (datagram, _) = match self.socket().recv_from_full() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return result,
                received => received?,
            };
            for message in raw::messages(&datagram) {
                result = result.and(self.deliver(message)).and(message.status());
            }
        }
    }

    fn deliver(&mut self, message: raw::Message<'_>) -> io::Result<()> {
        #[cfg(test)]
        self.meter().messages.update(|it| it + 1);
        let mut checked = decodable(message)?;
        // Any concurrent change, such as a new pod, marks a dump as interrupted, and `rtnetlink` would fail it.
        if let Some(flags) = checked.get_mut(6..).and_then(<[u8]>::first_chunk_mut) {
            *flags = (u16::from_ne_bytes(*flags) & !NLM_F_DUMP_INTR).to_ne_bytes();
        }
        self.connection.socket_mut().inbox.set(Some(checked));
        self.connection.as_mut().now_or_never();
        Ok(())
    }
}

/// A message without the attributes that `rtnetlink` rejects, such as a name that is not UTF-8 or a structure that a
/// new kernel has extended. A link's kind selects its BPF programs, so it is never left out.
pub(super) fn decodable(message: raw::Message<'_>) -> io::Result<Vec<u8>> {
    let (fixed, required) = match message.kind {
        raw::ERROR | raw::DONE => return Ok(message.bytes.to_vec()),
        libc::RTM_NEWLINK | libc::RTM_DELLINK => (16, Some(libc::IFLA_LINKINFO)),
        libc::RTM_NEWADDR | libc::RTM_DELADDR => (8, None),
        libc::RTM_NEWROUTE
        | libc::RTM_DELROUTE
        | libc::RTM_NEWNEIGH
        | libc::RTM_DELNEIGH
        | libc::RTM_NEWRULE => (12, None),
        _ => return Err(io::ErrorKind::Unsupported.into()),
    };
    let check = |mut bytes: Vec<u8>| {
        let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
        bytes[..4].copy_from_slice(&length.to_ne_bytes());
        match NetlinkMessage::<RouteNetlinkMessage>::deserialize(&bytes) {
            Ok(_) => Ok(bytes),
            Err(error) => Err(io::Error::new(io::ErrorKind::InvalidData, error)),
        }
    };
    check(without_statistics(message)?).or_else(|error| {
        tracing::debug!(%error, "skipping undecodable netlink attributes");
        let headers = message.bytes.get(..raw::HEADER + fixed).ok_or(error)?;
        let mut kept = check(headers.to_vec())?;
        for (kind, value) in raw::attributes(message.payload, fixed) {
            match check([&kept[..], &raw::encode_attribute(kind, value)?].concat()) {
                Ok(longer) => kept = longer,
                Err(error) if required == Some(kind) => return Err(error),
                Err(_) => {}
            }
        }
        Ok(kept)
    })
}

/// A link's counters and per-family settings are most of the work of decoding it, and nothing here reads them.
fn without_statistics(message: raw::Message<'_>) -> io::Result<Vec<u8>> {
    let mut bytes = message.bytes.to_vec();
    if matches!(message.kind, libc::RTM_NEWLINK | libc::RTM_DELLINK) {
        bytes.truncate(raw::HEADER + 16);
        for (kind, value) in raw::attributes(message.payload, 16) {
            if !matches!(
                kind,
                libc::IFLA_STATS | libc::IFLA_STATS64 | libc::IFLA_AF_SPEC
            ) {
                bytes.extend(raw::encode_attribute(kind, value)?);
            }
        }
    }
    Ok(bytes)
}

/// A change in the kernel.
#[derive(Debug)]
pub(crate) enum Notification {
    /// Of a link, address, route or neighbour.
    Decoded(RouteNetlinkMessage),
    /// Type and payload of any other message.
    Other(u16, Vec<u8>),
    /// The socket overflowed or a message is undecodable, so anything may have changed.
    Lost,
}

/// A subscription. Its backlog stays in the socket, which bounds it.
#[derive(Debug)]
pub(crate) struct Notifications {
    transport: Transport,
    readiness: AsyncFd<OwnedFd>,
}

impl Notifications {
    /// Subscribes, in the calling thread's network namespace.
    pub(crate) fn open(groups: &[MulticastGroup]) -> io::Result<Self> {
        let (mut transport, _) = Transport::open(groups)?;
        let socket = transport.socket().as_fd().try_clone_to_owned()?;
        Ok(Self {
            transport,
            readiness: sys::watch(socket, Interest::READABLE)?,
        })
    }

    /// Leaves out [what connecting a pod causes](filter::without_additions), if the kernel accepts the filter.
    pub(crate) fn without_additions(mut self, link_prefix: &str) -> Self {
        let program = filter::without_additions(link_prefix);
        if let Err(error) = socket2::SockRef::from(self.transport.socket()).attach_filter(&program)
        {
            tracing::debug!(%error, "failed to attach a netlink socket filter");
        }
        self
    }

    /// The notifications of the next datagram. Cancel safe.
    pub(crate) async fn next(&mut self) -> io::Result<Vec<Notification>> {
        let transport = &mut self.transport;
        let Some(datagram) = raw::receive(transport.socket(), &self.readiness).await? else {
            return Ok(vec![Notification::Lost]);
        };
        let notifications = raw::messages(&datagram).map(|message| {
            let delivered = transport.deliver(message);
            if delivered.is_err_and(|error| error.kind() == io::ErrorKind::Unsupported) {
                return Notification::Other(message.kind, message.payload.to_vec());
            }
            let decoded = transport.notifications.next().now_or_never().flatten();
            match decoded
                .and_then(Result::ok)
                .map(|(message, _)| message.payload)
            {
                Some(NetlinkPayload::InnerMessage(message)) => Notification::Decoded(message),
                _ => Notification::Lost,
            }
        });
        Ok(notifications.collect())
    }
}
