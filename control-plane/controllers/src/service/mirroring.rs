//! The EndpointSlice mirroring controller: makes hand-written Endpoints reachable.
//!
//! Watches Services without a selector, their Endpoints and its own EndpointSlices. Writes
//! EndpointSlices, which are all that the nodes' data path and DNS read.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Endpoints, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_client::{Client, EventRecorder, Informer, Kind, ListParams, object_key};
use pintle_kube_types::Status;
use pintle_kube_types::access::prelude::*;

use super::endpointslice::plan::{self, Frame, Group, Plan};
use super::endpointslice::{MANAGED_BY, SERVICE_NAME};
use crate::runtime::harness::{Host, Reconcile, ReconcileError, is_namespace_terminating, synced};
use crate::runtime::queue::WorkQueue;
use crate::runtime::{objects, owner, writes};

const ACCOUNT: &str = "endpointslicemirroring-controller";
const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
const WORKERS: usize = 2;
const SKIP_LABEL: &str = "endpointslice.kubernetes.io/skip-mirror";
const LEADER_ANNOTATION: &str = "control-plane.alpha.kubernetes.io/leader";
const BY_ENDPOINTS: &str = "mirrored-endpoints";
/// Endpoints of one slice. Kubernetes drops the addresses beyond that; here they get further slices.
const SLICE_CAPACITY: usize = 1000;

pub(crate) struct Mirroring {
    client: Client,
    services: Informer<Service>,
    endpoints: Informer<Endpoints>,
    slices: Informer<EndpointSlice>,
    recorder: EventRecorder,
}

impl Mirroring {
    /// Starts the controller's tasks.
    pub(crate) fn start(host: &mut Host) {
        let client = host.client(ACCOUNT);
        let this = Arc::new(Self {
            services: client.informer(),
            endpoints: client.informer(),
            slices: client.informer(),
            recorder: host.recorder(ACCOUNT, "endpoint-slice-mirroring-controller"),
            client,
        });
        this.slices.add_index(BY_ENDPOINTS, |slice| {
            Vec::from_iter(source_key(&slice.metadata))
        });
        let queue = WorkQueue::new();
        enqueue(host, &this.services, &queue, |meta| Some(object_key(meta)));
        enqueue(host, &this.endpoints, &queue, |meta| Some(object_key(meta)));
        enqueue(host, &this.slices, &queue, source_key);
        let ready = synced(&[&this.services, &this.endpoints]);
        host.work(&this, &queue, WORKERS, ready);
    }

    /// The Endpoints of a key, if they are to be mirrored.
    fn source(&self, key: &str) -> Option<Arc<Endpoints>> {
        let service = self.services.get(key)?;
        let endpoints = self.endpoints.get(key)?;
        let meta = &endpoints.metadata;
        let is_mirrored = service
            .spec
            .as_ref()?
            .selector
            .as_ref()
            .is_none_or(BTreeMap::is_empty)
            && meta.deletion_timestamp.is_none()
            && meta.label(SKIP_LABEL) != Some("true")
            && meta
                .annotations
                .as_ref()
                .is_none_or(|all| !all.contains_key(LEADER_ANNOTATION));
        is_mirrored.then_some(endpoints)
    }

    async fn mirror(&self, endpoints: &Endpoints) -> Result<(), Status> {
        let template = slice_metadata(endpoints);
        let name = endpoints.name();
        let params = ListParams {
            label_selector: Some(format!("{MANAGED_BY}={MANAGER},{SERVICE_NAME}={name}")),
            ..ListParams::default()
        };
        // Unlike the informer, a list reflects this controller's latest writes.
        let (existing, _) = self
            .client
            .list(template.namespace.as_deref(), &params)
            .await?;
        let plan = changes(endpoints, &template, existing);
        for new in plan.create {
            let slice = EndpointSlice {
                metadata: template.clone(),
                address_type: new.address_type,
                ports: Some(new.ports),
                endpoints: Some(new.endpoints),
            };
            self.client.create(&slice).await?;
        }
        for mut slice in plan.update {
            slice.metadata.annotations.clone_from(&template.annotations);
            self.client.update(&slice).await?;
        }
        self.delete(plan.delete).await
    }

    async fn delete(&self, slices: Vec<Arc<EndpointSlice>>) -> Result<(), Status> {
        for slice in slices {
            writes::delete::<EndpointSlice>(&self.client, &slice.metadata).await?;
        }
        Ok(())
    }
}

impl Reconcile for Mirroring {
    const NAME: &'static str = "endpointslice-mirroring";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let Some(endpoints) = self.source(key) else {
            return Ok(self.delete(self.slices.by_index(BY_ENDPOINTS, key)).await?);
        };
        match self.mirror(&endpoints).await {
            Err(error) if !is_namespace_terminating(&error) => {
                if !error.is_conflict() {
                    self.recorder.record(
                        objects::reference(&*endpoints),
                        "Warning",
                        "FailedToUpdateEndpointSlices",
                        format!("Error updating EndpointSlices for Endpoints {key}: {error}"),
                    );
                }
                Err(error.into())
            }
            _ => Ok(()),
        }
    }
}

fn enqueue<K: Kind>(
    host: &mut Host,
    informer: &Informer<K>,
    queue: &WorkQueue,
    key: fn(&ObjectMeta) -> Option<String>,
) {
    let queue = queue.clone();
    host.watch(informer, move |event| {
        let (old, new) = objects::sides(&event);
        for key in [old, new]
            .into_iter()
            .filter_map(|object| key(object?.metadata()))
        {
            queue.add(key);
        }
    });
}

/// The key of the Endpoints that a slice mirrors.
fn source_key(slice: &ObjectMeta) -> Option<String> {
    let name = slice.label(SERVICE_NAME)?;
    (slice.label(MANAGED_BY)? == MANAGER).then(|| objects::sibling(slice, name))
}

fn slice_metadata(endpoints: &Endpoints) -> ObjectMeta {
    let meta = &endpoints.metadata;
    let name = meta.name();
    let mut labels = meta.labels.clone().unwrap_or_default();
    labels.insert(SERVICE_NAME.to_owned(), name.to_owned());
    labels.insert(MANAGED_BY.to_owned(), MANAGER.to_owned());
    let mut annotations = meta.annotations.clone().unwrap_or_default();
    annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
    annotations.remove("endpoints.kubernetes.io/last-change-trigger-time");
    ObjectMeta {
        generate_name: Some(format!("{name}-")),
        namespace: meta.namespace.clone(),
        labels: Some(labels),
        annotations: (!annotations.is_empty()).then_some(annotations),
        owner_references: Some(vec![owner::controller_reference(endpoints)]),
        ..ObjectMeta::default()
    }
}

/// The writes that make the existing slices mirror the Endpoints.
fn changes(endpoints: &Endpoints, template: &ObjectMeta, existing: Vec<EndpointSlice>) -> Plan {
    let mut unused: Vec<Arc<EndpointSlice>> = existing
        .into_iter()
        .filter(|slice| !slice.is_deleting())
        .map(Arc::new)
        .collect();
    let mut total = Plan::default();
    for (family, groups) in groups(endpoints) {
        let existing: Vec<_> = unused
            .extract_if(.., |slice| {
                slice.address_type == family && slice.controller() == template.controller()
            })
            .collect();
        let frame = Frame {
            address_type: family.to_owned(),
            labels: template.labels.clone().unwrap_or_default(),
            keeps_hints: false,
            capacity: SLICE_CAPACITY,
        };
        let plan = plan::plan(&frame, &existing, groups.into_values().collect());
        for slice in plan.untouched(&existing) {
            if slice.metadata.annotations != template.annotations {
                total.update.push(Arc::unwrap_or_clone(slice));
            }
        }
        total.extend(plan);
    }
    total.delete.extend(unused);
    total
}

/// The addresses by IP family and set of ports.
fn groups(endpoints: &Endpoints) -> BTreeMap<&'static str, BTreeMap<plan::PortKey, Group>> {
    let mut families: BTreeMap<_, BTreeMap<_, Group>> = BTreeMap::new();
    for subset in endpoints.subsets.iter().flatten() {
        let ports: Vec<EndpointPort> = subset
            .ports
            .iter()
            .flatten()
            .map(|port| EndpointPort {
                name: Some(port.name.clone().unwrap_or_default()),
                port: Some(port.port),
                protocol: port.protocol.clone(),
                app_protocol: port.app_protocol.clone(),
            })
            .collect();
        for (addresses, ready) in [
            (&subset.addresses, true),
            (&subset.not_ready_addresses, false),
        ] {
            for address in addresses.iter().flatten() {
                let Ok(ip) = address.ip.parse::<IpAddr>().map(|ip| ip.to_canonical()) else {
                    continue;
                };
                let groups = families
                    .entry(if ip.is_ipv4() { "IPv4" } else { "IPv6" })
                    .or_default();
                let group = groups
                    .entry(plan::port_key(&ports))
                    .or_insert_with(|| Group {
                        ports: ports.clone(),
                        endpoints: Vec::new(),
                    });
                group.endpoints.push(Endpoint {
                    addresses: vec![ip.to_string()],
                    conditions: Some(EndpointConditions {
                        ready: Some(ready),
                        ..EndpointConditions::default()
                    }),
                    hostname: address.hostname.clone().filter(|name| !name.is_empty()),
                    node_name: address.node_name.clone(),
                    target_ref: address.target_ref.clone(),
                    ..Endpoint::default()
                });
            }
        }
    }
    families
}
