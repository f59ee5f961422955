//! NetworkPolicies: a Service whose pods they isolate, and a policy that selects no pod or blocks DNS.
//!
//! The objects only say which policies select a pod. What their rules allow is read from the pod's node.

use std::net::SocketAddr;

use pintle_kube_types::connection::Isolation;
use pintle_kube_types::lookup::{items, text};
use pintle_kube_types::{LabelSelector, cluster_dns};
use pintle_reason::{NO_INGRESS_RULE, TO_PORT};
use pintle_rest::{ApiError, Meta, Object, Resource};
use serde_json::Value;

use super::document::{Document, has_ended, plain, selector, time};
use super::inquiry::{Event, Inquiry, Need};
use super::missing_rules::MissingRules;
use super::ports::{declared, protocol, samples, target};
use super::words::{Command, between, count, kubectl, some};
use super::{Cause, Code, Finding, Severity, cluster_policy, workload};

const POLICY: Resource = Resource::new(
    "networking.k8s.io",
    "v1",
    "networkpolicies",
    "NetworkPolicy",
    true,
);
pub(super) const ALLOW_DNS: &str = "Allow egress to UDP and TCP port 53 of the nameserver; cluster DNS is k8s-app=kube-dns in kube-system";
const ENFORCED: &str = "what NetworkPolicies allow";
/// Seconds for which a denial counts as current. A node reports repeated ones at least every 5 minutes.
pub(super) const CURRENT_DENIAL: i64 = 360;
/// Rules that the evidence lists.
const MAX_RULES: usize = 10;
/// Namespaces of one peer in which workloads are looked for.
const MAX_NAMESPACES: usize = 20;

#[derive(Clone, Copy)]
pub(super) enum Direction {
    Ingress,
    Egress,
}

impl Direction {
    /// Its entry in `policyTypes`, the field with its rules, and their field with the peers.
    fn fields(self) -> [&'static str; 3] {
        match self {
            Self::Ingress => ["Ingress", "ingress", "from"],
            Self::Egress => ["Egress", "egress", "to"],
        }
    }

    fn applies(self, policy: &Document) -> bool {
        items(&policy["spec"]["policyTypes"])
            .iter()
            .any(|it| it == self.fields()[0])
    }

    fn rules(self, policy: &Document) -> &[Value] {
        items(&policy["spec"][self.fields()[1]])
    }
}

/// The policies that isolate a pod.
pub(super) async fn isolating(
    inquiry: &mut Inquiry<'_>,
    pod: &Meta,
    direction: Direction,
    need: Need,
) -> Vec<Document> {
    if !inquiry.policies.contains_key(&pod.namespace)
        && let Some(all) = inquiry.all(&POLICY, &pod.namespace, need).await
    {
        let parsed = all
            .into_iter()
            .map(|it| (selector(&it["spec"]["podSelector"]), it));
        inquiry
            .policies
            .insert(pod.namespace.clone(), parsed.collect());
    }
    let all = inquiry.policies.get(&pod.namespace).into_iter().flatten();
    all.filter(|(pods, it)| pods.matches_labels(Some(&pod.labels)) && direction.applies(it))
        .map(|(_, it)| it.clone())
        .collect()
}

fn describe_peer(peer: &Value, namespace: &str) -> String {
    if let Some(cidr) = peer["ipBlock"]["cidr"].as_str() {
        return match items(&peer["ipBlock"]["except"]) {
            [] => cidr.to_owned(),
            except => format!("{cidr} (except {})", some(except.iter().map(text))),
        };
    }
    let matching = |noun: &str, field: &str| match selector(&peer[field]) {
        it if it.is_everything() => format!("all {noun}"),
        it => format!("{noun} {{{it}}}"),
    };
    let pods = matching("pods", "podSelector");
    if peer["namespaceSelector"].is_null() {
        format!("{pods} in namespace {namespace}")
    } else {
        format!("{pods} in {}", matching("namespaces", "namespaceSelector"))
    }
}

fn describe_rules(policy: &Document, direction: Direction) -> Vec<String> {
    let ([_, noun, towards], name) = (direction.fields(), policy.name());
    let port = |it: &Value| match (&it["port"], &it["endPort"]) {
        (Value::Null, _) => protocol(it).to_owned(),
        (port, Value::Null) => format!("{}/{}", plain(port), protocol(it)),
        (first, last) => format!("{first}-{last}/{}", protocol(it)),
    };
    let rule = |rule: &Value| {
        let ports = match items(&rule["ports"]) {
            [] => "all ports".to_owned(),
            ports => some(ports.iter().map(port)),
        };
        let peers = match items(&rule[towards]) {
            [] => "anywhere".to_owned(),
            peers => some(peers.iter().map(|it| describe_peer(it, policy.namespace()))),
        };
        format!("NetworkPolicy {name} allows {ports} {towards} {peers}")
    };
    match direction.rules(policy) {
        [] => vec![format!("NetworkPolicy {name} allows no {noun}")],
        rules => rules.iter().map(rule).collect(),
    }
}

/// Adds the policies' rules as evidence, and ends the chain at the policy to edit.
pub(super) fn blame(
    cause: Cause,
    policies: &[Document],
    direction: Direction,
    advice: &str,
) -> Cause {
    blame_with(cause, policies, direction, advice, &|it| {
        it.kubectl("edit", &[])
    })
}

/// The same, with the command that adds the missing egress rules.
pub(super) fn prescribe(cause: Cause, policies: &[Document], missing: &MissingRules) -> Cause {
    let advice = missing.advice();
    blame_with(cause, policies, Direction::Egress, &advice, &|it| {
        missing.command(it)
    })
}

fn blame_with(
    cause: Cause,
    policies: &[Document],
    direction: Direction,
    advice: &str,
    command: &dyn Fn(&Document) -> Option<Command>,
) -> Cause {
    let mut rules = policies.iter().flat_map(|it| describe_rules(it, direction));
    let cause = cause.facts(rules.by_ref().take(MAX_RULES));
    let cause = cause.facts(
        rules
            .next()
            .map(|_| "further rules are not shown".to_owned()),
    );
    match policies
        .iter()
        .min_by_key(|it| direction.rules(it).is_empty())
    {
        Some(policy) => cause.at(policy.link()).step(advice, command(policy)),
        None => cause.advise(advice),
    }
}

/// What the pod's node enforces at one of its ports.
async fn enforced(
    inquiry: &mut Inquiry<'_>,
    pod: &Document,
    port: u16,
    protocol: &str,
) -> Option<Isolation> {
    let to = SocketAddr::new(text(&pod["status"]["podIP"]).parse().ok()?, port);
    let node = Resource::NODE.object("", text(&pod["spec"]["nodeName"]));
    let path = node
        .join("proxy")
        .join("isolation")
        .query("to", &to.to_string())
        .query("protocol", protocol);
    let page = inquiry.via_node(pod, &path).await.and_then(|body| {
        serde_json::from_slice(&body).map_err(|error| ApiError::decode(&path.path, &error))
    });
    inquiry.checked(ENFORCED, page, Need::Verdict)
}

/// Checks that a client may connect to the Service, with one of the ready pods of each controller.
pub(super) async fn check(
    inquiry: &mut Inquiry<'_>,
    service: &Document,
    ready: &[&Object],
) -> Vec<Cause> {
    let mut causes = Vec::new();
    for (pod, size) in samples(inquiry, ready) {
        let policies = isolating(inquiry, &pod.meta, Direction::Ingress, Need::Verdict).await;
        if policies.is_empty() || pod["spec"]["hostNetwork"] == true {
            continue;
        }
        let cause = if policies
            .iter()
            .all(|it| Direction::Ingress.rules(it).is_empty())
            && !cluster_policy::may_accept_ingress(inquiry.api()).await
        {
            Some(Cause::problem(
                Code::Isolated,
                "a NetworkPolicy denies all ingress to the pod",
            ))
        } else {
            restricted(inquiry, service, &pod, &policies).await
        };
        let Some(mut cause) = cause else { continue };
        cause.pods = size;
        let events = inquiry.events(&pod, Need::Detail).await;
        let denial = events
            .iter()
            .find(|it| it.reason == "NetworkPolicyDenied" && NO_INGRESS_RULE.is_in(&it.message));
        let advice = "Allow each of the Service's clients in an ingress rule";
        let cause = blame(cause.at(pod.link()), &policies, Direction::Ingress, advice);
        causes.push(cause.facts(denial.map(Event::describe)).advise(format!(
            "Check one with `pintle why --from POD {}.{}`",
            service.name(),
            service.namespace()
        )));
    }
    causes
}

/// A connection of the pod that its present policies have denied.
pub(super) async fn denied(inquiry: &mut Inquiry<'_>, pod: &Document) -> Option<Cause> {
    let policies = isolating(inquiry, &pod.meta, Direction::Egress, Need::Detail).await;
    let writes = policies
        .iter()
        .flat_map(|it| items(&it["metadata"]["managedFields"]))
        .map(|it| time(&it["time"]));
    let changed = writes.chain(policies.iter().map(Document::created)).max()?;
    let unchanged_for =
        changed.map_or(CURRENT_DENIAL, |_| inquiry.age(changed).min(CURRENT_DENIAL));
    let events = inquiry.events(pod, Need::Detail).await;
    let denials = events.iter().filter(|it| {
        it.reason == "NetworkPolicyDenied"
            && !NO_INGRESS_RULE.is_in(&it.message)
            && it.age <= unchanged_for
    });
    let denials: Vec<&Event> = denials.take(MAX_RULES).collect();
    let (denial, mut missing) = (denials.first()?, MissingRules::default());
    for denied in &denials {
        if let Some(to) = destination(&denied.message) {
            Box::pin(missing.add(inquiry, pod, to)).await;
        }
    }
    if let Some(peers) = missing.peers() {
        let summary = format!("no egress rule lets the pod reach {peers}");
        let cause = Cause::note(Code::Isolated, summary);
        let cause = cause.facts(denials.iter().map(|it| it.describe()));
        return Some(prescribe(cause, &policies, &missing));
    }
    let cause = Cause::note(
        Code::Isolated,
        "NetworkPolicies deny connections that the pod tries to make",
    );
    let advice =
        "If it needs them, add an egress rule; policies see a Service's pods and its targetPort";
    Some(blame(
        cause.fact(denial.describe()),
        &policies,
        Direction::Egress,
        advice,
    ))
}

/// The address and port in the Event of a denied egress connection.
fn destination(message: &str) -> Option<SocketAddr> {
    let [peer, rest] = TO_PORT.find(message)?;
    let port = rest.split(':').next()?;
    let address = between(peer, "(", ")").unwrap_or(peer);
    Some(SocketAddr::new(address.parse().ok()?, port.parse().ok()?))
}

/// Whether an ingress rule applies to a port of the pod.
fn covers(rule: &Value, pod: &Document, number: u16, wanted: &str) -> bool {
    let matches = |port: &Value| match &port["port"] {
        Value::Null => true,
        name @ Value::String(_) => declared(pod).any(|it| {
            it["name"] == *name && it["containerPort"] == number && protocol(it) == wanted
        }),
        first => {
            let (first, last) = (first.as_i64(), port["endPort"].as_i64());
            (first..=last.or(first)).contains(&Some(number.into()))
        }
    };
    let ports = items(&rule["ports"]);
    ports.is_empty() || ports.iter().any(|it| protocol(it) == wanted && matches(it))
}

/// Whether a peer selects the pods that a workload will create, such as an idle CronJob.
async fn selects_workload(inquiry: &mut Inquiry<'_>, peer: &Value, own: &str) -> bool {
    if !peer["ipBlock"].is_null() {
        return false;
    }
    let namespaces = if peer["namespaceSelector"].is_null() {
        vec![own.to_owned()]
    } else {
        let wanted = selector(&peer["namespaceSelector"]);
        let all = inquiry.all(&Resource::NAMESPACE, "", Need::Detail).await;
        let all = all.iter().flatten();
        let selected = all.filter(|it| wanted.matches_labels(Some(&it.meta.labels)));
        let names = selected.map(|it| it.name().to_owned());
        names.take(MAX_NAMESPACES).collect()
    };
    let pods = selector(&peer["podSelector"]);
    for namespace in namespaces {
        if workload::would_match(inquiry, &namespace, &pods).await {
            return true;
        }
    }
    false
}

/// A problem if no port admits a client. A port for metrics, say, may be closed on purpose.
async fn restricted(
    inquiry: &mut Inquiry<'_>,
    service: &Document,
    pod: &Document,
    policies: &[Document],
) -> Option<Cause> {
    let (mut closed, mut facts, mut is_reachable, mut is_open) =
        (Vec::new(), Vec::new(), false, true);
    for port in items(&service["spec"]["ports"]) {
        let Some(Ok(number)) = target(pod, port).map(u16::try_from) else {
            continue;
        };
        let found = enforced(inquiry, pod, number, protocol(port)).await?;
        is_open &= found.is_open;
        match found.clients {
            None => {
                inquiry.skip(
                    ENFORCED,
                    "the pod's node does not enforce them",
                    Need::Verdict,
                );
                return None;
            }
            Some(0) => {
                let rules = policies.iter().flat_map(|it| Direction::Ingress.rules(it));
                let rules = rules.filter(|it| covers(it, pod, number, protocol(port)));
                let peers: Vec<_> = rules.flat_map(|it| items(&it["from"])).collect();
                let mut has_workload = false;
                for peer in peers {
                    has_workload = has_workload
                        || Box::pin(selects_workload(inquiry, peer, pod.namespace())).await;
                }
                if has_workload {
                    is_reachable = true;
                    facts.push(format!(
                        "port {number} admits a workload that has no running pod now"
                    ));
                }
                closed.push(format!("{number}/{}", protocol(port)));
                facts.extend((port["port"] != number).then(|| {
                    format!(
                        "policies see the targetPort {number}, not the Service's port {}",
                        port["port"]
                    )
                }));
            }
            Some(_) => is_reachable = true,
        }
    }
    if closed.is_empty() {
        let summary = "NetworkPolicies admit only some clients to the pod";
        return (!is_open).then(|| Cause::note(Code::Isolated, summary));
    }
    let severity = if is_reachable {
        Severity::Note
    } else {
        Severity::Problem
    };
    let summary = format!(
        "NetworkPolicies admit no running pod and no CIDR to port {}",
        some(closed)
    );
    Some(Cause::new(Code::Isolated, severity, summary).facts(facts))
}

/// A NetworkPolicy.
pub(super) async fn policy(inquiry: &mut Inquiry<'_>, policy: &Document) -> Finding {
    let wanted = selector(&policy["spec"]["podSelector"]);
    let path = Resource::POD
        .collection(policy.namespace())
        .labels(&wanted.to_string());
    let Some(pods) = inquiry.list(&Resource::POD, &path, Need::Verdict).await else {
        return Finding::new("its pods are unknown", None);
    };
    let summary = format!("selects {}", count(pods.len(), "pod"));
    if pods.is_empty() {
        return Finding::new(summary, without_pods(inquiry, policy, &wanted).await);
    }
    let is_isolated = |pod: &Document| {
        pod["status"]["podIP"].is_string() && pod["spec"]["hostNetwork"] != true && !has_ended(pod)
    };
    let sample = pods
        .iter()
        .filter_map(|it| inquiry.decode(&Resource::POD, it))
        .find(is_isolated);
    let Some(pod) = sample.filter(|_| Direction::Egress.applies(policy)) else {
        return Finding::new(summary, None);
    };
    let found = enforced(inquiry, &pod, cluster_dns::PORT, "UDP").await;
    if !found.is_some_and(|it| it.blocks_dns) {
        return Finding::new(summary, None);
    }
    // A pod that may connect to nothing needs no names.
    let policies = isolating(inquiry, &pod.meta, Direction::Egress, Need::Detail).await;
    let is_sealed = policies
        .iter()
        .all(|it| Direction::Egress.rules(it).is_empty());
    let severity = if is_sealed {
        Severity::Note
    } else {
        Severity::Problem
    };
    let cause = Cause::new(
        Code::Isolated,
        severity,
        "no egress rule lets the pod query cluster DNS",
    )
    .at(pod.link());
    Finding::new(summary, [prescribe(cause, &policies, &MissingRules::DNS)])
}

/// A policy may be meant for the pods that a workload will create.
async fn without_pods(
    inquiry: &mut Inquiry<'_>,
    policy: &Document,
    wanted: &LabelSelector,
) -> Option<Cause> {
    let namespace = policy.namespace();
    if wanted.is_everything() || workload::would_match(inquiry, namespace, wanted).await {
        return None;
    }
    let summary = format!(
        "the podSelector {wanted} matches no pod or workload in namespace {namespace}, so the policy has no effect"
    );
    let cause = Cause::note(Code::SelectorMatchesNothing, summary)
        .step("Correct spec.podSelector", policy.kubectl("edit", &[]))
        .step(
            "To list the pods' labels",
            kubectl(&["get", "pods"], namespace, &["--show-labels"]),
        );
    Some(cause)
}
