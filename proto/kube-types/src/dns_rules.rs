//! The `dns` setting of the ClusterConfig: fixed hosts, stub domains and name rewrites.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::Path;
use crate::cluster_dns::PORT;
use crate::lookup::{items, text};

/// Hostnames and rewrites together.
const MAX_NAMES: usize = 5_000;
const MAX_STUB_DOMAINS: usize = 64;
const MAX_NAMESERVERS: usize = 8;

const INVALID_PATTERN: &str = "expected a domain name, such as nas.example.com or *.example.com";

/// The setting, as it is written.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct DnsRules {
    /// Names with fixed addresses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<Host>,
    /// Domains with nameservers of their own.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stub_domains: Vec<StubDomain>,
    /// Names that resolve like others.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rewrites: Vec<Rewrite>,
}

/// A line of a hosts file, in the form of a pod's `hostAliases`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Host {
    /// The address.
    pub ip: String,
    /// Each a [`Pattern`].
    pub hostnames: Vec<String>,
}

/// A domain whose queries go to other nameservers than the upstream ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StubDomain {
    /// It includes its subdomains.
    pub domain: String,
    /// Each a [`nameserver`], in the order in which they are tried.
    pub nameservers: Vec<String>,
}

/// Queries for one [`Pattern`] get the records of another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rewrite {
    /// The name in the query.
    pub from: String,
    /// The name to resolve. Its wildcard stands for the labels that the one in `from` matched.
    pub to: String,
}

/// `NAME`, or `*.NAME` for the names below it at any depth.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pattern {
    /// In lower case, without the final dot.
    pub name: String,
    /// Whether it begins with `*.`.
    pub is_wildcard: bool,
}

impl Pattern {
    /// `None` if the text is invalid.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.strip_suffix('.').unwrap_or(text);
        let name = text.strip_prefix("*.").unwrap_or(text);
        let is_letter = |it: u8| it.is_ascii_alphanumeric() || b"-_".contains(&it);
        let is_label = |it: &str| (1..=63).contains(&it.len()) && it.bytes().all(is_letter);
        let is_valid =
            text.len() <= 253 && name.split('.').all(is_label) && name.parse::<IpAddr>().is_err();
        is_valid.then(|| Self {
            name: name.to_ascii_lowercase(),
            is_wildcard: name.len() < text.len(),
        })
    }
}

/// Parses `IP`, `IPV4:PORT` or `[IPV6]:PORT`. An address that no query could be sent to is invalid.
pub fn nameserver(text: &str) -> Option<SocketAddr> {
    let bare = || text.parse().map(|it| SocketAddr::new(it, PORT));
    let server: SocketAddr = text.parse().or_else(|_| bare()).ok()?;
    let ip = server.ip().to_canonical();
    let is_unusable = match ip {
        IpAddr::V4(ip) => ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    let is_unusable = is_unusable || ip.is_unspecified() || ip.is_multicast() || server.port() == 0;
    (!is_unusable).then(|| SocketAddr::new(ip, server.port()))
}

/// An invalid value of the setting.
#[derive(Debug)]
pub struct Invalid {
    /// Its field.
    pub path: Path,
    /// The value.
    pub value: String,
    /// What is expected.
    pub reason: &'static str,
}

#[derive(Default)]
struct Errors(Vec<Invalid>);

impl Errors {
    fn add(&mut self, path: Path, value: &str, reason: &'static str) {
        let value = value.to_owned();
        self.0.push(Invalid {
            path,
            value,
            reason,
        });
    }
}

impl DnsRules {
    /// Unknown keys, such as those of a later release, are skipped.
    pub fn from_json(rules: &Value) -> Self {
        let owned = |value: &Value| text(value).to_owned();
        let list = |value: &Value| items(value).iter().map(owned).collect::<Vec<_>>();
        let hosts = items(&rules["hosts"]).iter().map(|it| Host {
            ip: owned(&it["ip"]),
            hostnames: list(&it["hostnames"]),
        });
        let stubs = items(&rules["stubDomains"]).iter().map(|it| StubDomain {
            domain: owned(&it["domain"]),
            nameservers: list(&it["nameservers"]),
        });
        let rewrites = items(&rules["rewrites"]).iter().map(|it| Rewrite {
            from: owned(&it["from"]),
            to: owned(&it["to"]),
        });
        Self {
            hosts: hosts.collect(),
            stub_domains: stubs.collect(),
            rewrites: rewrites.collect(),
        }
    }

    /// Whether there are no rules.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The invalid values. `path` is that of the setting.
    pub fn validate(&self, path: &Path) -> Vec<Invalid> {
        let mut errors = Errors::default();
        self.check_names(path, &mut errors);
        self.check_stub_domains(&path.child("stubDomains"), &mut errors);
        errors.0
    }

    fn check_names(&self, path: &Path, errors: &mut Errors) {
        let hostnames: usize = self.hosts.iter().map(|it| it.hostnames.len()).sum();
        let count = hostnames + self.rewrites.len();
        if count > MAX_NAMES {
            let reason = "expected at most 5000 hostnames and rewrites";
            errors.add(path.clone(), &count.to_string(), reason);
            return;
        }
        let mut used = BTreeSet::new();
        for (index, host) in self.hosts.iter().enumerate() {
            let path = path.child("hosts").index(index);
            if host.ip.parse::<IpAddr>().is_err() {
                let reason = "expected an IP address; for an alias of a name, use rewrites";
                errors.add(path.child("ip"), &host.ip, reason);
            }
            let path = path.child("hostnames");
            if host.hostnames.is_empty() {
                errors.add(path.clone(), "", "expected at least one hostname");
            }
            for (index, name) in host.hostnames.iter().enumerate() {
                match Pattern::parse(name) {
                    Some(pattern) => used.extend([pattern]),
                    None => errors.add(path.index(index), name, INVALID_PATTERN),
                }
            }
        }
        for (index, rewrite) in self.rewrites.iter().enumerate() {
            let path = |key| path.child("rewrites").index(index).child(key);
            let Some(from) = Pattern::parse(&rewrite.from) else {
                errors.add(path("from"), &rewrite.from, INVALID_PATTERN);
                continue;
            };
            match Pattern::parse(&rewrite.to) {
                None => errors.add(path("to"), &rewrite.to, INVALID_PATTERN),
                Some(to) if to.is_wildcard && !from.is_wildcard => {
                    let reason = "expected a name without a wildcard, since `from` has none";
                    errors.add(path("to"), &rewrite.to, reason);
                }
                Some(_) => {}
            }
            if !used.insert(from) {
                let reason = "expected a name that no host and no other rewrite has";
                errors.add(path("from"), &rewrite.from, reason);
            }
        }
    }

    fn check_stub_domains(&self, path: &Path, errors: &mut Errors) {
        let count = self.stub_domains.len();
        if count > MAX_STUB_DOMAINS {
            let reason = "expected at most 64 stub domains";
            errors.add(path.clone(), &count.to_string(), reason);
            return;
        }
        let mut used = BTreeSet::new();
        for (index, stub) in self.stub_domains.iter().enumerate() {
            let path = |key| path.index(index).child(key);
            match Pattern::parse(&stub.domain).filter(|it| !it.is_wildcard) {
                None => {
                    let reason = "expected a domain such as corp.example.com, which includes its subdomains; for all other names, set the nodes' dns.upstreams";
                    errors.add(path("domain"), &stub.domain, reason);
                }
                Some(domain) => {
                    if !used.insert(domain) {
                        errors.add(path("domain"), &stub.domain, "expected each domain once");
                    }
                }
            }
            let count = stub.nameservers.len();
            if !(1..=MAX_NAMESERVERS).contains(&count) {
                let reason = "expected 1 to 8 nameservers";
                errors.add(path("nameservers"), &count.to_string(), reason);
                continue;
            }
            for (index, server) in stub.nameservers.iter().enumerate() {
                if nameserver(server).is_none() {
                    let reason = "expected a unicast address with an optional port, such as 192.0.2.53 or [2001:db8::53]:5353";
                    errors.add(path("nameservers").index(index), server, reason);
                }
            }
        }
    }
}
