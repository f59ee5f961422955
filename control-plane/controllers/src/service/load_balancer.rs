//! The load balancer controller: gives Services of type LoadBalancer an address of each of their
//! families, and a node that answers for these.
//!
//! Watches: the ClusterConfig, Services, Namespaces, Nodes and EndpointSlices. Changes: the status of such Services, and which node
//! is named in their annotation. Who reacts next: the nodes of the address's link, which elect its holder
//! (see [`Announcer`]), and the data path of all nodes. Services with a `loadBalancerClass` that is not in
//! `loadBalancerClasses` are left to that class's controller.
//!
//! The statuses are the only record of allocations. The pool starts from a live list of them, and every write is
//! conditional on the revision that it was decided on, so a stale cache neither changes nor doubles an address.

use std::collections::BTreeSet;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Namespace, Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::Mutex;
use pintle_client::{Client, EventRecorder, Informer, ListParams, Patch, object_key};
use pintle_kube_types::ANNOUNCED_BY;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::announce::{Announcer, Report};
use pintle_kube_types::cidr::IpNet;
use pintle_kube_types::external::{Claims, Places};
use pintle_kube_types::load_balancer::{self, Applicant, PROXY, Pool, Port, UNLISTED};
use pintle_kube_types::selector::Labels;
use pintle_util::sort::{CollectTree as _, Order as _};
use serde_json::json;

use super::announcers::Announcers;
use super::endpointslice::SERVICE_NAME;
use super::membership::HEADLESS_LABEL;
use super::pool::{AddressPool, Demand, NodeHost, Refused};
use super::request::{self, Request, Surroundings, addresses};
use super::{balancing, contested, unserved};
use crate::runtime::harness::{Host, Reconcile, ReconcileError};
use crate::runtime::objects;
use crate::runtime::queue::WorkQueue;

/// Index of the Services of type LoadBalancer, under their namespace and under the empty value.
const BALANCERS: &str = "load-balanced";
/// Index of Services by the node that announces them.
const ANNOUNCER: &str = "announcer";
/// Index of Services by their NodePorts.
const NODE_PORTS: &str = "node-port";
/// The EndpointSlices from which nodes take backends, by the key of their Service.
const BACKENDS_OF: &str = "backends-of";
const NAME: &str = "service-controller";
/// Index of Services by the fixed addresses that they request.
const REQUESTED: &str = "requested-address";
const LIST_RETRY: Duration = Duration::from_secs(1);

/// What a Service is given.
#[derive(Default)]
struct Allocation {
    given: Vec<IpAddr>,
    /// Their entries in the status.
    ingress: Vec<LoadBalancerIngress>,
    /// The value of [`UNLISTED`].
    unlisted: Option<String>,
}

/// The controller; see the module documentation.
pub(crate) struct LoadBalancers {
    client: Client,
    services: Informer<Service>,
    nodes: Informer<Node>,
    slices: Informer<EndpointSlice>,
    namespaces: Informer<Namespace>,
    /// `loadBalancerClasses`.
    classes: Mutex<Vec<String>>,
    pool: Mutex<AddressPool>,
    announcers: Mutex<Announcers>,
    /// The Services whose last allocation had a warning that another Service's or a node's change can end.
    unsatisfied: Mutex<BTreeSet<String>>,
    /// The Services that depend on all nodes: those at the nodes' addresses, and those without a stable announcer.
    node_dependents: Mutex<BTreeSet<String>>,
    queue: WorkQueue,
    recorder: EventRecorder,
}

impl LoadBalancers {
    /// Starts the controller's tasks.
    pub(crate) fn start(host: &mut Host) {
        let client = host.client(NAME);
        let this = Arc::new(Self {
            services: client.informer(),
            nodes: client.informer(),
            slices: client.informer(),
            namespaces: client.informer(),
            classes: Mutex::default(),
            pool: Mutex::default(),
            announcers: Mutex::default(),
            unsatisfied: Mutex::default(),
            node_dependents: Mutex::default(),
            queue: WorkQueue::new(),
            recorder: host.recorder(NAME, NAME),
            client,
        });
        this.services.add_index(BALANCERS, |service| {
            let keys = [service.namespace(), ""];
            keys.into_iter()
                .filter(|_| is_balancer(service))
                .map(str::to_owned)
                .collect()
        });
        this.services.add_index(ANNOUNCER, |service| {
            Vec::from_iter(service.annotation(ANNOUNCED_BY).map(str::to_owned))
        });
        this.services.add_index(NODE_PORTS, |service| {
            let ports = node_ports(service);
            ports
                .iter()
                .map(|it| load_balancer::format_ports([it]))
                .collect()
        });
        this.services.add_index(REQUESTED, |service| {
            let fixed = is_balancer(service).then(|| request::fixed(service).unwrap_or_default());
            fixed.iter().flatten().map(ToString::to_string).collect()
        });
        {
            let controller = Arc::clone(&this);
            let mut claims = Claims::default();
            host.watch(&this.services, move |event| {
                let (recorder, services) = (&controller.recorder, &controller.services);
                unserved::report(recorder, &event);
                balancing::report(recorder, &event);
                contested::report(recorder, services, &mut claims, &event);
                if let (Some(old), new) = objects::sides(&event)
                    && !node_ports(old).is_subset(&new.map_or_default(node_ports))
                {
                    controller.retry_unsatisfied();
                }
                if let Some(service) = objects::latest(&event) {
                    controller.queue.add(object_key(&service.metadata));
                }
            });
        }
        host.route(&this.nodes, &this, |this, event| {
            if let Some(node) = objects::latest(event) {
                this.observe_node(node.name());
            }
        });
        host.route(&this.namespaces, &this, |this, event| {
            if let (old, Some(new)) = objects::sides(event)
                && old.is_none_or(|old| old.metadata.labels != new.metadata.labels)
            {
                this.look_at(new.name());
            }
        });
        this.slices.add_index(BACKENDS_OF, |slice| {
            let is_headless = slice.label(HEADLESS_LABEL).is_some();
            Vec::from_iter(service_of(slice).filter(|_| !is_headless))
        });
        host.route(&this.slices, &this, |this, event| {
            let (old, new) = objects::sides(event);
            for key in old.into_iter().chain(new).filter_map(service_of) {
                // A sync reads every node, and the endpoints matter only with this policy.
                if this
                    .services
                    .get(&key)
                    .is_some_and(|service| is_local(&service))
                {
                    this.queue.add(key);
                }
            }
        });
        {
            let controller = Arc::clone(&this);
            host.watch_settings(move |spec| {
                controller.pool.lock().configure(spec);
                controller
                    .classes
                    .lock()
                    .clone_from(&spec.load_balancer_classes);
                controller.look_at_all();
            });
        }
        let controller = Arc::clone(&this);
        host.work(&this, &this.queue, 1, async move {
            controller.services.synced().await;
            controller.nodes.synced().await;
            controller.slices.synced().await;
            controller.namespaces.synced().await;
            while let Err(error) = controller.occupy().await {
                tracing::warn!(%error, "failed to list LoadBalancer Services; retrying");
                pintle_supervisor::retrying("list LoadBalancer Services", &error, LIST_RETRY);
                tokio::time::sleep(LIST_RETRY).await;
            }
        });
    }

    /// All addresses in use must be known before the first one is given away.
    async fn occupy(&self) -> Result<(), ReconcileError> {
        let params = ListParams {
            field_selector: Some("spec.type=LoadBalancer".to_owned()),
            ..ListParams::default()
        };
        let (mut services, _) = self.client.list::<Service>(None, &params).await?;
        // Of two Services with one address, the older keeps it.
        services.order_by_key(|it| it.metadata.creation_timestamp.as_ref().map(|time| time.0));
        for service in &services {
            let key = object_key(&service.metadata);
            self.observe(&key, service);
            self.queue.add(key);
        }
        for node in self.nodes.list() {
            self.observe_node(node.name());
        }
        Ok(())
    }

    /// Whether the address is for this controller to give.
    fn is_ours(&self, service: &Service) -> bool {
        load_balancer::is_served(service, &self.classes.lock())
    }

    fn namespace_labels(&self, service: &Service) -> Labels {
        let namespace = self.namespaces.get(service.namespace());
        namespace
            .and_then(|it| it.metadata.labels.clone())
            .unwrap_or_default()
    }

    /// One of its ports that, at a node's address, would hide a NodePort that another Service had first.
    fn hidden_node_port(&self, service: &Service) -> Option<Port> {
        let is_serving = !request::on_nodes(service).is_empty();
        let places = Places::of(service);
        let mut ports = request::ports(service, |port| Some(port.port)).into_iter();
        ports.find(|port| {
            let owners = self
                .services
                .by_index(NODE_PORTS, &load_balancer::format_ports([port]));
            owners.iter().any(|owner| {
                owner.metadata.uid != service.metadata.uid
                    && (!is_serving || Places::of(owner).on_nodes(port) < places.on_nodes(port))
            })
        })
    }

    fn observe(&self, key: &str, service: &Service) {
        let around = Surroundings {
            is_foreign: !self.is_ours(service),
            namespace_labels: self.namespace_labels(service),
            node_port: self.hidden_node_port(service),
        };
        let (revision, request) = (
            objects::revision(&service.metadata),
            Request::of(service, around),
        );
        let mut pool = self.pool.lock();
        if pool.observe(key, revision, request, &addresses(service)) {
            for sharer in pool.sharers(key) {
                self.queue.add(sharer);
            }
            self.retry_unsatisfied();
        }
    }

    /// Records a node as it is now, and queues the Services that its change concerns.
    fn observe_node(&self, name: &str) {
        let mut pool = self.pool.lock();
        let node = self.nodes.get(name);
        let impact = self.announcers.lock().observe(name, node.as_deref());
        let (old_subnets, old_host) = (pool.nodes.remove(name), pool.hosts.remove(name));
        if let Some(node) = node {
            pool.nodes.insert(name.to_owned(), subnets(&node));
            pool.hosts.insert(name.to_owned(), NodeHost::of(&node));
        }
        let (mut cidrs, new_subnets) = (impact.cidrs, pool.nodes.get(name));
        let has_moved = old_subnets.as_ref() != new_subnets;
        if has_moved {
            // No Service can use these addresses.
            for subnet in old_subnets.iter().chain(new_subnets).flatten() {
                cidrs
                    .extend([subnet.addr(), subnet.network(), subnet.broadcast()].map(IpNet::from));
            }
        }
        for key in cidrs.into_iter().flat_map(|cidr| pool.owners_in(cidr)) {
            self.queue.add(key.clone());
        }
        if impact.is_general {
            self.look_at_all();
        }
        if impact.has_new_role {
            for service in self.services.by_index(ANNOUNCER, name) {
                self.queue.add(object_key(&service.metadata));
            }
        }
        if impact.has_new_role || has_moved || old_host.as_ref() != pool.hosts.get(name) {
            let dependents = std::mem::take(&mut *self.node_dependents.lock());
            self.queue.add_batch(Vec::from_iter(dependents));
            self.retry_unsatisfied();
        }
    }

    fn look_at_all(&self) {
        self.look_at("");
    }

    fn look_at(&self, namespace: &str) {
        for service in self.services.by_index(BALANCERS, namespace) {
            self.queue.add(object_key(&service.metadata));
        }
    }

    fn retry_unsatisfied(&self) {
        let keys = std::mem::take(&mut *self.unsatisfied.lock());
        self.queue.add_batch(Vec::from_iter(keys));
    }

    fn commit(&self, key: &str, revision: u64, kept: &[IpAddr]) {
        if self.pool.lock().commit(key, revision, kept) {
            self.retry_unsatisfied();
        }
    }

    fn remove(&self, key: &str) {
        if self.pool.lock().remove(key) {
            self.retry_unsatisfied();
        }
    }

    /// Releases the addresses of a Service that the cache lacks, unless the cache is behind.
    async fn remove_deleted(&self, key: &str) -> Result<(), ReconcileError> {
        if self.pool.lock().revision(key).is_none() {
            return Ok(());
        }
        let (namespace, name) = key.split_once('/').unwrap_or_default();
        match self.client.get::<Service>(Some(namespace), name).await {
            Ok(_) => return Err(ReconcileError::Stale),
            Err(status) if status.is_not_found() => self.remove(key),
            Err(status) => return Err(status.into()),
        }
        Ok(())
    }

    /// `None` leaves the Service to another controller.
    fn allocate(&self, key: &str, service: &Service, is_announced: bool) -> Option<Allocation> {
        let current = addresses(service);
        let is_requested = |address: IpAddr, pool: &Pool| {
            let requesters = self.services.by_index(REQUESTED, &address.to_string());
            requesters.iter().any(|it| {
                self.is_ours(it) && pool.admits(&Applicant::of(it, self.namespace_labels(it)))
            })
        };
        let endpoints = self.with_endpoints(service);
        let demand = Demand {
            is_requested: &is_requested,
            endpoints: endpoints.as_ref(),
        };
        let mut pool = self.pool.lock();
        let (given, refused) = pool.allocate(key, &current, &demand);
        let ingress = pool.ingress(key, &given);
        let is_allocated = is_announced
            || pool.is_allocated(key)
            || ingress.iter().any(is_on_node)
            || !request::on_nodes(service).is_empty();
        if !is_allocated && !current.is_empty() && refused.contains(&Refused::Unmanaged) {
            return None;
        }
        for refusal in refused {
            // Only the settings end this one, and it is what each Service has in a cluster without any.
            if refusal != Refused::Unmanaged {
                self.unsatisfied.lock().insert(key.to_owned());
            }
            let reference = objects::reference(service);
            self.recorder
                .record(reference, "Warning", refusal.reason(), refusal.to_string());
        }
        let unlisted = pool.unlisted(key, &given, endpoints.as_ref());
        is_allocated.then(|| Allocation {
            unlisted: load_balancer::format_unlisted(&pool.ingress(key, &unlisted)),
            given,
            ingress,
        })
    }

    /// With `externalTrafficPolicy: Local`, the names of the nodes with ready endpoints of the Service.
    fn with_endpoints(&self, service: &Service) -> Option<BTreeSet<String>> {
        if !is_local(service) {
            return None;
        }
        let slices = self
            .slices
            .by_index(BACKENDS_OF, &object_key(&service.metadata));
        let endpoints = slices
            .iter()
            .flat_map(|slice| slice.endpoints.iter().flatten());
        let ready = endpoints.filter(|endpoint| endpoint.is_ready());
        Some(ready.filter_map(|it| it.node_name.clone()).collect_tree())
    }

    /// Returns the new revision. Fails if the Service has changed since it was read.
    async fn write(
        &self,
        service: &Service,
        allocation: &Allocation,
        announcer: &Announcer,
    ) -> Result<u64, ReconcileError> {
        let ingress = Some(&allocation.ingress).filter(|ingress| !ingress.is_empty());
        let mut annotations = announcer.annotations();
        annotations[request::ALLOCATED_FOR] = request::record(service, &allocation.given).into();
        annotations[UNLISTED] = allocation.unlisted.clone().into();
        let patch = json!({
            "metadata": {"resourceVersion": service.metadata.resource_version, "annotations": annotations},
            "status": {"loadBalancer": {"ingress": ingress}},
        });
        let meta = &service.metadata;
        let patch = Patch::Merge(patch);
        let (namespace, name) = (meta.namespace.as_deref(), meta.name());
        let patched = self
            .client
            .patch::<Service>(namespace, name, &patch, Some("status"));
        match patched.await {
            Ok(written) => Ok(objects::revision(&written.metadata)),
            Err(error) if error.is_not_found() => Err(ReconcileError::Stale),
            Err(error) => Err(error.into()),
        }
    }
}

fn is_balancer(service: &Service) -> bool {
    let kind = service.spec.as_ref().and_then(|spec| spec.type_.as_deref());
    kind == Some("LoadBalancer")
}

fn node_ports(service: &Service) -> BTreeSet<Port> {
    request::ports(service, |it| it.node_port)
}

fn is_on_node(ingress: &LoadBalancerIngress) -> bool {
    ingress.ip_mode.as_deref() == Some(PROXY)
}

/// Whether a Service that is not this controller's still has an announcer, a node's address, or an address that no
/// controller owns: the API of 0.1.0 kept the status when the type changed.
fn has_leftovers(service: &Service) -> bool {
    Announcer::of(service) != Announcer::default()
        || !request::on_nodes(service).is_empty()
        || (!is_balancer(service) && !addresses(service).is_empty())
}

/// A node's addresses with their prefix lengths. Until its agent reports them, only its InternalIPs are known.
fn subnets(node: &Node) -> Vec<IpNet> {
    let internal = node.internal_ips();
    let links = Report::of(node).into_iter().flat_map(|it| it.links);
    internal.map(IpNet::from).chain(links).collect()
}

/// Whether the Service has `externalTrafficPolicy: Local`.
fn is_local(service: &Service) -> bool {
    let spec = service.spec.as_ref();
    spec.is_some_and(|spec| spec.external_traffic_policy.as_deref() == Some("Local"))
}

fn service_of(slice: &EndpointSlice) -> Option<String> {
    let name = slice.label(SERVICE_NAME)?;
    Some(objects::sibling(&slice.metadata, name))
}

impl Reconcile for LoadBalancers {
    const NAME: &'static str = "load-balancer";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        self.node_dependents.lock().remove(key);
        let Some(service) = self.services.get(key) else {
            return self.remove_deleted(key).await;
        };
        let mut revision = objects::revision(&service.metadata);
        if self.pool.lock().revision(key) > Some(revision) {
            return Err(ReconcileError::Stale);
        }
        let (current, announcer) = (addresses(&service), Announcer::of(&service));
        if !self.is_ours(&service) {
            if has_leftovers(&service) {
                self.write(&service, &Allocation::default(), &Announcer::default())
                    .await?;
            } else if current.is_empty() {
                self.remove(key);
            } else {
                self.observe(key, &service);
                self.commit(key, revision, &current);
            }
            return Ok(());
        }
        self.observe(key, &service);
        // Before the nodes are read, so that a change during this sync queues another.
        self.node_dependents.lock().insert(key.to_owned());
        let Some(allocation) = self.allocate(key, &service, announcer != Announcer::default())
        else {
            self.node_dependents.lock().remove(key);
            self.commit(key, revision, &current);
            return Ok(());
        };
        let Allocation {
            given,
            ingress,
            unlisted,
        } = &allocation;
        let announced = given.iter().zip(ingress).filter(|it| !is_on_node(it.1));
        let announced: Vec<IpAddr> = announced.map(|it| *it.0).collect();
        let endpoints = self.with_endpoints(&service);
        let choice = (self.announcers.lock()).choose(&announced, &announcer, endpoints.as_ref());
        if choice.is_stable && announced.len() == given.len() {
            self.node_dependents.lock().remove(key);
        }
        let chosen = choice.announcer;
        let is_recorded =
            request::recorded(&service) == request::record(&service, given).as_deref();
        let stored = request::ingress(&service)
            .iter()
            .filter(|it| is_on_node(it));
        let is_published = stored.eq(ingress.iter().filter(|it| is_on_node(it)))
            && service.annotation(UNLISTED) == unlisted.as_deref();
        if current != *given || announcer != chosen || !is_recorded || !is_published {
            revision = self.write(&service, &allocation, &chosen).await?;
        }
        self.commit(key, revision, given);
        // A pending Service may be able to share the new address.
        let is_shared = || {
            Request::of(&service, Surroundings::default())
                .sharing_key
                .is_some()
        };
        if current != *given && is_shared() {
            self.retry_unsatisfied();
        }
        for address in given.iter().filter(|address| !current.contains(address)) {
            self.recorder.record(
                objects::reference(service.as_ref()),
                "Normal",
                "IPAllocated",
                format!("Assigned IP {address}"),
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_a_leftover_unless_another_class_owns_it() {
        let has = |spec: serde_json::Value, ingress: serde_json::Value| {
            let service = json!({"spec": spec, "status": {"loadBalancer": {"ingress": ingress}}});
            has_leftovers(&serde_json::from_value(service).unwrap())
        };
        let ingress = json!([{"ip": "192.0.2.1"}]);
        assert!(has(json!({"type": "ClusterIP"}), ingress.clone()));
        assert!(!has(json!({"type": "ClusterIP"}), json!([])));
        let foreign = json!({"type": "LoadBalancer", "loadBalancerClass": "example.com/lb"});
        assert!(!has(foreign, ingress));
    }
}
