//! Whether a packet passes or is blocked. Silence proves neither, since the host may only be slow.
//!
//! A response ends a probe at once, and so does evidence of a block: a drop counter that rises, or a control
//! connection that overtakes the probe. Only a probe with neither lasts until its timeout.
#![expect(
    clippy::missing_panics_doc,
    reason = "a test cannot go on without a socket"
)]

use std::io::{self, ErrorKind, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::os::fd::{AsFd, AsRawFd as _};
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockType, SockaddrStorage, connect, recv, socket,
};

use crate::load;

/// The pause between two readings of a drop counter, in milliseconds.
const INTERVAL: u8 = 10;

/// What became of a [`Probe`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The response arrived.
    Passed,
    /// No response arrived, and a drop counter or a control connection shows that none will.
    Blocked,
    /// The socket reported this error. `TimedOut` is silence without evidence.
    Failed(ErrorKind),
}

enum Kind {
    Connect(TcpStream, SocketAddr),
    Echo(TcpStream),
    Datagram {
        sender: UdpSocket,
        to: SocketAddr,
        receiver: UdpSocket,
    },
}

/// One packet, which is sent when the verdict is requested. Its socket belongs to the network namespace of the thread
/// that creates the probe.
#[must_use]
pub struct Probe(Kind);

impl Probe {
    /// The timeout of one exchange that is expected to succeed. A default [`Wait`](crate::Wait) outlasts several.
    pub fn timeout() -> Duration {
        load::allow(Duration::from_secs(10))
    }

    /// A UDP socket of the address's family, with that timeout.
    pub fn socket_for(address: IpAddr) -> io::Result<UdpSocket> {
        let any: IpAddr = match address {
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = UdpSocket::bind((any, 0))?;
        socket.set_read_timeout(Some(Self::timeout()))?;
        Ok(socket)
    }

    /// A TCP handshake.
    pub fn tcp(to: SocketAddr) -> Self {
        let family = match to {
            SocketAddr::V4(_) => AddressFamily::Inet,
            SocketAddr::V6(_) => AddressFamily::Inet6,
        };
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = socket(family, SockType::Stream, flags, None).expect("a socket");
        Self(Kind::Connect(socket.into(), to))
    }

    /// A byte on an open connection, which the peer echoes.
    pub fn echo(stream: &TcpStream) -> Self {
        Self(Kind::Echo(stream.try_clone().expect("a socket")))
    }

    /// A datagram of a new flow, to which the peer responds.
    pub fn udp(to: SocketAddr) -> Self {
        let socket = Self::socket_for(to.ip()).expect("a socket");
        Self::datagram(&socket, to, &socket)
    }

    /// A datagram that only has to arrive. The receiver must be bound to an address.
    pub fn one_way(sender: &UdpSocket, receiver: &UdpSocket) -> Self {
        Self::datagram(sender, receiver.local_addr().expect("an address"), receiver)
    }

    fn datagram(sender: &UdpSocket, to: SocketAddr, receiver: &UdpSocket) -> Self {
        let [sender, receiver] = [sender, receiver].map(|it| it.try_clone().expect("a socket"));
        Self(Kind::Datagram {
            sender,
            to,
            receiver,
        })
    }

    /// Whether the response arrives. Never negate this: a block needs evidence.
    #[must_use]
    pub fn passes(self) -> bool {
        self.run(|| false) == Verdict::Passed
    }

    /// The probe is blocked if `drops` rises. The counter should count little else.
    #[must_use]
    pub fn counted_by(self, mut drops: impl FnMut() -> u64) -> Verdict {
        let before = drops();
        self.run(|| drops() > before)
    }

    /// The probe is blocked if `control`, which starts later, passes first. It should share as much of the path as it can.
    #[must_use]
    pub fn controlled_by(self, control: Self) -> Verdict {
        let mut control = Some(control);
        self.run(|| control.take().is_some_and(Self::passes))
    }

    fn run(self, mut is_proved: impl FnMut() -> bool) -> Verdict {
        // TCP retransmits the bytes of blocked probes, so each has its own value.
        static NEXT: AtomicU8 = AtomicU8::new(0);
        let byte = NEXT.fetch_add(1, Ordering::Relaxed);
        let deadline = Instant::now() + Self::timeout();
        let mut outcome = self.send(byte).and_then(|()| self.has_response(byte));
        while matches!(outcome, Ok(false)) {
            let (is_late, has_evidence) = (Instant::now() > deadline, is_proved());
            // A response overrules the evidence, so it is checked last.
            outcome = match self.has_response(byte) {
                Ok(false) | Err(_) if has_evidence => return Verdict::Blocked,
                Ok(false) if is_late => return Verdict::Failed(ErrorKind::TimedOut),
                other => other,
            };
        }
        match outcome {
            Ok(_) => Verdict::Passed,
            // The kernel reports some drops to the sender.
            Err(_) if is_proved() => Verdict::Blocked,
            Err(error) => Verdict::Failed(error.kind()),
        }
    }

    fn send(&self, byte: u8) -> io::Result<()> {
        match &self.0 {
            Kind::Connect(stream, to) => {
                match connect(stream.as_raw_fd(), &SockaddrStorage::from(*to)) {
                    Ok(()) | Err(Errno::EINPROGRESS) => Ok(()),
                    Err(errno) => Err(errno.into()),
                }
            }
            Kind::Echo(stream) => { stream }.write_all(&[byte]),
            Kind::Datagram {
                sender,
                to,
                receiver,
            } => {
                // An earlier probe's datagram may have arrived late.
                while recv(receiver.as_raw_fd(), &mut [0], MsgFlags::MSG_DONTWAIT).is_ok() {}
                sender.send_to(&[byte], to).map(drop)
            }
        }
    }

    /// Waits for one [`INTERVAL`] at most.
    fn has_response(&self, byte: u8) -> io::Result<bool> {
        let mut buffer = [0; 256];
        match &self.0 {
            Kind::Connect(stream, _) if is_ready(stream, PollFlags::POLLOUT) => {
                stream.take_error()?.map_or(Ok(true), Err)
            }
            Kind::Echo(stream) if is_ready(stream, PollFlags::POLLIN) => {
                match recv(stream.as_raw_fd(), &mut buffer, MsgFlags::empty())? {
                    0 => Err(ErrorKind::UnexpectedEof.into()),
                    length => Ok(buffer[..length].contains(&byte)),
                }
            }
            Kind::Datagram { receiver, .. } if is_ready(receiver, PollFlags::POLLIN) => {
                receiver.recv(&mut buffer).map(|_| true)
            }
            _ => Ok(false),
        }
    }
}

fn is_ready(socket: &impl AsFd, events: PollFlags) -> bool {
    poll(&mut [PollFd::new(socket.as_fd(), events)], INTERVAL) == Ok(1)
}

#[test]
fn a_block_needs_evidence_and_a_response_overrules_it() -> io::Result<()> {
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    let server = UdpSocket::bind("127.0.0.1:0")?;
    let (open, silent) = (listener.local_addr()?, server.local_addr()?);
    let mut count = 0;
    let mut rising = || {
        count += 1;
        count
    };

    // The server responds only after many readings of a constant counter.
    let late = Probe::udp(silent).counted_by(|| {
        if rising() == 10 {
            let (_, client) = server.recv_from(&mut [0]).unwrap();
            server.send_to(b"late", client).unwrap();
        }
        7
    });
    assert_eq!(late, Verdict::Passed);
    assert_eq!(Probe::udp(silent).counted_by(&mut rising), Verdict::Blocked);
    assert_eq!(
        Probe::udp(silent).controlled_by(Probe::tcp(open)),
        Verdict::Blocked
    );
    assert_eq!(
        Probe::tcp(open).controlled_by(Probe::tcp(open)),
        Verdict::Passed
    );

    // The local port of a connection is taken, but has no listener.
    let stream = TcpStream::connect(open)?;
    let closed = stream.local_addr()?;
    assert_eq!(
        Probe::tcp(closed).controlled_by(Probe::tcp(closed)),
        Verdict::Failed(ErrorKind::ConnectionRefused)
    );
    Ok(())
}
