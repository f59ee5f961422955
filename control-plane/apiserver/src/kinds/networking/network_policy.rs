//! The NetworkPolicy kind.

use std::collections::HashSet;

use ipnet::IpNet;
use k8s_openapi::api::networking::v1::{
    IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Change, Rules, Strategy};
use pintle_api::table::{AGE, NAME, PrinterColumn, column};
use pintle_kube_types::defaults::{default_absent, each};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::validation::{self, invalid_each, meta, port_number_or_name};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names};
use serde_json::{Map, Value, json};

pub(crate) fn resource() -> Resource {
    Resource::of::<NetworkPolicy>(NetworkPolicyStrategy, TABLE)
        .short_name("netpol")
        .with_generation()
}

struct NetworkPolicyStrategy;

impl Strategy for NetworkPolicyStrategy {
    fn defaults(&self, root: &mut Map<String, Value>) {
        let spec = object_entry(root, "spec");
        // A struct in Go, so it is always there.
        object_entry(spec, "podSelector");
        for direction in ["ingress", "egress"] {
            for rule in each(spec, direction) {
                for port in each(rule, "ports") {
                    default_absent(port, "protocol", "TCP");
                }
            }
        }
        let is_empty =
            |list: Option<&Value>| list.and_then(Value::as_array).is_none_or(Vec::is_empty);
        if is_empty(spec.get("policyTypes")) {
            let types = if is_empty(spec.get("egress")) {
                json!(["Ingress"])
            } else {
                json!(["Ingress", "Egress"])
            };
            spec.insert("policyTypes".to_owned(), types);
        }
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        RULES.validate(new, change, errors);
    }
}

const PROTOCOLS: &[&str] = &["TCP", "UDP", "SCTP"];

const TYPES: &[&str] = &["Ingress", "Egress"];

const RULES: Rules<NetworkPolicy> = Rules {
    create: |new, errors| policy(new, &HashSet::new(), errors),
    update: |new, old, errors| policy(new, &blocks(old), errors),
    status: |_, _, _| {},
};

/// Every range a policy names. What was accepted once may stay, however it is written.
fn blocks(policy: &NetworkPolicy) -> HashSet<&str> {
    let spec = policy.spec.iter();
    let peers = spec.flat_map(|spec| {
        let from = spec.ingress.iter().flatten().flat_map(|rule| &rule.from);
        let to = spec.egress.iter().flatten().flat_map(|rule| &rule.to);
        from.chain(to).flatten()
    });
    peers
        .filter_map(|peer| peer.ip_block.as_ref())
        .flat_map(|block| std::iter::once(&block.cidr).chain(block.except.iter().flatten()))
        .map(String::as_str)
        .collect()
}

fn policy(policy: &NetworkPolicy, accepted: &HashSet<&str>, errors: &mut ErrorList) {
    let none = NetworkPolicySpec::default();
    let spec = policy.spec.as_ref().unwrap_or(&none);
    let path = Path::new("spec");
    if let Some(selector) = &spec.pod_selector {
        meta::label_selector(selector, &path.child("podSelector"), errors);
    }
    for (i, rule) in spec.ingress.iter().flatten().enumerate() {
        let path = path.child("ingress").index(i);
        ports(rule.ports.as_deref(), &path, errors);
        peers(rule.from.as_deref(), &path.child("from"), accepted, errors);
    }
    for (i, rule) in spec.egress.iter().flatten().enumerate() {
        let path = path.child("egress").index(i);
        ports(rule.ports.as_deref(), &path, errors);
        peers(rule.to.as_deref(), &path.child("to"), accepted, errors);
    }
    let types = spec.policy_types.as_deref().unwrap_or_default();
    let path = path.child("policyTypes");
    if types.len() > TYPES.len() {
        let detail = "may not specify more than two policyTypes";
        errors.push(FieldError::invalid(&path, types, detail));
        return;
    }
    for (i, kind) in types.iter().enumerate() {
        if !TYPES.contains(&kind.as_str()) {
            errors.push(FieldError::not_supported(&path.index(i), kind, TYPES));
        }
    }
}

fn ports(ports: Option<&[NetworkPolicyPort]>, rule: &Path, errors: &mut ErrorList) {
    for (i, port) in ports.unwrap_or_default().iter().enumerate() {
        policy_port(port, &rule.child("ports").index(i), errors);
    }
}

fn policy_port(port: &NetworkPolicyPort, path: &Path, errors: &mut ErrorList) {
    if let Some(protocol) = port.protocol.as_deref()
        && !PROTOCOLS.contains(&protocol)
    {
        let path = path.child("protocol");
        errors.push(FieldError::not_supported(&path, protocol, PROTOCOLS));
    }
    if let Some(port) = &port.port {
        port_number_or_name(port, &path.child("port"), errors);
    }
    let Some(last) = port.end_port else { return };
    let path = path.child("endPort");
    let mut refuse = |detail: &str| errors.push(FieldError::invalid(&path, last, detail));
    match &port.port {
        Some(IntOrString::Int(first)) => {
            if last < *first {
                refuse("must be greater than or equal to `port`");
            }
            invalid_each(errors, &path, last, names::port_number(last.into()));
        }
        Some(IntOrString::String(_)) => {
            refuse("may not be specified when `port` is non-numeric");
        }
        None => refuse("may not be specified when `port` is not specified"),
    }
}

fn peers(
    peers: Option<&[NetworkPolicyPeer]>,
    path: &Path,
    accepted: &HashSet<&str>,
    errors: &mut ErrorList,
) {
    for (i, peer) in peers.unwrap_or_default().iter().enumerate() {
        let path = path.index(i);
        let selectors = [
            ("podSelector", &peer.pod_selector),
            ("namespaceSelector", &peer.namespace_selector),
        ];
        let mut selects = false;
        for (field, selector) in selectors {
            if let Some(selector) = selector {
                selects = true;
                meta::label_selector(selector, &path.child(field), errors);
            }
        }
        match &peer.ip_block {
            Some(block) => {
                ip_block(block, &path.child("ipBlock"), accepted, errors);
                if selects {
                    errors.push(FieldError::forbidden(
                        &path,
                        "may not specify both ipBlock and another peer",
                    ));
                }
            }
            None if !selects => {
                errors.push(FieldError::required(&path, "must specify a peer"));
            }
            None => {}
        }
    }
}

fn ip_block(block: &IPBlock, path: &Path, accepted: &HashSet<&str>, errors: &mut ErrorList) {
    let cidr_path = path.child("cidr");
    if block.cidr.is_empty() {
        errors.push(FieldError::required(&cidr_path, ""));
        return;
    }
    let Some(whole) = cidr(&block.cidr, &cidr_path, accepted, errors) else {
        return;
    };
    for (i, except) in block.except.iter().flatten().enumerate() {
        let path = path.child("except").index(i);
        let Some(part) = cidr(except, &path, accepted, errors) else {
            continue;
        };
        if !whole.contains(&part) || whole.prefix_len() == part.prefix_len() {
            let detail = "must be a strict subset of `cidr`";
            errors.push(FieldError::invalid(&path, except, detail));
        }
    }
}

/// Validates a CIDR unless it is `accepted`, and parses it even if it has leading zeros or host bits.
fn cidr(
    text: &str,
    path: &Path,
    accepted: &HashSet<&str>,
    errors: &mut ErrorList,
) -> Option<IpNet> {
    let parsed = pintle_kube_types::cidr::parse_stored(text);
    if parsed.is_none() || !accepted.contains(&text) {
        invalid_each(errors, path, text, validation::cidr(text));
    }
    parsed
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column(
        "Pod-Selector",
        "string",
        "Selector of the pods that the policy applies to.",
    )
    .selector("/spec/podSelector"),
    AGE,
];
