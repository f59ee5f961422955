//! Reads resolv.conf.

use std::path::Path;

/// The host's file, and the one that lists the upstream servers of systemd-resolved.
pub const HOST_FILES: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];

/// What a resolv.conf says.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Conf {
    /// Addresses to ask.
    pub servers: Vec<String>,
    /// Domains to try.
    pub searches: Vec<String>,
    /// Options.
    pub options: Vec<String>,
}

/// Reads a resolv.conf, whose comments may be in any encoding. An unreadable file counts as empty.
pub fn read(path: impl AsRef<Path>) -> Conf {
    let content = std::fs::read(path).unwrap_or_default();
    parse(&String::from_utf8_lossy(&content))
}

/// As the kubelet's `parseResolvConf`, plus trailing comments and `domain` where `search` is absent.
pub fn parse(text: &str) -> Conf {
    let mut conf = Conf::default();
    let (mut search, mut domain) = (None, None);
    for line in text.lines() {
        let mut words = line
            .split(['#', ';'])
            .next()
            .unwrap_or_default()
            .split_whitespace();
        match words.next() {
            Some("nameserver") => conf.servers.extend(words.next().map(str::to_owned)),
            // The last one counts.
            Some("search") => search = Some(words.collect()),
            Some("domain") => domain = words.next(),
            Some("options") => conf.options.extend(words.map(str::to_owned)),
            _ => {}
        }
    }
    let searches: Vec<&str> = search.unwrap_or_else(|| domain.into_iter().collect());
    // systemd-resolved writes `search .` for an empty list.
    conf.searches = searches
        .into_iter()
        .map(|name| name.trim_end_matches('.').to_owned())
        .filter(|name| !name.is_empty())
        .collect();
    conf
}
