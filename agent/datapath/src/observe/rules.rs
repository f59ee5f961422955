//! The rule sets of NetworkPolicies as the BPF programs look them up.
//!
//! Pure: entries of REMOTES and PORTS in, ranges of addresses and ports out. Watches and changes nothing.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use pintle_ebpf_abi::tiers::{OTHER_PROTOCOLS, listed_protocol};
use pintle_ebpf_abi::{EVERY_PORT, NO_PORT, Pod, PortKey, Prefix, STRICT, map};
use pintle_kube_types::cluster_dns;
use pintle_kube_types::connection::Isolation;
use pintle_util::sort::Order as _;
use serde::Serialize;

use super::maps::{LiveMaps, MapsError};
use super::names::protocol_name;

const UDP: u8 = 17;

/// All of them.
#[derive(Debug)]
pub(super) struct RuleSets {
    remotes: Vec<(u32, IpNet, u32)>,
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
    let mut clients = (sets.remotes.iter())
        .filter(|(set, _, ports)| *set == pod.ingress && sets.has(*ports, protocol, to.port()));
    let is_strict = pod.egress != 0 && pod.flags & STRICT != 0;
    Ok(Isolation {
        clients: (pod.ingress != 0).then(|| clients.clone().count()),
        is_open: clients.any(|(_, range, _)| range.prefix_len() == 0),
        blocks_dns: is_strict && !sets.allow(pod.egress, dns, UDP, cluster_dns::PORT),
    })
}

impl RuleSets {
    pub(super) fn read(maps: &LiveMaps) -> Result<Self, MapsError> {
        Ok(Self {
            remotes: maps.ranges(map::REMOTES, map::REMOTES_6)?,
            ports: maps.entries(map::PORTS)?,
        })
    }

    /// What a rule set says.
    pub(super) fn rules(&self, set: u32) -> Vec<Rule> {
        let own = self.remotes.iter().filter(|(id, ..)| *id == set);
        let mut rules: Vec<(IpNet, u32)> = own.map(|(_, range, ports)| (*range, *ports)).collect();
        rules.order();
        let rule = |(range, ports): (IpNet, u32)| Rule {
            range: range.to_string(),
            ports: self.names_of(ports),
        };
        rules.into_iter().map(rule).collect()
    }

    /// Whether a rule set lets a connection pass, as the programs decide.
    pub(super) fn allow(&self, set: u32, address: IpAddr, protocol: u8, port: u16) -> bool {
        let own = self.remotes.iter().filter(|(id, ..)| *id == set);
        let matching = own.filter(|(_, range, _)| range.contains(&address));
        let ports = matching.max_by_key(|(_, range, _)| range.prefix_len());
        self.has(ports.map_or(NO_PORT, |(.., ports)| *ports), protocol, port)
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
        let sets = RuleSets {
            remotes: vec![
                remote(7, [10, 0, 0, 0], 8, 1),
                remote(7, [10, 1, 0, 0], 16, NO_PORT),
                remote(7, [10, 1, 2, 3], 32, EVERY_PORT),
                remote(8, [0, 0, 0, 0], 0, EVERY_PORT),
            ],
            ports: vec![
                port(1, 6, 80, 16),
                port(1, 6, 82, 15),
                port(1, 6, 81, 16),
                port(1, 17, 0, 0),
            ],
        };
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
}
