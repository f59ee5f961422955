//! The load balancer controller: gives Services of type LoadBalancer an address of each of their
//! families, and a node that answers for these.
//!
//! Watches: the ClusterConfig, Services, Nodes and EndpointSlices. Changes: the status of such Services, and which node
//! is named in their annotation. Who reacts next: that node's network, which tells the link that the
//! address is there, and the data path of all nodes. Services with a `loadBalancerClass` are left to
//! whoever serves that class.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::Mutex;
use pintle_client::{Client, EventRecorder, Informer, InformerEvent, Patch, object_key};
use pintle_kube_types::ANNOUNCED_BY;
use pintle_kube_types::external::Claims;
use serde_json::json;

use super::endpointslice::{SERVICE_NAME, families};
use super::membership::HEADLESS_LABEL;
use super::pool::{AddressPool, Family, Refused};
use super::{balancing, contested, unserved};
use crate::runtime::harness::{Host, Reconcile, ReconcileError};
use crate::runtime::objects;
use crate::runtime::queue::WorkQueue;

const NAME: &str = "service-controller";
/// Label of nodes that nobody outside is to be sent to.
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// The controller; see the module documentation.
pub(crate) struct LoadBalancers {
    client: Client,
    services: Informer<Service>,
    nodes: Informer<Node>,
    slices: Informer<EndpointSlice>,
    pool: Mutex<AddressPool>,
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
            pool: Mutex::default(),
            queue: WorkQueue::new(),
            recorder: host.recorder(NAME, NAME),
            client,
        });
        {
            let controller = Arc::clone(&this);
            let mut claims = Claims::default();
            host.watch(&this.services, move |event| {
                let (recorder, services) = (&controller.recorder, &controller.services);
                unserved::report(recorder, &event);
                balancing::report(recorder, &event);
                contested::report(recorder, services, &mut claims, &event);
                if let Some(service) = objects::latest(&event) {
                    controller.queue.add(object_key(&service.metadata));
                }
            });
        }
        {
            let controller = Arc::clone(&this);
            host.watch(&this.nodes, move |event| {
                let (old, new) = objects::sides(&event);
                if old.is_some_and(is_eligible) != new.is_some_and(is_eligible) {
                    controller.look_at_all();
                }
            });
        }
        {
            let controller = Arc::clone(&this);
            host.watch(&this.slices, move |event: InformerEvent<EndpointSlice>| {
                let slice = objects::latest(&event);
                let labels = slice.and_then(|slice| slice.metadata.labels.as_ref());
                if let (Some(slice), Some(name)) =
                    (slice, labels.and_then(|all| all.get(SERVICE_NAME)))
                {
                    controller
                        .queue
                        .add(objects::sibling(&slice.metadata, name));
                }
            });
        }
        {
            let controller = Arc::clone(&this);
            host.watch_settings(move |spec| {
                let mut pool = controller.pool.lock();
                pool.set_ranges(&spec.load_balancer_ranges);
                controller.occupy(&mut pool);
                controller.look_at_all();
            });
        }
        let controller = Arc::clone(&this);
        host.work(&this, &this.queue, 1, async move {
            controller.services.synced().await;
            controller.nodes.synced().await;
            controller.slices.synced().await;
            controller.occupy(&mut controller.pool.lock());
        });
    }

    /// All addresses in use must be known before the first one is given away.
    fn occupy(&self, pool: &mut AddressPool) {
        for service in self.services.list() {
            if is_ours(&service) {
                for address in addresses(&service) {
                    pool.occupy(&object_key(&service.metadata), address);
                }
            }
        }
    }

    fn look_at_all(&self) {
        for service in self.services.list() {
            if is_ours(&service) {
                self.queue.add(object_key(&service.metadata));
            }
        }
    }

    /// Takes addresses back but those `kept`, and looks whether somebody has waited for them.
    fn release(&self, key: &str, kept: &[IpAddr]) {
        if self.pool.lock().release(key, kept) {
            self.look_at_all();
        }
    }

    /// An address of each of the Service's families, as far as there are any, and why one is not there or
    /// not the one it asks for.
    fn allocate(&self, key: &str, service: &Service) -> (Vec<IpAddr>, Vec<Refused>) {
        let mut pool = self.pool.lock();
        if pool.is_unmanaged() {
            return (Vec::new(), vec![Refused::Unmanaged]);
        }
        let families = families(service);
        let families: Vec<Family> = families.iter().map(|name| Family::named(name)).collect();
        let spec = service.spec.as_ref();
        let policy = spec.and_then(|spec| spec.ip_family_policy.as_deref());
        // It can do with one of them.
        let is_preference = policy == Some("PreferDualStack");
        let asked = spec.and_then(|spec| spec.load_balancer_ip.as_deref());
        let asked = match asked.filter(|text| !text.is_empty()) {
            None => None,
            Some(text) => match text
                .parse()
                .ok()
                .filter(|it| families.contains(&Family::of(*it)))
            {
                Some(address) => Some(address),
                None => return (Vec::new(), vec![Refused::Foreign(text.to_owned())]),
            },
        };
        let current = addresses(service);
        let (mut given, mut refused) = (Vec::new(), Vec::new());
        for family in families {
            let is_of_it = |address: &IpAddr| Family::of(*address) == family;
            let asked = asked.filter(is_of_it);
            let current = current.iter().copied().find(is_of_it);
            match pool.allocate(key, family, asked, current) {
                Ok(address) => given.push(address),
                Err(Refused::NoRange(_)) if is_preference => {}
                Err(reason) => {
                    refused.push(reason);
                    given.extend(current.filter(|address| pool.may_keep(key, *address)));
                }
            }
        }
        (given, refused)
    }

    /// The node that is to answer for the addresses: the one that does, as long as it can.
    fn announcer(&self, service: &Service, address: IpAddr) -> Option<String> {
        let spec = service.spec.as_ref();
        let stays_local =
            spec.and_then(|spec| spec.external_traffic_policy.as_deref()) == Some("Local");
        let with_endpoints = stays_local.then(|| self.with_endpoints(service));
        let nodes = self.nodes.list();
        let able: Vec<&str> = nodes
            .iter()
            .filter(|node| is_eligible(node))
            .map(|node| objects::name(&node.metadata))
            .filter(|name| {
                with_endpoints
                    .as_ref()
                    .is_none_or(|with| with.contains(*name))
            })
            .collect();
        let before = announced_by(service).filter(|name| able.contains(name));
        let spread = |name: &&str| {
            let mut hasher = DefaultHasher::new();
            (address, name).hash(&mut hasher);
            hasher.finish()
        };
        let chosen = before.or_else(|| able.iter().copied().min_by_key(spread));
        chosen.map(str::to_owned)
    }

    /// Names of the nodes with ready endpoints of the Service.
    fn with_endpoints(&self, service: &Service) -> BTreeSet<String> {
        let name = service.metadata.name.as_ref();
        let slices = self
            .slices
            .list_namespace(objects::namespace(&service.metadata));
        let of_service = slices.iter().filter(|slice| {
            let labels = slice.metadata.labels.as_ref();
            // Nodes take no backends from a headless slice.
            let labels = labels.filter(|labels| !labels.contains_key(HEADLESS_LABEL));
            labels.and_then(|labels| labels.get(SERVICE_NAME)) == name
        });
        let endpoints = of_service.flat_map(|slice| slice.endpoints.iter().flatten());
        let ready = endpoints.filter(|endpoint| {
            let conditions = endpoint.conditions.as_ref();
            conditions.and_then(|conditions| conditions.ready) != Some(false)
        });
        ready
            .filter_map(|endpoint| endpoint.node_name.clone())
            .collect()
    }

    async fn write(
        &self,
        service: &Service,
        addresses: &[IpAddr],
        node: Option<&str>,
    ) -> Result<(), ReconcileError> {
        let ingress = addresses.iter();
        let ingress: Vec<_> = ingress
            .map(|address| json!({"ip": address, "ipMode": "VIP"}))
            .collect();
        let ingress = Some(ingress).filter(|ingress| !ingress.is_empty());
        let patch = json!({
            "metadata": {"uid": service.metadata.uid, "annotations": {ANNOUNCED_BY: node}},
            "status": {"loadBalancer": {"ingress": ingress}},
        });
        let meta = &service.metadata;
        let patch = Patch::Merge(patch);
        let (namespace, name) = (meta.namespace.as_deref(), objects::name(meta));
        let patched = self
            .client
            .patch::<Service>(namespace, name, &patch, Some("status"));
        match patched.await {
            Ok(_) => Ok(()),
            Err(error) if error.is_not_found() => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Whether the address is for this controller to give.
fn is_ours(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| {
        spec.type_.as_deref() == Some("LoadBalancer") && spec.load_balancer_class.is_none()
    })
}

/// Whether a Service that is not this controller's still has an announcer, or an address that no
/// controller owns: the API of 0.1.0 kept the status when the type changed.
fn has_leftovers(service: &Service) -> bool {
    let kind = service.spec.as_ref().and_then(|spec| spec.type_.as_deref());
    announced_by(service).is_some()
        || (kind != Some("LoadBalancer") && !addresses(service).is_empty())
}

/// Whether clients outside can be sent to the node.
fn is_eligible(node: &Node) -> bool {
    let labels = node.metadata.labels.as_ref();
    let status = node.status.as_ref();
    let mut conditions = status
        .into_iter()
        .flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|it| it.type_ == "Ready" && it.status == "True")
        && !labels.is_some_and(|labels| labels.contains_key(EXCLUDED))
}

/// The addresses it has.
fn addresses(service: &Service) -> Vec<IpAddr> {
    let status = service.status.as_ref();
    let balancer = status.and_then(|status| status.load_balancer.as_ref());
    let ingress = balancer.and_then(|balancer| balancer.ingress.as_ref());
    let texts = ingress
        .into_iter()
        .flatten()
        .filter_map(|it| it.ip.as_ref());
    texts.filter_map(|text| text.parse().ok()).collect()
}

fn announced_by(service: &Service) -> Option<&str> {
    let annotations = service.metadata.annotations.as_ref()?;
    annotations.get(ANNOUNCED_BY).map(String::as_str)
}

impl Reconcile for LoadBalancers {
    const NAME: &'static str = "load-balancer";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let Some(service) = self.services.get(key) else {
            self.release(key, &[]);
            return Ok(());
        };
        let (current, announcer) = (addresses(&service), announced_by(&service));
        if !is_ours(&service) {
            self.release(key, &[]);
            if has_leftovers(&service) {
                self.write(&service, &[], None).await?;
            }
            return Ok(());
        }
        let (mut given, refused) = self.allocate(key, &service);
        let is_allocated =
            announcer.is_some() || current.iter().any(|it| self.pool.lock().is_owner(key, *it));
        if !is_allocated && !current.is_empty() && refused.contains(&Refused::Unmanaged) {
            // Another controller's.
            return Ok(());
        }
        for reason in refused {
            self.recorder.record(
                objects::reference(service.as_ref()),
                "Warning",
                "AllocationFailed",
                reason.to_string(),
            );
        }
        if given.is_empty() {
            if !is_allocated {
                return Ok(());
            }
            let pool = self.pool.lock();
            given.extend(current.iter().filter(|it| pool.may_keep(key, **it)));
        }
        let node = given.first().and_then(|it| self.announcer(&service, *it));
        if current != given || announcer != node.as_deref() {
            self.write(&service, &given, node.as_deref()).await?;
        }
        self.release(key, &given);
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
