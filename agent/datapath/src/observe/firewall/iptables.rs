//! Evaluates the tables that `iptables-save` prints.

use ipnet::IpNet;

use super::{Block, Chains, End, Hook, Packet, Rule, Verdict, any, both, firewalld_command, quote};
use crate::cidr;
use crate::iptables::{Table, Tool, is_own_chain};

/// Match extensions that decide nothing beyond what their options say.
const PLAIN_MODULES: [&str; 7] = [
    "addrtype",
    "comment",
    "conntrack",
    "multiport",
    "state",
    "tcp",
    "udp",
];

#[derive(Debug)]
pub(super) struct Ruleset {
    pub(super) tool: &'static Tool,
    pub(super) table: Table,
}

impl Ruleset {
    /// Pods' connections are evaluated against the table `filter` alone.
    fn applies(&self, packet: &Packet<'_>) -> bool {
        packet.is_ipv6 == self.tool.is_ipv6
            && match self.table.name.as_str() {
                "filter" => true,
                "nat" => false,
                _ => packet.service.is_some(),
            }
    }

    /// Whether a chain of the nf_tables family `ip` or `ip6` is one of these.
    pub(super) fn is_nft_chain(&self, packet: &Packet<'_>, table: &str, chain: &str) -> bool {
        !self.tool.is_legacy()
            && self.applies(packet)
            && table == self.table.name
            && self.table.chains.contains_key(chain)
    }

    pub(super) fn block(&self, packet: &Packet<'_>, pods: IpNet) -> Option<Block> {
        // Both tables with a PREROUTING chain come before NAT.
        if !self.applies(packet) || packet.hook() == Hook::AfterDnat {
            return None;
        }
        let base = packet.hook().name().to_ascii_uppercase();
        let policy_drops = self.table.chains.get(&base)?.policy_drops;
        let chains = self.table.chains.iter().map(|(name, chain)| {
            let rules = chain.rules.iter();
            let rules = rules.filter_map(|rule| self.evaluate(rule, packet));
            (name.as_str(), rules.collect())
        });
        let dropped = Chains(chains.collect()).dropped(&base, policy_drops)?;

        let has = |chain: &str| self.table.chains.contains_key(chain);
        let is_ufw = (has("ufw-user-input") || has("ufw6-user-input"))
            && (dropped.by_policy || dropped.chain.starts_with("ufw"));
        let (tool, protocol, port) = (self.tool.name, packet.protocol_name(), packet.to.port);
        let command = match (packet.hook(), packet.inbound(pods)) {
            _ if packet.is_reply_to(pods) => format!(
                "{tool} -I {base} -d {pods} -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT"
            ),
            (_, node) if has("INPUT_ZONES") => {
                firewalld_command(node.map_or(pods, |(node, _)| node.into()))
            }
            (_, Some((_, link))) if is_ufw => {
                format!("ufw route prepend allow in on {} to {pods}", quote(link))
            }
            (_, Some((_, link))) => {
                format!("{tool} -I {base} -i {} -d {pods} -j ACCEPT", quote(link))
            }
            (Hook::Input, _) if is_ufw => {
                format!("ufw prepend allow from {pods} to any port {port} proto {protocol}")
            }
            _ if is_ufw => format!("ufw route prepend allow from {pods}"),
            (Hook::Input, _) => {
                format!("{tool} -I {base} -s {pods} -p {protocol} --dport {port} -j ACCEPT")
            }
            _ => format!("{tool} -I {base} -s {pods} -j ACCEPT"),
        };
        Some(Block {
            chain: format!("{tool} chain {dropped}"),
            command,
            is_certain: dropped.is_certain,
        })
    }

    /// `None` if the rule does not match, or has no verdict.
    fn evaluate<'a>(&self, rule: &'a [String], packet: &Packet<'_>) -> Option<Rule<'a>> {
        let mut words = rule.iter().map(String::as_str).peekable();
        let mut matches = Some(true);
        loop {
            let is_negated = words.next_if_eq(&"!").is_some();
            let option = words.next()?;
            // The value of `--comment` may look like an option.
            let is_value = |word: &&str| option == "--comment" || !word.starts_with(['-', '!']);
            let value = words.next_if(is_value).unwrap_or_default();
            let verdict = match (option, value) {
                ("-g", chain) => Verdict::Goto(chain),
                ("-j", "ACCEPT") => Verdict::Accept,
                ("-j", "DROP" | "REJECT") => Verdict::Drop,
                ("-j", "RETURN") => Verdict::Return,
                // A program decides.
                ("-j", "NFQUEUE" | "QUEUE") => {
                    return Rule::new(both(matches, None), Verdict::Accept);
                }
                ("-j", chain) if is_own_chain(chain) => packet.accept_rule()?,
                ("-j", chain) if self.table.chains.contains_key(chain) => Verdict::Jump(chain),
                ("-j", _) => return None,
                _ => {
                    let holds = condition(option, value, packet);
                    matches = both(matches, holds.map(|holds| holds != is_negated));
                    continue;
                }
            };
            return Rule::new(matches, verdict);
        }
    }
}

/// Whether the packet meets one option of a rule; `None`: unknown.
fn condition(option: &str, value: &str, packet: &Packet<'_>) -> Option<bool> {
    let is_listed = |name: &str| value.split(',').any(|it| it.eq_ignore_ascii_case(name));
    let has_port = |end: &End<'_>| {
        any(value.split(',').map(|ports| {
            let (first, last) = ports.split_once(':').unwrap_or((ports, ports));
            Some((first.parse::<u16>().ok()?..=last.parse().ok()?).contains(&end.port))
        }))
    };
    let has_interface = |end: &End<'_>| {
        let name = end.interface.unwrap_or_default();
        let prefix = value.strip_suffix('+');
        prefix.map_or(name == value, |prefix| name.starts_with(prefix))
    };
    match option {
        "-m" => PLAIN_MODULES.contains(&value).then_some(true),
        "--comment" => Some(true),
        "-f" => Some(false),
        "-s" => Some(packet.from.is_in(cidr::around_text(value)?)),
        "-d" => Some(packet.to.is_in(cidr::around_text(value)?)),
        "-i" => Some(has_interface(&packet.from)),
        "-o" => Some(has_interface(&packet.to)),
        "-p" => Some(is_listed(&packet.protocol_name()) || value.parse() == Ok(packet.protocol)),
        "--sport" | "--sports" => has_port(&packet.from),
        "--dport" | "--dports" => has_port(&packet.to),
        "--ports" => any([has_port(&packet.from), has_port(&packet.to)]),
        "--ctstate" if is_listed("dnat") && packet.is_translated() => Some(true),
        // Replies to masqueraded connections are in the virtual state SNAT too.
        "--ctstate" if !is_listed(packet.state()) && is_listed("snat") => None,
        "--ctstate" | "--state" => Some(is_listed(packet.state())),
        "--src-type" => Some(is_listed(packet.from.address_type())),
        "--dst-type" => Some(is_listed(packet.to.address_type())),
        _ => None,
    }
}
