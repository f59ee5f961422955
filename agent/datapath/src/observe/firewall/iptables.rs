//! Evaluates the `filter` table as `iptables-save` prints it.

use std::collections::BTreeMap;

use ipnet::IpNet;

use super::{Block, Chains, End, Hook, Packet, Rule, Verdict, any, both, firewalld_command, quote};
use crate::cidr;

/// One of the iptables programs. Each has rules of its own.
#[derive(Debug)]
pub(super) struct Tool {
    pub(super) name: &'static str,
    pub(super) is_ipv6: bool,
    /// The file that lists the loaded x_tables; `None` for the nf_tables backend.
    legacy_tables: Option<&'static str>,
}

pub(super) static TOOLS: [Tool; 4] = [
    Tool {
        name: "iptables-nft",
        is_ipv6: false,
        legacy_tables: None,
    },
    Tool {
        name: "ip6tables-nft",
        is_ipv6: true,
        legacy_tables: None,
    },
    Tool {
        name: "iptables-legacy",
        is_ipv6: false,
        legacy_tables: Some("/proc/thread-self/net/ip_tables_names"),
    },
    Tool {
        name: "ip6tables-legacy",
        is_ipv6: true,
        legacy_tables: Some("/proc/thread-self/net/ip6_tables_names"),
    },
];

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

impl Tool {
    /// Listing a legacy table that does not exist would create it.
    pub(super) fn may_have_rules(&self) -> bool {
        self.legacy_tables.is_none_or(|path| {
            let tables = std::fs::read_to_string(path).unwrap_or_default();
            tables.lines().any(|table| table == "filter")
        })
    }
}

#[derive(Debug)]
pub(super) struct Ruleset {
    tool: &'static Tool,
    chains: BTreeMap<String, Chain>,
}

#[derive(Debug, Default)]
struct Chain {
    policy_drops: bool,
    /// The arguments of each rule.
    rules: Vec<Vec<String>>,
}

impl Ruleset {
    pub(super) fn parse(tool: &'static Tool, text: &str) -> Self {
        let mut chains = BTreeMap::<String, Chain>::new();
        for line in text.lines() {
            if let Some((name, rest)) = line.strip_prefix(':').and_then(|it| it.split_once(' ')) {
                chains.entry(name.to_owned()).or_default().policy_drops = rest.starts_with("DROP");
            } else if let Some(rule) = line.strip_prefix("-A ")
                && let Some((name, rest)) = rule.split_once(' ')
                && let Some(chain) = chains.get_mut(name)
            {
                chain.rules.push(words(rest));
            }
        }
        Self { tool, chains }
    }

    /// Whether a chain of the nf_tables family `ip` or `ip6` is one of these.
    pub(super) fn is_nft_chain(&self, is_ipv6: bool, table: &str, chain: &str) -> bool {
        self.tool.legacy_tables.is_none()
            && self.tool.is_ipv6 == is_ipv6
            && table == "filter"
            && self.chains.contains_key(chain)
    }

    pub(super) fn block(&self, packet: &Packet<'_>, pods: IpNet) -> Option<Block> {
        if packet.is_ipv6 != self.tool.is_ipv6 {
            return None;
        }
        let base = packet.hook().name().to_ascii_uppercase();
        let policy_drops = self.chains.get(&base)?.policy_drops;
        let chains = self.chains.iter().map(|(name, chain)| {
            let rules = chain.rules.iter();
            let rules = rules.filter_map(|rule| self.evaluate(rule, packet));
            (name.as_str(), rules.collect())
        });
        let dropped = Chains(chains.collect()).dropped(&base, policy_drops)?;

        let has = |chain: &str| self.chains.contains_key(chain);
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
                ("-j", chain) if self.chains.contains_key(chain) => Verdict::Jump(chain),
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
        // Replies to masqueraded connections are in the virtual state SNAT too.
        "--ctstate" if !is_listed(packet.state()) && is_listed("snat") => None,
        "--ctstate" | "--state" => Some(is_listed(packet.state())),
        "--src-type" => Some(is_listed(packet.from.address_type())),
        "--dst-type" => Some(is_listed(packet.to.address_type())),
        _ => None,
    }
}

/// Splits a rule at spaces outside double quotes.
fn words(line: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    let (mut letters, mut is_quoted) = (line.chars(), false);
    while let Some(letter) = letters.next() {
        let letter = match letter {
            '"' => {
                is_quoted = !is_quoted;
                continue;
            }
            ' ' if !is_quoted => {
                words.push(String::new());
                continue;
            }
            '\\' if is_quoted => letters.next(),
            letter => Some(letter),
        };
        if let Some(word) = words.last_mut() {
            word.extend(letter);
        }
    }
    words
}
