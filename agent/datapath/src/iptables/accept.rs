//! The rule that lets Services through a FORWARD chain that drops by default, as on hosts with Docker or ufw.
//!
//! ```text
//! -A FORWARD -j PINTLE-<instance>
//! -A PINTLE-<instance> -m mark --mark 0x4000/0x4000 -j ACCEPT
//! ```
//! kube-proxy inserts its rule first, and leaves it where it is. This one is never ahead of that position, so a rule that
//! stops a client there stops it here. It moves down as far as the first rule that drops everything, so the rules that
//! name a client or a port hold in whatever order they were loaded. It is added to an empty chain too: only its
//! position tells a rule that is later inserted from one that is appended.

use std::io;

use pintle_ebpf_abi::firewall::ACCEPT_MARK;

use super::{CHAIN_PREFIX, Table, Tool, run};

const FORWARD: &str = "FORWARD";
/// The levels of chains that are searched for a final drop.
const MAX_DEPTH: usize = 8;

fn chain_name(instance: &str) -> String {
    format!("{CHAIN_PREFIX}{instance}")
}

fn accept_rule() -> String {
    format!("-m mark --mark {ACCEPT_MARK:#x}/{ACCEPT_MARK:#x} -j ACCEPT")
}

/// Adds the rule, or moves it to its position.
pub(crate) fn install(tool: &Tool, instance: &str) -> io::Result<()> {
    let chain = chain_name(instance);
    match tool.filter()?.and_then(|table| table.placement(&chain)) {
        Some(commands) => restore(tool, &commands),
        None => Ok(()),
    }
}

/// Returns whether there was anything to remove.
pub(crate) fn remove(tool: &Tool, instance: &str) -> io::Result<bool> {
    let chain = chain_name(instance);
    let Some(table) = tool.filter()?.filter(|it| it.chains.contains_key(&chain)) else {
        return Ok(false);
    };
    restore(tool, &format!("{}-X {chain}\n", table.reset(&chain)))?;
    Ok(true)
}

/// Applies the commands in one transaction.
fn restore(tool: &Tool, commands: &str) -> io::Result<()> {
    let (program, input) = (
        format!("{}-restore", tool.name),
        format!("*filter\n{commands}COMMIT\n"),
    );
    let output = run(&program, &["--wait", "5", "--noflush"], &input)?;
    let missing = || io::Error::other(format!("failed to find {program}"));
    output.map(drop).ok_or_else(missing)
}

impl Table {
    fn rules(&self, chain: &str) -> &[Vec<String>] {
        self.chains.get(chain).map_or(&[], |it| &it.rules)
    }

    /// The indexes of the jumps to `chain`.
    fn jumps(&self, chain: &str) -> Vec<usize> {
        let rules = self.rules(FORWARD).iter().enumerate();
        let jumps = rules.filter(|(_, rule)| **rule == ["-j", chain]);
        jumps.map(|(index, _)| index).collect()
    }

    /// The commands that leave `chain` empty, and without a jump to it.
    fn reset(&self, chain: &str) -> String {
        let deletions = format!("-D {FORWARD} -j {chain}\n").repeat(self.jumps(chain).len());
        format!(":{chain} - [0:0]\n{deletions}")
    }

    /// The commands that put the rule in place; `None` if it is.
    fn placement(&self, chain: &str) -> Option<String> {
        let (jumps, accept) = (self.jumps(chain), accept_rule());
        let others = self
            .rules(FORWARD)
            .iter()
            .filter(|it| **it != ["-j", chain]);
        let current = jumps.first().copied().unwrap_or(0);
        let passed = others.skip(current).take_while(|it| !self.drops_all(it, 0));
        let wanted = current + passed.count();
        let is_complete = matches!(self.rules(chain), [rule] if rule.join(" ") == accept);
        (jumps != [wanted] || !is_complete).then(|| {
            let (reset, number) = (self.reset(chain), wanted + 1);
            format!("{reset}-A {chain} {accept}\n-I {FORWARD} {number} -j {chain}\n")
        })
    }

    /// Whether a rule drops new connections whatever their addresses and ports, or leaves them to the policy.
    fn drops_all(&self, rule: &[String], depth: usize) -> bool {
        for pair in rule.as_chunks::<2>().0 {
            match (pair[0].as_str(), pair[1].as_str()) {
                ("-i" | "--comment", _)
                | ("-p", "tcp" | "udp")
                | ("-m", "comment" | "conntrack" | "state" | "tcp" | "udp") => {}
                ("--ctstate" | "--state", states) if states.split(',').any(|it| it == "NEW") => {}
                ("-j", "DROP" | "REJECT") => return true,
                ("-j", "RETURN") | ("-g", _) if depth == 0 => return true,
                // It exists for the operator's own rules, such as a list of the allowed clients.
                ("-j", "DOCKER-USER") => return false,
                // ufw logs every packet that gets there as blocked.
                ("-j", chain) if chain.ends_with("-after-logging-forward") => return true,
                ("-j" | "-g", chain) if depth < MAX_DEPTH => {
                    let mut rules = self.rules(chain).iter();
                    return rules.any(|it| self.drops_all(it, depth + 1));
                }
                _ => return false,
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number that the jump gets among these rules of FORWARD; `None`: it stays.
    fn position(rules: &[&str]) -> Option<usize> {
        let listing = format!(
            "*filter\n-A PINTLE-a {}\n-A DOCKER-USER -i eth0 -j DROP\n-A final -j REJECT\n\
             -A bans -s 192.0.2.1/32 -j DROP\n-A bans -j RETURN\n-A FORWARD {}\n",
            accept_rule(),
            rules.join("\n-A FORWARD ")
        );
        let commands = Table::parse(&listing)[0].placement("PINTLE-a")?;
        let (_, insertion) = commands.split_once("-I FORWARD ").unwrap();
        insertion.split(' ').next().unwrap().parse().ok()
    }

    #[test]
    fn the_accept_rule_follows_specific_rules_and_never_moves_up() {
        const OWN: &str = "-j PINTLE-a";
        let cases: [(&[&str], _); 11] = [
            (&["-j DOCKER-USER", "-o docker0 -j DROP"], Some(3)),
            (
                &["-j bans", "-j REJECT --reject-with icmp-host-prohibited"],
                Some(2),
            ),
            (
                &["! -s 192.0.2.0/24 -j DROP", "-j final", "-j bans"],
                Some(2),
            ),
            (
                &[
                    "-m state --state INVALID -j DROP",
                    "-m state --state NEW -j DROP",
                ],
                Some(2),
            ),
            (&["-j bans", "-j ufw-after-logging-forward"], Some(2)),
            (&[OWN, "-j bans", "-j DROP"], Some(2)),
            (
                &["-p tcp -m tcp --dport 22 -j DROP", "-p tcp -j REJECT"],
                Some(2),
            ),
            (&[OWN, "-j DROP"], None),
            (&["-j DROP", OWN], None),
            (&["-j bans", OWN], None),
            (&[OWN, OWN], Some(1)),
        ];
        for (rules, wanted) in cases {
            assert_eq!(position(rules), wanted, "{rules:?}");
        }
    }
}
