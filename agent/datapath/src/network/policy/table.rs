//! What the kernel holds of rule sets, and the writes that lead to what it should hold.
//!
//! Pure: plans [`Op`]s; whoever performed one says so by [`Table::commit`]. Additions come before
//! pods refer to them and removals after, in an order in which no address is allowed more for a
//! moment than before and after: exceptions before the range they are from, and they go last.
//! Tables by identity come before their directory, and both before the rule sets that refer to them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use ipnet::IpNet;
use pintle_ebpf_abi::identity::{directory_of, is_indirect};
use pintle_ebpf_abi::{EVERY_PORT, NO_PORT};
use pintle_util::sort::Order as _;

use super::compile::Ranges;
use super::ports::Ports;
use crate::cidr;

/// One write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Op {
    PutPorts(u32, Ports),
    RemovePorts(u32, Ports),
    PutRange {
        rules: u32,
        range: IpNet,
        ports: u32,
    },
    RemoveRange {
        rules: u32,
        range: IpNet,
    },
}

/// What a range leads to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Value {
    Ports(Ports),
    /// A table or, in a directory, an identity.
    Number(u32),
}

impl Value {
    pub(super) fn ports(&self) -> Option<&Ports> {
        match self {
            Self::Ports(ports) => Some(ports),
            Self::Number(_) => None,
        }
    }
}

/// What ranges of rule sets should allow; `None`: they should not be there.
pub(super) type Wanted = BTreeMap<(u32, IpNet), Option<Value>>;

/// Whose entries have this number, in the order in which they are written.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Layer {
    Table,
    Directory,
    RuleSet,
}

impl Layer {
    fn of(number: u32) -> Self {
        if !is_indirect(number) {
            Self::RuleSet
        } else if number == directory_of(number) {
            Self::Directory
        } else {
            Self::Table
        }
    }
}

/// See the module's description.
#[derive(Debug, Default)]
pub(super) struct Table {
    ranges: BTreeMap<(u32, IpNet), u32>,
    ports: HashMap<u32, Ports>,
    ids: BTreeMap<Ports, u32>,
    /// How many ranges have a set of ports.
    uses: HashMap<u32, usize>,
    last_id: u32,
}

impl Table {
    /// Of what is in the maps already.
    pub(super) fn adopt(
        ranges: impl IntoIterator<Item = (u32, IpNet, u32)>,
        ports: impl IntoIterator<Item = (u32, Ports)>,
    ) -> Self {
        let mut table = Self::default();
        for (id, ports) in ports {
            table.last_id = table.last_id.max(id);
            table.commit(&Op::PutPorts(id, ports));
        }
        for (rules, range, ports) in ranges {
            table.commit(&Op::PutRange {
                rules,
                range,
                ports,
            });
        }
        table
    }

    /// The rule sets, tables and directories that are there, with their ranges if all of these lead to ports.
    pub(super) fn sets(&self) -> BTreeMap<u32, Option<Ranges>> {
        let mut sets = BTreeMap::new();
        for ((rules, range), id) in &self.ranges {
            let set = sets.entry(*rules).or_insert_with(|| Some(Ranges::new()));
            if is_indirect(*rules) || is_indirect(*id) {
                *set = None;
            }
            let ports = match *id {
                NO_PORT => Ports::NONE,
                EVERY_PORT => Ports::Every,
                id => self.ports.get(&id).cloned().unwrap_or(Ports::NONE),
            };
            if let Some(ranges) = set {
                ranges.insert(*range, ports);
            }
        }
        sets
    }

    /// Ranges of a rule set.
    pub(super) fn ranges(&self, rules: u32) -> impl Iterator<Item = IpNet> {
        self.ranges
            .range((rules, cidr::ALL_V4)..)
            .take_while(move |((own, _), _)| *own == rules)
            .map(|((_, range), _)| *range)
    }

    /// Whether a rule set, table or directory with one of these numbers is there.
    pub(super) fn has_any(&self, numbers: Range<u32>) -> bool {
        let keys = (numbers.start, cidr::ALL_V4)..(numbers.end, cidr::ALL_V4);
        self.ranges.range(keys).next().is_some()
    }

    /// What has to be written before pods refer to it.
    pub(super) fn additions(&mut self, wanted: &Wanted) -> Vec<Op> {
        let mut new_ports = BTreeMap::new();
        let mut puts = Vec::new();
        for ((rules, range), value) in wanted {
            let Some(value) = value else { continue };
            let id = match value {
                Value::Number(number) => *number,
                Value::Ports(Ports::Every) => EVERY_PORT,
                Value::Ports(Ports::These(ranges)) if ranges.is_empty() => NO_PORT,
                Value::Ports(ports) => {
                    let known = self.ids.get(ports).or_else(|| new_ports.get(ports));
                    known.copied().unwrap_or_else(|| {
                        self.last_id += 1;
                        new_ports.insert(ports.clone(), self.last_id);
                        self.last_id
                    })
                }
            };
            if self.ranges.get(&(*rules, *range)) != Some(&id) {
                puts.push(Op::PutRange {
                    rules: *rules,
                    range: *range,
                    ports: id,
                });
            }
        }
        puts.order_by_key(|op| match op {
            Op::PutRange { rules, range, .. } => (Layer::of(*rules), Reverse(range.prefix_len())),
            _ => (Layer::Table, Reverse(0)),
        });
        let new_ports = new_ports.into_iter();
        let mut ops: Vec<Op> = new_ports
            .map(|(ports, id)| Op::PutPorts(id, ports))
            .collect();
        ops.append(&mut puts);
        ops
    }

    /// What nothing refers to afterwards, but for the ports that only it has.
    pub(super) fn removals(&self, wanted: &Wanted) -> Vec<Op> {
        let gone = wanted.iter().filter(|(_, ports)| ports.is_none());
        let mut gone: Vec<(u32, IpNet)> = gone
            .map(|(key, _)| *key)
            .filter(|key| self.ranges.contains_key(key))
            .collect();
        // A lookup in flight then finds no table, which denies, and never an address without its identity.
        gone.order_by_key(|(rules, range)| {
            let layer = Layer::of(*rules);
            (layer != Layer::RuleSet, layer, range.prefix_len())
        });
        gone.into_iter()
            .map(|(rules, range)| Op::RemoveRange { rules, range })
            .collect()
    }

    /// Sets of ports that no range has any more.
    pub(super) fn unused_ports(&self) -> Vec<Op> {
        let unused = self
            .ports
            .iter()
            .filter(|(id, _)| !self.uses.contains_key(id));
        unused
            .map(|(id, ports)| Op::RemovePorts(*id, ports.clone()))
            .collect()
    }

    /// Notes what was written.
    pub(super) fn commit(&mut self, op: &Op) {
        match op {
            Op::PutPorts(id, ports) => {
                self.ids.insert(ports.clone(), *id);
                self.ports.insert(*id, ports.clone());
            }
            Op::RemovePorts(id, ports) => {
                self.ports.remove(id);
                if self.ids.get(ports) == Some(id) {
                    self.ids.remove(ports);
                }
            }
            Op::PutRange {
                rules,
                range,
                ports,
            } => {
                *self.uses.entry(*ports).or_default() += 1;
                if let Some(before) = self.ranges.insert((*rules, *range), *ports) {
                    self.leave(before);
                }
            }
            Op::RemoveRange { rules, range } => {
                if let Some(before) = self.ranges.remove(&(*rules, *range)) {
                    self.leave(before);
                }
            }
        }
    }

    fn leave(&mut self, ports: u32) {
        if let Some(uses) = self.uses.get_mut(&ports) {
            *uses -= 1;
            if *uses == 0 {
                self.uses.remove(&ports);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::ports::PortRange;
    use super::*;

    /// What the maps would hold.
    #[derive(Default)]
    struct Maps {
        ranges: BTreeMap<(u32, IpNet), u32>,
        ports: BTreeMap<u32, Ports>,
    }

    impl Maps {
        fn perform(&mut self, op: &Op) {
            match op {
                Op::PutPorts(id, ports) => {
                    assert!(self.ports.insert(*id, ports.clone()).is_none(), "taken");
                }
                Op::RemovePorts(id, ports) => {
                    assert_eq!(self.ports.remove(id).as_ref(), Some(ports));
                    assert!(!self.ranges.values().any(|used| used == id), "in use");
                }
                Op::PutRange {
                    rules,
                    range,
                    ports,
                } => {
                    let is_there = [NO_PORT, EVERY_PORT].contains(ports);
                    assert!(is_there || self.ports.contains_key(ports), "no ports");
                    self.ranges.insert((*rules, *range), *ports);
                }
                Op::RemoveRange { rules, range } => {
                    assert!(self.ranges.remove(&(*rules, *range)).is_some());
                }
            }
        }
    }

    fn ports() -> impl Strategy<Value = Option<Ports>> {
        prop_oneof![
            Just(None),
            Just(Some(Ports::NONE)),
            Just(Some(Ports::Every)),
            (0_u16..4).prop_map(|port| Some(Ports::of([PortRange::one(6, port)]))),
        ]
    }

    fn wanted() -> impl Strategy<Value = Wanted> {
        let range = (0_u32..4, 30_u8..=32).prop_map(|(address, prefix)| {
            let address = std::net::Ipv4Addr::from_bits(0x0a00_0000 | address);
            cidr::around(address.into(), prefix)
        });
        let value = ports().prop_map(|ports| ports.map(Value::Ports));
        prop::collection::btree_map((1_u32..3, range), value, 0..8)
    }

    proptest! {
        #[test]
        fn the_maps_end_up_with_what_is_wanted(steps in prop::collection::vec(wanted(), 1..6)) {
            let (mut table, mut maps) = (Table::default(), Maps::default());
            let mut expected: BTreeMap<(u32, IpNet), Ports> = BTreeMap::new();
            for wanted in steps {
                for (key, ports) in &wanted {
                    match ports.as_ref().and_then(Value::ports) {
                        Some(ports) => expected.insert(*key, ports.clone()),
                        None => expected.remove(key),
                    };
                }
                for plan in [
                    |table: &mut Table, wanted: &Wanted| table.additions(wanted),
                    |table: &mut Table, wanted: &Wanted| table.removals(wanted),
                    |table: &mut Table, _: &Wanted| table.unused_ports(),
                ] {
                    for op in plan(&mut table, &wanted) {
                        maps.perform(&op);
                        table.commit(&op);
                    }
                }
                prop_assert!(table.additions(&wanted).is_empty(), "written once");
                let adopted = Table::adopt(
                    maps.ranges.iter().map(|((rules, range), ports)| (*rules, *range, *ports)),
                    maps.ports.clone(),
                );
                let mut held = BTreeMap::new();
                for (rules, ranges) in adopted.sets() {
                    held.extend(ranges.unwrap().into_iter().map(|(range, ports)| ((rules, range), ports)));
                }
                prop_assert_eq!(&held, &expected);
            }
        }
    }
}
