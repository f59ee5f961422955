//! The masquerade table's set of the other nodes' addresses, whose elements change without the table.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use libc::NETLINK_NETFILTER;
use pintle_util::sort::CollectTree as _;

use super::uapi::{
    NFT_MSG_DELSETELEM, NFT_MSG_GETSETELEM, NFTA_DATA_VALUE, NFTA_LIST_ELEM, NFTA_SET_ELEM_KEY,
    NFTA_SET_ELEM_LIST_ELEMENTS, NFTA_SET_ELEM_LIST_SET, NFTA_SET_ELEM_LIST_SET_ID,
    NFTA_SET_ELEM_LIST_TABLE,
};
use super::{
    Attributes, Batch, GENERIC_HEADER, Layout, NEW_ELEMENTS, NLM_F_CREATE, SUBSYSTEM, octets,
    of_family,
};
use crate::cidr::Address;
use crate::netlink::raw;

pub(super) const NAME: &str = "nodes";
/// Refers to the set within the transaction that creates it.
pub(super) const ID: u32 = 1;
const GET_ELEMENTS: u16 = (SUBSYSTEM << 8) | NFT_MSG_GETSETELEM;
const DELETE_ELEMENTS: u16 = (SUBSYSTEM << 8) | NFT_MSG_DELSETELEM;
/// An attribute has at most 64 KiB.
const ELEMENTS_PER_MESSAGE: usize = 1_000;

/// Adds and removes the addresses of one family, in one transaction.
pub(crate) fn update<A: Address>(
    table: &str,
    added: &[IpAddr],
    removed: &[IpAddr],
) -> io::Result<()> {
    let mut batch = Batch {
        family: Layout::of::<A>().family,
        ..Batch::default()
    };
    batch.nodes(NEW_ELEMENTS, table, &of_family::<A>(added));
    batch.nodes(DELETE_ELEMENTS, table, &of_family::<A>(removed));
    if batch.messages == 0 {
        return Ok(());
    }
    batch.commit()
}

/// The keys of a set in the kernel, as addresses.
pub(super) fn list(family: u8, table: &str, set: &str) -> io::Result<BTreeSet<IpAddr>> {
    let mut request = Attributes(vec![family, 0, 0, 0]);
    request.string(NFTA_SET_ELEM_LIST_TABLE, table);
    request.string(NFTA_SET_ELEM_LIST_SET, set);
    let payloads = raw::dump(NETLINK_NETFILTER, GET_ELEMENTS, &request.0)?;
    Ok(payloads.iter().flat_map(|it| elements(it)).collect_tree())
}

/// The addresses in a notification about this table's set, and whether they were added. `None` for any other one.
pub(crate) fn changed(message: raw::Message<'_>, table: &str) -> Option<(Vec<IpAddr>, bool)> {
    let names = [NFTA_SET_ELEM_LIST_TABLE, NFTA_SET_ELEM_LIST_SET]
        .map(|kind| raw::string(message.payload, GENERIC_HEADER, kind));
    let is_own =
        matches!(message.kind, NEW_ELEMENTS | DELETE_ELEMENTS) && names == [table, NAME].map(Some);
    is_own.then(|| {
        (
            elements(message.payload).collect(),
            message.kind == NEW_ELEMENTS,
        )
    })
}

fn elements(payload: &[u8]) -> impl Iterator<Item = IpAddr> {
    let list =
        raw::attribute(payload, GENERIC_HEADER, NFTA_SET_ELEM_LIST_ELEMENTS).unwrap_or_default();
    raw::attributes(list, 0).filter_map(|(_, element)| {
        let key = raw::attribute(
            raw::attribute(element, 0, NFTA_SET_ELEM_KEY)?,
            0,
            NFTA_DATA_VALUE,
        )?;
        let v4 = <[u8; 4]>::try_from(key).map(IpAddr::from);
        v4.or(<[u8; 16]>::try_from(key).map(IpAddr::from)).ok()
    })
}

impl Batch {
    /// Writes no message without an address: a deletion without elements would empty the set.
    pub(super) fn nodes(&mut self, kind: u16, table: &str, addresses: &[IpAddr]) {
        for chunk in addresses.chunks(ELEMENTS_PER_MESSAGE) {
            self.message(kind, NLM_F_CREATE, |elements| {
                elements.string(NFTA_SET_ELEM_LIST_TABLE, table);
                elements.string(NFTA_SET_ELEM_LIST_SET, NAME);
                elements.word(NFTA_SET_ELEM_LIST_SET_ID, ID);
                elements.nested(NFTA_SET_ELEM_LIST_ELEMENTS, |list| {
                    for address in chunk {
                        list.nested(NFTA_LIST_ELEM, |element| {
                            element.data(NFTA_SET_ELEM_KEY, &octets(*address));
                        });
                    }
                });
            });
        }
    }
}
