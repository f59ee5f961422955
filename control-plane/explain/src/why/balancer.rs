//! Services that lack an external address or port that they ask for.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Service};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::cluster_config::{
    self as config, CLASSES, NODE_ADDRESSES, POOLS, RANGES, Spec,
};
use pintle_kube_types::external::{Claim, Claims, ExternalPort, Field, QUEUE_PLACES};
use pintle_kube_types::load_balancer::{
    HOLD, POOL_ANNOTATIONS, PORT_IN_USE, PORT_TAKEN, PROXY, is_held,
};
use pintle_reason::NOT_SERVED;
use serde_json::{Value, json};

use super::announcement::CONFIG;
use super::document::{AnySpec, Subject as _};
use super::inquiry::{Event, Inquiry, Need};
use super::service_fields::{Protocol as _, ServiceFields as _};
use super::words::{Command, kubectl, some};
use super::{Cause, Code, Link, Severity};

/// Seconds that a load balancer may take to assign an address.
const ADDRESS_TIMEOUT: i64 = 120;
const SUMMARY: &str = "the LoadBalancer has no external address";
const NAME_A_POOL: &str = "Name a pool that admits the Service and has a free address";
const FREE_THE_PORT: &str = "Give the Service another port, or move the host's program or the pod's hostPort to another one";

/// The manual's warning about `loadBalancerNodeAddresses`.
pub(super) const OPENS_NODE_PORTS: &str = "everyone who may create a Service can then open ports on the nodes, \
    which the input rules of the host's firewall do not cover";
const OTHER_PORT: &str = "Choose another address or port, or remove it from the other Service";
const REQUESTS: [&str; 4] = [
    "metallb.io/loadBalancerIPs",
    "metallb.universe.tf/loadBalancerIPs",
    "lbipam.cilium.io/ips",
    "io.cilium/lb-ipam-ips",
];

pub(super) async fn causes(inquiry: &mut Inquiry<'_>, service: &Service) -> Vec<Cause> {
    let ingress = service.ingress();
    let mut causes = Vec::from_iter(contested(inquiry, service).await);
    if service.type_() != "LoadBalancer" {
        return causes;
    }
    if ingress.is_empty() {
        let cause = no_address(inquiry, service).await;
        causes.push(cause.facts(port_owners(inquiry, service).await));
        return causes;
    }
    causes.extend(refused_ports(ingress));
    for summary in shortfalls(service, ingress) {
        let events = inquiry.events(service, Need::Detail).await;
        let refusal = events
            .iter()
            .find(|event| event.reason == "AllocationFailed");
        let cause = Cause::problem(Code::NoAddress, summary).facts(refusal.map(Event::describe));
        let cause = cause.facts(port_owners(inquiry, service).await);
        causes.push(cause.step("Request only what is free", service.kubectl("edit", &[])));
    }
    if named_pool(service).is_some()
        && let Some(settings) = settings(inquiry).await
    {
        causes.extend(unknown_pool(service, &settings));
        causes.extend(outside_pool(inquiry, service, &settings).await);
    }
    causes
}

/// The lists of addresses that a Service requests.
fn requests(service: &Service) -> impl Iterator<Item = &str> {
    let annotations = REQUESTS.iter().filter_map(|key| service.annotation(key));
    annotations.chain(service.spec.or_zero().load_balancer_ip.as_deref())
}

/// What a Service with some addresses still lacks.
fn shortfalls(service: &Service, ingress: &[LoadBalancerIngress]) -> Vec<String> {
    let given: Vec<IpAddr> = ingress
        .iter()
        .filter_map(|entry| entry.ip.or_zero().parse().ok())
        .collect();
    // Behind a host name, a load balancer may have any address.
    if given.len() < ingress.len() {
        return Vec::new();
    }
    let mut found = Vec::new();
    let requested = requests(service).flat_map(|list| list.split(','));
    let mut requested = requested.filter_map(|address| address.trim().parse::<IpAddr>().ok());
    if let Some(address) = requested.find(|address| !given.contains(address)) {
        let has = some(given.iter().map(ToString::to_string));
        found.push(format!("the Service requests {address}, but has {has}"));
    }
    if service.spec.or_zero().ip_family_policy.or_zero() == "RequireDualStack" {
        for (family, is_ipv4) in [("IPv4", true), ("IPv6", false)] {
            if !given.iter().any(|address| address.is_ipv4() == is_ipv4) {
                found.push(format!(
                    "the Service requires both IP families, but has no {family} address"
                ));
            }
        }
    }
    let mut ports = ingress.iter().flat_map(|entry| entry.ports.or_zero());
    if let Some(port) = ports.find(|port| port.error.or_zero() == PORT_TAKEN) {
        found.push(format!(
            "port {}/{} of the nodes' addresses belongs to another Service",
            port.port, port.protocol
        ));
    }
    found
}

fn key(service: &Service) -> String {
    format!("{}/{}", service.namespace(), service.name())
}

/// Whether one of its addresses is a node's own.
fn is_at_nodes(service: &Service) -> bool {
    (service.ingress().iter()).any(|entry| entry.ip_mode.or_zero() == PROXY)
}

/// Whether the Service still asks for the address of which a node has said this. Its status tells of the nodes' own.
pub(super) fn asks_for(service: &Service, message: &str) -> bool {
    let named = NOT_SERVED
        .find(message)
        .and_then(|[_, address, protocol, _]| {
            let address: SocketAddr = address.parse().ok()?;
            ExternalPort::new(address.ip(), address.port().into(), Some(protocol))
        });
    named.is_some_and(|at| Claim::of(service).ports.contains_key(&at))
}

/// The Services that serve one of this Service's ports at the nodes' addresses.
async fn port_owners(inquiry: &mut Inquiry<'_>, service: &Service) -> Vec<String> {
    let all = inquiry.all::<Service>("", Need::Detail).await;
    let is_wanted = |at: &&ExternalPort| {
        (service.ports().iter()).any(|port| {
            ExternalPort::new(at.address, port.port, port.protocol.as_deref()) == Some(**at)
        })
    };
    let others = all
        .iter()
        .flatten()
        .filter(|other| key(other) != key(service) && is_at_nodes(other));
    let owners = others.filter_map(|other| {
        let mut ports = Claim::with_nodes(other).ports;
        ports.retain(|_, field| *field == Field::LoadBalancer);
        Some(format!(
            "Service {} serves {}",
            key(other),
            ports.keys().find(is_wanted)?
        ))
    });
    owners.collect()
}

/// A port of the Service at which the nodes serve another one.
async fn contested(inquiry: &mut Inquiry<'_>, service: &Service) -> Option<Cause> {
    let is_queued = service.annotation(QUEUE_PLACES).is_some();
    if !is_queued && service.spec.or_zero().external_ips.or_zero().is_empty() {
        return None;
    }
    let need = if is_queued {
        Need::Verdict
    } else {
        Need::Detail
    };
    let all = inquiry.all::<Service>("", need).await?;
    let own_key = key(service);
    let own = Claim::with_nodes(service);
    let mut claims = Claims::default();
    let mut hidden = None;
    for other in all.iter().filter(|other| {
        other.type_() == "LoadBalancer" || other.spec.or_zero().external_ips.is_some()
    }) {
        claims.change(&key(other), None, Some(&Claim::with_nodes(other)));
        if key(other) != own_key && is_at_nodes(other) {
            hidden =
                hidden.or_else(|| hidden_node_port(service, other).map(|port| (port, key(other))));
        }
    }
    let external = own.ports.iter();
    let mut external =
        external.filter(|(_, field)| matches!(field, Field::ExternalIp | Field::LoadBalancer));
    let lost = external.find_map(|(at, _)| {
        let owner = claims
            .claimants(at)
            .next()
            .filter(|owner| **owner != own_key)?;
        Some(format!(
            "{at} belongs to Service {owner}, which asked for it first"
        ))
    });
    let hidden = hidden.map(|(port, owner)| {
        format!("the NodePort {port} is hidden by Service {owner}, which has that port at the nodes' addresses")
    });
    Some(
        Cause::problem(Code::NotServed, lost.or(hidden)?)
            .step(OTHER_PORT, service.kubectl("edit", &[])),
    )
}

/// A NodePort of the Service that is a port of the load balancer.
fn hidden_node_port(service: &Service, balancer: &Service) -> Option<i32> {
    let hidden = service.ports().iter().find(|own| {
        let mut others = balancer.ports().iter();
        others.any(|other| Some(other.port) == own.node_port && other.protocol() == own.protocol())
    });
    hidden?.node_port
}

pub(super) async fn settings(inquiry: &mut Inquiry<'_>) -> Option<Spec> {
    let found = inquiry
        .get_any(&CONFIG, "", config::NAME, Need::Detail)
        .await;
    let AnySpec { spec } = inquiry.parse(&found.found()?)?;
    Some(Spec::from_json(&spec))
}

fn named_pool(service: &Service) -> Option<&str> {
    let names = POOL_ANNOTATIONS
        .iter()
        .filter_map(|key| service.annotation(key));
    names.map(str::trim).find(|name| !name.is_empty())
}

/// A cluster without named pools ignores the annotation.
fn unknown_pool(service: &Service, settings: &Spec) -> Option<Cause> {
    let (name, pools) = (named_pool(service)?, &settings.load_balancer_pools);
    if pools.is_empty() || pools.iter().any(|it| it.name == name) {
        return None;
    }
    let summary = format!("the Service requests the address pool {name}, which does not exist");
    let cause = Cause::problem(Code::NoAddress, summary)
        .fact(format!(
            "{POOLS}: {}",
            some(pools.iter().map(|it| &it.name))
        ))
        .step(
            "Correct its address-pool annotation",
            service.kubectl("edit", &[]),
        )
        .step(format!("Or add the pool to {POOLS}"), edit_settings());
    Some(cause)
}

/// A Service keeps its address while the pool that it requests refuses it.
async fn outside_pool(
    inquiry: &mut Inquiry<'_>,
    service: &Service,
    settings: &Spec,
) -> Option<Cause> {
    let (name, pools) = (named_pool(service)?, &settings.load_balancer_pools);
    let pool = pools.iter().find(|it| it.name == name)?;
    let ingress = service.ingress().iter();
    let mut addresses = ingress.filter_map(|entry| entry.ip.or_zero().parse().ok());
    let address = addresses.find(|it| !pool.contains(*it))?;
    let events = inquiry.events(service, Need::Detail).await;
    let refusal = events.iter().find(|it| it.reason == "AllocationFailed");
    let summary = format!("the Service requests the address pool {name}, but has {address}");
    let cause = Cause::problem(Code::NoAddress, summary)
        .facts(refusal.map(Event::describe))
        .step(NAME_A_POOL, service.kubectl("edit", &[]));
    Some(cause)
}

/// The ports that a node's host uses.
fn refused_ports(ingress: &[LoadBalancerIngress]) -> Vec<Cause> {
    let mut refused: BTreeMap<(i32, &str), Vec<&str>> = BTreeMap::new();
    for entry in ingress {
        for port in entry
            .ports
            .or_zero()
            .iter()
            .filter(|port| port.error.or_zero() == PORT_IN_USE)
        {
            let port = (port.port, port.protocol.as_str());
            refused.entry(port).or_default().push(entry.ip.or_zero());
        }
    }
    let causes = refused.into_iter().map(|((port, protocol), addresses)| {
        let summary = format!(
            "port {port}/{protocol} is not served at {}, where the node's host uses it",
            some(addresses)
        );
        Cause::problem(Code::NotServed, summary).advise(FREE_THE_PORT)
    });
    causes.collect()
}

fn set(key: &str, value: &Value) -> Command {
    Command {
        line: config::patch_command(&json!({key: value})),
        change: None,
    }
}

pub(super) fn edit_settings() -> Option<Command> {
    kubectl(&["edit", "clusterconfig", config::NAME], "", &[])
}

async fn no_address(inquiry: &mut Inquiry<'_>, service: &Service) -> Cause {
    if is_held(service.annotation(HOLD)) {
        return Cause::problem(
            Code::NoAddress,
            format!("the annotation {HOLD} keeps the LoadBalancer from getting its address"),
        )
        .step(
            "If no other cluster announces the address, release it",
            service.kubectl("annotate", &[&format!("{HOLD}-")]),
        )
        .requires("no other cluster announces the address");
    }
    let events = inquiry.events(service, Need::Detail).await;
    // The controller records an ignored annotation along with the cause.
    let failure = events
        .iter()
        .find(|it| it.is_warning && it.reason != "InvalidAnnotation");
    let severity = match failure {
        Some(_) => Severity::Problem,
        None => inquiry.overdue(service.created(), ADDRESS_TIMEOUT),
    };
    let cause = |summary: &str| {
        Cause::new(Code::NoAddress, severity, summary).facts(failure.map(Event::describe))
    };
    let settings = settings(inquiry).await;
    if let Some(class) = service.spec.or_zero().load_balancer_class.as_deref() {
        let classes = settings.as_ref().map(|it| it.load_balancer_classes.clone());
        if !classes.iter().flatten().any(|it| it == class) {
            let added = classes.map(|all| [all, vec![class.to_owned()]].concat());
            return cause(&format!(
                "no controller of the loadBalancerClass {class} has assigned an address"
            ))
            .step(
                format!(
                    "If none is installed, add the class to {CLASSES}, so that Pintle serves it"
                ),
                added.map(|it| set(CLASSES, &json!(it))),
            )
            .advise("Otherwise check that controller");
        }
    }
    if let Some(cause) = settings.as_ref().and_then(|it| unknown_pool(service, it)) {
        return cause;
    }
    let is_off = settings
        .as_ref()
        .map(|it| it.pools().is_empty() && it.load_balancer_node_addresses != Some(true));
    if is_off == Some(true) {
        let cause = cause(SUMMARY)
            .at(Link::new(&CONFIG.kind, "", config::NAME))
            .fact("the cluster has no addresses for load balancers")
            .step(
                format!("Add unused addresses of the nodes' subnet to {RANGES}"),
                edit_settings(),
            );
        return offer_node_addresses(cause);
    }
    let has_request = requests(service).next().is_some();
    let pool = named_pool(service)
        .filter(|_| settings.iter().any(|it| !it.load_balancer_pools.is_empty()));
    let has_nodes = settings.is_some_and(|it| it.load_balancer_node_addresses == Some(true));
    match failure {
        _ if severity != Severity::Problem => cause(SUMMARY),
        Some(event) if event.reason == "HostPortInUse" => cause(SUMMARY).advise(FREE_THE_PORT),
        _ if has_request => cause(SUMMARY).step(
            format!("Request no address, or a free one of {RANGES} or {POOLS}"),
            service.kubectl("edit", &[]),
        ),
        _ if pool.is_some() => cause(SUMMARY)
            .step(NAME_A_POOL, service.kubectl("edit", &[]))
            .step(format!("Or change its pool in {POOLS}"), edit_settings()),
        _ if has_nodes => cause(SUMMARY)
            .advise("At the nodes' addresses, use ports that no other Service has")
            .step(
                format!("Or add unused addresses to {RANGES} or {POOLS}"),
                edit_settings(),
            ),
        _ => offer_node_addresses(cause(SUMMARY).step(
            format!("Add addresses to {RANGES} or to a pool that admits the Service"),
            edit_settings(),
        )),
    }
}

fn offer_node_addresses(cause: Cause) -> Cause {
    cause
        .step(
            "Or serve LoadBalancers at the nodes' own addresses",
            Some(set(NODE_ADDRESSES, &json!(true))),
        )
        .warns(OPENS_NODE_PORTS)
}
