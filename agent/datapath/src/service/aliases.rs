//! What IPv6 addresses go by in the BPF maps, which have room for four bytes each.
//!
//! Everybody who puts an address into a map asks the [`AliasBook`], and the [data path](super::datapath)
//! writes what is new in it to the maps first. Pure, without I/O. Who reacts next: the programs, which find
//! the number for an address in a packet or at a socket, and the other way round.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use parking_lot::Mutex;
use pintle_ebpf_abi::{ALIASES_EACH, ANYWHERE_6, Aliases, alias};

/// All that are given by this agent. Cheap to clone; clones are the same book.
#[derive(Clone, Debug, Default)]
pub(crate) struct AliasBook {
    book: Arc<Mutex<Book>>,
}

#[derive(Debug, Default)]
struct Book {
    by_address: HashMap<Ipv6Addr, u32>,
    by_alias: HashMap<u32, Ipv6Addr>,
    /// Number of the last one; 0 stands for all addresses of the node.
    last: u32,
    /// Those that the maps do not have yet.
    unwritten: HashSet<u32>,
    /// When there are more it is time to look which of them are used.
    enough: usize,
}

impl AliasBook {
    /// An address as the maps have it.
    pub(crate) fn wire(&self, address: IpAddr) -> u32 {
        match address {
            IpAddr::V4(address) => u32::from_ne_bytes(address.octets()),
            IpAddr::V6(address) if address.is_unspecified() => ANYWHERE_6,
            IpAddr::V6(address) => self.book.lock().alias(address),
        }
    }

    /// The address that the maps have so. Of a number that was never given, that number.
    pub(crate) fn address(&self, wire: u32) -> IpAddr {
        if wire == ANYWHERE_6 {
            return Ipv6Addr::UNSPECIFIED.into();
        }
        let known = self.book.lock().by_alias.get(&wire).copied();
        known.map_or_else(|| Ipv4Addr::from(wire.to_ne_bytes()).into(), IpAddr::V6)
    }

    /// Takes over what an earlier agent has given.
    pub(super) fn adopt(&self, known: impl IntoIterator<Item = (u32, Ipv6Addr)>) {
        let mut book = self.book.lock();
        for (alias, address) in known {
            // Of one that nothing needs any more the programs may remember for a while whose it was.
            book.last = book.last.max(u32::from_be(alias) % ALIASES_EACH);
            book.by_address.insert(address, alias);
            book.by_alias.insert(alias, address);
        }
    }

    /// Whose alias it is, if the maps are to be told that before anything refers to it.
    pub(super) fn unwritten(&self, alias: u32) -> Option<Ipv6Addr> {
        let book = self.book.lock();
        let unwritten = book.unwritten.get(&alias)?;
        book.by_alias.get(unwritten).copied()
    }

    /// The maps have it.
    pub(super) fn set_written(&self, alias: u32) {
        self.book.lock().unwritten.remove(&alias);
    }

    /// Whether half of the room that was left when they were looked at last is taken since.
    pub(super) fn are_many(&self) -> bool {
        let book = self.book.lock();
        book.by_alias.len() > book.enough
    }

    /// Forgets all but those that `is_used`, and that of the loopback, and answers them. The maps have `room` for
    /// so many.
    pub(super) fn retain(
        &self,
        room: usize,
        is_used: impl Fn(u32) -> bool,
    ) -> Vec<(u32, Ipv6Addr)> {
        let mut book = self.book.lock();
        let gone = book
            .by_alias
            .extract_if(|alias, address| !is_used(*alias) && !address.is_loopback());
        let gone: Vec<(u32, Ipv6Addr)> = gone.collect();
        for (alias, address) in &gone {
            book.by_address.remove(address);
            book.unwritten.remove(alias);
        }
        book.enough = book.by_alias.len().midpoint(room);
        gone
    }
}

impl Book {
    fn alias(&mut self, address: Ipv6Addr) -> u32 {
        if let Some(known) = self.by_address.get(&address) {
            return *known;
        }
        let new = loop {
            self.last = self.last % (ALIASES_EACH - 1) + 1;
            let new = alias(Aliases::Cluster, self.last);
            if !self.by_alias.contains_key(&new) {
                break new;
            }
        };
        self.by_address.insert(address, new);
        self.by_alias.insert(new, address);
        self.unwritten.insert(new);
        new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_keeps_its_alias_and_gets_it_back() {
        let book = AliasBook::default();
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        let four = address("10.244.0.7");
        assert_eq!(book.wire(four).to_ne_bytes(), [10, 244, 0, 7]);
        assert_eq!(book.address(book.wire(four)), four);
        let (one, other) = (address("fd00::1"), address("fd00::2"));
        let alias = book.wire(one);
        assert_ne!(alias, book.wire(other));
        assert_eq!((book.wire(one), book.address(alias)), (alias, one));
        assert_eq!(book.unwritten(alias).map(IpAddr::from), Some(one));
        book.set_written(alias);
        assert_eq!(book.unwritten(alias), None);
        assert_eq!(book.address(book.wire(address("::"))), address("::"));

        let next = AliasBook::default();
        next.adopt([(alias, "fd00::1".parse().unwrap())]);
        assert_eq!(next.wire(one), alias);
        assert_ne!(next.wire(other), alias, "a number is given once");
        assert_eq!(next.retain(9, |used| used != alias).len(), 1);
        assert_ne!(next.address(alias), one);
        assert_ne!(next.wire(one), alias, "nor soon again");

        let last = AliasBook::default();
        last.adopt([(alias, "fd00::1".parse().unwrap())]);
        last.retain(9, |_| false);
        assert_ne!(last.wire(other), alias, "nor after a restart");
    }

    #[test]
    fn those_that_nothing_uses_are_looked_for_before_there_is_no_room() {
        let book = AliasBook::default();
        assert!(!book.are_many(), "there is no IPv6");
        let give = |number: u16| book.wire(Ipv6Addr::from_segments([number; 8]).into());
        let used: Vec<u32> = (1..=4).map(give).collect();
        assert!(book.are_many(), "nobody has looked yet");
        assert_eq!(book.retain(8, |alias| used.contains(&alias)), []);
        (5..=6).for_each(|number| _ = give(number));
        assert!(!book.are_many());
        let unused = give(7);
        assert!(book.are_many());
        assert_eq!(book.retain(8, |alias| used.contains(&alias)).len(), 3);
        assert_eq!(book.unwritten(unused), None, "the maps never hear of it");
        assert!(!book.are_many());
    }
}
