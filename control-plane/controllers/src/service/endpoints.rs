//! The endpoints controller: keeps the older `Endpoints` object of each Service for those who still
//! read it (`kubectl get endpoints`, old proxies).
//!
//! Watches: Services, Pods, Nodes and Endpoints. Changes: Endpoints.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    EndpointAddress, EndpointPort, EndpointSubset, Endpoints, Node, Service,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_client::{Client, EventRecorder, Informer, PodView};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::reachability::is_unreachable;
use pintle_util::sort::Order as _;

use super::membership::{self, Unreachable};
use crate::runtime::harness::{Host, Reconcile, ReconcileError, is_namespace_terminating, synced};
use crate::runtime::queue::WorkQueue;
use crate::runtime::{objects, pods, writes};

const NAME: &str = "endpoint-controller";
const WORKERS: usize = 3;
const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
/// One object holds no more addresses than this.
const CAPACITY: usize = 1000;

/// The controller; see the module documentation.
pub(crate) struct EndpointsController {
    client: Client,
    services: Informer<Service>,
    pods: Informer<PodView>,
    nodes: Informer<Node>,
    endpoints: Informer<Endpoints>,
    recorder: EventRecorder,
    queue: WorkQueue,
}

impl EndpointsController {
    /// Starts the controller's tasks.
    pub(crate) fn start(host: &mut Host) {
        let client = host.client(NAME);
        let queue = WorkQueue::new();
        let this = Arc::new(Self {
            services: client.informer(),
            pods: client.informer(),
            nodes: client.informer(),
            endpoints: client.informer(),
            queue: queue.clone(),
            recorder: host.recorder(NAME, NAME),
            client,
        });
        host.enqueue(&this.services, &queue, objects::latest_key);
        {
            let (controller, queue) = (Arc::clone(&this), queue.clone());
            host.watch(&this.pods, move |event| {
                let (old, new) = objects::sides(&event);
                for key in membership::concerned(&controller.services, old, new) {
                    queue.add(key);
                }
            });
        }
        host.route(&this.nodes, &this, |this, event| {
            let (old, new) = objects::sides(event);
            if let Some(node) = new.or(old)
                && old.is_some_and(is_unreachable) != new.is_some_and(is_unreachable)
            {
                let name = node.name();
                for key in membership::on_node(&this.services, &this.pods, name) {
                    this.queue.add(key);
                }
            }
        });
        host.enqueue(&this.endpoints, &queue, objects::latest_key);
        let ready = synced(&[&this.services, &this.pods, &this.nodes, &this.endpoints]);
        host.work(&this, &queue, WORKERS, ready);
    }

    async fn sync(&self, key: &str) -> Result<(), ReconcileError> {
        let current = self.endpoints.get(key);
        let Some(service) = self.services.get(key) else {
            return self.remove(current.as_deref()).await;
        };
        let Some(wanted) = membership::pod_selector(&service) else {
            return Ok(());
        };
        let members = membership::members(&self.pods, &service, wanted);
        self.queue.pace(key, members.len());
        let unreachable = Unreachable::of(&self.nodes, &members, family(&service));
        let (subsets, truncated) = truncate(subsets(&service, &members, &unreachable));
        let mut next = current.as_deref().cloned().unwrap_or_else(|| Endpoints {
            metadata: ObjectMeta {
                name: service.metadata.name.clone(),
                namespace: service.metadata.namespace.clone(),
                ..ObjectMeta::default()
            },
            subsets: None,
        });
        next.subsets = Some(subsets).filter(|subsets| !subsets.is_empty());
        next.metadata.labels = Some(membership::labels(&service, &[(MANAGED_BY, NAME)]));
        if truncated {
            next.metadata
                .annotations
                .get_or_insert_default()
                .insert(OVER_CAPACITY.to_owned(), "truncated".to_owned());
        } else if let Some(annotations) = &mut next.metadata.annotations {
            annotations.remove(OVER_CAPACITY);
        }
        let written = match &current {
            Some(current) if **current == next => return Ok(()),
            Some(_) => self.client.update(&next).await,
            None => self.client.create(&next).await,
        };
        match written {
            Ok(_) => Ok(()),
            Err(error) if is_namespace_terminating(&error) => Ok(()),
            Err(error) => {
                if !error.is_conflict() && !error.is_already_exists() {
                    let (reason, verb) = if current.is_some() {
                        ("FailedToUpdateEndpoint", "update")
                    } else {
                        ("FailedToCreateEndpoint", "create")
                    };
                    self.recorder.record(
                        objects::reference(service.as_ref()),
                        "Warning",
                        reason,
                        format!("Failed to {verb} endpoint {key}: {error}"),
                    );
                }
                Err(error.into())
            }
        }
    }

    /// Endpoints have no owner reference: they are removed here when their Service is gone. Those
    /// that somebody made by hand, or that elect a leader, stay.
    async fn remove(&self, current: Option<&Endpoints>) -> Result<(), ReconcileError> {
        let Some(current) = current else {
            return Ok(());
        };
        let ours = current
            .metadata
            .labels
            .as_ref()
            .and_then(|labels| labels.get(MANAGED_BY))
            .is_some_and(|manager| manager == NAME);
        if !ours {
            return Ok(());
        }
        Ok(writes::delete::<Endpoints>(&self.client, &current.metadata).await?)
    }
}

impl Reconcile for EndpointsController {
    const NAME: &'static str = "endpoints";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        self.sync(key).await
    }
}

type PortKey = (String, i32, String, Option<String>);

/// The Service's primary family, which is the only one that Endpoints list.
fn family(service: &Service) -> &str {
    let spec = service.spec.as_ref();
    let first = spec.and_then(|spec| spec.ip_families.as_ref()?.first());
    first.map_or("IPv4", String::as_str)
}

/// The pods of a Service in the packed form: pods with the same ports share a subset.
fn subsets(
    service: &Service,
    members: &[Arc<PodView>],
    unreachable: &Unreachable<'_>,
) -> Vec<EndpointSubset> {
    let everyone = membership::publishes_not_ready(service);
    let mut by_ports: BTreeMap<Vec<PortKey>, EndpointSubset> = BTreeMap::new();
    for pod in members {
        if pod.has_ended() || (pod.is_deleting() && !everyone) {
            continue;
        }
        let Some(address) = membership::address(pod, family(service)) else {
            continue;
        };
        let ports: Vec<EndpointPort> = service
            .spec
            .iter()
            .flat_map(|spec| spec.ports.iter().flatten())
            .filter_map(|port| {
                Some(EndpointPort {
                    name: port.name.clone().filter(|name| !name.is_empty()),
                    port: membership::target_port(pod, port)?,
                    protocol: Some(membership::protocol(port).to_owned()),
                    app_protocol: port.app_protocol.clone(),
                })
            })
            .collect();
        if ports.is_empty() && !membership::is_headless(service) {
            continue;
        }
        let key = ports
            .iter()
            .map(|port| {
                (
                    port.name.clone().unwrap_or_default(),
                    port.port,
                    port.protocol.clone().unwrap_or_default(),
                    port.app_protocol.clone(),
                )
            })
            .collect();
        let subset = by_ports.entry(key).or_insert_with(|| EndpointSubset {
            ports: Some(ports).filter(|ports| !ports.is_empty()),
            ..EndpointSubset::default()
        });
        let entry = EndpointAddress {
            ip: address.to_owned(),
            hostname: membership::published_hostname(pod, service),
            node_name: pods::node_name(pod).map(str::to_owned),
            target_ref: Some(membership::target(pod)),
        };
        let list = if everyone || unreachable.serves(pod) {
            &mut subset.addresses
        } else {
            &mut subset.not_ready_addresses
        };
        list.get_or_insert_default().push(entry);
    }
    let mut subsets: Vec<EndpointSubset> = by_ports.into_values().collect();
    for subset in &mut subsets {
        let lists = [&mut subset.addresses, &mut subset.not_ready_addresses];
        for list in lists.into_iter().flatten() {
            list.order_by(|a, b| a.ip.cmp(&b.ip));
        }
    }
    subsets
}

/// Cuts the addresses to what one object may hold, ready ones first.
fn truncate(mut subsets: Vec<EndpointSubset>) -> (Vec<EndpointSubset>, bool) {
    let mut room = CAPACITY;
    let mut truncated = false;
    for ready in [true, false] {
        for subset in &mut subsets {
            let list = if ready {
                &mut subset.addresses
            } else {
                &mut subset.not_ready_addresses
            };
            if let Some(addresses) = list {
                truncated |= addresses.len() > room;
                addresses.truncate(room);
                room -= addresses.len();
                if addresses.is_empty() {
                    *list = None;
                }
            }
        }
    }
    subsets.retain(|subset| subset.addresses.is_some() || subset.not_ready_addresses.is_some());
    (subsets, truncated)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{Pod, PodCondition, PodStatus, ServicePort, ServiceSpec};

    use super::*;

    fn service() -> Service {
        Service {
            spec: Some(ServiceSpec {
                ports: Some(vec![ServicePort {
                    port: 80,
                    ..ServicePort::default()
                }]),
                ..ServiceSpec::default()
            }),
            ..Service::default()
        }
    }

    fn pod(number: usize, ready: bool) -> Arc<PodView> {
        let pod = Pod {
            status: Some(PodStatus {
                pod_ip: Some(format!("10.0.{}.{}", number / 250, number % 250)),
                conditions: Some(vec![PodCondition {
                    type_: "Ready".into(),
                    status: if ready { "True" } else { "False" }.into(),
                    ..PodCondition::default()
                }]),
                ..PodStatus::default()
            }),
            ..Pod::default()
        };
        Arc::new(PodView::of(&pod).unwrap())
    }

    fn counts(subsets: &[EndpointSubset]) -> Vec<(usize, usize)> {
        let length = |list: &Option<Vec<EndpointAddress>>| list.as_ref().map_or(0, Vec::len);
        subsets
            .iter()
            .map(|subset| {
                (
                    length(&subset.addresses),
                    length(&subset.not_ready_addresses),
                )
            })
            .collect()
    }

    #[test]
    fn ready_and_not_ready_are_apart() {
        let found = subsets(
            &service(),
            &[pod(1, true), pod(2, false), pod(3, true)],
            &Unreachable::default(),
        );
        assert_eq!(counts(&found), [(2, 1)]);
        assert!(subsets(&service(), &[], &Unreachable::default()).is_empty());
    }

    #[test]
    fn ready_addresses_have_precedence() {
        let pods: Vec<_> = (0..1100)
            .map(|number| pod(number, number % 2 == 0))
            .collect();
        let (found, truncated) = truncate(subsets(&service(), &pods, &Unreachable::default()));
        assert!(truncated);
        assert_eq!(counts(&found), [(550, 450)]);
    }
}
