//! Follows a connection from node to node, to each of its endpoints.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::Pod;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::cluster_dns;
use pintle_kube_types::cluster_policy::patterns_of;
use pintle_kube_types::connection::{Branch, Check, Hop, Outcome, Stage};
use pintle_rest::ApiError;
use pintle_util::text::count;

use super::{Observation, Walk, page};
use crate::why::document::{Subject as _, pairs};
use crate::why::inquiry::Need;
use crate::why::isolation::{self, Direction};
use crate::why::missing_rules::MissingRules;
use crate::why::pod::fix;
use crate::why::words::Command;
use crate::why::{Cause, Code, Link, cluster_policy, has_problem, ports};

/// Pages that one trace requests. It also ends a loop between nodes that disagree.
const MAX_REQUESTS: usize = 130;

/// The paths to the addresses of one IP family.
#[derive(Default)]
pub(super) struct Trace {
    pub(super) steps: Vec<Observation>,
    pub(super) causes: Vec<Cause>,
    /// The worst result on each path.
    ends: Vec<Outcome>,
}

/// A part of a path, on one node.
#[derive(Clone)]
struct Leg {
    node: String,
    to: SocketAddr,
    /// Whether `to` is an endpoint, and not the address that the client uses.
    is_endpoint: bool,
    /// The Service that it has passed, and the address that it used.
    service: Option<(Link, SocketAddr)>,
    worst: Outcome,
}

enum Task {
    /// Ask the node about packets from this address.
    Ask(IpAddr),
    Follow(Branch),
}

impl Trace {
    pub(super) fn result(&self) -> Outcome {
        self.ends.iter().copied().max().unwrap_or(Outcome::Unknown)
    }

    /// Whether it ends before it leaves the pod. Resolvers put such addresses last (RFC 6724).
    pub(super) fn has_no_route(&self) -> bool {
        self.steps
            .iter()
            .all(|it| it.endpoint.is_none() && it.check.stage == Stage::Route)
    }

    pub(super) fn summary(&self) -> String {
        let failed = self
            .ends
            .iter()
            .filter(|it| **it == Outcome::Failed)
            .count();
        let all = count(self.ends.len(), "endpoint");
        match self.result() {
            Outcome::Ok => format!("every step passes, to {all}"),
            Outcome::Unknown => "no observed step blocks it".to_owned(),
            Outcome::Failed if failed == self.ends.len() => "connections fail".to_owned(),
            Outcome::Failed => format!("connections to {failed} of {all} fail"),
        }
    }

    fn push(&mut self, leg: &mut Leg, check: Check) {
        leg.worst = leg.worst.max(check.result);
        self.steps.push(Observation {
            check,
            node: leg.node.clone(),
            endpoint: leg.is_endpoint.then_some(leg.to),
        });
    }

    fn end(&mut self, mut leg: Leg, check: Check) {
        self.push(&mut leg, check);
        self.ends.push(leg.worst);
    }
}

impl Walk<'_> {
    pub(super) async fn trace(&mut self, destinations: &[SocketAddr], protocol: &str) -> Trace {
        let mut trace = Trace::default();
        let mut stack = self.start(destinations, &mut trace);
        let mut failures: HashMap<String, ApiError> = HashMap::new();
        let (mut requests, mut explained) = (0, Vec::new());
        while let Some((mut leg, task)) = stack.pop() {
            let from = match task {
                Task::Ask(from) => from,
                Task::Follow(branch) => {
                    self.follow(&mut leg, &branch, &mut trace, &mut explained)
                        .await;
                    match branch.next {
                        Some((node, from)) => stack.push((Leg { node, ..leg }, Task::Ask(from))),
                        None => trace.ends.push(leg.worst),
                    }
                    continue;
                }
            };
            let stage = if leg.is_endpoint {
                Stage::Ingress
            } else {
                Stage::Service
            };
            requests += 1;
            if requests > MAX_REQUESTS {
                trace.end(
                    leg,
                    stage.check(Outcome::Unknown, "further endpoints were not examined"),
                );
                break;
            }
            let path = page(&leg.node, "connection")
                .query("from", &from.to_string())
                .query("to", &leg.to.to_string())
                .query("protocol", protocol);
            let hop = match failures.get(&leg.node) {
                Some(error) => Err(error.clone()),
                None => self.inquiry.api().json::<Hop>(&path).await,
            };
            match hop {
                Ok(hop) => stack.extend(self.translate(leg, hop, &mut trace).await),
                Err(error) => {
                    let (reason, causes) = self.unobserved(&leg.node, &error).await;
                    failures.insert(leg.node.clone(), error);
                    trace.causes.extend(causes);
                    trace.end(leg, stage.check(Outcome::Unknown, reason));
                }
            }
        }
        trace
    }

    fn start(&self, destinations: &[SocketAddr], trace: &mut Trace) -> Vec<(Leg, Task)> {
        let own: Vec<IpAddr> = self.client.held_ips().collect();
        let mut stack = Vec::new();
        for to in destinations.iter().rev() {
            let leg = Leg {
                node: self.node(),
                to: *to,
                is_endpoint: false,
                service: None,
                worst: Outcome::Ok,
            };
            // The host has addresses that the pod's status does not list.
            let has_any = to.ip().is_loopback() || self.client.host_network();
            let from = own.iter().find(|it| it.is_ipv4() == to.is_ipv4());
            if let Some(from) = from.or(own.first().filter(|_| has_any)) {
                stack.push((leg, Task::Ask(*from)));
            } else if trace.ends.is_empty() {
                let detail = format!("the pod has no address in the IP family of {}", to.ip());
                trace
                    .causes
                    .push(Cause::problem(Code::Unreachable, &detail));
                trace.end(leg, Stage::Route.check(Outcome::Failed, detail));
            }
        }
        stack
    }

    /// Records the Service step of a hop. Returns its branches, the first one last.
    async fn translate(&mut self, mut leg: Leg, hop: Hop, trace: &mut Trace) -> Vec<(Leg, Task)> {
        let service = hop
            .service
            .map(|(namespace, name)| Link::new("Service", &namespace, &name));
        if let (Some(service), Some(refusal)) = (&service, hop.refusal) {
            let (result, detail, causes) = self.refused(service, refusal, &leg.node).await;
            trace.causes.extend(causes);
            trace.end(leg, Stage::Service.check(result, detail));
            return Vec::new();
        }
        if hop.branches.is_empty() {
            let detail = format!("node {} reports no endpoint for {}", leg.node, leg.to);
            trace.end(leg, Stage::Service.check(Outcome::Unknown, detail));
            return Vec::new();
        }
        if hop.is_translated {
            let owner = service
                .as_ref()
                .map(|it| format!("Service {}/{}", it.namespace, it.name));
            let detail = format!(
                "node {} forwards {} ({}) to {}",
                leg.node,
                leg.to,
                owner.as_deref().unwrap_or("a hostPort"),
                count(hop.branches.len().saturating_add(hop.omitted), "endpoint"),
            );
            trace.push(&mut leg, Stage::Service.check(Outcome::Ok, detail));
            leg.service = service.map(|it| (it, leg.to));
        }
        if hop.omitted > 0 {
            let detail = format!("{} of them were not examined", hop.omitted);
            trace.end(leg.clone(), Stage::Service.check(Outcome::Unknown, detail));
        }
        leg.is_endpoint = true;
        let task = |it: Branch| {
            (
                Leg {
                    to: it.to,
                    ..leg.clone()
                },
                Task::Follow(it),
            )
        };
        hop.branches.into_iter().rev().map(task).collect()
    }

    /// Records the checks of a branch. The first failure of each stage gets a cause.
    async fn follow(
        &mut self,
        leg: &mut Leg,
        branch: &Branch,
        trace: &mut Trace,
        explained: &mut Vec<Stage>,
    ) {
        for mut check in branch.checks.iter().cloned() {
            if check.result == Outcome::Failed {
                let server = match branch.pod.as_ref().and_then(|it| it.split_once('/')) {
                    Some((namespace, name)) => self
                        .inquiry
                        .get::<Pod>(namespace, name, Need::Detail)
                        .await
                        .found(),
                    None => None,
                };
                if check.stage == Stage::Socket && server.as_ref().is_some_and(ports::can_redirect)
                {
                    check.result = Outcome::Unknown;
                    check
                        .detail
                        .push_str("; the pod may forward the port without a socket");
                } else if !explained.contains(&check.stage) {
                    explained.push(check.stage);
                    for mut cause in self.explain(leg, &check, server.as_ref()).await {
                        cause
                            .chain
                            .splice(..0, leg.service.iter().map(|(link, _)| link.clone()));
                        trace.causes.push(cause);
                    }
                }
            }
            trace.push(leg, check);
        }
    }

    async fn explain(&mut self, leg: &Leg, check: &Check, server: Option<&Pod>) -> Vec<Cause> {
        let problem = |code| Cause::problem(code, &check.detail);
        if let Some(denial) = &check.cluster_policy {
            let cause = problem(Code::Isolated);
            // A query to a nameserver is denied before any name is resolved.
            let name = (self.to.host.as_str(), &self.nameservers[..]);
            let resolver = cluster_policy::other_resolver(&cause, denial, self.client, name);
            if let Some(cause) = resolver.filter(|_| leg.to.port() != cluster_dns::PORT) {
                return vec![cause];
            }
            let patterns = patterns_of(&self.to.host);
            if leg.to.port() != cluster_dns::PORT
                && denial
                    .domains
                    .iter()
                    .any(|domain| patterns.contains(domain))
                && let Some(cause) =
                    cluster_policy::own_dns_server(&mut self.inquiry, denial.dns).await
            {
                return vec![cause];
            }
            if let Some(policy) = &denial.policy {
                let is_dns = Some(leg.to.ip()) == denial.dns;
                let fact = is_dns.then(|| {
                    "cluster DNS counts as a pod with k8s-app=kube-dns in kube-system".to_owned()
                });
                return vec![cluster_policy::blame(cause.facts(fact), policy)];
            }
        }
        let cause = match (check.stage, server) {
            (Stage::Egress | Stage::Ingress, _) => {
                self.denied(problem(Code::Isolated), leg, check.stage, server)
                    .await
            }
            (Stage::Socket, Some(pod)) => {
                if !pod.is_ready() && pod.uid() != self.client.uid() {
                    let causes = self.inquiry.follow(pod).await;
                    if has_problem(&causes) {
                        return causes;
                    }
                }
                let cause = problem(Code::NotListening)
                    .at(pod.link())
                    .advise(match &leg.service {
                        Some((service, _)) => format!("Check the targetPort of {service}"),
                        None if leg.to.ip().is_loopback() => {
                            "Loopback is the client's own pod; reach other pods by a Service's name"
                                .to_owned()
                        }
                        None => {
                            "Use the pod's own port; a headless Service does not translate ports"
                                .to_owned()
                        }
                    });
                let any = if leg.to.is_ipv4() { "0.0.0.0" } else { "[::]" };
                fix(
                    cause,
                    pod,
                    &format!("Or have the application listen on {any}:{}", leg.to.port()),
                )
            }
            (Stage::Socket, None) => problem(Code::NotListening).advise(format!(
                "Check the port, and the server on node {}",
                leg.node
            )),
            (Stage::Firewall, _) => problem(Code::Unreachable).at(Link::new("Node", "", &leg.node)),
            _ => problem(Code::Unreachable)
                .advise("Check the address: that of a pod or Service changes when it is recreated")
                .step(
                    "Test the network between the nodes",
                    Command::new(["pintle", "net", "check"].into_iter()),
                ),
        };
        vec![cause]
    }

    /// Adds the rules of the policies, and what they would have to match.
    async fn denied(
        &mut self,
        mut cause: Cause,
        leg: &Leg,
        stage: Stage,
        server: Option<&Pod>,
    ) -> Cause {
        let (direction, subject, peer) = match stage {
            Stage::Egress => (Direction::Egress, Some(self.client), server),
            _ => (Direction::Ingress, server, Some(self.client)),
        };
        let policies = match subject {
            Some(pod) => {
                isolation::isolating(&mut self.inquiry, pod, direction, Need::Detail).await
            }
            None => Vec::new(),
        };
        let is_dns = stage == Stage::Egress && leg.to.port() == cluster_dns::PORT;
        let advice = if is_dns {
            isolation::ALLOW_DNS
        } else {
            "Add a rule for this peer and port"
        };
        let mut missing = MissingRules::default();
        if stage == Stage::Egress && server.is_none() {
            Box::pin(missing.add(&mut self.inquiry, self.client, leg.to)).await;
        }
        cause = match missing.peers() {
            Some(_) => isolation::prescribe(cause, &policies, &missing),
            None => isolation::blame(cause, &policies, direction, advice),
        };
        match peer {
            Some(pod) if !pod.host_network() => {
                let labels = pairs(pod.labels());
                let (name, namespace) = (pod.name(), pod.namespace());
                cause = cause.fact(format!(
                    "pod {name} is in namespace {namespace}, with the labels {{{labels}}}"
                ));
            }
            _ if is_dns => {}
            _ => {
                cause = cause
                    .fact("nodes, hostNetwork pods and external addresses match only by ipBlock");
            }
        }
        let differs = |used: &SocketAddr| stage == Stage::Egress || used.port() != leg.to.port();
        let used = leg.service.as_ref().map(|(_, used)| *used).filter(differs);
        cause.facts(used.map(|used| {
            format!(
                "policies see the endpoint {}, not the Service's {used}",
                leg.to
            )
        }))
    }
}
