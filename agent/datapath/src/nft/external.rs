//! The DNAT of first packets that the BPF programs send through the host's firewall.
//!
//! ```text
//! table ip pintle-<instance>-external {          and the same in `ip6` with dual stack
//!   map backends { type classid : ipv4_addr . inet_service; }
//!   chain zones {
//!     type filter hook prerouting priority -201;
//!     meta iiftype != loopback meta priority >= 8000:0 ct zone set numgen random mod 4096 offset 61440
//!     meta iiftype != loopback meta priority >= 4000:0 meta l4proto != tcp ct original zone set 61439
//!   }
//!   chain prerouting {
//!     type nat hook prerouting priority dstnat - 1;
//!     meta iiftype != loopback meta priority >= 4000:0 meta l4proto tcp dnat ip to meta priority map @backends
//!     meta iiftype != loopback meta priority >= 4000:0 meta l4proto udp dnat ip to meta priority map @backends
//!     meta iiftype != loopback meta priority >= 4000:0 drop
//!   }
//! }
//! ```
//! Conntrack sees no further packet of such a connection, so its entry lingers. In a random zone, it cannot send the
//! client's next connection from the same port to the old backend. Connections to the host's own sockets have a lower
//! priority, and their replies stay in the default zone, because conntrack translates them. Their datagrams have a zone
//! too: a client that sent before the port was served has an entry without DNAT, which it would keep alive for ever.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use nix::libc::ARPHRD_LOOPBACK;
use pintle_ebpf_abi::firewall::{FIRST_HOST_PRIORITY, FIRST_PRIORITY};

use super::uapi::{
    BYTEORDER_HOST_ENDIAN, NF_INET_PRE_ROUTING, NFT_BYTEORDER_HTON, NFT_CT_ZONE, NFT_META_IIFTYPE,
    NFT_META_L4PROTO, NFT_META_PRIORITY, NFT_NAT_DNAT, NFT_NG_RANDOM, NFT_REG_2, NFT_REG32_01,
    NFT_SET_MAP, NFTA_BYTEORDER_DREG, NFTA_BYTEORDER_LEN, NFTA_BYTEORDER_OP, NFTA_BYTEORDER_SIZE,
    NFTA_BYTEORDER_SREG, NFTA_CHAIN_HOOK, NFTA_CHAIN_NAME, NFTA_CHAIN_TABLE, NFTA_CHAIN_TYPE,
    NFTA_CT_DIRECTION, NFTA_CT_KEY, NFTA_CT_SREG, NFTA_HOOK_HOOKNUM, NFTA_HOOK_PRIORITY,
    NFTA_IMMEDIATE_DATA, NFTA_IMMEDIATE_DREG, NFTA_LIST_ELEM, NFTA_LOOKUP_DREG, NFTA_LOOKUP_SET,
    NFTA_LOOKUP_SET_ID, NFTA_LOOKUP_SREG, NFTA_META_DREG, NFTA_META_KEY, NFTA_NAT_FAMILY,
    NFTA_NAT_REG_ADDR_MIN, NFTA_NAT_REG_PROTO_MIN, NFTA_NAT_TYPE, NFTA_NG_DREG, NFTA_NG_MODULUS,
    NFTA_NG_OFFSET, NFTA_NG_TYPE, NFTA_RULE_CHAIN, NFTA_RULE_EXPRESSIONS, NFTA_RULE_TABLE,
    NFTA_SET_DATA_LEN, NFTA_SET_DATA_TYPE, NFTA_SET_ELEM_DATA, NFTA_SET_ELEM_KEY,
    NFTA_SET_ELEM_LIST_ELEMENTS, NFTA_SET_ELEM_LIST_SET, NFTA_SET_ELEM_LIST_SET_ID,
    NFTA_SET_ELEM_LIST_TABLE, NFTA_SET_FLAGS, NFTA_SET_ID, NFTA_SET_KEY_LEN, NFTA_SET_KEY_TYPE,
    NFTA_SET_NAME, NFTA_SET_TABLE, NFTA_SET_USERDATA, NFTNL_UDATA_SET_KEYBYTEORDER, TYPE_BITS,
    TYPE_CLASSID, TYPE_INET_SERVICE, TYPE_IP6ADDR, TYPE_IPADDR,
};
use super::{
    AT_LEAST, Attributes, Batch, DELETE_TABLE, DROP, EQUAL, IPV4, IPV6, NEW_CHAIN, NEW_ELEMENTS,
    NEW_RULE, NEW_SET, NEW_TABLE, NLM_F_APPEND, NLM_F_CREATE, NOT_EQUAL, REGISTER, TCP, UDP,
    list_table, nodes, octets, table_of,
};
use crate::netlink::raw;

const SUFFIX: &str = "-external";
const MAP: &str = "backends";
const MAP_ID: u32 = 1;
/// The first of the random conntrack zones, which follow the one of the host's own backends.
const FIRST_ZONE: u16 = 0xf000;
/// Name, type and priority: just before conntrack, and just before the host's own DNAT.
const ZONES: (&str, &str, i32) = ("zones", "filter", -201);
const DNAT: (&str, &str, i32) = ("prerouting", "nat", DNAT_PRIORITY);
pub(crate) const DNAT_PRIORITY: i32 = -101;

/// By the priority of their packets.
pub(crate) type Backends = BTreeMap<u32, SocketAddr>;

pub(crate) fn table_name(instance: &str) -> String {
    format!("{}{SUFFIX}", super::table_name(instance))
}

fn families(is_dual_stack: bool) -> impl Iterator<Item = u8> {
    [IPV4].into_iter().chain(is_dual_stack.then_some(IPV6))
}

/// Replaces the tables in one transaction.
pub(crate) fn install(name: &str, is_dual_stack: bool, backends: &Backends) -> io::Result<()> {
    let mut batch = Batch::default();
    for family in families(is_dual_stack) {
        batch.family = family;
        for kind in [NEW_TABLE, DELETE_TABLE, NEW_TABLE] {
            batch.table(kind, name);
        }
        add_map(&mut batch, name);
        add_elements(&mut batch, name, backends);
        for (chain, kind, priority) in [ZONES, DNAT] {
            batch.message(NEW_CHAIN, NLM_F_CREATE, |new| {
                new.string(NFTA_CHAIN_TABLE, name);
                new.string(NFTA_CHAIN_NAME, chain);
                new.nested(NFTA_CHAIN_HOOK, |hook| {
                    hook.word(NFTA_HOOK_HOOKNUM, NF_INET_PRE_ROUTING);
                    hook.word(NFTA_HOOK_PRIORITY, priority.cast_unsigned());
                });
                new.string(NFTA_CHAIN_TYPE, kind);
            });
        }
        add_rule(&mut batch, name, ZONES.0, FIRST_PRIORITY, set_random_zone);
        add_rule(
            &mut batch,
            name,
            ZONES.0,
            FIRST_HOST_PRIORITY,
            set_host_zone,
        );
        for protocol in [TCP, UDP] {
            add_rule(&mut batch, name, DNAT.0, FIRST_HOST_PRIORITY, |list| {
                load_meta(list, NFT_META_L4PROTO);
                list.require(EQUAL, &[protocol]);
                translate(list, family);
            });
        }
        add_rule(&mut batch, name, DNAT.0, FIRST_HOST_PRIORITY, |list| {
            list.verdict(DROP);
        });
    }
    batch.commit()
}

/// Adds backends whose keys the tables lack.
pub(crate) fn extend(name: &str, is_dual_stack: bool, backends: &Backends) -> io::Result<()> {
    let mut batch = Batch::default();
    for family in families(is_dual_stack) {
        batch.family = family;
        add_elements(&mut batch, name, backends);
    }
    batch.commit()
}

/// Whether a notification reports what [`extend`] does.
pub(crate) fn is_extension(message: raw::Message<'_>) -> bool {
    message.kind == NEW_ELEMENTS && table_of(message.payload).is_some_and(|it| it.ends_with(SUFFIX))
}

/// Whether a notification reports the deletion of such a table.
pub(crate) fn is_deletion(message: raw::Message<'_>) -> bool {
    message.kind == DELETE_TABLE && table_of(message.payload).is_some_and(|it| it.ends_with(SUFFIX))
}

/// The number of backends in the kernel.
pub(crate) fn count(name: &str, is_dual_stack: bool) -> Option<usize> {
    let maps = families(is_dual_stack).map(|family| nodes::list(family, name, MAP));
    maps.map(|keys| Some(keys.ok()?.len())).sum()
}

/// The tables as the kernel lists them, without their backends; `None` if one is missing or incomplete.
pub(crate) fn listing(name: &str, is_dual_stack: bool) -> Option<Vec<u8>> {
    let tables = families(is_dual_stack).map(|family| list_table(family, name, 2, 5));
    Some(tables.collect::<Option<Vec<_>>>()?.concat())
}

/// Removes the tables, if there are any.
pub(crate) fn remove(name: &str) -> io::Result<()> {
    super::remove::<Ipv4Addr>(name)?;
    super::remove::<Ipv6Addr>(name)
}

fn add_map(batch: &mut Batch, table: &str) {
    let (address_type, length) = if batch.family == IPV4 {
        (TYPE_IPADDR, 4)
    } else {
        (TYPE_IP6ADDR, 16)
    };
    batch.message(NEW_SET, NLM_F_CREATE, |set| {
        set.string(NFTA_SET_TABLE, table);
        set.string(NFTA_SET_NAME, MAP);
        set.word(NFTA_SET_FLAGS, NFT_SET_MAP);
        set.word(NFTA_SET_KEY_TYPE, TYPE_CLASSID);
        set.word(NFTA_SET_KEY_LEN, 4);
        set.word(
            NFTA_SET_DATA_TYPE,
            (address_type << TYPE_BITS) | TYPE_INET_SERVICE,
        );
        set.word(NFTA_SET_DATA_LEN, length + 4);
        set.word(NFTA_SET_ID, MAP_ID);
        // Tells the `nft` program that the keys are in host byte order.
        set.attribute(NFTA_SET_USERDATA, |user_data| {
            user_data.0.extend([NFTNL_UDATA_SET_KEYBYTEORDER, 4]);
            user_data.0.extend(BYTEORDER_HOST_ENDIAN.to_ne_bytes());
        });
    });
}

fn add_elements(batch: &mut Batch, table: &str, backends: &Backends) {
    /// An attribute has at most 64 KiB.
    const ELEMENTS_PER_MESSAGE: usize = 1_000;
    let is_ipv4 = batch.family == IPV4;
    let own = backends.iter().filter(|(_, it)| it.is_ipv4() == is_ipv4);
    for chunk in own.collect::<Vec<_>>().chunks(ELEMENTS_PER_MESSAGE) {
        batch.message(NEW_ELEMENTS, NLM_F_CREATE, |elements| {
            elements.string(NFTA_SET_ELEM_LIST_TABLE, table);
            elements.string(NFTA_SET_ELEM_LIST_SET, MAP);
            elements.word(NFTA_SET_ELEM_LIST_SET_ID, MAP_ID);
            elements.nested(NFTA_SET_ELEM_LIST_ELEMENTS, |list| {
                for (priority, backend) in chunk {
                    let [high, low] = backend.port().to_be_bytes();
                    list.nested(NFTA_LIST_ELEM, |element| {
                        element.data(NFTA_SET_ELEM_KEY, &priority.to_ne_bytes());
                        element.data(
                            NFTA_SET_ELEM_DATA,
                            &[octets(backend.ip()), vec![high, low, 0, 0]].concat(),
                        );
                    });
                }
            });
        });
    }
}

/// A rule for the programs' packets from the priority `first` on. Those of the host's own sockets keep their priority on loopback.
fn add_rule(
    batch: &mut Batch,
    table: &str,
    chain: &str,
    first: u32,
    fill: impl FnOnce(&mut Attributes),
) {
    batch.message(NEW_RULE, NLM_F_CREATE | NLM_F_APPEND, |rule| {
        rule.string(NFTA_RULE_TABLE, table);
        rule.string(NFTA_RULE_CHAIN, chain);
        rule.nested(NFTA_RULE_EXPRESSIONS, |list| {
            load_meta(list, NFT_META_IIFTYPE);
            list.require(NOT_EQUAL, &ARPHRD_LOOPBACK.to_ne_bytes());
            load_meta(list, NFT_META_PRIORITY);
            list.expression("byteorder", |swap| {
                swap.word(NFTA_BYTEORDER_SREG, REGISTER);
                swap.word(NFTA_BYTEORDER_DREG, REGISTER);
                swap.word(NFTA_BYTEORDER_OP, NFT_BYTEORDER_HTON);
                swap.word(NFTA_BYTEORDER_LEN, 4);
                swap.word(NFTA_BYTEORDER_SIZE, 4);
            });
            list.require(AT_LEAST, &first.to_be_bytes());
            fill(list);
        });
    });
}

fn load_meta(list: &mut Attributes, key: u32) {
    list.expression("meta", |meta| {
        meta.word(NFTA_META_DREG, REGISTER);
        meta.word(NFTA_META_KEY, key);
    });
}

fn set_random_zone(list: &mut Attributes) {
    list.expression("numgen", |number| {
        number.word(NFTA_NG_DREG, REGISTER);
        number.word(NFTA_NG_MODULUS, (1 << u16::BITS) - u32::from(FIRST_ZONE));
        number.word(NFTA_NG_TYPE, NFT_NG_RANDOM);
        number.word(NFTA_NG_OFFSET, FIRST_ZONE.into());
    });
    list.expression("ct", |conntrack| {
        conntrack.word(NFTA_CT_KEY, NFT_CT_ZONE);
        conntrack.word(NFTA_CT_SREG, REGISTER);
    });
}

/// Has no effect on a packet that has a zone already. A SYN replaces a refused connection's entry, so TCP needs none.
fn set_host_zone(list: &mut Attributes) {
    const IP_CT_DIR_ORIGINAL: u8 = 0;
    load_meta(list, NFT_META_L4PROTO);
    list.require(NOT_EQUAL, &[TCP]);
    list.expression("immediate", |immediate| {
        immediate.word(NFTA_IMMEDIATE_DREG, REGISTER);
        immediate.data(NFTA_IMMEDIATE_DATA, &(FIRST_ZONE - 1).to_ne_bytes());
    });
    list.expression("ct", |conntrack| {
        conntrack.word(NFTA_CT_KEY, NFT_CT_ZONE);
        conntrack.word(NFTA_CT_SREG, REGISTER);
        conntrack.attribute(NFTA_CT_DIRECTION, |value| value.0.push(IP_CT_DIR_ORIGINAL));
    });
}

fn translate(list: &mut Attributes, family: u8) {
    // The register that follows an address of that length.
    let port_register = if family == IPV4 {
        NFT_REG32_01
    } else {
        NFT_REG_2
    };
    load_meta(list, NFT_META_PRIORITY);
    list.expression("lookup", |lookup| {
        lookup.string(NFTA_LOOKUP_SET, MAP);
        lookup.word(NFTA_LOOKUP_SREG, REGISTER);
        lookup.word(NFTA_LOOKUP_DREG, REGISTER);
        lookup.word(NFTA_LOOKUP_SET_ID, MAP_ID);
    });
    list.expression("nat", |nat| {
        nat.word(NFTA_NAT_TYPE, NFT_NAT_DNAT);
        nat.word(NFTA_NAT_FAMILY, family.into());
        nat.word(NFTA_NAT_REG_ADDR_MIN, REGISTER);
        nat.word(NFTA_NAT_REG_PROTO_MIN, port_register);
    });
}
