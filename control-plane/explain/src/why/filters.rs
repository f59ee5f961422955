//! Names the nodes that each of the scheduler's filters rejects. Its message has only counts.
//!
//! The filters up to resources are repeated here on the current state, in the scheduler's order and with its rules
//! from `pintle_kube_types`. The nodes that pass them are those that the message's other reasons count.

use std::collections::{BTreeMap, HashMap};

use k8s_openapi::api::core::v1::{Node, Pod, Taint};
use pintle_kube_codec::Codec as _;
use pintle_kube_types::lookup::{entries, items, text};
use pintle_kube_types::resource_list::{self, ResourceList};
use pintle_kube_types::{Quantity, placement};
use pintle_reason::{self as reason, CORDONED, INSUFFICIENT, NODE_AFFINITY, NOT_NAMED, TAINT};
use pintle_rest::Resource;

use super::document::{Document, containers, has_ended, number};
use super::inquiry::{Inquiry, Need};
use super::pod::fix;
use super::rollout::Surge;
use super::words::{kubectl, some};
use super::{Cause, Code};

/// Whether a reason of the scheduler depends on the node alone.
fn is_of_node(text: &str) -> bool {
    let fixed = [CORDONED, TAINT, NODE_AFFINITY, NOT_NAMED];
    fixed.iter().any(|it| it.is_in(text)) || reason::TAINT_0_1.is_in(text)
}

/// Whether it depends on the node's pods.
fn is_of_usage(text: &str) -> bool {
    INSUFFICIENT.is_in(text) || reason::TOO_MANY_PODS.is_in(text) || reason::HOST_PORTS.is_in(text)
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Filter {
    Cordoned,
    Taint(String),
    Affinity,
    HostPort(i64),
    Resource(String),
}

impl Filter {
    fn is_of_state(&self) -> bool {
        *self == Self::Cordoned || matches!(self, Self::Taint(taint) if is_of_state(taint))
    }
}

/// What the pods of a node hold.
#[derive(Default)]
struct Usage {
    requests: ResourceList,
    /// With the pod that holds each.
    ports: Vec<(HostPort, String)>,
}

struct HostPort {
    number: i64,
    protocol: String,
    /// Empty for all.
    address: String,
}

impl HostPort {
    fn clashes(&self, other: &Self) -> bool {
        (self.number, &self.protocol) == (other.number, &other.protocol)
            && (self.address.is_empty()
                || other.address.is_empty()
                || self.address == other.address)
    }
}

fn host_ports(pod: &Document) -> impl Iterator<Item = HostPort> {
    let ports = containers(pod).flat_map(|container| items(&container["ports"]));
    ports
        .filter(|port| number(&port["hostPort"]) > 0)
        .map(|port| HostPort {
            number: number(&port["hostPort"]),
            protocol: port["protocol"].as_str().unwrap_or("TCP").to_owned(),
            address: match text(&port["hostIP"]) {
                "0.0.0.0" | "::" => String::new(),
                address => address.to_owned(),
            },
        })
}

/// A pod's requests, with one of the node's `pods`.
fn requests(pod: &Document) -> ResourceList {
    let mut total = resource_list::pod_requests(&pod["spec"]);
    total.retain(|_, amount| !amount.is_zero());
    total.insert("pods".to_owned(), Quantity::from_milli(1000));
    total
}

/// `None` if the pod requests nothing.
pub(super) fn describe_requests(pod: &Document) -> Option<String> {
    let mut all = requests(pod);
    all.remove("pods");
    let list = some(all.iter().map(|(name, amount)| format!("{name}={amount}")));
    (!all.is_empty()).then(|| format!("the pod requests {list}"))
}

/// The usage of each node; `None` if the pods of all namespaces cannot be listed.
async fn usage(inquiry: &mut Inquiry<'_>) -> Option<HashMap<String, Usage>> {
    let path = Resource::POD.collection("");
    let pods = inquiry.list(&Resource::POD, &path, Need::Detail).await?;
    let mut nodes: HashMap<String, Usage> = HashMap::new();
    for object in pods.iter() {
        let pod = inquiry.decode(&Resource::POD, object)?;
        let node = text(&pod["spec"]["nodeName"]);
        if !node.is_empty() && !has_ended(&pod) {
            let usage = nodes.entry(node.to_owned()).or_default();
            resource_list::add(&mut usage.requests, &requests(&pod));
            let holder = || format!("{}/{}", pod.namespace(), pod.name());
            usage
                .ports
                .extend(host_ports(&pod).map(|port| (port, holder())));
        }
    }
    Some(nodes)
}

/// The node that a DaemonSet's pod is tied to.
pub(super) fn only_node(pod: &Document) -> Option<&str> {
    let required =
        &pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    let [term] = items(&required["nodeSelectorTerms"]) else {
        return None;
    };
    let field = items(&term["matchFields"])
        .iter()
        .find(|it| it["operator"] == "In")?;
    match items(&field["values"]) {
        [name] => name.as_str(),
        _ => None,
    }
}

/// The first of the filters that need no other pods to reject the node, and a detail.
fn by_rules(pod: &Document, typed: &Pod, node: &Document) -> Option<(Filter, String)> {
    let cordon = Taint {
        key: "node.kubernetes.io/unschedulable".to_owned(),
        effect: "NoSchedule".to_owned(),
        ..Taint::default()
    };
    if node["spec"]["unschedulable"] == true && !placement::tolerates(typed, &cordon) {
        return Some((Filter::Cordoned, String::new()));
    }
    let spec = Node::from_json_value(&serde_json::json!({"spec": node["spec"]}))
        .ok()?
        .spec;
    let mut taints = spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    if let Some(taint) =
        taints.find(|it| it.effect != "PreferNoSchedule" && !placement::tolerates(typed, it))
    {
        let value = taint.value.as_ref().map(|value| format!("={value}"));
        let taint = format!(
            "{}{}:{}",
            taint.key,
            value.unwrap_or_default(),
            taint.effect
        );
        return Some((Filter::Taint(taint), String::new()));
    }
    if placement::allows(typed, node.name(), Some(&node.meta.labels)) {
        return None;
    }
    let detail = entries(&pod["spec"]["nodeSelector"]).find_map(|(key, wanted)| {
        match node.meta.labels.get(key) {
            Some(value) if wanted == value.as_str() => None,
            Some(value) => Some(format!("has {key}={value}")),
            None => Some(format!("has no label {key}")),
        }
    });
    Some((Filter::Affinity, detail.unwrap_or_default()))
}

/// A host port that is taken, or else each resource that is short, with a detail.
fn by_usage(
    pod: &Document,
    wanted: &ResourceList,
    node: &Document,
    usage: &Usage,
) -> Vec<(Filter, String)> {
    for port in host_ports(pod) {
        if let Some((_, holder)) = usage.ports.iter().find(|(taken, _)| taken.clashes(&port)) {
            return vec![(Filter::HostPort(port.number), format!("by pod {holder}"))];
        }
    }
    let allocatable = resource_list::parse(&node["status"]["allocatable"]);
    let short = wanted.iter().filter_map(|(name, amount)| {
        let has = allocatable.get(name).copied().unwrap_or_default();
        let free = has.sub(&usage.requests.get(name).copied().unwrap_or_default());
        let detail = if *amount > has {
            format!("has {has} in all")
        } else {
            format!("{} of {has} left", free.max(Quantity::ZERO))
        };
        (*amount > free).then(|| (Filter::Resource(name.clone()), detail))
    });
    short.collect()
}

/// Whether the filters would accept the pod on the node of each of the `others`, if that pod left.
pub(super) async fn fits_in_place_of(
    inquiry: &mut Inquiry<'_>,
    pod: &Document,
    others: &[Document],
) -> Option<bool> {
    let (typed, wanted) = (Pod::from_json_value(&pod.json).ok()?, requests(pod));
    let mut used = usage(inquiry).await?;
    for other in others {
        let name = text(&other["spec"]["nodeName"]);
        let node = inquiry.get(&Resource::NODE, "", name, Need::Detail).await;
        let (node, usage) = (node.found()?, used.get_mut(name)?);
        let holder = format!("{}/{}", other.namespace(), other.name());
        usage.ports.retain(|(_, pod)| *pod != holder);
        for (resource, amount) in requests(other) {
            let total = usage.requests.entry(resource).or_default();
            *total = total.sub(&amount);
        }
        if by_rules(pod, &typed, &node).is_some()
            || !by_usage(pod, &wanted, &node, usage).is_empty()
        {
            return Some(false);
        }
        resource_list::add(&mut usage.requests, &wanted);
    }
    Some(true)
}

/// Whether a taint stands for the node's own state, such as its pressure or a cordon.
fn is_of_state(taint: &str) -> bool {
    taint.starts_with("node.kubernetes.io/")
}

/// The node without its cordon and the taints of its conditions.
fn recovered(node: &Document) -> Document {
    let taints = items(&node["spec"]["taints"]).iter();
    let kept: Vec<_> = taints
        .filter(|taint| !is_of_state(text(&taint["key"])))
        .collect();
    let mut node = node.clone();
    node.json["spec"] = serde_json::json!({"taints": kept});
    node
}

/// The problem of a node, if that is all that the pod waits for. The pod would fit on the `closed` nodes once they
/// recover, and the `others` have rejected it for a reason that is not repeated here.
async fn closed_node(
    inquiry: &mut Inquiry<'_>,
    pod: &Document,
    closed: &[&Document],
    others: &[&Document],
) -> Option<Cause> {
    closed.first()?;
    let affinities = super::storage::node_affinities(inquiry, pod).await?;
    let has_volumes = |node: &Document| {
        affinities.iter().all(|affinity| {
            let mut terms = affinity.node_selector_terms.iter();
            terms.any(|term| placement::term(term, node.name(), Some(&node.meta.labels)))
        })
    };
    if others.iter().any(|node| has_volumes(node)) {
        return None;
    }
    let node = closed.iter().find(|node| has_volumes(node))?;
    super::node::refuses_pods(inquiry, node).await
}

/// The reasons in `0/3 nodes are available: 1 A, 2 B.`, with their counts.
fn reasons(message: &str) -> Vec<(usize, &str)> {
    let list = reason::NO_NODES.last(message).unwrap_or_default();
    let list = split_outside_parentheses(list, ". ")[0].trim_end_matches('.');
    let parts = split_outside_parentheses(list, ", ").into_iter();
    let counted = parts.filter_map(|reason| {
        let (count, reason) = reason.split_once(' ')?;
        Some((count.parse().ok()?, reason))
    });
    counted.collect()
}

/// A device selector is quoted in parentheses, and may contain any separator. There is always one part.
fn split_outside_parentheses<'a>(text: &'a str, separator: &str) -> Vec<&'a str> {
    let (mut parts, mut start, mut depth) = (Vec::new(), 0, 0_usize);
    for (at, character) in text.char_indices() {
        match character {
            '(' => depth += 1,
            ')' => depth = depth.saturating_sub(1),
            _ if depth == 0 && text[at..].starts_with(separator) => {
                parts.push(&text[start..at]);
                start = at + separator.len();
            }
            _ => {}
        }
    }
    parts.push(&text[start..]);
    parts
}

/// Adds the scheduler's message, the nodes by filter and the next steps to a cause.
pub(super) async fn explain(
    inquiry: &mut Inquiry<'_>,
    pod: &Document,
    message: &str,
    cause: Cause,
) -> Cause {
    let brief = reason::PREEMPTION.first(message).unwrap_or(message);
    let mut cause = cause.fact(format!("scheduler: {brief}"));
    let mut reasons = reasons(brief);
    cause = super::devices::refine(inquiry, pod, &reasons, cause).await;
    cause = super::topology::refine(inquiry, pod, cause).await;
    let nodes = if reasons.is_empty() {
        None
    } else {
        inquiry.all(&Resource::NODE, "", Need::Detail).await
    };
    let (Some(mut nodes), Ok(typed)) = (nodes, Pod::from_json_value(&pod.json)) else {
        if reason::NO_STORAGE.is_in(brief) {
            return super::storage::no_space(inquiry, pod, cause).await;
        }
        return fix(
            cause,
            pod,
            "Change what the pod requires, or add a node that fits",
        );
    };
    if let Some(name) = only_node(pod) {
        nodes.retain(|node| node.name() == name);
    }
    let used = if reasons.iter().any(|it| is_of_usage(it.1)) {
        usage(inquiry).await
    } else {
        None
    };
    reasons.retain(|(_, it)| !(is_of_node(it) || (used.is_some() && is_of_usage(it))));

    let (wanted, unused) = (requests(pod), Usage::default());
    let mut rejected: BTreeMap<Filter, Vec<(&str, String)>> = BTreeMap::new();
    let (mut others, mut closed) = (Vec::new(), Vec::new());
    for node in &nodes {
        let usage = used
            .as_ref()
            .and_then(|it| it.get(node.name()))
            .unwrap_or(&unused);
        let found = match by_rules(pod, &typed, node) {
            Some(found) => {
                if found.0.is_of_state()
                    && by_rules(pod, &typed, &recovered(node)).is_none()
                    && by_usage(pod, &wanted, node, usage).is_empty()
                {
                    closed.push(node);
                }
                vec![found]
            }
            None => by_usage(pod, &wanted, node, usage),
        };
        if found.is_empty() {
            others.push(node);
        }
        for (filter, detail) in found {
            rejected
                .entry(filter)
                .or_default()
                .push((node.name(), detail));
        }
    }
    for (filter, nodes) in &rejected {
        let names = some(nodes.iter().map(|(name, detail)| match detail.as_str() {
            "" => (*name).to_owned(),
            _ => format!("{name} ({detail})"),
        }));
        let title = match filter {
            Filter::Cordoned => "cordoned".to_owned(),
            Filter::Taint(taint) => format!("untolerated taint {taint}"),
            Filter::Affinity => match super::document::pairs(&pod["spec"]["nodeSelector"]) {
                selector if selector.is_empty() => "required node affinity not met".to_owned(),
                selector => format!("nodeSelector {selector} or node affinity not met"),
            },
            Filter::HostPort(port) => format!("host port {port} taken"),
            Filter::Resource(name) if name == "pods" => "too many pods".to_owned(),
            Filter::Resource(name) => {
                let amount = wanted.get(name).copied().unwrap_or_default();
                format!("insufficient {name} for a request of {amount}")
            }
        };
        cause = cause.fact(format!("{title}: {names}"));
    }
    if !others.is_empty() {
        let names = some(others.iter().map(|node| node.name()));
        cause = cause.fact(match reasons[..] {
            [] => format!("passing these filters now, so the message may be out of date: {names}"),
            [(count, reason)] if count == others.len() => {
                format!("{}: {names}", reason.trim_start_matches("node(s) "))
            }
            _ => format!("rejected for one of the scheduler's other reasons: {names}"),
        });
        if reasons.iter().any(|it| reason::NO_STORAGE.is_in(it.1)) {
            reasons.retain(|it| !reason::NO_STORAGE.is_in(it.1));
            cause = super::storage::no_space(inquiry, pod, cause).await;
        }
        if !reasons.is_empty() {
            cause = fix(
                cause,
                pod,
                "Add a node that meets the constraint, or relax it",
            );
        }
    }
    // The later the filter, the closer a node is to fitting.
    let mut advised = Vec::new();
    for (filter, nodes) in rejected.iter().rev() {
        if !advised.contains(&std::mem::discriminant(filter)) {
            advised.push(std::mem::discriminant(filter));
            cause = advise(cause, pod, filter, nodes.first().map_or("", |it| it.0));
        }
    }
    Box::pin(at_root(inquiry, pod, cause, &closed, &others)).await
}

/// Looks behind the filters, for the pod's own rollout or a node's problem. The nodes are those of [`closed_node`].
async fn at_root(
    inquiry: &mut Inquiry<'_>,
    pod: &Document,
    cause: Cause,
    closed: &[&Document],
    others: &[&Document],
) -> Cause {
    // One more place need not be enough for a gang.
    if cause.code != Code::Unschedulable {
        return cause;
    }
    if let Some(surge) = Surge::for_node(inquiry, pod).await {
        return surge.advise(inquiry, cause, false);
    }
    match closed_node(inquiry, pod, closed, others).await {
        Some(root) => root
            .fact(format!("pod {} fits on no other node", pod.name()))
            .facts(cause.evidence),
        None => cause,
    }
}

fn advise(cause: Cause, pod: &Document, filter: &Filter, node: &str) -> Cause {
    match filter {
        Filter::Cordoned => cause.step("Uncordon a node", kubectl(&["uncordon", node], "", &[])),
        Filter::Taint(taint) if is_of_state(taint) => {
            let command = kubectl(&["describe", &format!("node/{node}")], "", &[]);
            cause.step(
                "Repair the node, whose condition is the reason for its taint",
                command,
            )
        }
        Filter::Taint(taint) => fix(cause, pod, &format!("Tolerate the taint {taint}")),
        Filter::Affinity => fix(
            cause,
            pod,
            "Correct the nodeSelector or affinity, or label a node",
        ),
        Filter::HostPort(_) => fix(cause, pod, "Change the hostPort, or add a node"),
        Filter::Resource(name) if name == "pods" => cause.advise("Raise maxPods, or add a node"),
        Filter::Resource(name) if name.contains('/') => {
            let command = kubectl(&["get", "resourceslices", "-o", "yaml"], "", &[]);
            let cause = fix(
                cause,
                pod,
                &format!("Lower the request of {name}, or add capacity"),
            );
            cause.step(
                "If a DRA driver serves it, look for devices that are tainted or in use",
                command,
            )
        }
        Filter::Resource(name) => fix(
            cause,
            pod,
            &format!("Lower the request of {name}, or add capacity"),
        ),
    }
}
