//! Sends a multihomed pod's UDP replies from the address that the request was for.
//!
//! A socket that is bound to all addresses takes its source from the route to the client. For a Service's client on
//! a secondary network, that route bypasses the node, which has to translate the reply. Conntrack cannot help, since
//! the reply has another tuple. So the pod's namespace gets, in each family:
//!
//! ```text
//! table ip pintle {
//!   set clients { type ipv4_addr . inet_service . inet_service; flags dynamic, timeout; }
//!   chain input {
//!     type filter hook input priority raw;
//!     ip daddr <pod_ip> ip saddr != <cidrs> update @clients { ip saddr . udp sport . udp dport }
//!     ip daddr != <pod_ip> delete @clients { ip saddr . udp sport . udp dport }
//!   }
//!   chain output {
//!     type route hook output priority raw;
//!     ip saddr != <pod_ip> ip daddr . udp dport . udp sport @clients update @clients { … } ip saddr set <pod_ip>
//!   }
//! }
//! ```
//! The new source selects the routes of the primary interface. The table ends with the namespace.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

use super::{
    Attributes, Batch, DELETE_TABLE, EQUAL, Layout, NETWORK_HEADER, NEW_CHAIN, NEW_RULE, NEW_SET,
    NEW_TABLE, NLM_F_APPEND, NLM_F_CREATE, NOT_EQUAL, REGISTER, TRANSPORT_HEADER, octets,
};

const TABLE: &str = "pintle";
const SET: &str = "clients";
const SET_ID: u32 = 1;
/// The kernel allocates the buckets at once: 16 384 for this many. Further clients are not entered.
const MAX_CLIENTS: u32 = 12_000;
/// `nf_conntrack_udp_timeout_stream` before Linux 5.0; it has been shorter since.
const TIMEOUT_MILLISECONDS: u64 = 180_000;
const PRIORITY_RAW: i32 = -300;
/// The first of the 32-bit registers, which hold a concatenation.
const KEY_REGISTER: u32 = 8;
const UPDATE: u32 = 1;
const DELETE: u32 = 2;
const SOURCE_PORT: u32 = 0;
const DESTINATION_PORT: u32 = 2;

/// Installs the table of the address's family in the calling thread's namespace. Replies to `cidrs` need none.
pub(crate) fn install(pod_ip: IpAddr, cidrs: &[IpNet]) -> io::Result<()> {
    const INPUT: (&str, &str, u32) = ("input", "filter", 1);
    const OUTPUT: (&str, &str, u32) = ("output", "route", 3);
    const TIMEOUT_AND_DYNAMIC: u32 = 0x10 | 0x20;
    /// The `nft` program's number of the type `inet_service`; those of the addresses are below.
    const PORT_TYPE: u32 = 13;
    let (layout, address_type, length) = match pod_ip {
        IpAddr::V4(_) => (Layout::of::<Ipv4Addr>(), 7, 4),
        IpAddr::V6(_) => (Layout::of::<Ipv6Addr>(), 8, 16),
    };
    let mut batch = Batch {
        family: layout.family,
        ..Batch::default()
    };
    for kind in [NEW_TABLE, DELETE_TABLE, NEW_TABLE] {
        batch.table(kind, TABLE);
    }
    batch.message(NEW_SET, NLM_F_CREATE, |set| {
        set.string(1, TABLE);
        set.string(2, SET);
        set.word(3, TIMEOUT_AND_DYNAMIC);
        set.word(4, (address_type << 12) | (PORT_TYPE << 6) | PORT_TYPE);
        set.word(5, length + 8);
        set.nested(9, |description| description.word(1, MAX_CLIENTS));
        set.word(10, SET_ID);
        set.attribute(11, |it| it.0.extend(TIMEOUT_MILLISECONDS.to_be_bytes()));
    });
    for (name, kind, hook) in [INPUT, OUTPUT] {
        batch.message(NEW_CHAIN, NLM_F_CREATE, |chain| {
            chain.string(1, TABLE);
            chain.string(3, name);
            chain.nested(4, |it| {
                it.word(1, hook);
                it.word(2, PRIORITY_RAW.cast_unsigned());
            });
            chain.string(7, kind);
        });
    }
    let own = IpNet::from(pod_ip);
    let request = [layout.source, SOURCE_PORT, DESTINATION_PORT];
    udp_rule(&mut batch, INPUT.0, |list| {
        list.compare(layout.destination, EQUAL, own);
        let is_same_family = |it: &&IpNet| it.addr().is_ipv4() == pod_ip.is_ipv4();
        for cidr in cidrs.iter().filter(is_same_family) {
            list.compare(layout.source, NOT_EQUAL, *cidr);
        }
        load_key(list, length, request);
        change_set(list, UPDATE);
    });
    udp_rule(&mut batch, INPUT.0, |list| {
        list.compare(layout.destination, NOT_EQUAL, own);
        load_key(list, length, request);
        change_set(list, DELETE);
    });
    let reply = [layout.destination, DESTINATION_PORT, SOURCE_PORT];
    udp_rule(&mut batch, OUTPUT.0, |list| {
        list.compare(layout.source, NOT_EQUAL, own);
        load_key(list, length, reply);
        list.expression("lookup", |lookup| {
            lookup.string(1, SET);
            lookup.word(2, KEY_REGISTER);
            lookup.word(4, SET_ID);
        });
        change_set(list, UPDATE);
        set_source(list, layout.source, length, pod_ip);
    });
    batch.commit()
}

fn udp_rule(batch: &mut Batch, chain: &str, fill: impl FnOnce(&mut Attributes)) {
    batch.message(NEW_RULE, NLM_F_CREATE | NLM_F_APPEND, |rule| {
        rule.string(1, TABLE);
        rule.string(2, chain);
        rule.nested(4, |list| {
            list.require_protocol(super::UDP);
            fill(list);
        });
    });
}

/// From the offsets of the client's address, which has `length` bytes, its port and the pod's port.
fn load_key(list: &mut Attributes, length: u32, [address, client_port, pod_port]: [u32; 3]) {
    let mut register = KEY_REGISTER;
    for (header, offset, length) in [
        (NETWORK_HEADER, address, length),
        (TRANSPORT_HEADER, client_port, 2),
        (TRANSPORT_HEADER, pod_port, 2),
    ] {
        list.expression("payload", |payload| {
            payload.word(1, register);
            payload.word(2, header);
            payload.word(3, offset);
            payload.word(4, length);
        });
        register += length.div_ceil(4);
    }
}

fn change_set(list: &mut Attributes, operation: u32) {
    list.expression("dynset", |dynset| {
        dynset.string(1, SET);
        dynset.word(2, SET_ID);
        dynset.word(3, operation);
        dynset.word(4, KEY_REGISTER);
    });
}

/// Also updates the checksums.
fn set_source(list: &mut Attributes, offset: u32, length: u32, address: IpAddr) {
    const IPV4_CHECKSUM_OFFSET: u32 = 10;
    const PSEUDO_HEADER: u32 = 1;
    list.expression("immediate", |immediate| {
        immediate.word(1, REGISTER);
        immediate.data(2, &octets(address));
    });
    list.expression("payload", |payload| {
        payload.word(2, NETWORK_HEADER);
        payload.word(3, offset);
        payload.word(4, length);
        payload.word(5, REGISTER);
        if address.is_ipv4() {
            payload.word(6, 1);
            payload.word(7, IPV4_CHECKSUM_OFFSET);
        }
        payload.word(8, PSEUDO_HEADER);
    });
}
