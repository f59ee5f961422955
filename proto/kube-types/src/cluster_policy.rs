//! ClusterNetworkPolicy (`policy.networking.k8s.io/v1alpha2`, with the experimental fields), as all components read it.
//!
//! A user's CRD may replace the built-in schema, so nothing here relies on one. An invalid rule fails closed as the API
//! prescribes: an `Accept` matches nothing, and a `Deny` or `Pass` denies everything.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector as TypedSelector;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::cidr::IpNet;
use crate::lookup::{entries, items, text};
use crate::{ErrorList, FieldError, GroupVersionResource, LabelSelector, Path};

/// The API group.
pub const GROUP: &str = "policy.networking.k8s.io";
/// The served version.
pub const VERSION: &str = "v1alpha2";
/// The kind.
pub const KIND: &str = "ClusterNetworkPolicy";
/// The kind's name in paths.
pub const PLURAL: &str = "clusternetworkpolicies";
/// The resource.
pub const RESOURCE: GroupVersionResource = GroupVersionResource::of(GROUP, VERSION, PLURAL);
/// The name of the CRD, and of the resource in a node session.
pub const GROUP_RESOURCE: &str = "clusternetworkpolicies.policy.networking.k8s.io";
/// The reason of a pod's Event about a connection that a rule denied.
pub const DENIED: &str = "ClusterNetworkPolicyDenied";

type Labels = BTreeMap<String, String>;

/// A policy's spec.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterPolicy {
    /// Whether it is evaluated before or after NetworkPolicies.
    pub tier: Tier,
    /// The lowest is evaluated first.
    pub priority: i64,
    /// The pods that it applies to.
    pub subject: Pods,
    /// In the order of evaluation.
    pub ingress: Vec<Rule>,
    /// Likewise.
    pub egress: Vec<Rule>,
}

/// In the order of evaluation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tier {
    /// Before NetworkPolicies.
    Admin,
    /// For pods that no NetworkPolicy isolates.
    Baseline,
}

/// The effect of a rule that matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Allows the connection.
    Accept,
    /// Drops it.
    Deny,
    /// Skips the rest of the tier.
    Pass,
}

/// Pods with their own network namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pods {
    /// Selects their namespaces.
    pub namespaces: LabelSelector,
    /// Selects them within those.
    pub pods: LabelSelector,
}

/// Matches any of its peers at any of its ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// Its field and name, such as `egress[2] (to-github)`.
    pub label: String,
    /// Its effect.
    pub action: Action,
    /// Empty: it matches nothing.
    pub peers: Vec<Peer>,
    /// Empty: all protocols and ports.
    pub ports: Vec<Port>,
}

/// The other side of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Peer {
    /// By labels.
    Pods(Pods),
    /// The addresses of nodes with such labels.
    Nodes(LabelSelector),
    /// Any address in a CIDR.
    Network(IpNet),
    /// A name, or `*.` and a name; in lower case and without a final dot.
    Domain(String),
}

/// Destination ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Port {
    /// The protocol's number, and the first and last port.
    Range(u8, u16, u16),
    /// A container port of any protocol.
    Named(String),
}

/// The cluster's addresses that policies depend on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Addresses {
    /// The nameserver of pods.
    pub dns: Option<IpAddr>,
    /// The pod CIDRs.
    pub pod_cidrs: Vec<String>,
}

/// A policy in a node session. It carries the addresses, because an agent's checkpoint stores only objects.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Sent {
    /// As it is stored.
    pub spec: Value,
    /// The same in all policies.
    pub addresses: Addresses,
}

impl Pods {
    /// Whether it selects a pod with these labels, in a namespace with those.
    pub fn selects(&self, namespace: Option<&Labels>, pod: Option<&Labels>) -> bool {
        self.namespaces.matches_labels(namespace) && self.pods.matches_labels(pod)
    }
}

impl Rule {
    /// Its `domainNames`.
    pub fn domains(&self) -> impl Iterator<Item = &String> {
        self.peers.iter().filter_map(|peer| match peer {
            Peer::Domain(pattern) => Some(pattern),
            _ => None,
        })
    }

    fn fail_closed(&mut self) {
        self.peers.clear();
        self.ports.clear();
        if self.action != Action::Accept {
            self.action = Action::Deny;
            let all = ["0.0.0.0/0", "::/0"].map(str::parse::<IpNet>);
            self.peers
                .extend(all.into_iter().flatten().map(Peer::Network));
        }
    }
}

impl ClusterPolicy {
    /// Returns the policy that is enforced, and what is invalid in the spec.
    pub fn read(spec: &Value) -> (Self, ErrorList) {
        let (path, mut errors) = (Path::new("spec"), ErrorList::new());
        let tier = match text(&spec["tier"]) {
            "Admin" => Tier::Admin,
            "Baseline" => Tier::Baseline,
            other => {
                let supported = ["Admin", "Baseline"];
                errors.push(FieldError::not_supported(
                    &path.child("tier"),
                    other,
                    &supported,
                ));
                Tier::Admin
            }
        };
        let at = path.child("subject");
        let subject = only_field(&spec["subject"], &at).and_then(|(key, it)| pods(key, it, &at));
        let subject = subject.unwrap_or_else(|error| {
            errors.push(*error);
            Pods {
                namespaces: LabelSelector::everything(),
                pods: LabelSelector::everything(),
            }
        });
        let may_accept = errors.is_empty();
        let [ingress, egress] = [("ingress", "from"), ("egress", "to")].map(|(field, towards)| {
            let mut rules = Vec::new();
            for (index, value) in items(&spec[field]).iter().enumerate() {
                let mut rule = Rule {
                    label: match text(&value["name"]) {
                        "" => format!("{field}[{index}]"),
                        name => format!("{field}[{index}] ({})", name.escape_debug()),
                    },
                    action: Action::Deny,
                    peers: Vec::new(),
                    ports: Vec::new(),
                };
                if let Err(error) = fill(&mut rule, value, towards, &path.child(field).index(index))
                {
                    errors.push(*error);
                    rule.fail_closed();
                } else if !may_accept && rule.action != Action::Deny {
                    continue;
                }
                rules.push(rule);
            }
            rules
        });
        let policy = Self {
            tier,
            priority: spec["priority"].as_i64().unwrap_or_default(),
            subject,
            ingress,
            egress,
        };
        (policy, errors)
    }

    /// The label keys that its `nodes` peers read.
    pub fn node_labels(&self) -> impl Iterator<Item = &String> {
        let peers = self.egress.iter().flat_map(|rule| &rule.peers);
        let requirements = peers.flat_map(|peer| match peer {
            Peer::Nodes(selector) => selector.requirements(),
            _ => &[],
        });
        requirements.map(|it| &it.key)
    }
}

/// The entries of `domainNames` that match a name in presentation format.
pub fn patterns_of(name: &str) -> Vec<String> {
    // An escaped dot does not end a label.
    if name.contains('\\') {
        return Vec::new();
    }
    let name = normalize(name);
    let parents = name
        .match_indices('.')
        .map(|(at, _)| format!("*{}", &name[at..]));
    parents.chain([name.clone()]).collect()
}

fn normalize(name: &str) -> String {
    name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase()
}

type Parsed<T> = Result<T, Box<FieldError>>;

#[expect(
    clippy::unnecessary_box_returns,
    reason = "it is the error of `Parsed`"
)]
fn invalid(path: &Path, value: &Value, expected: &str) -> Box<FieldError> {
    FieldError::invalid(path, value, format!("expected {expected}")).into()
}

#[expect(
    clippy::unnecessary_box_returns,
    reason = "it is the error of `Parsed`"
)]
fn unknown(path: &Path, key: &str) -> Box<FieldError> {
    FieldError::forbidden(&path.child(key), "Pintle does not support this field").into()
}

fn only_field<'a>(value: &'a Value, path: &Path) -> Parsed<(&'a str, &'a Value)> {
    let mut fields = entries(value);
    let first = fields.next().filter(|_| fields.next().is_none());
    first.ok_or_else(|| invalid(path, value, "exactly one field"))
}

fn selector(value: &Value, path: &Path) -> Parsed<LabelSelector> {
    let typed = TypedSelector::deserialize(value).ok();
    let typed = typed.ok_or_else(|| invalid(path, value, "a label selector"))?;
    LabelSelector::from_typed(Some(&typed))
        .map_err(|error| FieldError::invalid(path, value, error.to_string()).into())
}

fn pods(key: &str, value: &Value, parent: &Path) -> Parsed<Pods> {
    let path = parent.child(key);
    match key {
        "namespaces" => Ok(Pods {
            namespaces: selector(value, &path)?,
            pods: LabelSelector::everything(),
        }),
        "pods" => Ok(Pods {
            namespaces: match &value["namespaceSelector"] {
                Value::Null => LabelSelector::everything(),
                value => selector(value, &path.child("namespaceSelector"))?,
            },
            pods: selector(&value["podSelector"], &path.child("podSelector"))?,
        }),
        _ => Err(unknown(parent, key)),
    }
}

fn fill(rule: &mut Rule, value: &Value, towards: &str, path: &Path) -> Parsed<()> {
    rule.action = match text(&value["action"]) {
        "Accept" => Action::Accept,
        "Deny" => Action::Deny,
        "Pass" => Action::Pass,
        _ => {
            return Err(invalid(
                &path.child("action"),
                &value["action"],
                "Accept, Deny or Pass",
            ));
        }
    };
    let known = ["name", "action", "protocols", towards];
    if let Some((key, _)) = entries(value).find(|(key, _)| !known.contains(key)) {
        return Err(unknown(path, key));
    }
    for (index, peer) in items(&value[towards]).iter().enumerate() {
        let path = path.child(towards).index(index);
        let (key, value) = only_field(peer, &path)?;
        let at = path.child(key);
        match (towards, key) {
            ("to", "nodes") => rule.peers.push(Peer::Nodes(selector(value, &at)?)),
            ("to", "networks") => {
                for item in items(value) {
                    let cidr = crate::cidr::parse_stored(text(item));
                    let cidr = cidr.ok_or_else(|| invalid(&at, item, "a CIDR"))?;
                    rule.peers.push(Peer::Network(cidr.trunc()));
                }
            }
            ("to", "domainNames") if rule.action != Action::Accept => {
                let reason = "only an Accept rule may have domainNames, since a pod can reach an address without resolving a name";
                return Err(FieldError::forbidden(&at, reason).into());
            }
            ("to", "domainNames") => {
                let names = items(value).iter().map(|it| normalize(text(it)));
                rule.peers.extend(names.map(Peer::Domain));
            }
            _ => rule.peers.push(Peer::Pods(pods(key, value, &path)?)),
        }
    }
    if rule.peers.is_empty() {
        return Err(FieldError::required(&path.child(towards), "").into());
    }
    for (index, value) in items(&value["protocols"]).iter().enumerate() {
        let path = path.child("protocols").index(index);
        let port = port(value, &path)?;
        if matches!(port, Port::Named(_))
            && !rule.peers.iter().all(|it| matches!(it, Peer::Pods(_)))
        {
            let reason = "networks, nodes and domainNames have no named ports";
            return Err(FieldError::forbidden(&path.child("destinationNamedPort"), reason).into());
        }
        rule.ports.push(port);
    }
    Ok(())
}

fn port(value: &Value, parent: &Path) -> Parsed<Port> {
    let (key, value) = only_field(value, parent)?;
    let protocol = match key {
        "destinationNamedPort" => return Ok(Port::Named(text(value).to_owned())),
        "tcp" => 6,
        "udp" => 17,
        "sctp" => 132,
        _ => return Err(unknown(parent, key)),
    };
    let path = parent.child(key);
    let (key, value) = only_field(value, &path)?;
    if key != "destinationPort" {
        return Err(unknown(&path, key));
    }
    let path = path.child(key);
    let number = |value: &Value| u16::try_from(value.as_u64()?).ok();
    let range = match only_field(value, &path)? {
        ("number", port) => number(port).map(|it| (it, it)),
        ("range", range) => number(&range["start"]).zip(number(&range["end"])),
        (key, _) => return Err(unknown(&path, key)),
    };
    match range {
        Some((first, last)) if first <= last => Ok(Port::Range(protocol, first, last)),
        _ => Err(invalid(
            &path,
            value,
            "a port, or a range from its start to its end",
        )),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(rule: &Value) -> (Rule, String) {
        let spec = json!({"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "egress": [rule]});
        let (mut policy, errors) = ClusterPolicy::read(&spec);
        (
            policy.egress.remove(0),
            errors.iter().map(FieldError::body).collect(),
        )
    }

    #[test]
    fn an_invalid_rule_fails_closed() {
        let all = json!([{"networks": ["10.0.0.0/8"]}]);
        for mut rule in [
            json!({"to": [{}]}),
            json!({"to": [{"serviceAccounts": {}}]}),
            json!({"to": [{"networks": ["10.0.0.0/33"]}]}),
            json!({"to": [{"nodes": {"matchExpressions": [{"key": "a", "operator": "Like"}]}}]}),
            json!({"to": all, "ports": []}),
            json!({"to": all, "protocols": [{"icmp": {}}]}),
            json!({"to": all, "protocols": [{"destinationNamedPort": "http"}]}),
            json!({"to": all, "protocols": [{"tcp": {"destinationPort": {"number": 65_536}}}]}),
        ] {
            for (action, enforced, peers) in [
                ("Accept", Action::Accept, 0),
                ("Deny", Action::Deny, 2),
                ("Pass", Action::Deny, 2),
            ] {
                rule["action"] = action.into();
                let (found, errors) = read(&rule);
                assert_eq!(
                    (found.action, found.peers.len()),
                    (enforced, peers),
                    "{rule}"
                );
                assert!(found.ports.is_empty() && !errors.is_empty(), "{rule}");
            }
        }
    }

    #[test]
    fn an_invalid_subject_keeps_only_the_denials() {
        let rules = ["Accept", "Pass", "Deny"]
            .map(|it| json!({"action": it, "from": [{"namespaces": {}}]}));
        let (policy, errors) = ClusterPolicy::read(&json!({"tier": "Admin", "ingress": rules}));
        assert_eq!(errors.len(), 1);
        assert!(policy.subject.selects(None, None));
        assert!(policy.ingress.iter().map(|it| &it.label).eq(["ingress[2]"]));
    }

    #[test]
    fn a_wildcard_matches_whole_labels() {
        let names = json!([{"domainNames": ["Example.com.", "*.example.org"]}]);
        let (rule, _) = read(&json!({"action": "Accept", "to": names}));
        for (name, expected) in [
            ("example.com.", true),
            ("eXAMPLE.com", true),
            ("www.example.com.", false),
            ("example.org.", false),
            ("a.b.example.org.", true),
            ("my-example.org.", false),
            ("a\\.example.org.", false),
            ("a.example.org.default.svc.cluster.local.", false),
        ] {
            let patterns = patterns_of(name);
            assert_eq!(
                rule.domains().any(|it| patterns.contains(it)),
                expected,
                "{name}"
            );
        }
        assert!(
            read(&json!({"action": "Deny", "to": names}))
                .1
                .contains("only an Accept rule")
        );
    }
}
