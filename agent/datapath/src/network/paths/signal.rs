//! Messages between the agents at the two ends of a path, as ICMP echo requests between their InternalIPs.
//!
//! They need no port, and an older agent ignores them. They are not authenticated, so a node acts on one only if its
//! own probes agree.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::OwnedFd;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::Path;
use super::echo::{ECHO_REQUEST, Probe, message, open};
use crate::sys;

const MAGIC: [u8; 4] = *b"pntl";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Signal {
    /// The sender reaches the node but not its pods.
    Failing = 1,
    /// The sender has verified the direct route, and is ready to return to it.
    DirectWorks = 2,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Received {
    pub(super) sender: Ipv4Addr,
    /// The family of the path.
    pub(super) is_ipv6: bool,
    pub(super) signal: Signal,
}

impl Signal {
    pub(super) fn send(self, source: Option<IpAddr>, path: &Path) -> io::Result<()> {
        let socket = open(true, ECHO_REQUEST, MAGIC)?;
        Probe {
            source,
            destination: path.address.into(),
        }
        .address(&socket)?;
        let data = [self as u8, path.pods.addr().is_ipv6().into()];
        socket.send(&message(ECHO_REQUEST, MAGIC, &data)).map(drop)
    }
}

#[derive(Debug)]
pub(super) struct Listener(AsyncFd<OwnedFd>);

impl Listener {
    pub(super) fn open() -> io::Result<Self> {
        sys::watch(open(true, ECHO_REQUEST, MAGIC)?.into(), Interest::READABLE).map(Self)
    }

    /// `None` for a malformed message. Cancel safe.
    pub(super) async fn receive(&self) -> Option<Received> {
        let mut packet = [0; 128];
        let read = |socket: &OwnedFd| Ok(nix::unistd::read(socket, &mut packet)?);
        let length = self.0.async_io(Interest::READABLE, read).await.ok()?;
        parse(&packet[..length])
    }
}

fn parse(packet: &[u8]) -> Option<Received> {
    let header = usize::from(packet.first()? & 0xf) * 4;
    let [signal, family] = *packet.get(header + 8 + MAGIC.len()..)?.first_chunk()?;
    Some(Received {
        sender: Ipv4Addr::from(*packet.get(12..)?.first_chunk::<4>()?),
        is_ipv6: family != 0,
        signal: [Signal::Failing, Signal::DirectWorks]
            .into_iter()
            .find(|it| *it as u8 == signal)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_and_unknown_messages_are_ignored() {
        let header = [&[0x45][..], &[0; 11], &[192, 0, 2, 1], &[0; 4]].concat();
        let packet = |signal| [header.clone(), message(ECHO_REQUEST, MAGIC, &[signal, 1])].concat();
        let valid = packet(2);
        let expected = Received {
            sender: Ipv4Addr::new(192, 0, 2, 1),
            is_ipv6: true,
            signal: Signal::DirectWorks,
        };
        assert_eq!(parse(&valid), Some(expected));
        assert_eq!(parse(&packet(3)), None);
        assert!((0..valid.len()).all(|length| parse(&valid[..length]).is_none()));
    }
}
