//! The agent's side of the BPF responder: its pinned maps, and the frames that the agent sends itself.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;

use aya::maps::{Array, HashMap, Map, MapData, MapError, RingBuf};
use pintle_ebpf_abi::Entry;
use pintle_ebpf_abi::announce::{
    ANNOUNCED, Address, BALLOTS, ETHER_TYPE, Lease, Message, VOTER, Voter,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::election::Action;
use crate::netlink::{Mac, NetlinkError};
use crate::network::{arp, ndp};
use crate::service::pins;
use crate::sys;
use crate::sys::packet::FrameSocket;

const BPF_EXIST: u64 = 2;

/// Why addresses may not be announced.
#[derive(Debug, thiserror::Error)]
pub enum AnnounceError {
    /// A map cannot be opened, read or written.
    #[error("failed to access the BPF maps of announced addresses")]
    Map(#[from] MapError),
    /// A socket or the clock failed.
    #[error("failed to exchange announcement frames")]
    Io(#[from] io::Error),
    /// Multicast groups or old addresses cannot be changed.
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
}

fn words(bytes: [u8; 16]) -> [u64; 2] {
    let (halves, _) = bytes.as_chunks();
    [halves[0], halves[1]].map(u64::from_le_bytes)
}

pub(super) fn encode(address: IpAddr) -> Address {
    words(match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    })
}

pub(super) fn decode([first, second]: Address) -> IpAddr {
    Ipv6Addr::from((u128::from(second) << 64 | u128::from(first)).to_le_bytes()).to_canonical()
}

pub(super) fn mac_word(mac: Mac) -> u64 {
    mac.iter()
        .rfold(0, |word, byte| word << 8 | u64::from(*byte))
}

fn mac_bytes(word: u64) -> Mac {
    let [mac @ .., _, _] = word.to_le_bytes();
    mac
}

pub(super) struct Responder {
    leases: HashMap<MapData, Address, <Lease as Entry>::Bytes>,
    voters: Array<MapData, <Voter as Entry>::Bytes>,
    voter: Voter,
    ballots: RingBuf<MapData>,
    readiness: AsyncFd<OwnedFd>,
    socket: FrameSocket,
}

impl Responder {
    pub(super) fn open(bpffs_dir: &Path, key: [u8; 16]) -> Result<Self, AnnounceError> {
        let open = |name| MapData::from_pin(pins::of(bpffs_dir, name));
        let ring = open(BALLOTS)?;
        let [key_0, key_1] = words(key);
        Ok(Self {
            leases: Map::HashMap(open(ANNOUNCED)?).try_into()?,
            voters: Map::Array(open(VOTER)?).try_into()?,
            voter: Voter {
                key_0,
                key_1,
                ..Voter::default()
            },
            readiness: sys::watch(ring.fd().as_fd().try_clone_to_owned()?, Interest::READABLE)?,
            ballots: Map::RingBuf(ring).try_into()?,
            socket: FrameSocket::open()?,
        })
    }

    pub(super) fn leases(&self) -> Result<Vec<(Address, Lease)>, MapError> {
        self.leases
            .iter()
            .map(|it| it.map(|(address, lease)| (address, Lease::from_bytes(lease))))
            .collect()
    }

    pub(super) fn lease(&self, address: Address) -> Option<Lease> {
        self.leases.get(&address, 0).ok().map(Lease::from_bytes)
    }

    /// Tells the data path that the agent runs, and which replies are recent.
    pub(super) fn heartbeat(&mut self, now: u64, round: u64) -> Result<(), MapError> {
        (self.voter.heartbeat, self.voter.round) = (now, round);
        self.voters.set(0, &self.voter.to_bytes(), 0)
    }

    /// Waits for messages that arrive after [`Self::next`] has returned `None`.
    pub(super) async fn readable(&self) {
        match self.readiness.readable().await {
            Ok(mut guard) => guard.clear_ready(),
            // The runtime is shutting down.
            Err(_) => std::future::pending().await,
        }
    }

    /// An authenticated message, with the index of the interface that received it.
    pub(super) fn next(&mut self) -> Option<(u64, Message)> {
        let message = Message::from_slice(&self.ballots.next()?)?;
        Some((message.tag, message))
    }

    pub(super) fn perform(&mut self, action: Action) -> Result<(), AnnounceError> {
        let (address, written) = match action {
            Action::Claim(address, lease) => {
                return Ok(self.leases.insert(&address, &lease.to_bytes(), 0)?);
            }
            Action::Update(address, lease) => (
                address,
                self.leases.insert(&address, &lease.to_bytes(), BPF_EXIST),
            ),
            Action::Release(address) => (address, self.leases.remove(&address)),
            Action::Announce(address) => return Ok(self.announce(address)?),
            Action::Send {
                ifindex,
                to,
                mut message,
            } => {
                message.tag = self.voter.tag(&message);
                let parts: [&[u8]; 4] = [
                    &mac_bytes(to),
                    &mac_bytes(message.sender),
                    &ETHER_TYPE.to_be_bytes(),
                    &message.to_bytes(),
                ];
                return Ok(self.socket.send(ifindex, &parts.concat())?);
            }
        };
        match written {
            // Another node has revoked the lease meanwhile.
            Err(_) if self.lease(address).is_none() => Ok(()),
            written => Ok(written?),
        }
    }

    /// Asks whether another machine has the address.
    pub(super) fn probe(&self, address: Ipv4Addr, lease: &Lease) -> io::Result<()> {
        let frame = arp::request(mac_bytes(lease.mac), Ipv4Addr::UNSPECIFIED, address);
        self.socket
            .send(lease.ifindex.try_into().map_err(io::Error::other)?, &frame)
    }

    fn announce(&self, address: Address) -> io::Result<()> {
        let Some(lease) = self.lease(address) else {
            return Ok(());
        };
        let frame = match decode(address) {
            IpAddr::V4(address) => arp::frame(mac_bytes(lease.mac), address),
            IpAddr::V6(address) => ndp::frame(mac_bytes(lease.mac), address)?,
        };
        self.socket
            .send(lease.ifindex.try_into().map_err(io::Error::other)?, &frame)
    }
}
