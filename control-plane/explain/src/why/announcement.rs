//! Load-balancer addresses that no node announces, and BGPNeighbors whose sessions fail.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Node, Service};
use pintle_kube_codec::Codec as _;
use pintle_kube_types::announce::{Announcer, EXCLUDED};
use pintle_kube_types::bgp::{self, Neighbor, RouteKind, covers};
use pintle_kube_types::cluster_config::{self as config, GROUP, Spec, VERSION};
use pintle_kube_types::load_balancer::PROXY;
use pintle_kube_types::lookup::{items, text};
use pintle_rest::Resource;
use serde_json::Value;

use super::document::Document;
use super::inquiry::{Inquiry, Need};
use super::words::{kubectl, some};
use super::{Cause, Code, Finding};

const NEIGHBOR: Resource = Resource::new(GROUP, VERSION, bgp::PLURAL, bgp::KIND, false);
pub(super) const CONFIG: Resource =
    Resource::new(GROUP, VERSION, config::PLURAL, config::KIND, false);
/// Seconds that an election or a new session may take.
const TIMEOUT: i64 = 15;
const MAX_FACTS: usize = 5;

pub(super) fn neighbor(inquiry: &Inquiry<'_>, neighbor: &Document) -> Finding {
    let status = &neighbor["status"];
    let [established, nodes] = ["established", "nodes"].map(|it| status[it].as_u64().unwrap_or(0));
    let summary = format!("{established} of {nodes} sessions are established");
    let (failures, severity) = (
        items(&status["failures"]),
        inquiry.overdue(neighbor.created(), TIMEOUT),
    );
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
        return Finding::new(summary, None);
    } else {
        let summary = format!(
            "not every node announces its routes to {}",
            text(&neighbor["spec"]["address"])
        );
        Cause::new(Code::NotAnnounced, severity, summary)
            .facts(
                failures
                    .iter()
                    .map(|it| format!("node {}: {}", text(&it["node"]), text(&it["message"]))),
            )
            .advise("Compare the spec with the router's configuration and log")
    };
    Finding::new(summary, [cause])
}

/// The causes in a Service that has a ready endpoint.
pub(super) async fn of_service(inquiry: &mut Inquiry<'_>, service: &Document) -> Vec<Cause> {
    let mut causes = Vec::new();
    if service["spec"]["type"] != "LoadBalancer" {
        return causes;
    }
    let announcer = Service::from_json_value(&service.json).map_or_default(|it| Announcer::of(&it));
    if service["spec"]["loadBalancerClass"].is_string() && announcer == Announcer::default() {
        return causes;
    }
    for ingress in items(&service["status"]["loadBalancer"]["ingress"]) {
        if ingress["ipMode"] != PROXY
            && let Ok(address) = text(&ingress["ip"]).parse()
        {
            causes.extend(of_address(inquiry, service, &announcer, address).await);
        }
    }
    causes
}

async fn of_address(
    inquiry: &mut Inquiry<'_>,
    service: &Document,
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
    let list = match inquiry.body(&NEIGHBOR.collection("")).await {
        // The server predates BGP.
        Err(error) if error.is_not_found() => Value::Null,
        result => Value::from_json(&inquiry.checked(bgp::PLURAL, result, Need::Detail)?).ok()?,
    };
    if items(&list["items"]).is_empty() {
        return Some(Vec::new());
    }
    let settings = Spec::from_json(
        &inquiry
            .get(&CONFIG, "", config::NAME, Need::Detail)
            .await
            .found()?["spec"],
    );
    let all = items(&list["items"]).iter().filter_map(|it| {
        Some((
            text(&it["metadata"]["name"]).to_owned(),
            Neighbor::resolve(&it["spec"], &settings)?,
        ))
    });
    Some(all.collect())
}

/// Why the selected nodes do not announce the Service; `None` if one does, or if that is unknown.
async fn obstacles(
    inquiry: &mut Inquiry<'_>,
    service: &Document,
    neighbors: &[(String, Neighbor)],
) -> Option<Vec<String>> {
    let is_local = service["spec"]["externalTrafficPolicy"] == "Local";
    let mut hosts = BTreeSet::new();
    if is_local {
        let resource = Resource::ENDPOINT_SLICE;
        let path = resource
            .collection(service.namespace())
            .labels(&format!("kubernetes.io/service-name={}", service.name()));
        for slice in inquiry.list(&resource, &path, Need::Detail).await?.iter() {
            let slice = inquiry.decode(&resource, slice)?;
            let ready = items(&slice["endpoints"])
                .iter()
                .filter(|it| it["conditions"]["ready"] != false);
            hosts.extend(ready.map(|it| text(&it["nodeName"]).to_owned()));
        }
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
        let node: Node = inquiry.checked("nodes", object.decode(), Need::Detail)?;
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
