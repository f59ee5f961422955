//! Sends many numbered packets at once, and reports which pod has received each.
//!
//! The test owns the pods' sockets. So unlike a [`pintle_lab::Probe`], it needs no pause to see that a packet is
//! dropped, and it notices one that reaches another pod at a reused address.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::rc::Rc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrStorage, connect, socket};
use pintle_lab::{Netns, Wait};

use super::history::PLACES;
use super::model::PORTS;
use super::promise::{Expected, Path};

/// The packets in flight, which must fit a listener's backlog.
const BATCH: usize = 100;
/// Ends a batch before TCP retransmits, which would count a second drop.
const BATCH_TIMEOUT: Duration = Duration::from_millis(150);
/// Set in the number of a reply.
const REPLY: u32 = 1 << 31;

/// The sockets at a pod's [`PORTS`].
pub(super) struct Sockets {
    netns: Netns,
    listeners: [TcpListener; 2],
    datagrams: UdpSocket,
}

impl Sockets {
    pub(super) fn bind(netns: Netns) -> Self {
        let (listeners, datagrams) = netns.run(|| {
            let listeners = [0, 1].map(|port| TcpListener::bind(("::", PORTS[port].1)).unwrap());
            (listeners, UdpSocket::bind(("::", PORTS[2].1)).unwrap())
        });
        for listener in &listeners {
            listener.set_nonblocking(true).unwrap();
        }
        datagrams.set_nonblocking(true).unwrap();
        Self {
            netns,
            listeners,
            datagrams,
        }
    }
}

/// Both ends of a TCP connection.
#[derive(Debug)]
pub(super) struct Connection {
    client: Rc<TcpStream>,
    server: Rc<TcpStream>,
}

#[derive(Clone, Debug)]
pub(super) struct Dial {
    pub(super) path: Path,
    pub(super) form: &'static str,
    pub(super) address: SocketAddr,
    pub(super) expected: Expected,
    /// The open connection to use instead of a new one.
    pub(super) connection: Option<Rc<Connection>>,
}

#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub(super) receiver: Option<usize>,
    pub(super) has_reply: bool,
    /// A drop counter rose while the packet was sent.
    pub(super) is_counted: bool,
    client: Option<Rc<TcpStream>>,
    server: Option<Rc<TcpStream>>,
}

impl Outcome {
    pub(super) fn into_connection(self) -> Option<Rc<Connection>> {
        let (client, server) = (self.client?, self.server?);
        Some(Rc::new(Connection { client, server }))
    }
}

/// A closed connection then leaves no segment to retransmit.
fn prepare(stream: TcpStream) -> Rc<TcpStream> {
    stream.set_nonblocking(true).unwrap();
    stream.set_nodelay(true).unwrap();
    rustix::net::sockopt::set_socket_linger(&stream, Some(Duration::ZERO)).unwrap();
    Rc::new(stream)
}

fn open(to: SocketAddr) -> Result<OwnedFd, Errno> {
    let family = match to {
        SocketAddr::V4(_) => AddressFamily::Inet,
        SocketAddr::V6(_) => AddressFamily::Inet6,
    };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(family, SockType::Stream, flags, None).unwrap();
    match connect(socket.as_raw_fd(), &SockaddrStorage::from(to)) {
        Ok(()) | Err(Errno::EINPROGRESS) => Ok(socket),
        Err(errno) => Err(errno),
    }
}

/// A socket whose port this pod has not used for as long as possible. With a port of the kernel's choice, a datagram may
/// answer an earlier flow: a pod that is isolated between its request and the reply tracks that reply as the opener.
fn new_flow(pod: usize, to: SocketAddr) -> UdpSocket {
    static USED: [AtomicU32; PLACES.len()] = [const { AtomicU32::new(0) }; PLACES.len()];
    let any: IpAddr = match to {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let port = 0x8000 + USED[pod].fetch_add(1, Ordering::Relaxed) % 0x8000;
    let socket = UdpSocket::bind((any, u16::try_from(port).unwrap())).unwrap();
    socket.set_nonblocking(true).unwrap();
    socket
}

fn read_number(mut stream: &TcpStream) -> Option<u32> {
    let mut bytes = [0; 4];
    stream.read_exact(&mut bytes).ok()?;
    Some(u32::from_be_bytes(bytes))
}

fn write_number(mut stream: &TcpStream, number: u32) -> bool {
    stream.write_all(&number.to_be_bytes()).is_ok()
}

struct Batch<'a> {
    pods: &'a [Option<Sockets>],
    /// The number of the first packet. Earlier ones are late packets of other batches.
    first: u32,
    outcomes: Vec<Outcome>,
    /// The connections that have yet to send their number.
    connecting: Vec<(u32, Rc<TcpStream>)>,
    /// The servers' ends, with their pods.
    accepted: Vec<(usize, Rc<TcpStream>)>,
    datagram_clients: Vec<UdpSocket>,
}

impl Batch<'_> {
    /// An error leaves the outcome empty: the kernel reports some drops to the sender.
    fn send(&mut self, dial: &Dial, number: u32) -> Outcome {
        let own = self.pods[dial.path.from].as_ref().unwrap();
        let mut outcome = Outcome::default();
        own.netns.enter().unwrap();
        if let Some(connection) = &dial.connection {
            write_number(&connection.client, number);
            outcome.client = Some(connection.client.clone());
            self.accepted
                .push((dial.path.to, connection.server.clone()));
        } else if dial.path.is_symmetric {
            drop(own.datagrams.send_to(&number.to_be_bytes(), dial.address));
        } else if PORTS[dial.path.port].0 == "UDP" {
            let socket = new_flow(dial.path.from, dial.address);
            if socket.connect(dial.address).is_ok() {
                drop(socket.send(&number.to_be_bytes()));
                self.datagram_clients.push(socket);
            }
        } else if let Ok(socket) = open(dial.address) {
            let client = prepare(socket.into());
            self.connecting.push((number, client.clone()));
            outcome.client = Some(client);
        }
        outcome
    }

    /// Advances every exchange as far as it goes without waiting.
    fn serve(&mut self) {
        self.connecting
            .retain(|(number, client)| !write_number(client, *number));
        let index = |number: u32| usize::try_from((number & !REPLY).checked_sub(self.first)?).ok();
        let pods = (0..).zip(self.pods);
        let pods: Vec<_> = pods
            .filter_map(|(pod, it)| Some((pod, it.as_ref()?)))
            .collect();
        let (mut bytes, mut replies) = ([0; 4], Vec::new());
        for &(pod, sockets) in &pods {
            for listener in &sockets.listeners {
                while let Ok((stream, _)) = listener.accept() {
                    self.accepted.push((pod, prepare(stream)));
                }
            }
            while let Ok((_, client)) = sockets.datagrams.recv_from(&mut bytes) {
                let number = u32::from_be_bytes(bytes);
                if number & REPLY != 0 {
                    replies.push(number);
                } else if let Some(index) = index(number) {
                    self.outcomes[index].receiver = Some(pod);
                    let reply = (number | REPLY).to_be_bytes();
                    drop(sockets.datagrams.send_to(&reply, client));
                }
            }
        }
        for (pod, stream) in &self.accepted {
            while let Some(number) = read_number(stream) {
                if let Some(index) = index(number) {
                    self.outcomes[index].receiver = Some(*pod);
                    self.outcomes[index].server = Some(stream.clone());
                    write_number(stream, number | REPLY);
                }
            }
        }
        for client in self.outcomes.iter().filter_map(|it| it.client.as_deref()) {
            replies.extend(std::iter::from_fn(|| read_number(client)));
        }
        for client in &self.datagram_clients {
            if client.recv(&mut bytes).is_ok() {
                replies.push(u32::from_be_bytes(bytes));
            }
        }
        for index in replies.into_iter().filter_map(index) {
            self.outcomes[index].has_reply = true;
        }
    }
}

/// Passes the outcome of each dial to `judge`. `pods` has the sockets of the running pods, and `drops` counts the policies' drops.
pub(super) fn exchange(
    pods: &[Option<Sockets>],
    dials: &[Dial],
    drops: &dyn Fn() -> u64,
    mut judge: impl FnMut(&Dial, Outcome),
) {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let home = Netns::current();
    for dials in dials.chunks(BATCH) {
        let mut batch = Batch {
            pods,
            first: NEXT.fetch_add(dials.len().try_into().unwrap(), Ordering::Relaxed),
            outcomes: Vec::new(),
            connecting: Vec::new(),
            accepted: Vec::new(),
            datagram_clients: Vec::new(),
        };
        // Between namespaces the kernel delivers or drops a packet within the call that sends it.
        let mut count = drops();
        for (dial, number) in dials.iter().zip(batch.first..) {
            let mut outcome = batch.send(dial, number);
            let before = std::mem::replace(&mut count, drops());
            outcome.is_counted = count > before;
            batch.outcomes.push(outcome);
        }
        let is_decided = |(dial, outcome): (&Dial, &Outcome)| {
            outcome.has_reply || outcome.is_counted || dial.expected == Expected::Open
        };
        let wait = Wait::up_to(BATCH_TIMEOUT).every(Duration::from_millis(1));
        // The caller repeats a dial without a result.
        let _undecided = wait.until("the packets", || {
            batch.serve();
            dials.iter().zip(&batch.outcomes).all(is_decided)
        });
        for (dial, outcome) in dials.iter().zip(batch.outcomes) {
            judge(dial, outcome);
        }
    }
    home.enter().unwrap();
}
