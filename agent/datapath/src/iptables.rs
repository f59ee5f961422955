//! Runs the host's iptables programs, and parses their listings.

pub(crate) mod accept;

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Write as _};
use std::process::{Command, Stdio};

use crate::link_names::is_instance_id;
use crate::sys::x_tables::{self, TableInfo};

/// Followed by the instance ID, it names the chain of the [`accept`] rule.
const CHAIN_PREFIX: &str = "PINTLE-";

/// Whether a chain has the accept rule of any instance.
pub(crate) fn is_own_chain(name: &str) -> bool {
    name.strip_prefix(CHAIN_PREFIX).is_some_and(is_instance_id)
}

/// One of the iptables programs. Each has rules of its own.
#[derive(Debug)]
pub(crate) struct Tool {
    pub(crate) name: &'static str,
    pub(crate) is_ipv6: bool,
    /// The file that lists the loaded x_tables; `None` for the nf_tables backend.
    legacy_tables: Option<&'static str>,
}

static TOOLS: [Tool; 4] = [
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

impl Tool {
    pub(crate) fn is_legacy(&self) -> bool {
        self.legacy_tables.is_some()
    }

    /// The names of the loaded x_tables.
    fn loaded(&self) -> String {
        let names = self.legacy_tables.map(std::fs::read_to_string);
        names.and_then(Result::ok).unwrap_or_default()
    }

    /// Listing a legacy table that does not exist would create it.
    fn may_list_filter(&self) -> bool {
        !self.is_legacy() || self.loaded().lines().any(|table| table == "filter")
    }

    fn save(&self, arguments: &[&str]) -> io::Result<Vec<Table>> {
        let listing = run(&format!("{}-save", self.name), arguments, "")?;
        Ok(listing.as_deref().map_or_else(Vec::new, Table::parse))
    }

    /// The tables that exist, except those that `nft` has made incompatible. A program that is not installed has none.
    pub(crate) fn tables(&self) -> io::Result<Vec<Table>> {
        if self.is_legacy() && self.loaded().is_empty() {
            return Ok(Vec::new());
        }
        self.save(&[])
    }

    /// The table `filter`, which for iptables-nft need not exist yet.
    fn filter(&self) -> io::Result<Option<Table>> {
        if !self.may_list_filter() {
            return Ok(None);
        }
        Ok(self.save(&["-t", "filter"])?.pop())
    }
}

/// Calls `visit` for each program, also after a failure, and returns the first error.
pub(crate) fn for_each_tool(
    mut visit: impl FnMut(&'static Tool) -> io::Result<()>,
) -> io::Result<()> {
    TOOLS.each_ref().map(&mut visit).into_iter().collect()
}

/// What the kernel tells of the tables of iptables-legacy. It changes when a rule of `filter` is added or removed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LegacyState(Vec<(String, Option<TableInfo>)>);

impl LegacyState {
    pub(crate) fn read() -> Self {
        let read = |tool: &Tool| {
            let info = (tool.may_list_filter()).then(|| x_tables::filter_info(tool.is_ipv6));
            (tool.loaded(), info.and_then(Result::ok))
        };
        Self(TOOLS.iter().filter(|it| it.is_legacy()).map(read).collect())
    }

    /// Whether a table that can drop packets is loaded. An empty one counts, since its next rule comes without notice.
    pub(crate) fn may_filter(&self) -> bool {
        let mut tables = self.0.iter().flat_map(|(names, _)| names.lines());
        tables.any(|table| table != "nat")
    }
}

#[derive(Debug)]
pub(crate) struct Table {
    pub(crate) name: String,
    pub(crate) chains: BTreeMap<String, Chain>,
}

#[derive(Debug, Default)]
pub(crate) struct Chain {
    pub(crate) policy_drops: bool,
    /// The arguments of each rule.
    pub(crate) rules: Vec<Vec<String>>,
}

impl Table {
    /// From the output of `iptables-save`.
    fn parse(listing: &str) -> Vec<Self> {
        let mut tables = Vec::new();
        for line in listing.lines() {
            if let Some(name) = line.strip_prefix('*') {
                tables.push(Self {
                    name: name.to_owned(),
                    chains: BTreeMap::new(),
                });
            }
            let Some(Self { chains, .. }) = tables.last_mut() else {
                continue;
            };
            if let Some((name, rest)) = line.strip_prefix(':').and_then(|it| it.split_once(' ')) {
                chains.entry(name.to_owned()).or_default().policy_drops = rest.starts_with("DROP");
            } else if let Some(rule) = line.strip_prefix("-A ") {
                let (name, rest) = rule.split_once(' ').unwrap_or((rule, ""));
                let chain = chains.entry(name.to_owned()).or_default();
                chain.rules.push(words(rest));
            }
        }
        tables
    }
}

/// The output of a program; `None` if it is not installed. The PATH of cron or `su` has no sbin directories.
pub(crate) fn run(program: &str, arguments: &[&str], input: &str) -> io::Result<Option<String>> {
    let failed = |cause: String| io::Error::other(format!("failed to run {program}: {cause}"));
    for directory in ["", "/usr/sbin/", "/sbin/"] {
        let mut command = Command::new(format!("{directory}{program}"));
        command.args(arguments).stdin(Stdio::piped());
        let mut child = match command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
        {
            Ok(child) => child,
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) => return Err(failed(error.to_string())),
        };
        // The input fits the pipe. If the program does not read it, its exit status says why.
        drop(
            child
                .stdin
                .take()
                .map(|mut it| it.write_all(input.as_bytes())),
        );
        let output = child.wait_with_output()?;
        if !output.status.success() {
            let said = String::from_utf8_lossy(&output.stderr);
            let said = said.lines().next().map(str::to_owned);
            return Err(failed(said.unwrap_or_else(|| output.status.to_string())));
        }
        return Ok(Some(String::from_utf8_lossy(&output.stdout).into_owned()));
    }
    Ok(None)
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
