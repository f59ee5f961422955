//! Load-balancer addresses that no node announces, and BGPNeighbors whose sessions fail.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Node, Service};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::announce::{Announcer, EXCLUDED};
use pintle_kube_types::bgp::{self, Neighbor, RouteKind, covers};
use pintle_kube_types::cluster_config::{self as config, GROUP, VERSION};
use pintle_kube_types::load_balancer::PROXY;
use pintle_rest::Resource;
use serde::Deserialize;

use super::document::{AnySpec, Document};
use super::inquiry::{Inquiry, Need};
use super::service_fields::{ServiceFields as _, ready_in};
use super::words::{kubectl, some};
use super::{Cause, Code, Finding, balancer, service};

const NEIGHBOR: Resource = Resource::new(GROUP, VERSION, bgp::PLURAL, bgp::KIND, false);
pub(super) const CONFIG: Resource =
    Resource::new(GROUP, VERSION, config::PLURAL, config::KIND, false);
/// Seconds that an election or a new session may take.
const TIMEOUT: i64 = 15;
const MAX_FACTS: usize = 5;

/// What a BGPNeighbor says of its sessions.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Sessions {
    spec: Router,
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Router {
    address: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Status {
    established: u64,
    nodes: u64,
    failures: Vec<Failure>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Failure {
    node: String,
    message: String,
}

pub(super) fn neighbor(inquiry: &mut Inquiry<'_>, neighbor: &Document) -> Option<Finding> {
    let Sessions { spec, status } = inquiry.parse(neighbor)?;
    let Status {
        established,
        nodes,
        failures,
    } = status;
    let summary = format!("{established} of {nodes} sessions are established");
    let severity = inquiry.overdue(neighbor.created(), TIMEOUT);
    let cause = if nodes == 0 {
        Cause::new(
            Code::SelectorMatchesNothing,
            severity,
            "spec.nodeSelector matches no node",
        )
        .step(
            "Compare it with the nodes' labels",
            kubectl(&["get", "nodes"], "", &["--show-labels"]),
        )
    } else if failures.is_empty() {
        return Some(Finding::new(summary, None));
    } else {
        let summary = format!("not every node announces its routes to {}", spec.address);
        Cause::new(Code::NotAnnounced, severity, summary)
            .facts(
                failures
                    .iter()
                    .map(|failure| format!("node {}: {}", failure.node, failure.message)),
            )
            .advise("Compare the spec with the router's configuration and log")
    };
    Some(Finding::new(summary, [cause]))
}

/// The causes in a Service that has a ready endpoint.
pub(super) async fn of_service(inquiry: &mut Inquiry<'_>, service: &Service) -> Vec<Cause> {
    let mut causes = Vec::new();
    if service.type_() != "LoadBalancer" {
        return causes;
    }
    let announcer = Announcer::of(service);
    if service.spec.or_zero().load_balancer_class.is_some() && announcer == Announcer::default() {
        return causes;
    }
    for ingress in service.ingress() {
        if ingress.ip_mode.or_zero() != PROXY
            && let Ok(address) = ingress.ip.or_zero().parse()
        {
            causes.extend(of_address(inquiry, service, &announcer, address).await);
        }
    }
    causes
}

async fn of_address(
    inquiry: &mut Inquiry<'_>,
    service: &Service,
    announcer: &Announcer,
    address: IpAddr,
) -> Option<Cause> {
    let is_elected = announcer.elected.contains(&address);
    if is_elected && announcer.node.is_some() {
        return None;
    }
    let (neighbors, others): (Vec<_>, Vec<_>) = (all_neighbors(inquiry).await?.into_iter())
        .partition(|(_, it)| covers(&it.cidrs(RouteKind::LoadBalancer), address));
    let severity = inquiry.overdue(service.created(), TIMEOUT);
    let cause = Cause::new(
        Code::NotAnnounced,
        severity,
        format!("no node announces {address}"),
    );
    if !neighbors.is_empty() {
        let facts = obstacles(inquiry, service, &neighbors).await?;
        Some(cause.facts(facts).step(
            "See the sessions",
            kubectl(&["get", bgp::PLURAL], "", &["-o", "wide"]),
        ))
    } else if is_elected {
        Some(cause.advise(format!(
            "It needs a Ready node in its subnet without the label {EXCLUDED}, and with externalTrafficPolicy: Local an endpoint on that node"
        )))
    } else {
        let summary = format!(
            "{address} is in no subnet that a node has reported, and no BGPNeighbor announces it"
        );
        let facts = others.iter().take(MAX_FACTS).map(|(name, it)| {
            let cidrs = some(
                it.cidrs(RouteKind::LoadBalancer)
                    .iter()
                    .map(ToString::to_string),
            );
            format!("LoadBalancer CIDRs of BGPNeighbor {name}: {cidrs}")
        });
        let change = if others.is_empty() {
            "Create a BGPNeighbor"
        } else {
            "Add it to a BGPNeighbor's spec.announce"
        };
        let cause = Cause::note(Code::NotAnnounced, summary)
            .facts(facts)
            .advise(format!("{change}, or route the address to a node"));
        // Without an announcer, the address is another controller's.
        announcer.node.is_some().then_some(cause)
    }
}

/// The neighbors with their names; `None` if they are unknown.
async fn all_neighbors(inquiry: &mut Inquiry<'_>) -> Option<Vec<(String, Neighbor)>> {
    let documents = inquiry.all_any(&NEIGHBOR, "", Need::Detail).await?;
    if documents.is_empty() {
        return Some(Vec::new());
    }
    let settings = balancer::settings(inquiry).await?;
    let mut neighbors = Vec::new();
    for document in &documents {
        let AnySpec { spec } = inquiry.parse(document)?;
        if let Some(neighbor) = Neighbor::resolve(&spec, &settings) {
            neighbors.push((document.name().to_owned(), neighbor));
        }
    }
    Some(neighbors)
}

/// Why the selected nodes do not announce the Service; `None` if one does, or if that is unknown.
async fn obstacles(
    inquiry: &mut Inquiry<'_>,
    service: &Service,
    neighbors: &[(String, Neighbor)],
) -> Option<Vec<String>> {
    let is_local = service.spec.or_zero().external_traffic_policy.or_zero() == "Local";
    let mut hosts = BTreeSet::new();
    if is_local {
        let slices = service::slices(inquiry, service, Need::Detail).await?;
        let ready = slices.iter().flat_map(ready_in);
        hosts.extend(ready.filter_map(|endpoint| endpoint.node_name.clone()));
    }
    let nodes = inquiry
        .list(
            &Resource::NODE,
            &Resource::NODE.collection(""),
            Need::Detail,
        )
        .await?;
    let mut facts = Vec::new();
    for object in nodes
        .iter()
        .filter(|it| !is_local || hosts.contains(&it.meta.name))
    {
        let node: Node = inquiry.decode_for(object, Need::Detail)?;
        for (name, _) in neighbors.iter().filter(|(_, it)| it.selects(&node)) {
            let state = match bgp::session_state(&node, name) {
                _ if bgp::is_excluded(&node) => format!("it has the label {EXCLUDED}"),
                bgp::SessionState::Down(reason) => reason,
                _ => return None,
            };
            facts.push(format!(
                "node {}, BGPNeighbor {name}: {state}",
                object.meta.name
            ));
        }
    }
    facts.truncate(MAX_FACTS);
    if facts.is_empty() {
        let which = if is_local {
            " with a ready endpoint, which externalTrafficPolicy: Local requires"
        } else {
            ""
        };
        facts.push(format!("its BGPNeighbors select no node{which}"));
    }
    Some(facts)
}
