//! Finds the host firewall chain that drops a pod's connection, and the command that opens it.
//!
//! An accept in one netfilter table does not override a drop in another, so Pintle cannot open a firewall
//! from its own table. This module lists the rules of the caller's network namespace with the firewall's own
//! tools and evaluates them for the first packet of a connection and for its reply. It sends and changes
//! nothing. A match that it cannot evaluate never causes an alarm.

mod external;
mod forecast;
mod iptables;
mod nftables;

use std::collections::HashMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::IpNet;
use pintle_proto::admin::{Check, Health};

use super::names::protocol_name;
use crate::iptables::{for_each_tool, run};
use crate::link_names::link_name;
use crate::network::{gateway_name, next_hops, way_to};

const TCP: u8 = 6;
const UDP: u8 = 17;
/// Stands for a client's port.
const EPHEMERAL_PORT: u16 = 45_678;
/// Jumps that are followed. The kernel refuses loops.
const MAX_DEPTH: usize = 64;

/// The filter rules of this network namespace.
#[derive(Debug)]
pub struct Firewall {
    /// The cluster's pod CIDRs, which the suggested commands allow.
    pub(super) pods: Vec<IpNet>,
    iptables: Vec<iptables::Ruleset>,
    nftables: Option<nftables::Ruleset>,
    /// Why some rules could not be listed.
    pub(super) errors: Vec<String>,
}

/// A connection that a pod of this node opens, or another node opens to it.
#[derive(Clone, Debug)]
pub(super) struct Connection {
    pub(super) source: IpAddr,
    /// The interface by which it arrives.
    pub(super) input: String,
    /// `None`: an address on the Internet that no rule names.
    pub(super) destination: Option<IpAddr>,
    /// The interface by which it leaves; `None`: the destination is the node.
    pub(super) output: Option<String>,
    pub(super) protocol: u8,
    pub(super) port: u16,
}

/// A chain that drops a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Block {
    /// Such as `iptables-nft chain FORWARD (policy)`.
    pub(super) chain: String,
    /// Lets the packet pass.
    pub(super) command: String,
    /// False if a rule that could not be evaluated may accept the packet first.
    pub(super) is_certain: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Hook {
    /// The prerouting chains that see a Service's address.
    BeforeDnat,
    /// Those that see its backend.
    AfterDnat,
    Input,
    Forward,
    Output,
}

impl Hook {
    fn name(self) -> &'static str {
        match self {
            Self::BeforeDnat | Self::AfterDnat => "prerouting",
            Self::Input => "input",
            Self::Forward => "forward",
            Self::Output => "output",
        }
    }
}

/// One end of a packet.
#[derive(Clone, Copy)]
struct End<'a> {
    address: Option<IpAddr>,
    port: u16,
    /// The interface on this side; `None`: this end is the node.
    interface: Option<&'a str>,
}

impl End<'_> {
    fn is_in(&self, range: IpNet) -> bool {
        self.address
            .map_or(range.prefix_len() == 0, |address| range.contains(&address))
    }

    /// As the routing table classifies the address.
    fn address_type(&self) -> &'static str {
        if self.interface.is_none() {
            "local"
        } else {
            "unicast"
        }
    }
}

struct Packet<'a> {
    from: End<'a>,
    to: End<'a>,
    protocol: u8,
    is_ipv6: bool,
    is_reply: bool,
    /// Set for an external client's first packet to a Service.
    service: Option<external::Stage>,
}

impl Packet<'_> {
    fn is_translated(&self) -> bool {
        self.service.is_some_and(|it| it.hook != Hook::BeforeDnat)
    }

    /// The verdict of Pintle's accept rule; `None`: it does not match.
    fn accept_rule(&self) -> Option<Verdict<'static>> {
        self.service?.is_marked.then_some(Verdict::Accept)
    }

    fn hook(&self) -> Hook {
        if let Some(stage) = self.service {
            return stage.hook;
        }
        match (self.from.interface, self.to.interface) {
            (_, None) => Hook::Input,
            (None, _) => Hook::Output,
            _ => Hook::Forward,
        }
    }

    /// The sender and its interface, if this packet opens a connection to a pod.
    fn inbound(&self, pods: IpNet) -> Option<(IpAddr, &str)> {
        let from = self.from.address.zip(self.from.interface);
        from.filter(|_| !self.is_reply && !self.from.is_in(pods))
    }

    /// Whether this packet answers a connection that a pod opened.
    fn is_reply_to(&self, pods: IpNet) -> bool {
        self.is_reply && self.to.is_in(pods)
    }

    /// Its conntrack state.
    fn state(&self) -> &'static str {
        if self.is_reply { "established" } else { "new" }
    }

    fn protocol_name(&self) -> String {
        protocol_name(self.protocol).to_ascii_lowercase()
    }
}

#[derive(Clone, Copy)]
enum Verdict<'a> {
    Accept,
    Drop,
    Return,
    Jump(&'a str),
    Goto(&'a str),
}

/// A rule that matches the packet, or may.
#[derive(Clone, Copy)]
struct Rule<'a> {
    verdict: Verdict<'a>,
    is_certain: bool,
}

impl<'a> Rule<'a> {
    /// `matches` is `None` where that is unknown.
    fn new(matches: Option<bool>, verdict: Verdict<'a>) -> Option<Self> {
        (matches != Some(false)).then_some(Self {
            verdict,
            is_certain: matches.is_some(),
        })
    }
}

/// Conjunction of conditions that may be unknown.
fn both(first: Option<bool>, second: Option<bool>) -> Option<bool> {
    match (first, second) {
        (Some(false), _) | (_, Some(false)) => Some(false),
        _ => first.and(second),
    }
}

/// Disjunction of conditions that may be unknown.
fn any(conditions: impl IntoIterator<Item = Option<bool>>) -> Option<bool> {
    let negated = conditions.into_iter().map(|it| it.map(|holds| !holds));
    negated.fold(Some(true), both).map(|none| !none)
}

/// The chains of one table, reduced to the rules that concern one packet.
#[derive(Default)]
struct Chains<'a>(HashMap<&'a str, Vec<Rule<'a>>>);

/// Where a packet is dropped.
struct Dropped<'a> {
    chain: &'a str,
    by_policy: bool,
    is_certain: bool,
}

impl fmt::Display for Dropped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let policy = if self.by_policy { " (policy)" } else { "" };
        write!(f, "{}{policy}", quote(self.chain))
    }
}

enum Outcome<'a> {
    Accepted,
    DroppedIn(&'a str),
    Returned,
}

impl<'a> Chains<'a> {
    /// Sends the packet through a base chain.
    fn dropped(&self, base: &'a str, policy_drops: bool) -> Option<Dropped<'a>> {
        let mut is_certain = true;
        let (chain, by_policy) = match self.walk(base, 0, &mut is_certain) {
            Outcome::DroppedIn(chain) => (chain, false),
            Outcome::Returned if policy_drops => (base, true),
            Outcome::Returned | Outcome::Accepted => return None,
        };
        Some(Dropped {
            chain,
            by_policy,
            is_certain,
        })
    }

    /// Skips rules whose match is unknown, and clears `is_certain` if one of them could have saved the packet.
    fn walk(&self, chain: &'a str, depth: usize, is_certain: &mut bool) -> Outcome<'a> {
        if depth > MAX_DEPTH {
            return Outcome::Accepted;
        }
        for rule in self.0.get(chain).into_iter().flatten() {
            let outcome = match rule.verdict {
                Verdict::Accept => Outcome::Accepted,
                Verdict::Drop => Outcome::DroppedIn(chain),
                Verdict::Return => Outcome::Returned,
                Verdict::Goto(target) => self.walk(target, depth + 1, is_certain),
                Verdict::Jump(target) => match self.walk(target, depth + 1, is_certain) {
                    Outcome::Returned => continue,
                    outcome => outcome,
                },
            };
            if rule.is_certain {
                return outcome;
            }
            *is_certain &= matches!(outcome, Outcome::DroppedIn(_));
        }
        Outcome::Returned
    }
}

impl Firewall {
    /// Lists the rules. A tool that is not installed is taken to have none.
    pub fn read(pods: Vec<IpNet>) -> Self {
        let mut errors = Vec::new();
        let has_ipv6 = pods.iter().any(|range| matches!(range, IpNet::V6(_)));
        let mut iptables = Vec::new();
        let listed = for_each_tool(|tool| {
            if has_ipv6 || !tool.is_ipv6 {
                let tables = tool.tables()?.into_iter();
                iptables.extend(tables.map(|table| iptables::Ruleset { tool, table }));
            }
            Ok(())
        });
        errors.extend(listed.err().map(|error| error.to_string()));
        let listing = run("nft", &["--json", "list", "ruleset"], "");
        let nftables = listing.map_err(|error| error.to_string()).and_then(|text| {
            let parsed = text.map(|text| serde_json::from_str(&text)).transpose();
            parsed.map_err(|error| format!("failed to parse the output of nft: {error}"))
        });
        let nftables = nftables.unwrap_or_else(|error| {
            errors.push(error);
            None
        });
        Self {
            pods,
            iptables,
            nftables,
            errors,
        }
    }

    /// Whether an address is in a pod CIDR. Traffic between pods bypasses netfilter.
    pub(super) fn is_pod(&self, address: IpAddr) -> bool {
        self.range_of(address).is_some()
    }

    fn range_of(&self, address: IpAddr) -> Option<IpNet> {
        let mut ranges = self.pods.iter().copied();
        ranges.find(|range| range.contains(&address))
    }

    /// Every base chain that drops the connection's first packet or its reply.
    pub(super) fn blocks(&self, connection: &Connection) -> Vec<Block> {
        // Between two hosts, the suggested commands allow the client alone.
        let pods = self
            .range_of(connection.source)
            .or_else(|| self.range_of(connection.destination?))
            .unwrap_or(connection.source.into());
        self.blocks_for(connection, pods)
    }

    /// The same, with commands that allow the CIDR `pods`.
    fn blocks_for(&self, connection: &Connection, pods: IpNet) -> Vec<Block> {
        let client = End {
            address: Some(connection.source),
            port: EPHEMERAL_PORT,
            interface: Some(&connection.input),
        };
        let server = End {
            address: connection.destination,
            port: connection.port,
            interface: connection.output.as_deref(),
        };
        let mut blocks = Vec::new();
        for (from, to, is_reply) in [(client, server, false), (server, client, true)] {
            let packet = Packet {
                from,
                to,
                protocol: connection.protocol,
                is_ipv6: connection.source.is_ipv6(),
                is_reply,
                service: None,
            };
            blocks.extend(self.packet_blocks(&packet, pods));
        }
        blocks
    }

    fn packet_blocks(&self, packet: &Packet<'_>, pods: IpNet) -> Vec<Block> {
        let rulesets = self.iptables.iter();
        let mut blocks: Vec<_> = rulesets.filter_map(|it| it.block(packet, pods)).collect();
        // nft lists the chains of iptables-nft too, but not their matches.
        let is_known = |table: &str, chain: &str| {
            let mut rulesets = self.iptables.iter();
            rulesets.any(|rules| rules.is_nft_chain(packet, table, chain))
        };
        let rulesets = self.nftables.iter();
        blocks.extend(rulesets.flat_map(|rules| rules.blocks(packet, pods, &is_known)));
        blocks
    }

    /// The `firewall` check of `pintle status`: DNS, egress, ingress from other nodes and, on a server, the API.
    ///
    /// `None` if this network namespace has no pod gateway: CNI plugins connect the pods, or the caller is elsewhere.
    pub fn check(&self, instance_id: &str, dns: IpAddr, api: Option<SocketAddr>) -> Option<Check> {
        let probes = self.probes(self.gateways(instance_id), instance_id, dns, api);
        (!probes.is_empty()).then(|| self.summary(&probes))
    }

    fn gateways(&self, instance_id: &str) -> Vec<IpAddr> {
        let gateway = gateway_name(instance_id);
        let own = local_addresses().filter(|(name, at)| *name == gateway && self.is_pod(*at));
        own.map(|(_, address)| address).collect()
    }

    /// The connections of a pod behind each gateway, with their purposes.
    fn probes(
        &self,
        gateways: Vec<IpAddr>,
        instance_id: &str,
        dns: IpAddr,
        api: Option<SocketAddr>,
    ) -> Vec<(&'static str, Connection)> {
        let mut probes = Vec::new();
        for gateway in gateways {
            // The first pod's address follows the gateway's.
            let (source, anywhere): (IpAddr, IpAddr) = match gateway {
                IpAddr::V4(at) => (
                    Ipv4Addr::from_bits(at.to_bits().wrapping_add(1)).into(),
                    Ipv4Addr::new(203, 0, 113, 1).into(),
                ),
                IpAddr::V6(at) => (
                    Ipv6Addr::from_bits(at.to_bits().wrapping_add(1)).into(),
                    Ipv6Addr::new(0x3fff, 0, 0, 0, 0, 0, 0, 1).into(),
                ),
            };
            let to = |destination, output, protocol, port| Connection {
                source,
                input: link_name(instance_id, ""),
                destination,
                output,
                protocol,
                port,
            };
            if dns.is_ipv4() == source.is_ipv4() {
                for protocol in [UDP, TCP] {
                    probes.push(("DNS", to(Some(dns), None, protocol, 53)));
                }
            }
            if let Some(api) = api.filter(|api| api.is_ipv4() == source.is_ipv4()) {
                probes.push(("API access", to(Some(api.ip()), None, TCP, api.port())));
            }
            // Over VXLAN a node sends from its pod gateway, which bypasses netfilter.
            let hops = if source.is_ipv4() {
                next_hops::<Ipv4Addr>(instance_id)
            } else {
                next_hops::<Ipv6Addr>(instance_id)
            };
            for (node, input) in hops
                .into_iter()
                .flatten()
                .filter(|(it, _)| !self.is_pod(*it))
            {
                let to_pod = to(Some(source), Some(link_name(instance_id, "")), TCP, 80);
                probes.push((
                    "ingress from other nodes",
                    Connection {
                        source: node,
                        input,
                        ..to_pod
                    },
                ));
            }
            let route = way_to(anywhere, None).ok().flatten();
            if let Some(uplink) = route.and_then(|route| route.interface) {
                probes.push(("egress", to(None, Some(uplink), TCP, 443)));
            }
        }
        probes
    }

    fn summary(&self, probes: &[(&str, Connection)]) -> Check {
        let (mut details, mut commands) = (Vec::new(), Vec::new());
        let mut health = Health::Ok;
        for (what, connection) in probes {
            for block in self.blocks(connection) {
                if block.is_certain {
                    health = Health::Degraded;
                }
                push_new(&mut details, format!("pod {what} {}", block.finding()));
                push_new(&mut commands, block.command);
            }
        }
        details.extend(self.errors.iter().cloned());
        if details.is_empty() {
            details.push("no rule drops pod DNS or egress".to_owned());
        }
        Check {
            component: "node".to_owned(),
            name: "firewall".to_owned(),
            health: health.into(),
            detail: details.join("; "),
            hint: commands.join(" && "),
        }
    }
}

impl Block {
    fn finding(&self) -> String {
        if self.is_certain {
            format!("is dropped by {}", self.chain)
        } else {
            format!(
                "may be dropped by {}, after a rule that Pintle cannot evaluate",
                self.chain
            )
        }
    }

    /// One sentence on the blocks of one connection, with the commands.
    pub(super) fn describe(blocks: &[Self]) -> String {
        let (mut findings, mut commands) = (Vec::new(), Vec::new());
        for block in blocks {
            push_new(&mut findings, block.finding());
            push_new(&mut commands, block.command.clone());
        }
        format!(
            "the connection {}; to allow it: {}",
            findings.join(" and "),
            commands.join(" && ")
        )
    }
}

fn push_new(list: &mut Vec<String>, item: String) {
    if !list.contains(&item) {
        list.push(item);
    }
}

/// The addresses of this network namespace, with their interfaces.
pub(super) fn local_addresses() -> impl Iterator<Item = (String, IpAddr)> {
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    interfaces.filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
        let v6 = address.as_sockaddr_in6().map(|it| IpAddr::V6(it.ip()));
        Some((interface.interface_name, v4.or(v6)?))
    })
}

/// A table or chain name as one word of a shell command, without control characters.
fn quote(name: &str) -> String {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "_-./".contains(letter);
    if name.chars().all(is_plain) {
        return name.to_owned();
    }
    let name = name.replace(char::is_control, "?").replace('\'', r"'\''");
    format!("'{name}'")
}

/// The command of firewalld, with either backend.
fn firewalld_command(pods: IpNet) -> String {
    format!("firewall-cmd --permanent --zone=trusted --add-source={pods} && firewall-cmd --reload")
}

#[cfg(test)]
mod tests;
