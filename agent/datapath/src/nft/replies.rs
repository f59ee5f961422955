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
use nix::libc::NF_IP_PRI_RAW;

use super::uapi::{
    NF_INET_LOCAL_IN, NF_INET_LOCAL_OUT, NFT_DYNSET_OP_DELETE, NFT_DYNSET_OP_UPDATE,
    NFT_PAYLOAD_CSUM_INET, NFT_PAYLOAD_L4CSUM_PSEUDOHDR, NFT_REG32_00, NFT_SET_EVAL,
    NFT_SET_TIMEOUT, NFTA_CHAIN_HOOK, NFTA_CHAIN_NAME, NFTA_CHAIN_TABLE, NFTA_CHAIN_TYPE,
    NFTA_DYNSET_OP, NFTA_DYNSET_SET_ID, NFTA_DYNSET_SET_NAME, NFTA_DYNSET_SREG_KEY,
    NFTA_HOOK_HOOKNUM, NFTA_HOOK_PRIORITY, NFTA_IMMEDIATE_DATA, NFTA_IMMEDIATE_DREG,
    NFTA_LOOKUP_SET, NFTA_LOOKUP_SET_ID, NFTA_LOOKUP_SREG, NFTA_PAYLOAD_BASE,
    NFTA_PAYLOAD_CSUM_FLAGS, NFTA_PAYLOAD_CSUM_OFFSET, NFTA_PAYLOAD_CSUM_TYPE, NFTA_PAYLOAD_DREG,
    NFTA_PAYLOAD_LEN, NFTA_PAYLOAD_OFFSET, NFTA_PAYLOAD_SREG, NFTA_RULE_CHAIN,
    NFTA_RULE_EXPRESSIONS, NFTA_RULE_TABLE, NFTA_SET_DESC, NFTA_SET_DESC_SIZE, NFTA_SET_FLAGS,
    NFTA_SET_ID, NFTA_SET_KEY_LEN, NFTA_SET_KEY_TYPE, NFTA_SET_NAME, NFTA_SET_TABLE,
    NFTA_SET_TIMEOUT, TYPE_BITS, TYPE_INET_SERVICE, TYPE_IP6ADDR, TYPE_IPADDR,
};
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
/// The first of the 32-bit registers, which hold a concatenation.
const KEY_REGISTER: u32 = NFT_REG32_00;
const SOURCE_PORT: u32 = 0;
const DESTINATION_PORT: u32 = 2;

/// Installs the table of the address's family in the calling thread's namespace. Replies to `cidrs` need none.
pub(crate) fn install(pod_ip: IpAddr, cidrs: &[IpNet]) -> io::Result<()> {
    const INPUT: (&str, &str, u32) = ("input", "filter", NF_INET_LOCAL_IN);
    const OUTPUT: (&str, &str, u32) = ("output", "route", NF_INET_LOCAL_OUT);
    let (layout, address_type, length) = match pod_ip {
        IpAddr::V4(_) => (Layout::of::<Ipv4Addr>(), TYPE_IPADDR, 4),
        IpAddr::V6(_) => (Layout::of::<Ipv6Addr>(), TYPE_IP6ADDR, 16),
    };
    let mut batch = Batch {
        family: layout.family,
        ..Batch::default()
    };
    for kind in [NEW_TABLE, DELETE_TABLE, NEW_TABLE] {
        batch.table(kind, TABLE);
    }
    batch.message(NEW_SET, NLM_F_CREATE, |set| {
        set.string(NFTA_SET_TABLE, TABLE);
        set.string(NFTA_SET_NAME, SET);
        set.word(NFTA_SET_FLAGS, NFT_SET_TIMEOUT | NFT_SET_EVAL);
        set.word(
            NFTA_SET_KEY_TYPE,
            (address_type << (2 * TYPE_BITS))
                | (TYPE_INET_SERVICE << TYPE_BITS)
                | TYPE_INET_SERVICE,
        );
        set.word(NFTA_SET_KEY_LEN, length + 8);
        set.nested(NFTA_SET_DESC, |description| {
            description.word(NFTA_SET_DESC_SIZE, MAX_CLIENTS);
        });
        set.word(NFTA_SET_ID, SET_ID);
        set.attribute(NFTA_SET_TIMEOUT, |timeout| {
            timeout.0.extend(TIMEOUT_MILLISECONDS.to_be_bytes());
        });
    });
    for (name, kind, number) in [INPUT, OUTPUT] {
        batch.message(NEW_CHAIN, NLM_F_CREATE, |chain| {
            chain.string(NFTA_CHAIN_TABLE, TABLE);
            chain.string(NFTA_CHAIN_NAME, name);
            chain.nested(NFTA_CHAIN_HOOK, |hook| {
                hook.word(NFTA_HOOK_HOOKNUM, number);
                hook.word(NFTA_HOOK_PRIORITY, NF_IP_PRI_RAW.cast_unsigned());
            });
            chain.string(NFTA_CHAIN_TYPE, kind);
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
        change_set(list, NFT_DYNSET_OP_UPDATE);
    });
    udp_rule(&mut batch, INPUT.0, |list| {
        list.compare(layout.destination, NOT_EQUAL, own);
        load_key(list, length, request);
        change_set(list, NFT_DYNSET_OP_DELETE);
    });
    let reply = [layout.destination, DESTINATION_PORT, SOURCE_PORT];
    udp_rule(&mut batch, OUTPUT.0, |list| {
        list.compare(layout.source, NOT_EQUAL, own);
        load_key(list, length, reply);
        list.expression("lookup", |lookup| {
            lookup.string(NFTA_LOOKUP_SET, SET);
            lookup.word(NFTA_LOOKUP_SREG, KEY_REGISTER);
            lookup.word(NFTA_LOOKUP_SET_ID, SET_ID);
        });
        change_set(list, NFT_DYNSET_OP_UPDATE);
        set_source(list, layout.source, length, pod_ip);
    });
    batch.commit()
}

fn udp_rule(batch: &mut Batch, chain: &str, fill: impl FnOnce(&mut Attributes)) {
    batch.message(NEW_RULE, NLM_F_CREATE | NLM_F_APPEND, |rule| {
        rule.string(NFTA_RULE_TABLE, TABLE);
        rule.string(NFTA_RULE_CHAIN, chain);
        rule.nested(NFTA_RULE_EXPRESSIONS, |list| {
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
            payload.word(NFTA_PAYLOAD_DREG, register);
            payload.word(NFTA_PAYLOAD_BASE, header);
            payload.word(NFTA_PAYLOAD_OFFSET, offset);
            payload.word(NFTA_PAYLOAD_LEN, length);
        });
        register += length.div_ceil(4);
    }
}

fn change_set(list: &mut Attributes, operation: u32) {
    list.expression("dynset", |dynset| {
        dynset.string(NFTA_DYNSET_SET_NAME, SET);
        dynset.word(NFTA_DYNSET_SET_ID, SET_ID);
        dynset.word(NFTA_DYNSET_OP, operation);
        dynset.word(NFTA_DYNSET_SREG_KEY, KEY_REGISTER);
    });
}

/// Also updates the checksums.
fn set_source(list: &mut Attributes, offset: u32, length: u32, address: IpAddr) {
    const IPV4_CHECKSUM_OFFSET: u32 = 10;
    list.expression("immediate", |immediate| {
        immediate.word(NFTA_IMMEDIATE_DREG, REGISTER);
        immediate.data(NFTA_IMMEDIATE_DATA, &octets(address));
    });
    list.expression("payload", |payload| {
        payload.word(NFTA_PAYLOAD_BASE, NETWORK_HEADER);
        payload.word(NFTA_PAYLOAD_OFFSET, offset);
        payload.word(NFTA_PAYLOAD_LEN, length);
        payload.word(NFTA_PAYLOAD_SREG, REGISTER);
        if address.is_ipv4() {
            payload.word(NFTA_PAYLOAD_CSUM_TYPE, NFT_PAYLOAD_CSUM_INET);
            payload.word(NFTA_PAYLOAD_CSUM_OFFSET, IPV4_CHECKSUM_OFFSET);
        }
        payload.word(NFTA_PAYLOAD_CSUM_FLAGS, NFT_PAYLOAD_L4CSUM_PSEUDOHDR);
    });
}
