//! The DNAT of first packets that the BPF programs send through the host's firewall.
//!
//! ```text
//! table ip pintle-<instance>-external {          and the same in `ip6` with dual stack
//!   map backends { type classid : ipv4_addr . inet_service; flags constant; }
//!   chain zones {
//!     type filter hook prerouting priority -201;
//!     meta iiftype != loopback meta priority >= 8000:0 ct zone set numgen random mod 4096 offset 61440
//!   }
//!   chain prerouting {
//!     type nat hook prerouting priority dstnat - 1;
//!     meta iiftype != loopback meta priority >= 8000:0 meta l4proto tcp dnat ip to meta priority map @backends
//!     meta iiftype != loopback meta priority >= 8000:0 meta l4proto udp dnat ip to meta priority map @backends
//!     meta iiftype != loopback meta priority >= 8000:0 drop
//!   }
//! }
//! ```
//! Conntrack sees no further packet of such a connection, so its entry lingers. In a random zone, it cannot send the
//! client's next connection from the same port to the old backend.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use nix::libc::ARPHRD_LOOPBACK;
use pintle_ebpf_abi::firewall::FIRST_PRIORITY;

use super::{
    AT_LEAST, Attributes, Batch, DELETE_TABLE, DROP, EQUAL, IPV4, IPV6, NEW_CHAIN, NEW_ELEMENTS,
    NEW_RULE, NEW_SET, NEW_TABLE, NLM_F_APPEND, NLM_F_CREATE, NOT_EQUAL, REGISTER, list_table,
    octets,
};

const MAP: &str = "backends";
const MAP_ID: u32 = 1;
/// Name, type and priority: just before conntrack, and just before the host's own DNAT.
const ZONES: (&str, &str, i32) = ("zones", "filter", -201);
const DNAT: (&str, &str, i32) = ("prerouting", "nat", -101);
const META_PRIORITY: u32 = 2;
const META_IIFTYPE: u32 = 8;
const META_L4PROTO: u32 = 16;

/// By [`pintle_ebpf_abi::firewall::priority`].
pub(crate) type Backends = BTreeMap<u32, SocketAddr>;

pub(crate) fn table_name(instance: &str) -> String {
    format!("{}-external", super::table_name(instance))
}

fn families(is_dual_stack: bool) -> impl Iterator<Item = u8> {
    [IPV4].into_iter().chain(is_dual_stack.then_some(IPV6))
}

/// Replaces the tables in one transaction.
pub(crate) fn install(name: &str, is_dual_stack: bool, backends: &Backends) -> io::Result<()> {
    const HOOK_PREROUTING: u32 = 0;
    const TCP_AND_UDP: [u8; 2] = [6, 17];
    let mut batch = Batch::default();
    for family in families(is_dual_stack) {
        batch.family = family;
        for kind in [NEW_TABLE, DELETE_TABLE, NEW_TABLE] {
            batch.table(kind, name);
        }
        add_map(&mut batch, name, backends);
        for (chain, kind, priority) in [ZONES, DNAT] {
            batch.message(NEW_CHAIN, NLM_F_CREATE, |it| {
                it.string(1, name);
                it.string(3, chain);
                it.nested(4, |hook| {
                    hook.word(1, HOOK_PREROUTING);
                    hook.word(2, priority.cast_unsigned());
                });
                it.string(7, kind);
            });
        }
        add_rule(&mut batch, name, ZONES.0, set_random_zone);
        for protocol in TCP_AND_UDP {
            add_rule(&mut batch, name, DNAT.0, |list| {
                load_meta(list, META_L4PROTO);
                list.require(EQUAL, &[protocol]);
                translate(list, family);
            });
        }
        add_rule(&mut batch, name, DNAT.0, |list| list.verdict(DROP));
    }
    batch.commit()
}

/// The tables as the kernel lists them; `None` if one is missing or incomplete. Their maps cannot be edited.
pub(crate) fn listing(name: &str, is_dual_stack: bool) -> Option<Vec<u8>> {
    let tables = families(is_dual_stack).map(|family| list_table(family, name, 2, 4));
    Some(tables.collect::<Option<Vec<_>>>()?.concat())
}

/// Removes the tables, if there are any.
pub(crate) fn remove(name: &str) -> io::Result<()> {
    super::remove::<Ipv4Addr>(name)?;
    super::remove::<Ipv6Addr>(name)
}

fn add_map(batch: &mut Batch, table: &str, backends: &Backends) {
    const CONSTANT_MAP: u32 = 0x2 | 0x8;
    /// The `nft` program's numbers of the types `classid` and `inet_service`; those of the addresses are below.
    const KEY_TYPE: u32 = 23;
    const PORT_TYPE: u32 = 13;
    /// An attribute has at most 64 KiB.
    const ELEMENTS_PER_MESSAGE: usize = 1_000;
    let is_ipv4 = batch.family == IPV4;
    let (address_type, length) = if is_ipv4 { (7, 4) } else { (8, 16) };
    batch.message(NEW_SET, NLM_F_CREATE, |set| {
        set.string(1, table);
        set.string(2, MAP);
        set.word(3, CONSTANT_MAP);
        set.word(4, KEY_TYPE);
        set.word(5, 4);
        set.word(6, (address_type << 6) | PORT_TYPE);
        set.word(7, length + 4);
        set.word(10, MAP_ID);
        // Tells the `nft` program that the keys are in host byte order.
        set.attribute(13, |user_data| {
            user_data.0.extend([0, 4]);
            user_data.0.extend(1_u32.to_ne_bytes());
        });
    });
    let own = backends.iter().filter(|(_, it)| it.is_ipv4() == is_ipv4);
    for chunk in own.collect::<Vec<_>>().chunks(ELEMENTS_PER_MESSAGE) {
        batch.message(NEW_ELEMENTS, NLM_F_CREATE, |elements| {
            elements.string(1, table);
            elements.string(2, MAP);
            elements.word(4, MAP_ID);
            elements.nested(3, |list| {
                for (priority, backend) in chunk {
                    let [high, low] = backend.port().to_be_bytes();
                    list.nested(1, |element| {
                        element.data(1, &priority.to_ne_bytes());
                        element.data(2, &[octets(backend.ip()), vec![high, low, 0, 0]].concat());
                    });
                }
            });
        });
    }
}

/// A rule for the programs' packets. Those of the host's own sockets keep their priority on loopback.
fn add_rule(batch: &mut Batch, table: &str, chain: &str, fill: impl FnOnce(&mut Attributes)) {
    const TO_NETWORK_ORDER: u32 = 1;
    batch.message(NEW_RULE, NLM_F_CREATE | NLM_F_APPEND, |rule| {
        rule.string(1, table);
        rule.string(2, chain);
        rule.nested(4, |list| {
            load_meta(list, META_IIFTYPE);
            list.require(NOT_EQUAL, &ARPHRD_LOOPBACK.to_ne_bytes());
            load_meta(list, META_PRIORITY);
            list.expression("byteorder", |swap| {
                swap.word(1, REGISTER);
                swap.word(2, REGISTER);
                swap.word(3, TO_NETWORK_ORDER);
                swap.word(4, 4);
                swap.word(5, 4);
            });
            list.require(AT_LEAST, &FIRST_PRIORITY.to_be_bytes());
            fill(list);
        });
    });
}

fn load_meta(list: &mut Attributes, key: u32) {
    list.expression("meta", |meta| {
        meta.word(1, REGISTER);
        meta.word(2, key);
    });
}

fn set_random_zone(list: &mut Attributes) {
    const RANDOM: u32 = 1;
    const CT_ZONE: u32 = 17;
    const FIRST_ZONE: u32 = 0xf000;
    list.expression("numgen", |number| {
        number.word(1, REGISTER);
        number.word(2, (1 << u16::BITS) - FIRST_ZONE);
        number.word(3, RANDOM);
        number.word(4, FIRST_ZONE);
    });
    list.expression("ct", |conntrack| {
        conntrack.word(2, CT_ZONE);
        conntrack.word(4, REGISTER);
    });
}

fn translate(list: &mut Attributes, family: u8) {
    const DESTINATION_NAT: u32 = 1;
    // The register that follows an address of that length.
    let port_register = if family == IPV4 { 9 } else { 2 };
    load_meta(list, META_PRIORITY);
    list.expression("lookup", |lookup| {
        lookup.string(1, MAP);
        lookup.word(2, REGISTER);
        lookup.word(3, REGISTER);
        lookup.word(4, MAP_ID);
    });
    list.expression("nat", |nat| {
        nat.word(1, DESTINATION_NAT);
        nat.word(2, family.into());
        nat.word(3, REGISTER);
        nat.word(5, port_register);
    });
}
