//! The endpoints of a destination, from its Service and EndpointSlices or from its URL.

use std::net::IpAddr;
use std::sync::Arc;

use ::http::HeaderValue;
use k8s_openapi::api::core::v1::{ObjectReference, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::Mutex;
use pintle_kube_codec::Codec;
use pintle_kube_types::access::Usability;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::{Object, Status};
use tokio_rustls::rustls::pki_types::ServerName;

use super::validation::Url;
use super::{Destination, Error, Outbound};
use crate::storage::hub::Entry;

/// An address to connect to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Endpoint {
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) pod: Option<PodReference>,
}

/// The `targetRef` of an endpoint. The UID keeps a connection from outliving its pod when the address is reused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PodReference {
    pub(super) namespace: String,
    pub(super) name: String,
    uid: String,
}

pub(super) struct Resolver {
    pub(super) outbound: Option<Outbound>,
    /// The `Host` header.
    pub(super) authority: HeaderValue,
    pub(super) server_name: ServerName<'static>,
    destination: Destination,
    /// The last result, with the revisions of the Service and its slices.
    cached: Mutex<(Vec<u64>, Arc<[Endpoint]>)>,
}

impl Resolver {
    pub(super) fn new(outbound: Option<Outbound>, destination: Destination) -> Result<Self, Error> {
        let (authority, host, endpoints) = match &destination {
            Destination::Service {
                namespace,
                name,
                port,
            } => {
                let host = format!("{name}.{namespace}.svc");
                (format!("{host}:{port}"), host, Vec::new())
            }
            Destination::Url(text) => {
                let url = Url::split(text);
                let (host, port) = url.host_and_port();
                let port = if port.is_empty() { "443" } else { port };
                let (true, Ok(port)) = (url.scheme.eq_ignore_ascii_case("https"), port.parse())
                else {
                    return Err(Error::Config(format!(
                        "invalid URL {text:?}: expected https://HOST[:PORT][/PATH]"
                    )));
                };
                let endpoint = Endpoint {
                    host: host.to_owned(),
                    port,
                    pod: None,
                };
                (url.authority.to_owned(), host.to_owned(), vec![endpoint])
            }
        };
        let (Ok(header), Ok(server_name)) = (authority.parse(), ServerName::try_from(host)) else {
            return Err(Error::Config(format!("invalid host {authority:?}")));
        };
        Ok(Self {
            outbound,
            authority: header,
            server_name,
            destination,
            cached: Mutex::new((Vec::new(), endpoints.into())),
        })
    }

    /// The current endpoints; at least one.
    pub(super) fn endpoints(&self) -> Result<Arc<[Endpoint]>, Error> {
        let (
            Some(Outbound { lister, .. }),
            Destination::Service {
                namespace,
                name,
                port,
            },
        ) = (&self.outbound, &self.destination)
        else {
            return Ok(self.cached.lock().1.clone());
        };
        let service = lister
            .current("", "services", Some(namespace), name)
            .map_err(|status| unreadable(&status))?
            .ok_or_else(|| Error::ServiceNotFound(name.clone()))?;
        let mut slices = lister.list("discovery.k8s.io", "endpointslices", Some(namespace));
        let no_fields = Arc::default();
        slices.retain(|slice| {
            let selectable = slice.selectable(&no_fields);
            selectable.label("kubernetes.io/service-name") == Some(name)
        });
        let revisions = slices.iter().map(|slice| slice.revision());
        let revisions: Vec<u64> = revisions.chain([service.revision]).collect();
        let mut cached = self.cached.lock();
        if cached.0 != revisions {
            let service = typed(service.object())?;
            *cached = (revisions, of_service(&service, *port, &slices)?.into());
        }
        if cached.1.is_empty() {
            return Err(Error::NoEndpoints(name.clone()));
        }
        Ok(cached.1.clone())
    }
}

pub(super) fn unreadable(status: &Status) -> Error {
    Error::Transport(status.message.clone())
}

fn typed<T: Codec>(object: Result<Object, Status>) -> Result<T, Error> {
    let object = object.map_err(|status| unreadable(&status))?;
    T::from_json_map(&object.0).map_err(|error| Error::Transport(error.to_string()))
}

/// The ready endpoints of a Service's port or, as in the data path, the terminating ones that still serve.
fn of_service(service: &Service, port: u16, slices: &[Arc<Entry>]) -> Result<Vec<Endpoint>, Error> {
    let spec = service.spec.or_zero();
    if spec.type_.or_zero() == "ExternalName" {
        return Ok(vec![Endpoint {
            host: spec.external_name.or_zero().to_owned(),
            port,
            pod: None,
        }]);
    }
    let port_name = spec
        .ports
        .or_zero()
        .iter()
        .find(|known| known.port == i32::from(port) && known.protocol.or_zero() == "TCP")
        .map(|known| known.name.or_zero())
        .ok_or_else(|| Error::PortNotFound(service.name().to_owned(), port))?;
    let (mut ready, mut terminating) = (Vec::new(), Vec::new());
    for slice in slices {
        let slice: EndpointSlice = typed(slice.object_with_version())?;
        let target = slice
            .ports
            .or_zero()
            .iter()
            .find(|known| known.name.or_zero() == port_name)
            .and_then(|known| u16::try_from(known.port?).ok());
        let Some(port) = target else { continue };
        for endpoint in slice.endpoints.or_zero() {
            let host = endpoint.addresses.first();
            let Some(host) = host.filter(|host| host.parse::<IpAddr>().is_ok()) else {
                continue;
            };
            let list = match endpoint.usability() {
                Usability::Ready => &mut ready,
                Usability::Draining => &mut terminating,
                Usability::No => continue,
            };
            list.push(Endpoint {
                host: host.clone(),
                port,
                pod: pod_of(endpoint.target_ref.or_zero(), service),
            });
        }
    }
    Ok(if ready.is_empty() { terminating } else { ready })
}

fn pod_of(reference: &ObjectReference, service: &Service) -> Option<PodReference> {
    let namespace = reference.namespace.as_deref();
    (reference.kind.or_zero() == "Pod").then(|| PodReference {
        namespace: namespace.unwrap_or(service.namespace()).to_owned(),
        name: reference.name.or_zero().to_owned(),
        uid: reference.uid.or_zero().to_owned(),
    })
}
