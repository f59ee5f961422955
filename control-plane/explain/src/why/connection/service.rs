//! What the API adds to the Service step: ports by name, and why a node refuses a connection.

use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::connection::{Outcome, Refusal, Stage};

use super::Walk;
use super::destination::Port;
use super::name::{meant, service_of, uses_cluster_dns};
use crate::why::document::Subject as _;
use crate::why::inquiry::{Lookup, Need};
use crate::why::service_fields::{Protocol as _, ServiceFields as _};
use crate::why::words::{kubectl, plain, some};
use crate::why::{Cause, Code, Link, has_problem, pod, service};

fn describe_ports(service: &Service) -> String {
    let ports = service.ports().iter().map(|port| {
        let name = port
            .name
            .as_ref()
            .map_or_default(|name| format!("{name}, "));
        let target = port
            .target_port
            .as_ref()
            .map_or(port.port.to_string(), plain);
        format!(
            "{}/{} ({name}targetPort {target})",
            port.port,
            port.protocol()
        )
    });
    format!("its ports: {}", some(ports))
}

impl Walk<'_> {
    fn is_port(&self, port: &ServicePort) -> bool {
        let is_protocol = self.to.protocol.is_none_or(|it| it == port.protocol());
        match &self.to.port {
            Port::Number(it) => {
                port.port == i32::from(*it) && port.protocol() == self.to.protocol.unwrap_or("TCP")
            }
            Port::Name(it) => port.name.as_ref() == Some(it) && is_protocol,
            Port::Only => is_protocol,
        }
    }

    /// The port's number and protocol at the host with this canonical name.
    pub(super) async fn port(&mut self, name: &str) -> Option<(u16, String)> {
        if let Port::Number(port) = self.to.port {
            return Some((port, self.to.protocol.unwrap_or("TCP").to_owned()));
        }
        let Some((namespace, name)) = service_of(name) else {
            self.step(
                Stage::Service,
                Outcome::Unknown,
                "the name is not a Service's; give a port number",
            );
            return None;
        };
        let service = self
            .inquiry
            .get::<Service>(namespace, name, Need::Verdict)
            .await;
        let Some(service) = service.found() else {
            self.step(
                Stage::Service,
                Outcome::Unknown,
                "failed to read the Service; give a port number",
            );
            return None;
        };
        let ports = service.ports().iter();
        let ports: Vec<_> = ports.filter(|it| self.is_port(it)).collect();
        // The SRV record of a named port of a headless Service has the targetPort.
        let is_direct = service.is_headless() && self.to.port != Port::Only;
        let number = |port: &ServicePort| match port.target_port {
            _ if !is_direct => Some(port.port),
            Some(IntOrString::Int(number)) => Some(number),
            _ => None,
        };
        if let [port] = ports[..]
            && let Some(Ok(number @ 1..)) = number(port).map(u16::try_from)
        {
            return Some((number, port.protocol().to_owned()));
        }
        if ports.is_empty() && self.to.port != Port::Only {
            self.fail(&service, Refusal::NoSuchPort).await;
        } else {
            let reason = format!(
                "give a port number for Service {name}; {}",
                describe_ports(&service)
            );
            self.step(Stage::Service, Outcome::Unknown, reason);
        }
        None
    }

    /// What the objects alone say, if the name is a Service's.
    pub(super) async fn without_node(&mut self) {
        let (host, own) = (&self.to.host, self.client.namespace().to_owned());
        let is_usual =
            uses_cluster_dns(self.client) && self.client.spec.or_zero().host_aliases.is_none();
        let Some(&(namespace, name)) = meant(host, &own).first().filter(|_| is_usual) else {
            return;
        };
        let service = match self
            .inquiry
            .get::<Service>(namespace, name, Need::Detail)
            .await
        {
            Lookup::Found(service) => *service,
            Lookup::Missing if namespace == own || service_of(host).is_some() => {
                let summary = format!("namespace {namespace} has no Service {name}");
                return self
                    .causes
                    .push(Cause::note(Code::NameNotResolved, summary));
            }
            Lookup::Missing | Lookup::NotChecked => return,
        };
        let is_translated = !matches!(service.cluster_ip(), "" | "None")
            && service.label(service::PROXY_NAME).is_none();
        if is_translated && !service.ports().iter().any(|it| self.is_port(it)) {
            self.fail(&service, Refusal::NoSuchPort).await;
        } else if is_translated
            && service::ready_endpoints(&mut self.inquiry, &service).await == Some(0)
        {
            self.fail(&service, Refusal::NoEndpoints).await;
        } else {
            // They may concern another port or client.
            let mut causes = self.inquiry.follow(&service).await;
            pod::demote(&mut causes);
            self.causes.extend(causes);
        }
    }

    async fn fail(&mut self, service: &Service, refusal: Refusal) {
        let (result, detail, causes) = self.refused(&service.link(), refusal, &self.node()).await;
        self.step(Stage::Service, result, detail);
        self.causes.extend(causes);
    }

    /// The result and detail of the step, and its causes.
    pub(super) async fn refused(
        &mut self,
        link: &Link,
        refusal: Refusal,
        node: &str,
    ) -> (Outcome, String, Vec<Cause>) {
        let Link {
            namespace, name, ..
        } = link;
        let service = self
            .inquiry
            .get::<Service>(namespace, name, Need::Detail)
            .await
            .found();
        if let Some(proxy) = service
            .as_ref()
            .and_then(|service| service.label(service::PROXY_NAME))
            && refusal == Refusal::NotServed
        {
            let detail = format!("Service {namespace}/{name} is left to the proxy {proxy}");
            return (Outcome::Unknown, detail, Vec::new());
        }
        let problem = |code, what: &str| {
            Cause::problem(code, format!("Service {namespace}/{name} {what}")).at(link.clone())
        };
        let edit = kubectl(&["edit", &link.to_string()], namespace, &[]);
        let cause = match refusal {
            Refusal::NoSuchPort => problem(Code::WrongPort, "does not have that port")
                .facts(service.as_ref().map(describe_ports))
                .step(
                    "Connect to a port of the Service, not to its targetPort, or add the port",
                    edit,
                ),
            Refusal::NotServed => problem(
                Code::NotServed,
                &format!("is not in the data path of node {node}"),
            )
            .advise("See `pintle status` on that node"),
            Refusal::SourceRange => problem(
                Code::Unreachable,
                "does not admit the client at this address",
            )
            .step(
                "Use its ClusterIP, or extend loadBalancerSourceRanges",
                edit,
            ),
            Refusal::NoEndpoints => {
                problem(Code::NoEndpoints, "has no ready endpoint for that port")
            }
            Refusal::NoLocalEndpoints => {
                let what = format!("has the traffic policy Local, and no endpoint on node {node}");
                let policies = service.iter().flat_map(|service| {
                    let spec = service.spec.or_zero();
                    [
                        (
                            "internalTrafficPolicy",
                            spec.internal_traffic_policy.or_zero(),
                        ),
                        (
                            "externalTrafficPolicy",
                            spec.external_traffic_policy.or_zero(),
                        ),
                    ]
                });
                let local = policies.filter(|(_, policy)| *policy == "Local");
                problem(Code::NoLocalEndpoints, &what)
                    .facts(local.map(|(field, _)| format!("{field}: Local")))
                    .step(
                        "Run one of its pods there, or set the policy to Cluster",
                        edit,
                    )
            }
        };
        let mut causes = match (&service, refusal) {
            (Some(it), Refusal::NoEndpoints | Refusal::NotServed) => self.inquiry.follow(it).await,
            _ => Vec::new(),
        };
        let detail = cause.summary.clone();
        if !has_problem(&causes) {
            causes.push(cause);
        }
        (Outcome::Failed, detail, causes)
    }
}
