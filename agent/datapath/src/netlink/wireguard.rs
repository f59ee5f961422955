//! Reads and changes the key and the peers of a WireGuard device (`linux/wireguard.h`).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use ipnet::IpNet;
use libc::NETLINK_GENERIC;
use netlink_packet_core::{Emitable as _, NlasIterator, Parseable as _};
use netlink_packet_wireguard::{
    WireguardAddressFamily as Family, WireguardAllowedIp as AllowedIp,
    WireguardAllowedIpAttr as IpAttribute, WireguardAttribute as Attribute, WireguardCmd,
    WireguardDeviceFlags, WireguardPeer, WireguardPeerAttribute as PeerAttribute,
    WireguardPeerFlags,
};
use pintle_kube_types::wireguard::PublicKey;
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_DUMP};
use rtnetlink::sys::Socket;

use super::{generic, raw};

/// It also makes the kernel start a handshake with a new peer at once. The other side, whose earlier attempt was
/// ignored, would wait five seconds.
const KEEPALIVE_SECONDS: u16 = 25;
/// An attribute has at most 64 KiB.
const PEERS_PER_MESSAGE: usize = 128;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Peer {
    pub(crate) endpoint: Option<SocketAddr>,
    pub(crate) allowed: BTreeSet<IpNet>,
}

pub(crate) type Peers = BTreeMap<PublicKey, Peer>;

/// A device, as it was when it was read.
pub(crate) struct Device {
    socket: Socket,
    family: u16,
    index: u32,
    pub(crate) key: Option<PublicKey>,
    pub(crate) port: u16,
    pub(crate) peers: Peers,
    pub(crate) handshakes: BTreeMap<PublicKey, SystemTime>,
}

impl Device {
    /// In the calling thread's network namespace, without reading it. `peers` are those that the caller is to change.
    pub(crate) fn open(index: u32, peers: Peers) -> io::Result<Self> {
        let socket = raw::connect(NETLINK_GENERIC)?;
        Ok(Self {
            family: generic::family(&socket, c"wireguard")?,
            socket,
            index,
            key: None,
            port: 0,
            peers,
            handshakes: BTreeMap::new(),
        })
    }

    /// With its key and all peers.
    pub(crate) fn read(index: u32) -> io::Result<Self> {
        let mut device = Self::open(index, Peers::new())?;
        for payload in device.request(WireguardCmd::GetDevice, NLM_F_DUMP, Vec::new())? {
            for attribute in NlasIterator::new(payload.get(generic::HEADER..).unwrap_or_default()) {
                // A decoding error could quote the private key.
                let parsed = attribute.ok().and_then(|it| Attribute::parse(&it).ok());
                match parsed.ok_or(io::ErrorKind::InvalidData)? {
                    Attribute::PublicKey(key) => device.key = Some(PublicKey(key)),
                    Attribute::ListenPort(port) => device.port = port,
                    Attribute::Peers(peers) => peers.into_iter().for_each(|it| device.merge(it)),
                    _ => {}
                }
            }
        }
        Ok(device)
    }

    /// A peer starts with its key, and may continue in the next message.
    fn merge(&mut self, peer: WireguardPeer) {
        let Some(&PeerAttribute::PublicKey(key)) = peer.0.first() else {
            return;
        };
        let known = self.peers.entry(PublicKey(key)).or_default();
        for attribute in peer.0 {
            match attribute {
                PeerAttribute::Endpoint(endpoint) => known.endpoint = Some(endpoint),
                PeerAttribute::AllowedIps(all) => known.allowed.extend(all.iter().filter_map(cidr)),
                PeerAttribute::LastHandshake(time) if time.seconds > 0 => {
                    let since = Duration::from_secs(time.seconds.unsigned_abs());
                    self.handshakes
                        .insert(PublicKey(key), SystemTime::UNIX_EPOCH + since);
                }
                _ => {}
            }
        }
    }

    /// Also removes all peers, whose sessions end with the old key.
    pub(crate) fn reset(&mut self, private_key: [u8; 32], port: u16) -> io::Result<()> {
        self.peers.clear();
        self.set(vec![
            Attribute::PrivateKey(private_key),
            Attribute::ListenPort(port),
            Attribute::Flags(WireguardDeviceFlags::ReplacePeers),
        ])
    }

    /// Writes only the differences: replacing a peer's addresses drops its packets for a moment.
    pub(crate) fn set_peers(self, wanted: &Peers) -> io::Result<()> {
        let mut changes = Vec::new();
        for (key, peer) in wanted {
            let present = self.peers.get(key);
            if present == Some(peer) {
                continue;
            }
            let mut change = vec![
                PeerAttribute::PublicKey(key.0),
                PeerAttribute::PersistentKeepalive(KEEPALIVE_SECONDS),
            ];
            change.extend(peer.endpoint.map(PeerAttribute::Endpoint));
            if present.is_none_or(|it| it.allowed != peer.allowed) {
                change.extend([
                    PeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps),
                    PeerAttribute::AllowedIps(peer.allowed.iter().map(allowed_ip).collect()),
                ]);
            }
            changes.push(WireguardPeer(change));
        }
        // Last, so that the addresses of a rotated key always have a peer.
        for key in self.peers.keys().filter(|it| !wanted.contains_key(it)) {
            let remove = PeerAttribute::Flags(WireguardPeerFlags::RemoveMe);
            changes.push(WireguardPeer(vec![PeerAttribute::PublicKey(key.0), remove]));
        }
        changes
            .chunks(PEERS_PER_MESSAGE)
            .try_for_each(|chunk| self.set(vec![Attribute::Peers(chunk.to_vec())]))
    }

    fn set(&self, attributes: Vec<Attribute>) -> io::Result<()> {
        self.request(WireguardCmd::SetDevice, NLM_F_ACK, attributes)
            .map(drop)
    }

    fn request(
        &self,
        command: WireguardCmd,
        flags: u16,
        mut attributes: Vec<Attribute>,
    ) -> io::Result<Vec<Vec<u8>>> {
        attributes.push(Attribute::IfIndex(self.index));
        let mut bytes = vec![0; attributes.as_slice().buffer_len()];
        attributes.as_slice().emit(&mut bytes);
        generic::request(&self.socket, (self.family, command.into()), flags, &bytes)
    }
}

fn allowed_ip(cidr: &IpNet) -> AllowedIp {
    let family = match cidr {
        IpNet::V4(_) => Family::Ipv4,
        IpNet::V6(_) => Family::Ipv6,
    };
    AllowedIp(vec![
        IpAttribute::Family(family),
        IpAttribute::IpAddr(cidr.network()),
        IpAttribute::Cidr(cidr.prefix_len()),
    ])
}

fn cidr(allowed: &AllowedIp) -> Option<IpNet> {
    let (mut address, mut length) = (None, None);
    for attribute in &allowed.0 {
        match attribute {
            IpAttribute::IpAddr(it) => address = Some(*it),
            IpAttribute::Cidr(it) => length = Some(*it),
            _ => {}
        }
    }
    IpNet::new(address?, length?).ok()
}
