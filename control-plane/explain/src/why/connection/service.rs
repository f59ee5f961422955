//! What the API adds to the Service step: ports by name, and why a node refuses a connection.

use pintle_kube_types::connection::{Outcome, Refusal, Stage};
use pintle_kube_types::lookup::{items, text};
use pintle_rest::Resource;
use serde_json::Value;

use super::Walk;
use super::destination::Port;
use super::name::{meant, service_of, uses_cluster_dns};
use crate::why::document::{Document, number, plain};
use crate::why::inquiry::{Lookup, Need};
use crate::why::ports::protocol;
use crate::why::words::{kubectl, some};
use crate::why::{Cause, Code, Link, has_problem, pod, service};

fn describe_ports(service: &Document) -> String {
    let ports = items(&service["spec"]["ports"]).iter().map(|port| {
        let name = port["name"].as_str().map_or_default(|it| format!("{it}, "));
        let target = plain(&port["targetPort"]);
        format!(
            "{}/{} ({name}targetPort {target})",
            port["port"],
            protocol(port)
        )
    });
    format!("its ports: {}", some(ports))
}

impl Walk<'_> {
    fn is_port(&self, port: &Value) -> bool {
        let is_protocol = self.to.protocol.is_none_or(|it| it == protocol(port));
        match &self.to.port {
            Port::Number(it) => {
                port["port"] == *it && protocol(port) == self.to.protocol.unwrap_or("TCP")
            }
            Port::Name(it) => port["name"] == it.as_str() && is_protocol,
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
            .get(&Resource::SERVICE, namespace, name, Need::Verdict)
            .await;
        let Some(service) = service.found() else {
            self.step(
                Stage::Service,
                Outcome::Unknown,
                "failed to read the Service; give a port number",
            );
            return None;
        };
        let ports = items(&service["spec"]["ports"]).iter();
        let ports: Vec<_> = ports.filter(|it| self.is_port(it)).collect();
        // The SRV record of a named port of a headless Service has the targetPort.
        let field = if service["spec"]["clusterIP"] == "None" && self.to.port != Port::Only {
            "targetPort"
        } else {
            "port"
        };
        if let [port] = ports[..]
            && let Ok(number @ 1..) = u16::try_from(number(&port[field]))
        {
            return Some((number, protocol(port).to_owned()));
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
            uses_cluster_dns(&self.client) && self.client["spec"]["hostAliases"].is_null();
        let Some(&(namespace, name)) = meant(host, &own).first().filter(|_| is_usual) else {
            return;
        };
        let service = match self
            .inquiry
            .get(&Resource::SERVICE, namespace, name, Need::Detail)
            .await
        {
            Lookup::Found(service) => service,
            Lookup::Missing if namespace == own || service_of(host).is_some() => {
                let summary = format!("namespace {namespace} has no Service {name}");
                return self
                    .causes
                    .push(Cause::note(Code::NameNotResolved, summary));
            }
            Lookup::Missing | Lookup::NotChecked => return,
        };
        let is_translated = !matches!(text(&service["spec"]["clusterIP"]), "" | "None")
            && !service.meta.labels.contains_key(service::PROXY_NAME);
        if is_translated
            && !items(&service["spec"]["ports"])
                .iter()
                .any(|it| self.is_port(it))
        {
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

    async fn fail(&mut self, service: &Document, refusal: Refusal) {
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
            .get(&Resource::SERVICE, namespace, name, Need::Detail)
            .await
            .found();
        if let Some(proxy) = service
            .as_ref()
            .and_then(|it| it.meta.labels.get(service::PROXY_NAME))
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
                let fields = ["internalTrafficPolicy", "externalTrafficPolicy"].into_iter();
                let local =
                    fields.filter(|field| service.iter().any(|it| it["spec"][*field] == "Local"));
                problem(Code::NoLocalEndpoints, &what)
                    .facts(local.map(|field| format!("{field}: Local")))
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
