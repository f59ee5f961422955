//! Whether a Service's `targetPort` leads to a socket.
//!
//! A port need not be declared to work, and a declared one need not be open. So the pod's node is asked for its
//! listening sockets, and no traffic is sent to the pod.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use pintle_kube_types::access::Meta as _;
use pintle_kube_types::connection::{Hop, Outcome, Stage};
use pintle_kube_types::lookup::{items, text};
use pintle_rest::{ApiError, Object, Resource};
use pintle_util::sort::Order as _;
use serde::Deserialize;
use serde_json::Value;

use super::document::{Document, addresses, containers, number, plain};
use super::inquiry::{Inquiry, Need};
use super::pod::fix;
use super::symptom::Container;
use super::words::some;
use super::{Cause, Code, Severity, probe};

/// Seconds that a container without any socket counts as starting.
const STARTUP: i64 = 30;
/// Pods whose ports are checked.
const MAX_SAMPLES: usize = 5;

/// A node's page `/sockets`.
#[derive(Deserialize)]
pub(super) struct Sockets {
    tcp: Vec<SocketAddr>,
    udp: Vec<SocketAddr>,
}

impl Sockets {
    fn of(&self, protocol: &str) -> &[SocketAddr] {
        if protocol == "UDP" {
            &self.udp
        } else {
            &self.tcp
        }
    }

    pub(super) fn has_tcp(&self) -> bool {
        !self.tcp.is_empty()
    }

    pub(super) fn describe(&self, protocol: &str) -> String {
        let sockets = some(self.of(protocol).iter().map(ToString::to_string));
        format!("listening {protocol} sockets in the pod: {sockets}")
    }
}

pub(super) async fn listening(
    inquiry: &mut Inquiry<'_>,
    pod: &Document,
    need: Need,
) -> Option<Sockets> {
    let node = Resource::NODE.object("", text(&pod["spec"]["nodeName"]));
    let path = node
        .join("proxy")
        .join("sockets")
        .query("pod", &pod.meta.uid);
    let sockets = inquiry.via_node(pod, &path).await.and_then(|body| {
        serde_json::from_slice(&body).map_err(|error| ApiError::decode(&path.path, &error))
    });
    let what = if inquiry.is_survey() {
        "the ports that some pods listen on".to_owned()
    } else {
        format!("the ports that {} listens on", pod.link())
    };
    inquiry.checked(&what, sockets, need)
}

pub(super) fn protocol(port: &Value) -> &str {
    port["protocol"].as_str().unwrap_or("TCP")
}

/// The ports of the containers that keep running.
pub(super) fn declared(pod: &Document) -> impl Iterator<Item = &Value> {
    let running = containers(pod).filter(|it| !Container::of(pod, text(&it["name"])).is_init);
    running.flat_map(|container| items(&container["ports"]))
}

fn describe_declared(pod: &Document) -> String {
    let ports = declared(pod).map(|port| match text(&port["name"]) {
        "" => format!("{}/{}", port["containerPort"], protocol(port)),
        name => format!("{}/{} ({name})", port["containerPort"], protocol(port)),
    });
    format!("declared ports: {}", some(ports))
}

/// The number that a Service port leads to in this pod; `None` if the pod has no port of that name.
pub(super) fn target(pod: &Document, port: &Value) -> Option<i64> {
    match &port["targetPort"] {
        Value::String(name) => declared(pod)
            .find(|it| it["name"] == name.as_str() && protocol(it) == protocol(port))
            .map(|it| number(&it["containerPort"])),
        target if number(target) == 0 => Some(number(&port["port"])),
        target => Some(number(target)),
    }
}

/// Whether the pod's spec mentions the port.
fn is_mentioned(pod: &Document, target: i64, wanted: &str) -> bool {
    let probes = containers(pod)
        .flat_map(|it| ["readinessProbe", "livenessProbe", "startupProbe"].map(|kind| &it[kind]));
    declared(pod).any(|it| it["containerPort"] == target && protocol(it) == wanted)
        || (wanted == "TCP" && probes.map(probe::port).any(|port| *port == target))
}

/// Whether the pod can forward a port without a socket, as a service mesh or a virtual machine does.
pub(super) fn can_redirect(pod: &Document) -> bool {
    let is_capable = |container: &Value| {
        let security = &container["securityContext"];
        let added = items(&security["capabilities"]["add"]);
        security["privileged"] == true || added.iter().any(|it| it == "NET_ADMIN" || it == "ALL")
    };
    containers(pod).any(is_capable) || pod.meta.labels.contains_key("kubevirt.io")
}

/// One pod of each of the largest controllers, with the number of pods that it stands for.
pub(super) fn samples(inquiry: &mut Inquiry<'_>, ready: &[&Object]) -> Vec<(Document, usize)> {
    let mut groups: BTreeMap<&str, (&Object, usize)> = BTreeMap::new();
    for pod in ready {
        let owner = pod.meta.controller().map_or(&pod.meta.uid, |it| &it.uid);
        groups.entry(owner).or_insert((pod, 0)).1 += 1;
    }
    let mut groups: Vec<(&Object, usize)> = groups.into_values().collect();
    groups.order_by_key(|(_, size)| std::cmp::Reverse(*size));
    groups.truncate(MAX_SAMPLES);
    let mut samples = Vec::new();
    for (object, size) in groups {
        samples.extend(
            inquiry
                .decode(&Resource::POD, object)
                .map(|pod| (pod, size)),
        );
    }
    samples
}

/// Checks the Service's ports against one of the ready pods of each controller.
pub(super) async fn check(
    inquiry: &mut Inquiry<'_>,
    service: &Document,
    ready: &[&Object],
) -> Vec<Cause> {
    let ports = items(&service["spec"]["ports"]);
    let samples = samples(inquiry, ready);
    let mut causes = Vec::new();
    for (pod, size) in &samples {
        let mut found = Vec::new();
        let mut numbered = Vec::new();
        for port in ports {
            match target(pod, port) {
                Some(target) if protocol(port) == "SCTP" => {
                    if !is_mentioned(pod, target, "SCTP") {
                        let reason = "nodes do not report SCTP sockets, and the pod does not declare the port";
                        unconfirmed(inquiry, service, port, reason);
                    }
                }
                Some(target) => numbered.push((port, target)),
                // A named port may be meant for only some of the pods.
                None if samples
                    .iter()
                    .any(|(other, _)| target(other, port).is_some()) =>
                {
                    found.push(unnamed(service, pod, port, Severity::Note));
                }
                None => found.push(unnamed(service, pod, port, Severity::Problem)),
            }
        }
        // Clients of a headless Service connect to the pod directly, whatever the targetPort.
        if !numbered.is_empty() && service["spec"]["clusterIP"] != "None" {
            found.extend(closed(inquiry, service, pod, &numbered).await);
        }
        for mut cause in found {
            cause.pods = *size;
            causes.push(cause.at(pod.link()));
        }
    }
    let is_sound = |pod: &&Document| {
        !causes
            .iter()
            .any(|it: &Cause| it.chain.contains(&pod.link()))
    };
    if let Some(sound) = samples.iter().map(|it| &it.0).find(is_sound) {
        let fact = format!(
            "the selector {} selects pods of several controllers, and pod {} of another one does serve the port",
            service.selector(),
            sound.name()
        );
        for cause in causes
            .iter_mut()
            .filter(|it| it.severity == Severity::Problem)
        {
            let change = "If this pod is not a backend, add a label to the selector that only the backends have";
            *cause = cause
                .clone()
                .fact(&fact)
                .prefer(|cause| cause.step(change, service.kubectl("edit", &[])));
        }
    }
    causes
}

/// Warns of a port that may well work, but was not seen to.
fn unconfirmed(inquiry: &mut Inquiry<'_>, service: &Document, port: &Value, reason: &str) {
    let what = format!(
        "whether port {} of {}/{} is served",
        port["port"],
        service.namespace(),
        service.name()
    );
    inquiry.skip(&what, reason, Need::Caveat);
}

fn unnamed(service: &Document, pod: &Document, port: &Value, severity: Severity) -> Cause {
    let summary = format!(
        "port {} has the targetPort {}, and the pod has no {} port of that name",
        port["port"],
        plain(&port["targetPort"]),
        protocol(port),
    );
    Cause::new(Code::WrongTargetPort, severity, summary)
        .fact(describe_declared(pod))
        .step(
            "Set targetPort to the name or number of one of the pod's ports",
            service.kubectl("edit", &[]),
        )
}

async fn closed(
    inquiry: &mut Inquiry<'_>,
    service: &Document,
    pod: &Document,
    ports: &[(&Value, i64)],
) -> Vec<Cause> {
    // Without the node's page, only a declaration or a probe of this ready pod is evidence of a socket.
    let is_doubtful = |(port, target): &(&Value, i64)| !is_mentioned(pod, *target, protocol(port));
    let need = if ports.iter().any(is_doubtful) {
        Need::Verdict
    } else {
        Need::Detail
    };
    let Some(sockets) = listening(inquiry, pod, need).await else {
        let notes = ports
            .iter()
            .filter(|it| is_doubtful(it))
            .map(|(port, target)| {
                let summary = format!(
                    "port {} targets port {target}, which the pod does not declare",
                    port["port"]
                );
                Cause::note(Code::WrongTargetPort, summary)
                    .fact(describe_declared(pod))
                    .fact("an undeclared port works if the application listens on it")
                    .step(
                        "If it does not, correct targetPort",
                        service.kubectl("edit", &[]),
                    )
            });
        return notes.collect();
    };
    let starts =
        containers(pod).filter_map(|it| Container::of(pod, text(&it["name"])).running_since());
    let is_young = inquiry.age(starts.max()) < STARTUP;
    let mut causes = Vec::new();
    for (port, target) in ports {
        let all = sockets.of(protocol(port));
        let bound: Vec<&SocketAddr> = all
            .iter()
            .filter(|it| i64::from(it.port()) == *target)
            .collect();
        if bound.iter().any(|it| !it.ip().to_canonical().is_loopback()) {
            causes.extend(wrong_address(inquiry, service, pod, port, &bound).await);
            continue;
        }
        let severity = if can_redirect(pod) {
            let reason = "its pod has no socket for it, but may forward it without one";
            unconfirmed(inquiry, service, port, reason);
            Severity::Note
        } else if is_young && all.is_empty() {
            Severity::Progressing
        } else {
            Severity::Problem
        };
        let what = if bound.is_empty() {
            "nothing listens"
        } else {
            "the pod listens only on loopback"
        };
        let summary = format!("port {} targets port {target}, where {what}", port["port"]);
        let cause = Cause::new(Code::WrongTargetPort, severity, summary)
            .fact(sockets.describe(protocol(port)))
            .fact(describe_declared(pod))
            .facts(
                can_redirect(pod)
                    .then(|| "the pod may forward the port without a socket".to_owned()),
            );
        let other = if protocol(port) == "UDP" {
            "TCP"
        } else {
            "UDP"
        };
        let has_other = sockets
            .of(other)
            .iter()
            .any(|it| i64::from(it.port()) == *target);
        causes.push(if bound.is_empty() && has_other {
            let cause = cause.fact(format!("the pod listens on that port with {other}"));
            cause.step(
                format!("Set the port's protocol to {other}"),
                service.kubectl("edit", &[]),
            )
        } else if !bound.is_empty() {
            listen_on_any(
                cause,
                pod,
                items(&service["spec"]["ipFamilies"]).iter().map(text),
            )
        } else if all.is_empty() {
            cause.step(
                "See why the application does not listen",
                pod.kubectl("logs", &["--all-containers"]),
            )
        } else {
            cause.step(
                "Set targetPort to a port that the pod listens on",
                service.kubectl("edit", &[]),
            )
        });
    }
    causes
}

fn family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "IPv4" } else { "IPv6" }
}

fn listen_on_any<'a>(
    cause: Cause,
    pod: &Document,
    mut families: impl Iterator<Item = &'a str>,
) -> Cause {
    let any = if families.any(|it| it == "IPv6") {
        "[::]"
    } else {
        "0.0.0.0"
    };
    fix(cause, pod, &format!("Have the application listen on {any}"))
}

/// The cause, if the sockets on a target port miss the pod's address in one of the Service's IP families.
async fn wrong_address(
    inquiry: &mut Inquiry<'_>,
    service: &Document,
    pod: &Document,
    port: &Value,
    bound: &[&SocketAddr],
) -> Option<Cause> {
    let families = items(&service["spec"]["ipFamilies"]);
    let target = bound.first()?.port();
    let mut endpoints = addresses(pod);
    endpoints.retain(|address| families.iter().any(|it| it == family(*address)));
    let mut missed = Vec::new();
    for address in &endpoints {
        let endpoint = SocketAddr::new(*address, target);
        if !accepts(inquiry, pod, bound, endpoint, protocol(port)).await {
            missed.push(family(*address));
        }
    }
    if missed.is_empty() {
        return None;
    }
    if missed.len() == endpoints.len() && can_redirect(pod) {
        let reason = "its pod has no socket at that address, but may forward it without one";
        unconfirmed(inquiry, service, port, reason);
    }
    // Most clients fall back on the other IP family.
    let severity = if missed.len() < endpoints.len() || can_redirect(pod) {
        Severity::Note
    } else {
        Severity::Problem
    };
    let summary = format!(
        "port {} targets port {target}, which is closed on the pod's {} address",
        port["port"],
        missed.join(" and ")
    );
    let cause = Cause::new(Code::WrongTargetPort, severity, summary)
        .fact(format!(
            "the Service's ipFamilies: {}",
            some(families.iter().map(text))
        ))
        .fact(format!(
            "sockets on that port: {}",
            some(bound.iter().map(ToString::to_string))
        ));
    Some(listen_on_any(cause, pod, missed.into_iter()))
}

/// Whether one of the sockets on the endpoint's port accepts connections to its address.
async fn accepts(
    inquiry: &mut Inquiry<'_>,
    pod: &Document,
    bound: &[&SocketAddr],
    endpoint: SocketAddr,
    protocol: &str,
) -> bool {
    let covers = |ip: IpAddr| {
        ip == endpoint.ip() || (ip.is_unspecified() && ip.is_ipv4() == endpoint.is_ipv4())
    };
    if bound.iter().any(|it| covers(it.ip().to_canonical())) {
        return true;
    }
    if !bound
        .iter()
        .any(|it| it.is_ipv6() && it.ip().is_unspecified())
    {
        return false;
    }
    // `[::]` accepts IPv4 unless the socket has IPV6_V6ONLY, which only the page `/connection` reports.
    let path = Resource::NODE
        .object("", text(&pod["spec"]["nodeName"]))
        .join("proxy")
        .join("connection")
        .query("from", &endpoint.ip().to_string())
        .query("to", &endpoint.to_string())
        .query("protocol", protocol);
    let hop = inquiry.via_node(pod, &path).await.and_then(|body| {
        serde_json::from_slice::<Hop>(&body).map_err(|error| ApiError::decode(&path.path, &error))
    });
    let hop = inquiry.checked("whether sockets on [::] accept IPv4", hop, Need::Detail);
    let mut checks = hop
        .iter()
        .flat_map(|it| &it.branches)
        .flat_map(|it| &it.checks);
    !checks.any(|it| it.stage == Stage::Socket && it.result == Outcome::Failed)
}
