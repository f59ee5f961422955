//! The rule sets of NetworkPolicies as the BPF programs look them up.
//!
//! Pure: entries of REMOTES and PORTS in, ranges of addresses and ports out. Watches and changes nothing.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnet::IpNet;
use pintle_ebpf_abi::identity::{ANONYMOUS, directory_of, is_indirect};
use pintle_ebpf_abi::tiers::{OTHER_PROTOCOLS, listed_protocol};
use pintle_ebpf_abi::{EVERY_PORT, NO_PORT, Pod, PortKey, Prefix, STRICT, map};
use pintle_kube_types::cluster_dns;
use pintle_kube_types::connection::Isolation;
use pintle_util::sort::Order as _;
use serde::Serialize;

use super::maps::{LiveMaps, MapsError};
use super::names::protocol_name;
use crate::cidr;

const UDP: u8 = 17;

/// All of them.
#[derive(Debug)]
pub(super) struct RuleSets {
    /// The ranges of each rule set, table and directory.
    remotes: BTreeMap<u32, BTreeMap<IpNet, u32>>,
    ports: Vec<(Prefix, u32)>,
}

/// Addresses, and what is allowed with them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Rule {
    /// Addresses; where a shorter range has them too, this one counts.
    pub range: String,
    /// `all`, or such as `TCP 80-90`; none: nothing.
    pub ports: Vec<String>,
}

/// What the rule sets of the pod at `to` allow at that port, and towards cluster DNS.
pub fn isolation(
    maps: &LiveMaps,
    to: SocketAddr,
    protocol: u8,
    dns: IpAddr,
) -> Result<Isolation, MapsError> {
    let (pods, wire) = (maps.entries::<u32, Pod>(map::PODS)?, maps.wire(to.ip()));
    let Some((_, pod)) = pods.iter().find(|(address, _)| *address == wire) else {
        return Ok(Isolation::default());
    };
    let sets = RuleSets::read(maps)?;
    let ranges = sets.by_address(pod.ingress);
    let mut clients = ranges
        .iter()
        .filter(|(_, ports)| sets.has(*ports, protocol, to.port()));
    let is_strict = pod.egress != 0 && pod.flags & STRICT != 0;
    Ok(Isolation {
        clients: (pod.ingress != 0).then(|| clients.clone().count()),
        is_open: clients.any(|(range, _)| range.prefix_len() == 0),
        blocks_dns: is_strict && !sets.allow(pod.egress, dns, UDP, cluster_dns::PORT),
    })
}

impl RuleSets {
    pub(super) fn read(maps: &LiveMaps) -> Result<Self, MapsError> {
        let remotes = maps.ranges(map::REMOTES, map::REMOTES_6)?;
        Ok(Self::of(remotes, maps.entries(map::PORTS)?))
    }

    fn of(entries: Vec<(u32, IpNet, u32)>, ports: Vec<(Prefix, u32)>) -> Self {
        let mut remotes: BTreeMap<u32, BTreeMap<IpNet, u32>> = BTreeMap::new();
        for (set, range, value) in entries {
            remotes.entry(set).or_default().insert(range, value);
        }
        Self { remotes, ports }
    }

    /// The longest range of a rule set, table or directory that has the address, and its value.
    fn longest(&self, set: u32, address: IpAddr) -> Option<(IpNet, u32)> {
        let ranges = self.remotes.get(&set)?;
        let lengths = (0..=IpNet::from(address).prefix_len()).rev();
        let mut around = lengths.map(|length| cidr::around(address, length));
        around.find_map(|range| Some((range, *ranges.get(&range)?)))
    }

    /// The set of ports for an identity, given the value of a rule set.
    fn resolve(&self, value: u32, identity: u32) -> u32 {
        if !is_indirect(value) {
            return value;
        }
        let found = self.longest(value, Ipv4Addr::from_bits(identity).into());
        found.map_or(NO_PORT, |(_, ports)| ports)
    }

    /// The ranges of a rule set, and the pods and nodes that differ from theirs, each with its set of ports.
    fn by_address(&self, set: u32) -> Vec<(IpNet, u32)> {
        let mut all = Vec::new();
        for (&range, &value) in self.remotes.get(&set).into_iter().flatten() {
            let anonymous = self.resolve(value, ANONYMOUS);
            // A rule set with identities starts from all addresses, whether or not a rule names them.
            if anonymous != NO_PORT || range.prefix_len() > 0 {
                all.push((range, anonymous));
            }
            let directory = self
                .remotes
                .get(&directory_of(value))
                .filter(|_| is_indirect(value));
            let hosts = IpNet::from(range.network())..=IpNet::from(range.broadcast());
            for (host, identity) in directory
                .into_iter()
                .flat_map(|all| all.range(hosts.clone()))
            {
                let ports = self.resolve(value, *identity);
                if ports != anonymous && self.longest(set, host.addr()) == Some((range, value)) {
                    all.push((*host, ports));
                }
            }
        }
        all
    }

    /// What a rule set says.
    pub(super) fn rules(&self, set: u32) -> Vec<Rule> {
        let mut rules = self.by_address(set);
        rules.order();
        let rule = |(range, ports): (IpNet, u32)| Rule {
            range: range.to_string(),
            ports: self.names_of(ports),
        };
        rules.into_iter().map(rule).collect()
    }

    /// Whether a rule set lets a connection pass, as the programs decide.
    pub(super) fn allow(&self, set: u32, address: IpAddr, protocol: u8, port: u16) -> bool {
        let Some((_, value)) = self.longest(set, address) else {
            return false;
        };
        let identity = self.longest(directory_of(value), address);
        let identity = identity.map_or(ANONYMOUS, |(_, identity)| identity);
        self.has(self.resolve(value, identity), protocol, port)
    }

    fn has(&self, ports: u32, protocol: u8, port: u16) -> bool {
        match ports {
            NO_PORT => false,
            EVERY_PORT => true,
            ports => self.ranges(ports).any(|own| {
                own.protocol == listed_protocol(protocol) && (own.first..=own.last).contains(&port)
            }),
        }
    }

    fn ranges(&self, ports: u32) -> impl Iterator<Item = PortRange> {
        let own = self
            .ports
            .iter()
            .filter(move |(prefix, _)| prefix.id == ports);
        own.map(|(prefix, _)| PortRange::of(prefix))
    }

    fn names_of(&self, ports: u32) -> Vec<String> {
        match ports {
            NO_PORT => return Vec::new(),
            EVERY_PORT => return vec!["all".to_owned()],
            _ => {}
        }
        let mut ranges: Vec<PortRange> = self.ranges(ports).collect();
        ranges.order();
        let mut joined: Vec<PortRange> = Vec::new();
        for range in ranges {
            match joined.last_mut() {
                Some(last)
                    if last.protocol == range.protocol
                        && last.last.checked_add(1) == Some(range.first) =>
                {
                    last.last = range.last;
                }
                _ => joined.push(range),
            }
        }
        joined.into_iter().map(PortRange::name).collect()
    }
}

/// Ports that follow each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PortRange {
    protocol: u8,
    first: u16,
    last: u16,
}

impl PortRange {
    /// Of what is looked up: the protocol, and a prefix of the port.
    fn of(prefix: &Prefix) -> Self {
        let [low, high, port @ ..] = prefix.rest.to_ne_bytes();
        let first = u16::from_be_bytes(port);
        let rest = u16::MAX.checked_shr(prefix.length.saturating_sub(PortKey::PREFIX));
        Self {
            protocol: u8::try_from(u16::from_ne_bytes([low, high])).unwrap_or_default(),
            first,
            last: first | rest.unwrap_or_default(),
        }
    }

    fn name(self) -> String {
        let protocol = protocol_name(self.protocol);
        match (self.first, self.last) {
            _ if self.protocol == OTHER_PROTOCOLS => "other protocols".to_owned(),
            (0, u16::MAX) => protocol,
            (first, last) if first == last => format!("{protocol} {first}"),
            (first, last) => format!("{protocol} {first}-{last}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use pintle_ebpf_abi::Entry;

    use super::*;

    fn remote(set: u32, address: [u8; 4], length: u8, ports: u32) -> (u32, IpNet, u32) {
        (set, crate::cidr::around(address.into(), length), ports)
    }

    fn port(set: u32, protocol: u16, port: u16, length: u32) -> (Prefix, u32) {
        let key = PortKey {
            ports: set,
            protocol,
            port: port.to_be(),
        };
        let mut bytes = (PortKey::PREFIX + length).to_ne_bytes().to_vec();
        bytes.extend(key.to_bytes());
        (Prefix::from_slice(&bytes).unwrap(), 1)
    }

    #[test]
    fn rule_sets_are_read_as_the_programs_do() {
        let sets = RuleSets::of(
            vec![
                remote(7, [10, 0, 0, 0], 8, 1),
                remote(7, [10, 1, 0, 0], 16, NO_PORT),
                remote(7, [10, 1, 2, 3], 32, EVERY_PORT),
                remote(8, [0, 0, 0, 0], 0, EVERY_PORT),
            ],
            vec![
                port(1, 6, 80, 16),
                port(1, 6, 82, 15),
                port(1, 6, 81, 16),
                port(1, 17, 0, 0),
            ],
        );
        let allow =
            |address: [u8; 4], protocol, port| sets.allow(7, address.into(), protocol, port);
        assert!(allow([10, 2, 0, 1], 6, 83));
        assert!(allow([10, 2, 0, 1], 17, 53));
        assert!(!allow([10, 2, 0, 1], 6, 84));
        assert!(!allow([10, 1, 0, 1], 6, 80), "an exception");
        assert!(allow([10, 1, 2, 3], 132, 9));
        assert!(!allow([11, 0, 0, 1], 6, 80));
        let rules = sets.rules(7);
        assert_eq!(rules[0].range, "10.0.0.0/8");
        assert_eq!(rules[0].ports, ["TCP 80-83", "UDP"]);
        assert!(rules[1].ports.is_empty());
        assert_eq!(rules[2].ports, ["all"]);
    }

    #[test]
    fn identities_are_shown_as_their_addresses() {
        use pintle_ebpf_abi::identity::{FIRST, FIRST_IDENTITY};
        let (directory, table) = (FIRST, FIRST + 1);
        let sets = RuleSets::of(
            vec![
                remote(7, [0, 0, 0, 0], 0, table),
                remote(7, [10, 0, 1, 0], 24, NO_PORT),
                remote(directory, [10, 0, 0, 1], 32, FIRST_IDENTITY),
                remote(directory, [10, 0, 0, 2], 32, FIRST_IDENTITY + 1),
                remote(directory, [10, 0, 1, 1], 32, FIRST_IDENTITY),
                remote(table, [0, 0, 0, 0], 0, NO_PORT),
                remote(table, FIRST_IDENTITY.to_be_bytes(), 32, EVERY_PORT),
            ],
            Vec::new(),
        );
        let addresses = [[10, 0, 0, 1], [10, 0, 0, 2], [10, 0, 0, 3], [10, 0, 1, 1]];
        let allowed = addresses.map(|address| sets.allow(7, address.into(), 6, 80));
        assert_eq!(allowed, [true, false, false, false]);
        let shown: Vec<_> = sets.rules(7).into_iter().map(|rule| rule.range).collect();
        assert_eq!(shown, ["10.0.0.1/32", "10.0.1.0/24"]);
    }
}
