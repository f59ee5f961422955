//! Compiles the rule sets that select pods or nodes into [tables by identity](pintle_ebpf_abi::identity). Pure.
//!
//! A directory serves a fixed group of rule sets. While pods come and go, its tables only gain entries, and each gains
//! them before an address has the new identity. Any other change takes a new directory with new tables, to which the rule
//! sets move one CIDR at a time. So the programs never combine an identity with a table that does not know it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use foldhash::HashMap;
use ipnet::IpNet;
use pintle_ebpf_abi::identity::{ANONYMOUS, SPAN};
use pintle_util::sort::CollectTree as _;

use super::capacity::{self, Entries};
use super::cluster::Cluster;
use super::compile::Recipe;
use super::identities::{Identities, Identity, Signature, Trait};
use super::ports::Ports;
use super::table::{Value, Wanted};
use crate::cidr;

/// A directory is replaced once it has issued twice its first identities and this many. That frees the unused ones, and
/// lets each table choose its default again.
const SPARE_IDENTITIES: usize = 32;

/// The recipes of rule sets, by number.
pub(super) type Recipes<'a> = BTreeMap<u32, &'a Recipe>;

/// What one CIDR of a rule set allows with each identity.
#[derive(Debug)]
struct Table {
    number: u32,
    cidr: IpNet,
    /// What most identities were allowed at first. Only the others have entries.
    default: Ports,
}

#[derive(Debug, Default)]
struct Compiled {
    /// The positions of the traits that the rule set asks about.
    traits: BTreeSet<usize>,
    tables: Vec<Table>,
    entries: Entries,
}

/// See the module's description.
#[derive(Debug, Default)]
pub(super) struct Directory {
    number: u32,
    last_table: u32,
    identities: Identities,
    first_issued: usize,
    sets: BTreeMap<u32, Compiled>,
    /// The CIDRs that have no table, because none of their addresses had an identity, by prefix length.
    without_table: BTreeMap<u8, BTreeSet<IpNet>>,
    /// One of those has such an address now.
    lacks_table: bool,
}

impl Directory {
    /// Returns the directory with this number, and its entries with those of the rule sets. While its addresses exceed
    /// `room`, it leaves out the rule sets that ask about the most of them.
    pub(super) fn build(
        number: u32,
        cluster: &Cluster,
        mut recipes: Recipes<'_>,
        room: [usize; 2],
    ) -> (Self, Wanted) {
        let mut directory = loop {
            let directory = Self::classify(number, cluster, &recipes);
            let widest = (!directory.fits(room)).then(|| directory.identities.widest());
            let Some(Some(widest)) = widest else {
                break directory;
            };
            recipes.retain(|set, _| !directory.sets[set].traits.contains(&widest));
        };
        let mut wanted = Wanted::new();
        for (set, recipe) in recipes {
            directory.compile(set, recipe, cluster, &mut wanted);
        }
        for (address, identity) in directory.identities.addresses() {
            wanted.insert((number, address.into()), Some(Value::Number(identity)));
        }
        (directory, wanted)
    }

    fn classify(number: u32, cluster: &Cluster, recipes: &Recipes<'_>) -> Self {
        let mut traits = Vec::new();
        let mut positions: HashMap<Trait, usize> = HashMap::default();
        let mut sets: BTreeMap<u32, Compiled> = BTreeMap::new();
        for (set, recipe) in recipes {
            let own = &mut sets.entry(*set).or_default().traits;
            for asked in recipe.traits() {
                own.insert(*positions.entry(asked).or_insert_with_key(|asked| {
                    traits.push(asked.clone());
                    traits.len() - 1
                }));
            }
        }
        let mut identities = Identities::new(traits);
        if !sets.is_empty() {
            identities.update(
                cluster,
                &mut cluster.addresses().chain(cluster.nodes.addresses()),
            );
        }
        Self {
            number,
            last_table: number,
            first_issued: identities.issued().len(),
            identities,
            sets,
            ..Self::default()
        }
    }

    fn compile(&mut self, set: u32, recipe: &Recipe, cluster: &Cluster, wanted: &mut Wanted) {
        let Some(compiled) = self.sets.get_mut(&set) else {
            return;
        };
        let groups = groups(self.identities.issued(), &compiled.traits);
        let everywhere = [cidr::ALL_V4, cidr::ALL_V6];
        let cidrs: BTreeSet<IpNet> = recipe.cidrs().chain(everywhere).collect_tree();
        let mut entries = Vec::new();
        for cidr in cidrs {
            let value = if cidr.prefix_len() == cidr.max_prefix_len() {
                Value::Ports(recipe.allowed(cluster, cidr.addr()))
            } else if !self.identities.has_any_in(cidr) {
                let alike = self.without_table.entry(cidr.prefix_len());
                alike.or_default().insert(cidr);
                Value::Ports(recipe.in_blocks(cluster, cidr))
            } else if self.last_table + 1 == self.number + SPAN {
                // So many tables fit into no map either.
                compiled.entries = capacity::TOO_MANY;
                return;
            } else {
                self.last_table += 1;
                let table = Table::new(
                    self.last_table,
                    cidr,
                    (recipe, cluster),
                    &groups,
                    &mut entries,
                );
                compiled.tables.push(table);
                Value::Number(self.last_table)
            };
            entries.push(((set, cidr), value));
        }
        let mut sizes = entries
            .iter()
            .map(|((_, cidr), value)| (cidr, value.ports()));
        compiled.entries = capacity::count(&mut sizes);
        wanted.extend(entries.into_iter().map(|(key, value)| (key, Some(value))));
    }

    /// Follows the changes of the pods and nodes at these addresses. Returns whether an identity is new.
    pub(super) fn update<'a>(
        &mut self,
        cluster: &Cluster,
        addresses: &BTreeSet<IpAddr>,
        recipe_of: &dyn Fn(u32) -> Option<&'a Recipe>,
        wanted: &mut Wanted,
    ) -> bool {
        if self.sets.is_empty() {
            return false;
        }
        let issued = self.identities.issued().len();
        let changed = self
            .identities
            .update(cluster, &mut addresses.iter().copied());
        for (address, identity) in changed {
            wanted.insert((self.number, address.into()), identity.map(Value::Number));
            let mut around = self.without_table.iter();
            self.lacks_table |= identity.is_some()
                && around.any(|(prefix, cidrs)| {
                    *prefix <= IpNet::from(address).max_prefix_len()
                        && cidrs.contains(&cidr::around(address, *prefix))
                });
        }
        let new = &self.identities.issued()[issued..];
        for (set, compiled) in self.sets.iter_mut().filter(|_| !new.is_empty()) {
            let Some(recipe) = recipe_of(*set) else {
                continue;
            };
            let groups = groups(new, &compiled.traits);
            let mut entries = Vec::new();
            for table in &compiled.tables {
                let allowed = |group: &Group| recipe.with(cluster, table.cidr, group.example);
                for group in &groups {
                    table.add(&group.identities, &allowed(group), &mut entries);
                }
            }
            compiled.entries[0] += entries.len();
            wanted.extend(entries.into_iter().map(|(key, value)| (key, Some(value))));
        }
        !new.is_empty()
    }

    /// Whether it has to be replaced although its rule sets are the same.
    pub(super) fn is_outgrown(&self, room: [usize; 2]) -> bool {
        self.lacks_table
            || self.identities.issued().len() > 2 * self.first_issued + SPARE_IDENTITIES
            || !self.fits(room)
    }

    fn fits(&self, [ipv4, ipv6]: [usize; 2]) -> bool {
        let [own_ipv4, own_ipv6] = self.identities.counts();
        own_ipv4 <= ipv4 && own_ipv6 <= ipv6
    }

    pub(super) fn number(&self) -> u32 {
        self.number
    }

    /// Its own number and those of its tables.
    pub(super) fn numbers(&self) -> impl Iterator<Item = u32> + use<> {
        let numbers = (!self.sets.is_empty()).then_some(self.number..=self.last_table);
        numbers.into_iter().flatten()
    }

    pub(super) fn sets(&self) -> impl Iterator<Item = u32> {
        self.sets.keys().copied()
    }

    /// What a rule set and its tables need; `None` if it is not among the directory's.
    pub(super) fn entries_of(&self, set: u32) -> Option<Entries> {
        Some(self.sets.get(&set)?.entries)
    }

    /// What the addresses need.
    pub(super) fn entries(&self) -> Entries {
        let [ipv4, ipv6] = self.identities.counts();
        [ipv4, ipv6, 0]
    }
}

type Entry = ((u32, IpNet), Value);

impl Table {
    fn new(
        number: u32,
        cidr: IpNet,
        (recipe, cluster): (&Recipe, &Cluster),
        groups: &[Group],
        entries: &mut Vec<Entry>,
    ) -> Self {
        let mut by_ports: BTreeMap<Ports, Vec<u32>> = BTreeMap::new();
        by_ports.insert(recipe.in_blocks(cluster, cidr), vec![ANONYMOUS]);
        for group in groups {
            let ports = recipe.with(cluster, cidr, group.example);
            by_ports.entry(ports).or_default().extend(&group.identities);
        }
        let most = by_ports
            .iter()
            .max_by_key(|(_, identities)| identities.len());
        let default = most.map_or(Ports::NONE, |(ports, _)| ports.clone());
        entries.push(((number, cidr::ALL_V4), Value::Ports(default.clone())));
        let table = Self {
            number,
            cidr,
            default,
        };
        for (ports, identities) in &by_ports {
            table.add(identities, ports, entries);
        }
        table
    }

    fn add(&self, identities: &[u32], ports: &Ports, entries: &mut Vec<Entry>) {
        if *ports == self.default {
            return;
        }
        for identity in identities {
            let key = IpAddr::V4(Ipv4Addr::from_bits(*identity));
            entries.push(((self.number, key.into()), Value::Ports(ports.clone())));
        }
    }
}

/// Identities that differ only in what other rule sets ask about, so that one of them is evaluated for all.
struct Group {
    example: IpAddr,
    identities: Vec<u32>,
}

fn groups(identities: &[Identity], traits: &BTreeSet<usize>) -> Vec<Group> {
    let mut groups = Vec::new();
    let mut positions: HashMap<Signature, usize> = HashMap::default();
    let mut seen = Signature::default();
    for identity in identities {
        let marks = identity.signature.marks.iter();
        seen.pods = identity.signature.pods;
        seen.marks.clear();
        seen.marks
            .extend(marks.filter(|mark| traits.contains(&mark.index)));
        let position = positions.get(&seen).copied().unwrap_or_else(|| {
            positions.insert(seen.clone(), groups.len());
            groups.push(Group {
                example: identity.example,
                identities: Vec::new(),
            });
            groups.len() - 1
        });
        groups[position].identities.push(identity.number);
    }
    groups
}
