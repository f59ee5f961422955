//! The endpoint slice controller: writes down which pods a Service's traffic may go to.
//!
//! Watches: Services, Pods, Nodes (for their zone and its share of the cluster's CPU) and its own
//! EndpointSlices. Changes: EndpointSlices. Who reacts next: every node's Service data path and DNS.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use pintle_client::{Client, EventRecorder, Informer, InformerEvent, PodView, object_key};
use pintle_kube_types::access::ObjectExt;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::reachability::is_unreachable;
use pintle_kube_types::{Status, selector};
use tokio::sync::Notify;

use super::membership;
use crate::runtime::expectations::{Expectations, Seen};
use crate::runtime::harness::{Host, Reconcile, ReconcileError, is_namespace_terminating};
use crate::runtime::queue::WorkQueue;
use crate::runtime::{objects, owner, pods, writes};

mod hints;
pub(super) mod plan;
mod topology;

const NAME: &str = "endpointslice-controller";
const WORKERS: usize = 5;
/// Our slices by the key of their Service. An index that a handler kept could lack a slice that the informer has, and a
/// sync would then create it again.
const BY_SERVICE: &str = "managed-service";
pub(super) const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
const MANAGER: &str = "endpointslice-controller.k8s.io";
pub(super) const SERVICE_NAME: &str = "kubernetes.io/service-name";
const ZONE: &str = "topology.kubernetes.io/zone";

/// The controller; see the module documentation.
pub(crate) struct EndpointSlices {
    client: Client,
    services: Informer<Service>,
    pods: Informer<PodView>,
    nodes: Informer<Node>,
    slices: Informer<EndpointSlice>,
    /// The revision of our last write of each slice, to notice a cache that is behind.
    written: Mutex<HashMap<String, u64>>,
    expectations: Expectations,
    topology: Mutex<topology::Topology>,
    /// Told once `topology` knows all nodes.
    nodes_weighed: Notify,
    recorder: EventRecorder,
    queue: WorkQueue,
}

impl EndpointSlices {
    /// Starts the controller's tasks.
    pub(crate) fn start(host: &mut Host) {
        let client = host.client(NAME);
        let queue = WorkQueue::new();
        let this = Arc::new(Self {
            services: client.informer(),
            pods: client.informer(),
            nodes: client.informer(),
            slices: client.informer(),
            written: Mutex::default(),
            expectations: Expectations::default(),
            topology: Mutex::default(),
            nodes_weighed: Notify::new(),
            recorder: host.recorder(NAME, "endpoint-slice-controller"),
            queue: queue.clone(),
            client,
        });
        this.slices
            .add_index(BY_SERVICE, |slice| Vec::from_iter(service_key(slice)));
        host.enqueue(&this.services, &queue, objects::latest_key);
        host.route(&this.pods, &this, |this, event| {
            let (old, new) = objects::sides(event);
            for key in membership::concerned(&this.services, old, new) {
                this.queue.add(key);
            }
        });
        host.route(&this.nodes, &this, Self::on_node);
        host.route(&this.slices, &this, Self::on_slice);
        let controller = Arc::clone(&this);
        host.work(&this, &queue, WORKERS, async move {
            controller.services.synced().await;
            controller.pods.synced().await;
            controller.slices.synced().await;
            // With some of the nodes only, endpoints would be taken from their zones for a moment.
            controller.nodes_weighed.notified().await;
        });
    }

    /// A node that appears, or changes its zone or reachability, changes the endpoints of its pods; and by the CPU that each zone
    /// has, those of some Services are shared out.
    fn on_node(&self, event: &InformerEvent<Node>) {
        let (old, new) = objects::sides(event);
        let Some(name) = new.or(old).map(ObjectExt::name) else {
            self.nodes_weighed.notify_one();
            return;
        };
        let due = self.topology.lock().observe(name, new);
        for key in due {
            self.queue.add(key);
        }
        let view = |node: &Node| (zone_of(node).map(str::to_owned), is_unreachable(node));
        if old.map(view) != new.map(view) {
            for key in membership::on_node(&self.services, &self.pods, name) {
                self.queue.add(key);
            }
        }
    }

    /// Restores a slice that another client changed or deleted.
    fn on_slice(&self, event: &InformerEvent<EndpointSlice>) {
        let (old, new) = objects::sides(event);
        let Some(slice) = new.or(old) else {
            return;
        };
        let key = object_key(&slice.metadata);
        let before = old.and_then(service_key);
        let after = new.and_then(service_key);
        let mut written = self.written.lock();
        let own = written
            .get(&key)
            .is_some_and(|revision| *revision >= objects::revision(&slice.metadata));
        if new.is_none() {
            written.remove(&key);
        }
        drop(written);
        if own && new.is_some() {
            return;
        }
        for service in [before, after].into_iter().flatten() {
            self.queue.add(service);
        }
    }

    async fn sync(&self, key: &str) -> Result<(), ReconcileError> {
        let Some(service) = self.services.get(key) else {
            // The garbage collector removes the slices: the Service owns them.
            self.expectations.forget(key);
            self.topology.lock().keep(key, &[]);
            return Ok(());
        };
        let Some(wanted) = membership::pod_selector(&service) else {
            return Ok(());
        };
        if service.is_deleting() {
            return Ok(());
        }
        let up_to_date =
            self.expectations
                .satisfied(key, self.slices.resource_version(), |slice| {
                    self.slices.get(slice).map(|slice| Seen {
                        uid: slice.uid().to_owned(),
                        deleting: slice.is_deleting(),
                    })
                });
        if !up_to_date {
            return Err(ReconcileError::Stale);
        }
        let members = membership::members(&self.pods, &service, wanted);
        self.queue.pace(key, members.len());
        let mut slices = self.slices.by_index(BY_SERVICE, key);
        slices.retain(|slice| !slice.is_deleting());
        {
            let written = self.written.lock();
            let behind = slices.iter().any(|slice| {
                written
                    .get(&object_key(&slice.metadata))
                    .is_some_and(|revision| *revision > objects::revision(&slice.metadata))
            });
            if behind {
                return Err(ReconcileError::Stale);
            }
        }
        let mut total = plan::Plan::default();
        let families = families(&service);
        self.topology.lock().keep(key, &families);
        let is_auto = topology::is_auto(&service);
        for family in &families {
            let frame = plan::Frame {
                address_type: family.clone(),
                labels: labels(&service),
                keeps_hints: is_auto,
                capacity: plan::MAX_ENDPOINTS,
            };
            let existing: Vec<Arc<EndpointSlice>> = slices
                .iter()
                .filter(|slice| slice.address_type == *family)
                .cloned()
                .collect();
            let groups = self.groups(&service, &members, family);
            let mut change = plan::plan(&frame, &existing, groups);
            let news = {
                let mut topology = self.topology.lock();
                if is_auto {
                    topology.share_out(key, family, &existing, &mut change)
                } else {
                    topology.release(key, family)
                }
            };
            if let Some(news) = news {
                let service = objects::reference(service.as_ref());
                self.recorder
                    .record(service, news.type_, news.reason, news.message);
            }
            total.create.extend(change.create);
            total.update.extend(change.update);
            total.delete.extend(change.delete);
        }
        total.delete.extend(
            slices
                .iter()
                .filter(|slice| !families.contains(&slice.address_type))
                .cloned(),
        );
        if let Err(error) = self.carry_out(key, &service, total).await {
            if is_namespace_terminating(&error) {
                return Ok(());
            }
            if !error.is_conflict() {
                self.recorder.record(
                    objects::reference(service.as_ref()),
                    "Warning",
                    "FailedToUpdateEndpointSlices",
                    format!("Error updating Endpoint Slices for Service {key}: {error}"),
                );
            }
            return Err(error.into());
        }
        Ok(())
    }

    /// The endpoints of one family, grouped by the ports they resolve to.
    fn groups(
        &self,
        service: &Service,
        members: &[Arc<PodView>],
        family: &str,
    ) -> Vec<plan::Group> {
        let mut groups: BTreeMap<Vec<i32>, plan::Group> = BTreeMap::new();
        let unreachable = membership::Unreachable::of(&self.nodes, members, family);
        for pod in members {
            if pod.has_ended() {
                continue;
            }
            let Some(address) = membership::address(pod, family) else {
                continue;
            };
            let node = pods::node_name(pod).and_then(|name| self.nodes.get(name));
            if node.is_none() && !membership::publishes_not_ready(service) {
                continue;
            }
            let ports = ports(service, pod);
            let key: Vec<i32> = ports.iter().map(|port| port.port.unwrap_or(0)).collect();
            groups
                .entry(key)
                .or_insert_with(|| plan::Group {
                    ports,
                    endpoints: Vec::new(),
                })
                .endpoints
                .push(endpoint(
                    service,
                    pod,
                    node.as_deref(),
                    address,
                    unreachable.serves(pod),
                ));
        }
        groups.into_values().collect()
    }

    async fn carry_out(
        &self,
        key: &str,
        service: &Service,
        plan: plan::Plan,
    ) -> Result<(), Status> {
        for new in plan.create {
            let created = self.client.create(&new_slice(service, new)).await?;
            let slice = object_key(&created.metadata);
            let revision = objects::revision(&created.metadata);
            self.written.lock().insert(slice.clone(), revision);
            self.expectations
                .created(key, slice, created.uid().to_owned(), revision);
        }
        for slice in plan.update {
            let updated = self.client.update(&slice).await?;
            self.written.lock().insert(
                object_key(&updated.metadata),
                objects::revision(&updated.metadata),
            );
        }
        for slice in plan.delete {
            let meta = &slice.metadata;
            writes::delete::<EndpointSlice>(&self.client, meta).await?;
            let uid = meta.uid().to_owned();
            self.expectations.deleted(key, object_key(meta), uid);
        }
        Ok(())
    }
}

impl Reconcile for EndpointSlices {
    const NAME: &'static str = "endpointslice";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        self.sync(key).await
    }
}

/// The key of the Service one of our slices belongs to.
fn service_key(slice: &EndpointSlice) -> Option<String> {
    let labels = slice.metadata.labels.as_ref()?;
    if labels.get(MANAGED_BY).map(String::as_str) != Some(MANAGER) {
        return None;
    }
    let service = labels.get(SERVICE_NAME)?;
    Some(objects::sibling(&slice.metadata, service))
}

fn zone_of(node: &Node) -> Option<&str> {
    node.metadata
        .labels
        .as_ref()?
        .get(ZONE)
        .map(String::as_str)
        .filter(|zone| !zone.is_empty())
}

/// The families of a Service, as `spec.ipFamilies` has them.
pub(super) fn families(service: &Service) -> Vec<String> {
    match service
        .spec
        .as_ref()
        .and_then(|spec| spec.ip_families.as_ref())
    {
        Some(families) if !families.is_empty() => families.clone(),
        _ => vec!["IPv4".to_owned()],
    }
}

fn labels(service: &Service) -> selector::Labels {
    let name = service.name();
    membership::labels(service, &[(SERVICE_NAME, name), (MANAGED_BY, MANAGER)])
}

fn ports(service: &Service, pod: &PodView) -> Vec<EndpointPort> {
    service
        .spec
        .iter()
        .flat_map(|spec| spec.ports.iter().flatten())
        .filter_map(|port| {
            Some(EndpointPort {
                name: Some(port.name.clone().unwrap_or_default()),
                port: Some(membership::target_port(pod, port)?),
                protocol: Some(membership::protocol(port).to_owned()),
                app_protocol: port.app_protocol.clone(),
            })
        })
        .collect()
}

fn endpoint(
    service: &Service,
    pod: &PodView,
    node: Option<&Node>,
    address: &str,
    serving: bool,
) -> Endpoint {
    let terminating = pod.is_deleting();
    let mut endpoint = Endpoint {
        addresses: vec![address.to_owned()],
        conditions: Some(EndpointConditions {
            ready: Some(membership::publishes_not_ready(service) || (serving && !terminating)),
            serving: Some(serving),
            terminating: Some(terminating),
        }),
        hostname: membership::published_hostname(pod, service),
        node_name: pods::node_name(pod).map(str::to_owned),
        target_ref: Some(membership::target(pod)),
        zone: node.and_then(zone_of).map(str::to_owned),
        ..Endpoint::default()
    };
    endpoint.hints = hints::of(service, &endpoint);
    endpoint
}

fn new_slice(service: &Service, new: plan::NewSlice) -> EndpointSlice {
    let name = service.name();
    EndpointSlice {
        metadata: ObjectMeta {
            // Room for the random suffix within a name of 253 characters.
            generate_name: Some(format!("{}-", name.get(..247).unwrap_or(name))),
            namespace: service.metadata.namespace.clone(),
            labels: Some(labels(service)),
            owner_references: Some(vec![owner::controller_reference(service)]),
            ..ObjectMeta::default()
        },
        address_type: new.address_type,
        ports: Some(new.ports),
        endpoints: Some(new.endpoints),
    }
}
