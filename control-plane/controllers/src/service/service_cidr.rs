//! The ServiceCIDR controller: marks a ServiceCIDR ready, and keeps it while a ClusterIP depends on it.
//!
//! Watches ServiceCIDRs and Services, and writes the finalizer and the status of the former. The API allocates no
//! address from a terminating ServiceCIDR, so one list of the IPAddresses decides whether it may go.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use pintle_client::{Client, Informer, ListParams};
use pintle_kube_types::Status;
use pintle_kube_types::access::ObjectExt;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::external::cluster_addresses;
use pintle_kube_types::service_cidr::{ALLOCATOR, MANAGED_BY, cidrs};

use crate::runtime::clock::Clock;
use crate::runtime::harness::{Host, Reconcile, ReconcileError, synced};
use crate::runtime::objects;
use crate::runtime::queue::WorkQueue;

const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
const READY: &str = "Kubernetes Service CIDR is ready";
const IN_USE: &str = "There are still IPAddresses referencing the ServiceCIDR, please remove them or create a new ServiceCIDR";
/// An IPAddress without a Service is deleted without an event here: an informer of them would cost memory per Service.
const RECHECK: Duration = Duration::from_secs(30);

pub(crate) struct ServiceCidrs {
    client: Client,
    objects: Informer<ServiceCIDR>,
    queue: WorkQueue,
    clock: Clock,
}

impl ServiceCidrs {
    pub(crate) fn start(host: &mut Host) {
        let client = host.client("service-cidrs-controller");
        let this = Arc::new(Self {
            objects: client.informer(),
            queue: WorkQueue::new(),
            clock: host.clock(),
            client,
        });
        host.enqueue(&this.objects, &this.queue, objects::current_key);
        host.route(&this.objects, &this, |this, _| this.enqueue_terminating());
        host.route(&this.client.informer::<Service>(), &this, |this, event| {
            let addresses = |it: &Service| it.spec.as_ref().map(cluster_addresses);
            if let (Some(old), new) = objects::sides(event)
                && addresses(old) != new.and_then(addresses)
            {
                this.enqueue_terminating();
            }
        });
        host.work(&this, &this.queue, 1, synced(&[&this.objects]));
    }

    fn enqueue_terminating(&self) {
        for object in self.objects.list() {
            if object.is_deleting() {
                self.queue.add(object.name().to_owned());
            }
        }
    }

    /// Whether it has a ClusterIP that no remaining ServiceCIDR contains. Two terminating ones do not cover each other.
    async fn is_needed(&self, object: &ServiceCIDR) -> Result<bool, Status> {
        let (mut remaining, _) = self
            .client
            .list::<ServiceCIDR>(None, &ListParams::default())
            .await?;
        remaining.retain(|it| !it.is_deleting());
        let remaining: Vec<_> = remaining.iter().flat_map(cidrs).collect();
        let own: Vec<_> = cidrs(object).collect();
        let params = ListParams {
            label_selector: Some(format!("{MANAGED_BY}={ALLOCATOR}")),
            ..ListParams::default()
        };
        let (addresses, _) = self.client.list::<IPAddress>(None, &params).await?;
        self.queue.pace(object.name(), addresses.len());
        let names = addresses.iter().map(ObjectExt::name);
        Ok(names
            .filter_map(|it| it.parse::<IpAddr>().ok())
            .any(|address| {
                own.iter().any(|it| it.contains(&address))
                    && !remaining.iter().any(|it| it.contains(&address))
            }))
    }

    async fn set_ready(&self, mut object: ServiceCIDR, is_ready: bool) -> Result<(), Status> {
        let (status, reason, message) = if is_ready {
            ("True", "", READY)
        } else {
            ("False", "Terminating", IN_USE)
        };
        let conditions = &mut object.status.get_or_insert_default().conditions;
        let conditions = conditions.get_or_insert_default();
        if conditions.condition_status("Ready") == status {
            return Ok(());
        }
        conditions.retain(|it| it.type_ != "Ready");
        conditions.push(Condition {
            type_: "Ready".to_owned(),
            status: status.to_owned(),
            reason: reason.to_owned(),
            message: message.to_owned(),
            last_transition_time: Time(self.clock.now()),
            observed_generation: None,
        });
        self.client.update_status(&object).await.map(drop)
    }
}

impl Reconcile for ServiceCidrs {
    const NAME: &'static str = "service-cidr";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let Some(mut object) = self.objects.get(key).map(Arc::unwrap_or_clone) else {
            return Ok(());
        };
        let is_terminating = object.is_deleting();
        if is_terminating && self.is_needed(&object).await? {
            self.queue.add_after(key.to_owned(), RECHECK);
            return Ok(self.set_ready(object, false).await?);
        }
        if let Some(next) = objects::toggled(&object, FINALIZER) {
            object = self.client.update(&next).await?;
        }
        if !is_terminating {
            self.set_ready(object, true).await?;
        }
        Ok(())
    }
}
