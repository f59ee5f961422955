//! The fixed hosts, stub domains and rewrites of the ClusterConfig, as a tree of labels.
//!
//! The most specific name wins, and the cluster domain counts as one. A lookup allocates only if a rule applies.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::PTR;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use pintle_kube_types::dns_rules::{self, DnsRules, Pattern};
use pintle_util::sort::Order as _;

use super::forward::Forwarder;
use super::nameserver::Nameserver;
use super::resolv::Upstreams;
use super::zone::{Reply, TTL, address_data};

const MAX_LABEL: usize = 63;

/// What the rules say of a query.
#[derive(Debug)]
pub(super) enum Verdict {
    Reply(Reply),
    /// Resolve this name instead.
    Rewrite(Name),
    /// Forward the query there, unless it is a reverse lookup that the cluster's zone answers.
    Stub(Arc<Forwarder>),
    /// Forward the query there, although the name is in the cluster domain.
    Delegated(Arc<Forwarder>),
}

/// All rules.
#[derive(Debug, Default)]
pub(super) struct Rules {
    root: Node,
    stubs: HashMap<String, Stub>,
}

#[derive(Debug)]
struct Stub {
    servers: Vec<SocketAddr>,
    forwarder: Arc<Forwarder>,
}

#[derive(Debug, Default)]
struct Node {
    /// By label, in lower case.
    children: HashMap<Vec<u8>, Self>,
    /// For this name.
    exact: Rule,
    /// For the names below it.
    wildcard: Rule,
    stub: Option<Arc<Forwarder>>,
    is_cluster_domain: bool,
}

#[derive(Debug, Default)]
struct Rule {
    records: Vec<RData>,
    rewrite: Option<(Name, Target)>,
}

/// What the `to` of a rewrite names.
#[derive(Debug)]
enum Target {
    Host,
    /// A wildcard in the cluster domain, which has only address and SRV records.
    Services,
    /// Any other wildcard.
    Zone,
}

enum Found<'a> {
    Records(&'a [RData]),
    /// The target, and the number of the query's first labels that precede it.
    Rewrite(&'a Name, usize),
    Stub(&'a Arc<Forwarder>, bool),
}

/// Not `Name::from_ascii`, which refuses some labels that a hosts file may have.
fn absolute(text: &str) -> Option<Name> {
    Name::from_labels(text.split('.').map(str::as_bytes)).ok()
}

impl Node {
    fn descend(&mut self, name: &Name) -> &mut Self {
        name.iter().rev().fold(self, |node, label| {
            node.children.entry(label.to_ascii_lowercase()).or_default()
        })
    }

    fn rule(&mut self, pattern: &Pattern) -> Option<&mut Rule> {
        let node = self.descend(&absolute(&pattern.name)?);
        Some(if pattern.is_wildcard {
            &mut node.wildcard
        } else {
            &mut node.exact
        })
    }

    fn child(&self, label: &[u8]) -> Option<&Self> {
        let mut buffer = [0; MAX_LABEL];
        let lower = buffer.get_mut(..label.len())?;
        lower.copy_from_slice(label);
        lower.make_ascii_lowercase();
        self.children.get(&*lower)
    }
}

impl Rule {
    /// `matched` is the number of labels in place of the wildcard.
    fn found(&self, matched: usize, may_rewrite: bool, kind: RecordType) -> Option<Found<'_>> {
        // Other types pass a wildcard, so that the real zone's SOA, MX and TXT records, as of ACME, stay visible.
        let applies = matched == 0
            || matches!(
                kind,
                RecordType::A
                    | RecordType::AAAA
                    | RecordType::ANY
                    | RecordType::CNAME
                    | RecordType::HTTPS
                    | RecordType::SVCB
            );
        match self.rewrite.as_ref().filter(|_| may_rewrite) {
            Some((name, Target::Host)) => applies.then_some(Found::Rewrite(name, 0)),
            Some((_, Target::Services)) if !applies && kind != RecordType::SRV => None,
            Some((name, _)) => Some(Found::Rewrite(name, matched)),
            None => (applies && !self.records.is_empty()).then_some(Found::Records(&self.records)),
        }
    }
}

impl Rules {
    /// Skips what the API would refuse. A stub domain that is the same in `self` keeps its cache and health.
    pub(super) fn replaced(&self, rules: &DnsRules, cluster_domain: &Name) -> Self {
        let mut new = Self::default();
        if rules.is_empty() {
            return new;
        }
        new.root.descend(cluster_domain).is_cluster_domain = true;
        let mut hosts = BTreeSet::new();
        for host in &rules.hosts {
            for pattern in host.hostnames.iter().filter_map(|it| Pattern::parse(it)) {
                if let Ok(address) = host.ip.parse::<IpAddr>()
                    && hosts.insert((address, pattern.clone()))
                {
                    new.add_host(address, &pattern);
                }
            }
        }
        for rewrite in &rules.rewrites {
            if let Some(to) = Pattern::parse(&rewrite.to)
                && let Some(rule) = Pattern::parse(&rewrite.from).and_then(|it| new.root.rule(&it))
            {
                rule.rewrite = absolute(&to.name).map(|name| match to.is_wildcard {
                    false => (name, Target::Host),
                    true if cluster_domain.zone_of(&name) => (name, Target::Services),
                    true => (name, Target::Zone),
                });
            }
        }
        for stub in &rules.stub_domains {
            let servers = stub.nameservers.iter();
            let servers: Vec<_> = servers.filter_map(|it| dns_rules::nameserver(it)).collect();
            if let Some(domain) = Pattern::parse(&stub.domain)
                && let Some(name) = absolute(&domain.name)
            {
                let forwarder = match self.stubs.get(&domain.name) {
                    Some(known) if known.servers == servers => known.forwarder.clone(),
                    _ => {
                        let all = servers.iter().copied().map(Nameserver::from).collect();
                        Arc::new(Forwarder::of_stub_domain(Upstreams::fixed(all)))
                    }
                };
                new.root.descend(&name).stub = Some(forwarder.clone());
                new.stubs.insert(domain.name, Stub { servers, forwarder });
            }
        }
        new
    }

    fn add_host(&mut self, address: IpAddr, pattern: &Pattern) {
        if let Some(rule) = self.root.rule(pattern) {
            rule.records.push(address_data(address));
        }
        // Block lists give these two addresses to many names.
        let has_name = !pattern.is_wildcard && !address.is_unspecified() && !address.is_loopback();
        if let Some(name) = absolute(&pattern.name).filter(|_| has_name) {
            let reverse = self.root.descend(&Name::from(address));
            reverse.exact.records.push(RData::PTR(PTR(name)));
        }
    }

    /// `None`: no rule applies. The target of a rewrite is looked up without `may_rewrite`, so rewrites cannot loop.
    pub(super) fn find(&self, name: &Name, kind: RecordType, may_rewrite: bool) -> Option<Verdict> {
        if self.root.children.is_empty() {
            return None;
        }
        let (mut node, mut found, mut is_in_cluster) = (&self.root, None, false);
        let mut left = name.iter().len();
        for label in name.iter().rev() {
            let Some(child) = node.child(label) else {
                break;
            };
            (node, left) = (child, left - 1);
            if node.is_cluster_domain {
                (found, is_in_cluster) = (None, true);
            }
            let rule = if left == 0 {
                node.exact.found(0, may_rewrite, kind)
            } else {
                node.wildcard.found(left, may_rewrite, kind)
            };
            let stub = node.stub.as_ref().map(|it| Found::Stub(it, is_in_cluster));
            found = rule.or(stub).or(found);
        }
        Some(match found? {
            Found::Records(all) => {
                let wanted = |it: &&RData| kind == it.record_type() || kind == RecordType::ANY;
                let record = |it: &RData| Record::from_rdata(name.clone(), TTL, it.clone());
                Verdict::Reply(Reply {
                    answers: all.iter().filter(wanted).map(record).collect(),
                    ..Reply::default()
                })
            }
            Found::Rewrite(target, kept) => {
                match Name::from_labels(name.iter().take(kept).chain(target.iter())) {
                    Ok(target) => Verdict::Rewrite(target),
                    Err(_too_long) => Verdict::Reply(Reply {
                        code: ResponseCode::NXDomain,
                        ..Reply::default()
                    }),
                }
            }
            Found::Stub(forwarder, false) => Verdict::Stub(forwarder.clone()),
            Found::Stub(forwarder, true) => Verdict::Delegated(forwarder.clone()),
        })
    }

    /// The stub domains' nameservers that are down, each with the reason.
    pub(super) fn problems(&self) -> Vec<String> {
        let mut all = Vec::new();
        for (domain, stub) in &self.stubs {
            let problems = stub.forwarder.upstreams.problems().into_iter();
            all.extend(problems.map(|it| format!("stub domain {domain}: {it}")));
        }
        all.order();
        all
    }
}
