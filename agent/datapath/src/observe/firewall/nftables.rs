//! Evaluates the ruleset as `nft --json list ruleset` prints it; see libnftables-json(5).

use std::collections::HashMap;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::Deserialize;
use serde_json::Value;

use super::{Block, Chains, End, Hook, Packet, Rule, Verdict, any, both, firewalld_command, quote};
use crate::cidr;
use crate::iptables::is_own_chain;
use crate::nft::{external::DNAT_PRIORITY, is_own_table};

/// Statements that neither match nor decide.
const NEUTRAL: [&str; 6] = ["counter", "log", "mangle", "flow", "notrack", "continue"];
/// Headers that a packet has only if it is of that protocol.
const TRANSPORTS: [&str; 10] = [
    "tcp", "udp", "sctp", "icmp", "icmpv6", "igmp", "dccp", "udplite", "esp", "ah",
];

#[derive(Debug, Deserialize)]
pub(super) struct Ruleset {
    nftables: Vec<Value>,
}

/// The packet's value for the left side of a match.
#[derive(Clone, Copy)]
enum Field<'a> {
    Address(End<'a>),
    Port(u16),
    Protocol,
    Name(&'a str),
    /// The packet has no such header, so the rule does not match whatever the operator.
    Absent,
}

/// One packet in one table.
struct Scope<'a, 'p> {
    packet: &'p Packet<'p>,
    /// Elements of the named sets and maps.
    sets: HashMap<&'a str, &'a Value>,
}

impl Ruleset {
    fn all<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a Value> {
        self.nftables.iter().filter_map(move |it| it.get(kind))
    }

    /// The base chains that drop the packet, but for those of `ip` and `ip6` tables that `is_known` names.
    pub(super) fn blocks(
        &self,
        packet: &Packet<'_>,
        pods: IpNet,
        is_known: &dyn Fn(&str, &str) -> bool,
    ) -> Vec<Block> {
        let ip = if packet.is_ipv6 { "ip6" } else { "ip" };
        let mut blocks = Vec::new();
        for table in self.all("table") {
            let (family, name) = (text(&table["family"]), text(&table["name"]));
            let is_dormant = items(&table["flags"]).iter().any(|flag| flag == "dormant");
            if is_dormant || is_own_table(name) || (family != ip && family != "inet") {
                continue;
            }
            let is_here = |it: &&Value| it["family"] == family && it["table"] == name;
            let sets = self.all("set").chain(self.all("map")).filter(is_here);
            let scope = Scope {
                packet,
                sets: sets.map(|set| (text(&set["name"]), &set["elem"])).collect(),
            };
            let mut chains = Chains::default();
            for rule in self.all("rule").filter(is_here) {
                let rules = chains.0.entry(text(&rule["chain"])).or_default();
                rules.extend(scope.evaluate(items(&rule["expr"])));
            }
            for chain in self.all("chain").filter(is_here) {
                let base = text(&chain["name"]);
                let is_early = chain["prio"].as_i64() < Some(DNAT_PRIORITY.into());
                let other_stage = if is_early {
                    Hook::AfterDnat
                } else {
                    Hook::BeforeDnat
                };
                if chain["hook"] != packet.hook().name()
                    || packet.hook() == other_stage
                    || chain["type"] != "filter"
                    || (family == ip && is_known(name, base))
                {
                    continue;
                }
                let Some(dropped) = chains.dropped(base, chain["policy"] == "drop") else {
                    continue;
                };
                let table = format!("{family} {}", quote(name));
                let insert = format!("nft insert rule {table} {} {ip}", quote(base));
                let (protocol, port) = (packet.protocol_name(), packet.to.port);
                let inbound = packet.inbound(pods);
                let command = if packet.is_reply_to(pods) {
                    format!("{insert} daddr {pods} ct state established,related accept")
                } else if name == "firewalld" {
                    firewalld_command(inbound.map_or(pods, |(node, _)| node.into()))
                } else if let Some((_, link)) = inbound {
                    format!("{insert} daddr {pods} iifname {} accept", quote(link))
                } else if packet.hook() == Hook::Input {
                    format!("{insert} saddr {pods} {protocol} dport {port} accept")
                } else {
                    format!("{insert} saddr {pods} accept")
                };
                blocks.push(Block {
                    chain: format!("nftables chain {table} {dropped}"),
                    command,
                    is_certain: dropped.is_certain,
                });
            }
        }
        blocks
    }
}

impl<'a, 'p> Scope<'a, 'p> {
    /// `None` if the rule does not match, or has no verdict.
    fn evaluate(&self, statements: &'a [Value]) -> Option<Rule<'a>> {
        let mut matches = Some(true);
        for statement in statements {
            match verdict(statement) {
                Some(Verdict::Jump(chain)) if is_own_chain(chain) => {
                    return Rule::new(matches, self.packet.accept_rule()?);
                }
                Some(verdict) => return Rule::new(matches, verdict),
                None => {}
            }
            let (kind, body) = single(statement).unwrap_or(("", statement));
            match kind {
                "match" => matches = both(matches, self.holds(body)),
                "vmap" => return self.look_up(matches, body),
                // A program decides.
                "queue" => return Rule::new(both(matches, None), Verdict::Accept),
                _ if NEUTRAL.contains(&kind) => {}
                _ => matches = both(matches, None),
            }
        }
        None
    }

    /// The rule that a verdict map amounts to.
    fn look_up(&self, matches: Option<bool>, map: &'a Value) -> Option<Rule<'a>> {
        let unknown = Rule::new(both(matches, None), Verdict::Accept);
        let (Some(field), Some(entries)) = (self.field(&map["key"]), self.set(&map["data"])) else {
            return unknown;
        };
        for entry in items(entries) {
            match self.contains(&entry[0], field) {
                Some(true) => return Rule::new(matches, verdict(&entry[1])?),
                Some(false) => {}
                None => return unknown,
            }
        }
        None
    }

    fn holds(&self, comparison: &Value) -> Option<bool> {
        let (left, right) = (&comparison["left"], &comparison["right"]);
        // Pods' connections to Services are translated outside netfilter.
        let field = if left["ct"]["key"] == "status" && right == "dnat" {
            Field::Name(if self.packet.is_translated() {
                "dnat"
            } else {
                ""
            })
        } else {
            self.field(left)?
        };
        match (text(&comparison["op"]), field) {
            (_, Field::Absent) => Some(false),
            ("==" | "in", _) => self.contains(right, field),
            ("!=", _) => self.contains(right, field).map(|holds| !holds),
            ("<", Field::Port(port)) => Some(u64::from(port) < right.as_u64()?),
            ("<=", Field::Port(port)) => Some(u64::from(port) <= right.as_u64()?),
            (">", Field::Port(port)) => Some(u64::from(port) > right.as_u64()?),
            (">=", Field::Port(port)) => Some(u64::from(port) >= right.as_u64()?),
            _ => None,
        }
    }

    fn field(&self, expression: &Value) -> Option<Field<'p>> {
        let Packet { from, to, .. } = *self.packet;
        let (ip, family) = if self.packet.is_ipv6 {
            ("ip6", "ipv6")
        } else {
            ("ip", "ipv4")
        };
        let (kind, body) = single(expression)?;
        Some(match (kind, text(&body["key"])) {
            ("payload", _) => match (text(&body["protocol"]), text(&body["field"])) {
                (header @ ("ip" | "ip6"), _) if header != ip => Field::Absent,
                (header, _)
                    if TRANSPORTS.contains(&header) && header != self.packet.protocol_name() =>
                {
                    Field::Absent
                }
                ("ip" | "ip6", "saddr") => Field::Address(from),
                ("ip" | "ip6", "daddr") => Field::Address(to),
                ("ip", "protocol") | ("ip6", "nexthdr") => Field::Protocol,
                (_, "sport") => Field::Port(from.port),
                (_, "dport") => Field::Port(to.port),
                _ => return None,
            },
            ("meta", "iif" | "iifname") => Field::Name(from.interface.unwrap_or_default()),
            ("meta", "oif" | "oifname") => Field::Name(to.interface.unwrap_or_default()),
            ("meta", "l4proto") => Field::Protocol,
            ("meta", "nfproto") => Field::Name(family),
            ("meta", "protocol") => Field::Name(ip),
            ("ct", "state") => Field::Name(self.packet.state()),
            ("ct", "proto-dst") if body["dir"] == "original" => {
                Field::Port(self.packet.service?.port)
            }
            ("fib", _) if body["result"] == "type" => match items(&body["flags"]) {
                [flag] if flag == "saddr" => Field::Name(from.address_type()),
                [flag] if flag == "daddr" => Field::Name(to.address_type()),
                _ => return None,
            },
            _ => return None,
        })
    }

    /// The elements of an anonymous or named set.
    fn set<'v>(&self, value: &'v Value) -> Option<&'v Value>
    where
        'a: 'v,
    {
        match text(value).strip_prefix('@') {
            Some(name) => self.sets.get(name).copied(),
            None => value.get("set"),
        }
    }

    /// Whether a value, list, range, prefix or set covers the field.
    fn contains(&self, value: &Value, field: Field<'_>) -> Option<bool> {
        let elements = self.set(value).or(value.is_array().then_some(value));
        if let Some(elements) = elements {
            return any(items(elements).iter().map(|it| self.contains(it, field)));
        }
        if let Some(element) = value.get("elem") {
            return self.contains(&element["val"], field);
        }
        let (first, last) = match items(&value["range"]) {
            [first, last] => (first, last),
            _ => (value, value),
        };
        let address = |value: &Value| text(value).parse::<IpAddr>().ok();
        let is_within = |number: u64| Some((first.as_u64()?..=last.as_u64()?).contains(&number));
        match field {
            Field::Absent => Some(false),
            Field::Address(end) => {
                if let Some(prefix) = value.get("prefix") {
                    let length = u8::try_from(prefix["len"].as_u64()?).ok()?;
                    return Some(end.is_in(cidr::around(address(&prefix["addr"])?, length)));
                }
                let range = address(first)?..=address(last)?;
                Some(end.address.is_some_and(|own| range.contains(&own)))
            }
            Field::Port(port) => is_within(port.into()),
            Field::Protocol => match value.as_str() {
                Some(name) => Some(name == self.packet.protocol_name()),
                None => is_within(self.packet.protocol.into()),
            },
            Field::Name(name) => {
                let pattern = value.as_str()?;
                let prefix = pattern.strip_suffix('*');
                Some(prefix.map_or(name == pattern, |prefix| name.starts_with(prefix)))
            }
        }
    }
}

fn verdict(statement: &Value) -> Option<Verdict<'_>> {
    let (kind, body) = single(statement)?;
    match kind {
        "accept" => Some(Verdict::Accept),
        "drop" | "reject" => Some(Verdict::Drop),
        "return" => Some(Verdict::Return),
        "jump" => Some(Verdict::Jump(text(&body["target"]))),
        "goto" => Some(Verdict::Goto(text(&body["target"]))),
        _ => None,
    }
}

/// Statements and expressions are objects with one key.
fn single(value: &Value) -> Option<(&str, &Value)> {
    let (kind, body) = value.as_object()?.iter().next()?;
    Some((kind.as_str(), body))
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// nft prints a list of one item as that item, and omits an empty one.
fn items(value: &Value) -> &[Value] {
    match value {
        Value::Array(items) => items,
        Value::Null => &[],
        _ => std::slice::from_ref(value),
    }
}
