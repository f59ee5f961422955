//! `pods/proxy` and `services/proxy`: resolves `[SCHEME:]NAME[:PORT]` to the address of a pod.

use std::net::SocketAddr;

use ::http::{Request, Response};
use axum::body::Body;
use pintle_api::outbound::pod_ips;
use pintle_api::registry::{Attributes, Connect, Context, Subresource};
use pintle_api::storage::key;
use pintle_api::stream::proxy::{self, Backend};
use pintle_api::table::format::{object_list, text};
use pintle_kube_types::{Object, Status};
use pintle_macros::async_trait;
use rand::seq::SliceRandom as _;
use serde_json::Value;

const VERBS: &[&str] = &["create", "delete", "get", "patch", "update"];

pub(super) fn to_pod() -> Subresource {
    Subresource::connect("proxy", "PodProxyOptions", VERBS, Proxy::Pod)
}

pub(super) fn to_service() -> Subresource {
    Subresource::connect("proxy", "ServiceProxyOptions", VERBS, Proxy::Service)
}

enum Proxy {
    Pod,
    Service,
}

#[async_trait]
impl Connect for Proxy {
    async fn connect(
        &self,
        context: &dyn Context,
        attributes: &Attributes,
        _: Option<&str>,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let id = attributes.name()?;
        let invalid = || {
            Status::bad_request(format!(
                "invalid {} request {id:?}",
                attributes.resource.singular
            ))
        };
        let (tls, name, port) = match id.split(':').collect::<Vec<_>>()[..] {
            [name] => (false, name, ""),
            [name, port] | ["" | "http", name, port] => (false, name, port),
            ["https", name, port] => (true, name, port),
            _ => return Err(invalid()),
        };
        context.storage().catch_up().await?;
        let named = Attributes {
            name: Some(name.to_owned()),
            ..attributes.clone()
        };
        let object = named.read(context.storage())?.object()?;
        let (pod, address) = match self {
            Self::Pod => {
                let port = pod_port(&object, port, tls).ok_or_else(invalid)?;
                let ip = pod_ips(&object)
                    .next()
                    .ok_or_else(|| Status::bad_request("address not allowed"))?;
                (object, SocketAddr::new(ip, port))
            }
            Self::Service => {
                endpoint(context, &object, port_name(&object, port)?)?.ok_or_else(|| {
                    Status::service_unavailable(format!(
                        "no endpoints available for service {id:?}"
                    ))
                })?
            }
        };
        proxy::serve(
            &*context.config().node_proxy,
            &Backend { pod, address, tls },
            request,
        )
        .await
    }
}

fn port_number(value: &Value) -> Option<u16> {
    value.as_u64()?.try_into().ok()
}

/// The requested port, else the first container port, else the scheme's.
fn pod_port(pod: &Object, requested: &str, tls: bool) -> Option<u16> {
    if !requested.is_empty() {
        return requested.parse().ok();
    }
    object_list(pod, "/spec/containers")
        .iter()
        .find_map(|container| port_number(&container["ports"][0]["containerPort"]))
        .or(Some(if tls { 443 } else { 80 }))
}

/// The name of the Service port that is requested by name or number.
fn port_name<'a>(service: &'a Object, requested: &'a str) -> Result<&'a str, Status> {
    let Ok(number) = requested.parse::<i64>() else {
        return Ok(requested);
    };
    let name = service.name().unwrap_or_default();
    object_list(service, "/spec/ports")
        .iter()
        .find(|port| port["port"] == number)
        .map(|port| text(port, "/name"))
        .ok_or_else(|| {
            Status::service_unavailable(format!(
                "no service port {number} found for service {name:?}"
            ))
        })
}

/// A random ready endpoint. It must be a pod of the Service's namespace, so that the right to write
/// EndpointSlices gives no access to other addresses.
fn endpoint(
    context: &dyn Context,
    service: &Object,
    port_name: &str,
) -> Result<Option<(Object, SocketAddr)>, Status> {
    let storage = context.storage();
    let slices = context
        .registry()
        .find("discovery.k8s.io", "v1", "endpointslices")?;
    let scope = key::scope(&slices.prefix, service.namespace());
    let mut candidates = Vec::new();
    for entry in storage
        .hub()
        .resource(&slices.prefix)
        .snapshot(&scope)
        .entries
    {
        let selectable = entry.selectable(&slices.fields);
        if selectable.label("kubernetes.io/service-name") != service.name() {
            continue;
        }
        let slice = entry.object_with_version()?;
        let port = object_list(&slice, "/ports")
            .iter()
            .find(|port| text(port, "/name") == port_name)
            .and_then(|port| port_number(&port["port"]));
        for endpoint in object_list(&slice, "/endpoints") {
            if endpoint["conditions"]["ready"].as_bool().unwrap_or(true)
                && endpoint["targetRef"]["kind"] == "Pod"
                && let (Ok(ip), Some(port)) = (text(endpoint, "/addresses/0").parse(), port)
            {
                candidates.push((
                    text(endpoint, "/targetRef/name").to_owned(),
                    SocketAddr::new(ip, port),
                ));
            }
        }
    }
    candidates.shuffle(&mut rand::rng());
    for (name, address) in candidates {
        if let Some(current) = storage.read(&key::object(
            &key::resource("", "pods"),
            service.namespace(),
            &name,
        ))? {
            let pod = current.object()?;
            if pod_ips(&pod).any(|ip| ip == address.ip()) {
                return Ok(Some((pod, address)));
            }
        }
    }
    Ok(None)
}
