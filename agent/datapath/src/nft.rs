//! The masquerade table: pods that talk to the world outside the cluster do so with the
//! node's address.
//!
//! Changes one nf_tables table, `pintle-<instance>`, by netlink; the `nft` program is not
//! needed. Apart from the set of [`nodes`], it is replaced as a whole in one transaction. It equals
//!
//! ```text
//! table ip pintle-<instance> {            and the same in `ip6` where pods have IPv6
//!   chain postrouting {
//!     type nat hook postrouting priority srcnat; policy accept;
//!     ip daddr @nodes accept                only with WireGuard
//!     ip saddr <pod_cidr> tcp sport < 32768 tcp dport >= 1024 tcp flags & ack != 0 accept
//!     ip saddr <pod_cidr> ip daddr != <cluster_cidr> ip daddr != 224.0.0.0/4 \
//!       tcp sport >= 1024 masquerade to :1024-60999 fully-random      and the same for UDP
//!     ip saddr <pod_cidr> ip daddr != <cluster_cidr> ip daddr != 224.0.0.0/4 masquerade fully-random
//!   }
//!   chain wireguard {                       only with WireGuard
//!     type filter hook postrouting priority filter; policy accept;
//!     meta oiftype != { <those with BPF programs> } ip saddr <pod_cidr> ip daddr @nodes drop
//!   }
//! }
//! ```
//! The ports above are those that the BPF programs prefer for SNAT, so the two rarely have to avoid each other.
//! The first rule is for the backend's node, where such
//! connections bypass conntrack. If a reply does pass it, it looks like the first packet of a pod's own connection.

pub(crate) mod external;
pub(crate) mod host;
pub(crate) mod nodes;
pub(crate) mod replies;
mod uapi;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use libc::NETLINK_NETFILTER;
use nix::libc::{ARPHRD_ETHER, ARPHRD_LOOPBACK};
use nix::sys::socket::{setsockopt, sockopt::ReceiveTimeout, sockopt::SndBufForce};
use nix::sys::time::{TimeVal, TimeValLike};
use pintle_ebpf_abi::{FIRST_EPHEMERAL_PORT, FIRST_PORT, LOWEST_PORT};
use pintle_util::sort::Tree as _;

use crate::cidr::Address;
use crate::link_names::is_instance_id;
use crate::links::LAYER_3;
use crate::netlink::raw;

const NLM_F_REQUEST: u16 = 0x1;
const NLM_F_ACK: u16 = 0x4;
const NLM_F_CREATE: u16 = 0x400;
const NLM_F_APPEND: u16 = 0x800;
const NLMSG_ERROR: u16 = 2;
const NESTED: u16 = 0x8000;

const SUBSYSTEM: u16 = 10;
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
const NEW_TABLE: u16 = SUBSYSTEM << 8;
const DELETE_TABLE: u16 = (SUBSYSTEM << 8) | 2;
const NEW_CHAIN: u16 = (SUBSYSTEM << 8) | 3;
const NEW_RULE: u16 = (SUBSYSTEM << 8) | 6;
const NEW_SET: u16 = (SUBSYSTEM << 8) | 9;
const NEW_ELEMENTS: u16 = (SUBSYSTEM << 8) | 0xc;
const GET_TABLE: u16 = (SUBSYSTEM << 8) | 1;
const GET_CHAIN: u16 = (SUBSYSTEM << 8) | 4;
const GET_RULE: u16 = (SUBSYSTEM << 8) | 7;
/// Bytes of `struct nfgenmsg`, which holds the ruleset's generation.
const GENERIC_HEADER: usize = 4;
/// Bytes that fit the default send buffer. A transaction must be a single datagram.
const SMALL_BATCH: usize = 1 << 16;
const IPV4: u8 = 2;
const IPV6: u8 = 10;
const UNSPECIFIED: u8 = 0;
const TCP: u8 = 6;
const UDP: u8 = 17;

const CHAIN: &str = "postrouting";
const HOOK_POSTROUTING: u32 = 4;
const PRIORITY_SRCNAT: u32 = 100;
const DROP: u32 = 0;
const ACCEPT: u32 = 1;
const REGISTER: u32 = 1;
/// Those of the first and the last port.
const PORT_REGISTERS: [u32; 2] = [2, 3];
const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;
const EQUAL: u32 = 0;
const NOT_EQUAL: u32 = 1;
const BELOW: u32 = 2;
const AT_LEAST: u32 = 5;
const PORTS_GIVEN: u32 = 1 << 1;
const FULLY_RANDOM: u32 = 1 << 4;
/// The first and the last port that pods may have outside.
const PORTS: [u16; 2] = [LOWEST_PORT, FIRST_PORT - 1];

pub(crate) fn table_name(instance: &str) -> String {
    format!("pintle-{instance}")
}

/// Whether a table is that of any instance.
pub(crate) fn is_own_table(name: &str) -> bool {
    let rest = name.strip_prefix(&table_name(""));
    rest.and_then(|it| it.split('-').next())
        .is_some_and(is_instance_id)
}

/// Puts the table in place, replacing one that is there.
pub(crate) fn install<A: Address>(
    name: &str,
    pods: A::Net,
    cluster: A::Net,
    exempt: &[IpAddr],
) -> io::Result<()> {
    let layout = Layout::of::<A>();
    let (pods, cluster, multicast) = (pods.into(), cluster.into(), layout.multicast);
    let mut batch = Batch {
        family: layout.family,
        ..Batch::default()
    };
    // Made first so that its removal cannot fail, all in one transaction.
    batch.table(NEW_TABLE, name);
    batch.table(DELETE_TABLE, name);
    batch.table(NEW_TABLE, name);
    batch.chain(name, CHAIN, "nat", PRIORITY_SRCNAT);
    batch.wireguard(name, &layout, pods, &of_family::<A>(exempt));
    batch.message(NEW_RULE, NLM_F_CREATE | NLM_F_APPEND, |rule| {
        rule.string(1, name);
        rule.string(2, CHAIN);
        rule.nested(4, |list| {
            list.compare(layout.source, EQUAL, pods);
            list.accept_forwarded_replies();
        });
    });
    // Who has a port below keeps one there, as NFS servers want it.
    // Without a protocol, `nft` could not load its own listing of a rule with ports.
    for protocol in [Some(TCP), Some(UDP), None] {
        batch.message(NEW_RULE, NLM_F_CREATE | NLM_F_APPEND, |rule| {
            rule.string(1, name);
            rule.string(2, CHAIN);
            rule.nested(4, |list| {
                list.compare(layout.source, EQUAL, pods);
                list.compare(layout.destination, NOT_EQUAL, cluster);
                list.compare(layout.destination, NOT_EQUAL, multicast);
                if let Some(protocol) = protocol {
                    list.require_protocol(protocol);
                    list.masquerade_usual();
                } else {
                    list.expression("masq", |masquerade| masquerade.word(1, FULLY_RANDOM));
                }
            });
        });
    }
    batch.commit()
}

/// Removes the table; one that is not there is removed already.
pub(crate) fn remove<A: Address>(name: &str) -> io::Result<()> {
    let mut batch = Batch {
        family: Layout::of::<A>().family,
        ..Batch::default()
    };
    batch.table(NEW_TABLE, name);
    batch.table(DELETE_TABLE, name);
    batch.commit()
}

/// The table, its chain and its rules as the kernel lists them, to be compared with a later listing.
/// `None` if they are not as many as [`install`] makes, the set has other addresses, or they cannot be listed.
pub(crate) fn listing<A: Address>(name: &str, exempt: &[IpAddr]) -> Option<Vec<u8>> {
    let (family, exempt) = (Layout::of::<A>().family, of_family::<A>(exempt));
    if exempt.is_empty() {
        return list_table(family, name, 1, 4);
    }
    let is_intact = nodes::list(family, name, nodes::NAME).ok()? == BTreeSet::from_items(exempt);
    list_table(family, name, 2, 6).filter(|_| is_intact)
}

fn list_table(family: u8, name: &str, chains: usize, rules: usize) -> Option<Vec<u8>> {
    let mut request = Attributes(vec![family, 0, 0, 0]);
    // Only the dump of rules is filtered by it.
    request.string(1, name);
    let mut listing = Vec::new();
    for (kind, count) in [(GET_TABLE, 1), (GET_CHAIN, chains), (GET_RULE, rules)] {
        let mut objects = raw::dump(NETLINK_NETFILTER, kind, &request.0).ok()?;
        objects.retain(|object| table_of(object) == Some(name));
        if objects.len() != count {
            return None;
        }
        for object in objects {
            listing.extend_from_slice(object.get(GENERIC_HEADER..)?);
        }
    }
    Some(listing)
}

/// The names of this network namespace's tables, of all families. A kernel without nf_tables has none.
pub(crate) fn tables() -> Vec<String> {
    let tables = raw::dump(NETLINK_NETFILTER, GET_TABLE, &[UNSPECIFIED, 0, 0, 0]);
    let names = tables.iter().flatten().filter_map(|it| table_of(it));
    names.map(str::to_owned).collect()
}

/// The table that a message about a table, chain or rule names.
pub(crate) fn table_of(payload: &[u8]) -> Option<&str> {
    raw::string(payload, GENERIC_HEADER, 1)
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

fn of_family<A: Address>(addresses: &[IpAddr]) -> Vec<IpAddr> {
    let all = addresses.iter().copied();
    all.filter(|it| A::try_from_ip(*it).is_some()).collect()
}

/// What differs between the families.
struct Layout {
    family: u8,
    /// Offsets of the addresses in the header.
    source: u32,
    destination: u32,
    multicast: IpNet,
}

impl Layout {
    fn of<A: Address>() -> Self {
        if A::BITS == <Ipv4Addr as Address>::BITS {
            Self {
                family: IPV4,
                source: 12,
                destination: 16,
                multicast: Ipv4Addr::new(224, 0, 0, 0).net(4).into(),
            }
        } else {
            Self {
                family: IPV6,
                source: 8,
                destination: 24,
                multicast: Ipv6Addr::from_bits(0xff << 120).net(8).into(),
            }
        }
    }
}

/// One transaction being written.
#[derive(Default)]
struct Batch {
    family: u8,
    bytes: Vec<u8>,
    messages: u32,
}

impl Batch {
    fn table(&mut self, kind: u16, name: &str) {
        self.message(kind, NLM_F_CREATE, |table| table.string(1, name));
    }

    fn chain(&mut self, table: &str, name: &str, kind: &str, priority: u32) {
        self.message(NEW_CHAIN, NLM_F_CREATE, |chain| {
            chain.string(1, table);
            chain.string(3, name);
            chain.nested(4, |hook| {
                hook.word(1, HOOK_POSTROUTING);
                hook.word(2, priority);
            });
            chain.string(7, kind);
        });
    }

    /// The rules for pods' packets to other nodes.
    fn wireguard(&mut self, table: &str, layout: &Layout, pods: IpNet, addresses: &[IpAddr]) {
        const GUARD: &str = "wireguard";
        // The type numbers of the `nft` program, and the lengths.
        let (kind, length) = match addresses.first() {
            Some(IpAddr::V4(_)) => (7, 4),
            Some(IpAddr::V6(_)) => (8, 16),
            None => return,
        };
        self.message(NEW_SET, NLM_F_CREATE, |set| {
            set.string(1, table);
            set.string(2, nodes::NAME);
            set.word(4, kind);
            set.word(5, length);
            set.word(10, nodes::ID);
        });
        self.nodes(NEW_ELEMENTS, table, addresses);
        self.chain(table, GUARD, "filter", 0);
        for (chain, verdict) in [(CHAIN, ACCEPT), (GUARD, DROP)] {
            self.message(NEW_RULE, NLM_F_CREATE | NLM_F_APPEND, |rule| {
                rule.string(1, table);
                rule.string(2, chain);
                rule.nested(4, |list| {
                    if chain == GUARD {
                        list.require_unsupported_link();
                        list.compare(layout.source, EQUAL, pods);
                    }
                    list.load(NETWORK_HEADER, layout.destination, length);
                    list.expression("lookup", |lookup| {
                        lookup.string(1, nodes::NAME);
                        lookup.word(2, REGISTER);
                        lookup.word(4, nodes::ID);
                    });
                    list.verdict(verdict);
                });
            });
        }
    }

    fn message(&mut self, kind: u16, flags: u16, fill: impl FnOnce(&mut Attributes)) {
        self.messages += 1;
        let start = self.bytes.len();
        self.header(kind, NLM_F_REQUEST | NLM_F_ACK | flags, self.family, 0);
        let mut attributes = Attributes(std::mem::take(&mut self.bytes));
        fill(&mut attributes);
        self.bytes = attributes.0;
        self.close(start);
    }

    fn header(&mut self, kind: u16, flags: u16, family: u8, resource: u16) {
        self.bytes.extend(0_u32.to_ne_bytes());
        self.bytes.extend(kind.to_ne_bytes());
        self.bytes.extend(flags.to_ne_bytes());
        self.bytes.extend(self.messages.to_ne_bytes());
        self.bytes.extend(0_u32.to_ne_bytes());
        self.bytes.extend([family, 0]);
        self.bytes.extend(resource.to_be_bytes());
    }

    fn close(&mut self, start: usize) {
        // Every message written here is far below 4 GiB.
        let length = u32::try_from(self.bytes.len() - start).unwrap_or(u32::MAX);
        self.bytes[start..start + 4].copy_from_slice(&length.to_ne_bytes());
    }

    /// Sends the transaction and waits for an acknowledgement of each message, or for the
    /// first refusal, which undoes all of it.
    fn commit(self) -> io::Result<()> {
        let mut envelope = Self::default();
        envelope.header(BATCH_BEGIN, NLM_F_REQUEST, UNSPECIFIED, SUBSYSTEM);
        envelope.close(0);
        envelope.bytes.extend(&self.bytes);
        let end = envelope.bytes.len();
        envelope.header(BATCH_END, NLM_F_REQUEST, UNSPECIFIED, SUBSYSTEM);
        envelope.close(end);

        let socket = raw::connect(NETLINK_NETFILTER)?;
        // The kernel answers within the call; the timeout only guards against one that does
        // not know the protocol at all.
        setsockopt(&socket, ReceiveTimeout, &TimeVal::seconds(5))?;
        if envelope.bytes.len() > SMALL_BATCH {
            setsockopt(&socket, SndBufForce, &envelope.bytes.len())?;
        }
        socket.send(&envelope.bytes, 0)?;
        let mut acknowledged = 0;
        while acknowledged < self.messages {
            let (bytes, _) = socket.recv_from_full()?;
            let mut rest = bytes.as_slice();
            while let Some((length, kind, error)) = answer(rest) {
                if kind == NLMSG_ERROR {
                    if error != 0 {
                        return Err(io::Error::from_raw_os_error(-error));
                    }
                    acknowledged += 1;
                }
                rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
            }
        }
        Ok(())
    }
}

/// Length, type and error of the first message in `bytes`.
fn answer(bytes: &[u8]) -> Option<(usize, u16, i32)> {
    let word = |at: usize| <[u8; 4]>::try_from(bytes.get(at..at + 4)?).ok();
    let length = u32::from_ne_bytes(word(0)?) as usize;
    let kind = u16::from_ne_bytes([*bytes.get(4)?, *bytes.get(5)?]);
    let error = word(16).map_or(0, i32::from_ne_bytes);
    (length >= 16).then_some((length, kind, error))
}

/// Attributes being written behind a header or inside another attribute.
struct Attributes(Vec<u8>);

impl Attributes {
    fn attribute(&mut self, kind: u16, fill: impl FnOnce(&mut Self)) {
        let start = self.0.len();
        self.0.extend([0, 0]);
        self.0.extend(kind.to_ne_bytes());
        fill(self);
        // Every attribute written here is far below 64 KiB.
        let length = u16::try_from(self.0.len() - start).unwrap_or(u16::MAX);
        self.0[start..start + 2].copy_from_slice(&length.to_ne_bytes());
        self.0.resize(self.0.len().next_multiple_of(4), 0);
    }

    fn string(&mut self, kind: u16, text: &str) {
        self.attribute(kind, |value| {
            value.0.extend(text.as_bytes());
            value.0.push(0);
        });
    }

    fn word(&mut self, kind: u16, word: u32) {
        self.attribute(kind, |value| value.0.extend(word.to_be_bytes()));
    }

    fn nested(&mut self, kind: u16, fill: impl FnOnce(&mut Self)) {
        self.attribute(kind | NESTED, fill);
    }

    fn data(&mut self, kind: u16, bytes: &[u8]) {
        self.nested(kind, |data| {
            data.attribute(1, |value| value.0.extend(bytes));
        });
    }

    fn expression(&mut self, name: &str, fill: impl FnOnce(&mut Self)) {
        self.nested(1, |element| {
            element.string(1, name);
            element.nested(2, fill);
        });
    }

    fn load(&mut self, header: u32, offset: u32, length: u32) {
        self.expression("payload", |payload| {
            payload.word(1, REGISTER);
            payload.word(2, header);
            payload.word(3, offset);
            payload.word(4, length);
        });
    }

    fn mask(&mut self, length: u32, mask: &[u8]) {
        self.expression("bitwise", |bitwise| {
            bitwise.word(1, REGISTER);
            bitwise.word(2, REGISTER);
            bitwise.word(3, length);
            bitwise.data(4, mask);
            bitwise.data(5, &vec![0; mask.len()]);
        });
    }

    /// Ends the rule unless the register compares to `value` like this.
    fn require(&mut self, operator: u32, value: &[u8]) {
        self.expression("cmp", |compare| {
            compare.word(1, REGISTER);
            compare.word(2, operator);
            compare.data(3, value);
        });
    }

    /// Accepts TCP segments from a server's port to one of the BPF programs' SNAT ports, unless they open a connection.
    fn accept_forwarded_replies(&mut self) {
        const ACK: u8 = 0x10;
        self.require_protocol(TCP);
        self.load(TRANSPORT_HEADER, 0, 2);
        self.require(BELOW, &FIRST_EPHEMERAL_PORT.to_be_bytes());
        self.load(TRANSPORT_HEADER, 2, 2);
        self.require(AT_LEAST, &LOWEST_PORT.to_be_bytes());
        self.load(TRANSPORT_HEADER, 13, 1);
        self.mask(1, &[ACK]);
        self.require(NOT_EQUAL, &[0]);
        self.verdict(ACCEPT);
    }

    fn require_protocol(&mut self, protocol: u8) {
        const META_L4PROTO: u32 = 16;
        self.expression("meta", |meta| {
            meta.word(1, REGISTER);
            meta.word(2, META_L4PROTO);
        });
        self.require(EQUAL, &[protocol]);
    }

    /// Ends the rule unless the output link is of a type that gets no BPF programs, such as InfiniBand.
    fn require_unsupported_link(&mut self) {
        const META_OIFTYPE: u32 = 9;
        for supported in [ARPHRD_ETHER, ARPHRD_LOOPBACK].into_iter().chain(LAYER_3) {
            self.expression("meta", |meta| {
                meta.word(1, REGISTER);
                meta.word(2, META_OIFTYPE);
            });
            self.require(NOT_EQUAL, &supported.to_ne_bytes());
        }
    }

    fn verdict(&mut self, code: u32) {
        const VERDICT_REGISTER: u32 = 0;
        self.expression("immediate", |immediate| {
            immediate.word(1, VERDICT_REGISTER);
            immediate.nested(2, |data| data.nested(2, |verdict| verdict.word(1, code)));
        });
    }

    /// Masquerades with one of [`PORTS`] what comes from such a port, or from one above.
    fn masquerade_usual(&mut self) {
        let [first, _] = PORTS;
        self.load(TRANSPORT_HEADER, 0, 2);
        self.require(AT_LEAST, &first.to_be_bytes());
        for (register, port) in PORT_REGISTERS.into_iter().zip(PORTS) {
            self.expression("immediate", |immediate| {
                immediate.word(1, register);
                immediate.data(2, &port.to_be_bytes());
            });
        }
        self.expression("masq", |masquerade| {
            let [first, last] = PORT_REGISTERS;
            masquerade.word(1, FULLY_RANDOM | PORTS_GIVEN);
            masquerade.word(2, first);
            masquerade.word(3, last);
        });
    }

    /// Goes on only when the address at `offset` of the IP header is (not) in the range.
    fn compare(&mut self, offset: u32, operator: u32, range: IpNet) {
        let length = u32::from(range.max_prefix_len() / 8);
        self.load(NETWORK_HEADER, offset, length);
        self.mask(length, &octets(range.netmask()));
        self.require(operator, &octets(range.network()));
    }
}
