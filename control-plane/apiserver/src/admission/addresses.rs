//! Refuses Services and `hostPort`s that would capture an address of the cluster or of another namespace, and
//! Services and endpoints that exceed the limits of the nodes' BPF maps. Keeps a node from taking an announced
//! address as its own. Gives a Service that asks for another's port a place behind it.
//!
//! The rules are in [`pintle_kube_types::external`]. An update is refused only for what it adds. Nodes apply the rules
//! again, which covers stored objects and writes that race on several servers.

mod index;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use parking_lot::Mutex;
use pintle_api::admission::{Operation, Plugin, Review};
use pintle_api::auth::UserInfo;
use pintle_api::config::ApiConfig;
use pintle_api::storage::lister::Lister;
use pintle_kube_codec::Codec;
use pintle_kube_types::access::containers_in;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::cluster_config::Protections;
use pintle_kube_types::cluster_config::{self, Spec};
use pintle_kube_types::external::{
    self, API_ADDRESS, API_SERVICE, ExternalPort, Field, QUEUE_PLACES, Refusal, Reserved,
    SERVER_ENDPOINTS, Standing, Usage,
};
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::{Object, Status};
use pintle_macros::async_trait;
use pintle_util::sort::CollectTree as _;

use self::index::{Index, Record};
use super::service_addresses;

/// Refusing their writes would leave the addresses of deleted pods in a Service. Nodes limit what they write.
const ENDPOINT_CONTROLLERS: [&str; 3] = [
    "system:serviceaccount:kube-system:endpoint-controller",
    "system:serviceaccount:kube-system:endpointslice-controller",
    "system:serviceaccount:kube-system:endpointslicemirroring-controller",
];
/// A client that filled the `kubernetes` Service could keep the servers from extending their annotation.
const API_SERVICE_BYTES: usize = 64 << 10;
/// Larger objects are admitted one at a time, so that concurrent requests exceed a limit by little.
const SMALL: Usage = Usage {
    frontends: 32,
    backends: 256,
    source_ranges: 32,
};

pub(crate) struct Addresses {
    lister: Lister,
    /// Without the servers' endpoints and the added ServiceCIDRs, which change.
    reserved: Reserved,
    file_protections: Protections,
    services: Mutex<Index>,
    slices: Mutex<Index>,
    large: Arc<tokio::sync::Mutex<()>>,
}

#[async_trait]
impl Plugin for Addresses {
    fn handles(&self, review: &Review<'_>) -> bool {
        match (review.operation, review.attributes.target()) {
            (Operation::Delete | Operation::Connect, _) => false,
            // A pod's ports are immutable.
            (Operation::Create, ("", "pods", None)) | (_, ("", "services", _)) => true,
            (_, ("", "endpoints", _) | ("discovery.k8s.io", "endpointslices", _)) => {
                !ENDPOINT_CONTROLLERS.contains(&review.attributes.user.name.as_str())
            }
            (_, ("", "nodes", _)) => review.attributes.user.node_name().is_some(),
            _ => false,
        }
    }

    /// Refuses a Service with too many ports before they are validated.
    async fn mutate(&self, review: &mut Review<'_>, new: &mut Object) -> Result<(), Status> {
        if review.attributes.target().1 == "nodes" {
            return self.check_node(review, new).await;
        }
        let least = |object: &Object| Usage {
            frontends: items(at(object, "/spec/ports")).len(),
            ..Usage::default()
        };
        let before = review.old.map_or_default(least);
        let fits = least(new).ratcheted(before, Usage::SERVICE);
        fits.map_err(|excess| review.refuse(new, &format!("the Service needs at least {excess}")))?;
        if review.attributes.target().1 == "services" {
            self.enqueue(review, new).await?;
        }
        Ok(())
    }

    async fn validate(&self, review: &mut Review<'_>, new: Option<&Object>) -> Result<(), Status> {
        let Some(new) = new else { return Ok(()) };
        let attributes = review.attributes;
        match attributes.target().1 {
            "pods" => self.check_pod(review, new).await,
            "nodes" => Ok(()),
            // A full namespace must not keep a server from starting.
            _ if new.key() == API_SERVICE && attributes.user.name == UserInfo::apiserver().name => {
                Ok(())
            }
            "services" => self.check_service(review, new).await,
            _ => {
                let (before, after) = (review.old.map(Record::backends), Record::backends(new));
                self.check_limits(review, new, &self.slices, before, after)
                    .await
            }
        }
    }
}

impl Addresses {
    pub(crate) fn new(lister: &Lister, config: &ApiConfig) -> Self {
        Self {
            lister: lister.clone(),
            reserved: Reserved::of_cidrs(&config.pod_cidr, &config.service_cidr),
            file_protections: config.file_protections,
            services: Mutex::new(Index::of_services(lister)),
            slices: Mutex::new(Index::of_slices(lister)),
            large: Arc::default(),
        }
    }

    /// Sets [`QUEUE_PLACES`]. Of writes that race, none may see the other; the older Service then wins.
    async fn enqueue(&self, review: &mut Review<'_>, new: &mut Object) -> Result<(), Status> {
        let is_plain = |service: &Object| {
            !matches!(text(at(service, "/spec/type")), "NodePort" | "LoadBalancer")
                && external_ips(service).is_empty()
                && service.annotation(QUEUE_PLACES).is_none()
        };
        if is_plain(new) && review.old.is_none_or(is_plain) {
            return Ok(());
        }
        // Validation reports an object that cannot be decoded.
        let Ok(mut service) = Service::from_json(&new.to_vec()) else {
            return Ok(());
        };
        let old = review.old.map(|old| Service::from_json(&old.to_vec()));
        let old = old
            .transpose()
            .map_err(Status::internal_error)?
            .unwrap_or_default();
        let before = Standing::of(&old);
        // The write changes only one of the two.
        if review.attributes.subresource.is_some() {
            service.spec = old.spec;
        } else {
            service.status = old.status;
        }
        let after = Standing::of(&service);
        if after.exceeds(&before) {
            self.lister.catch_up_locally().await?;
        }
        let places = self
            .services
            .lock()
            .refresh()
            .queues()
            .places(&new.key(), &before, &after);
        let stored = review.old.and_then(|old| old.annotation(QUEUE_PLACES));
        if new
            .annotation(QUEUE_PLACES)
            .is_some_and(|given| Some(given) != stored)
        {
            let warning =
                format!("annotation {QUEUE_PLACES} is ignored: only the servers write it");
            review.warnings.push(warning);
        }
        if !places.is_empty() {
            new.set_annotation(QUEUE_PLACES, &places.to_string());
        } else if new.annotation(QUEUE_PLACES).is_some() {
            new.remove_path(&["metadata", "annotations", QUEUE_PLACES]);
        }
        Ok(())
    }

    async fn check_service(&self, review: &mut Review<'_>, new: &Object) -> Result<(), Status> {
        if new.key() == API_SERVICE {
            check_api_service(review.old, new).map_err(|why| review.refuse(new, &why))?;
        }
        if !external_ips(new).is_subset(&review.old.map_or_default(external_ips)) {
            // Another server may just have stored the setting.
            self.lister.catch_up().await?;
            let protections = self.lister.protections(self.file_protections)?;
            if protections.deny_external_ips {
                // As in Kubernetes' DenyServiceExternalIPs.
                let why = "Use of external IPs is denied by admission control";
                return Err(review.refuse(new, why));
            }
        }
        let decode = |it: &Object| Service::from_json(&it.to_vec()).map_err(Status::internal_error);
        let (service, old) = (decode(new)?, review.old.map(decode).transpose()?);
        let (before, after) = (old.as_ref().map(Record::of), Record::of(&service));
        self.check_limits(review, new, &self.services, before, after)
            .await?;

        let held = old.as_ref().map_or_default(external::requests);
        let mut added = external::requests(&service);
        // The allocator checks ClusterIPs and NodePorts.
        added.retain(|at, field| {
            matches!(field, Field::ExternalIp | Field::LoadBalancer) && !held.contains_key(at)
        });
        self.check_ports(review, new, added.into_iter().collect())
            .await?;

        // A request for an address that is in use stays pending, so only the cluster's own are refused.
        let held = old.as_ref().map_or_default(asked_ports);
        let asked = &asked_ports(&service) - &held;
        if !asked.is_empty() {
            let (mut reserved, key) = (self.reserved()?, new.key());
            if asked.iter().any(|at| reserved.may_carry_fencing(at)) {
                self.add_nodes(&mut reserved).await?;
            }
            for at in asked {
                if let Err(why) = reserved.check(&key, Field::LoadBalancer, &at) {
                    return Err(review.refuse(new, &format!("spec.loadBalancerIP: {at} {why}")));
                }
            }
        }
        Ok(())
    }

    async fn check_pod(&self, review: &mut Review<'_>, pod: &Object) -> Result<(), Status> {
        let ports = declared_ports(pod);
        if ports.is_empty() {
            return Ok(());
        }
        let usage = Usage {
            frontends: 2 * ports.len(),
            ..Usage::default()
        };
        let fits = usage.within(Usage::SERVICE);
        fits.map_err(|excess| review.refuse(pod, &format!("its hostPorts need {excess}")))?;
        let reserved = self.reserved()?;
        let mut with_address = Vec::new();
        for at in ports {
            if !at.address.is_unspecified() {
                with_address.push((at, Field::HostPort));
            } else if at.protocol == external::TCP && reserved.has_port(at.port) {
                review.warnings.push(format!(
                    "hostPort {} is not served on a node where a server of the cluster uses that port",
                    at.port
                ));
            }
        }
        self.check_ports(review, pod, with_address).await
    }

    /// Other nodes would send the address's traffic to this one as to a peer. A tenant can request the address of
    /// a machine that joins later, so a Service keeps no node from registering or from reporting its other status.
    async fn check_node(&self, review: &mut Review<'_>, node: &mut Object) -> Result<(), Status> {
        let added = &internal_ip_set(node) - &review.old.map_or_default(internal_ip_set);
        if added.is_empty() {
            return Ok(());
        }
        self.lister.catch_up_locally().await?;
        let settings = self.settings()?;
        if let Some(address) = settings.api_address.filter(|it| added.contains(it)) {
            let why = format!(
                "status.addresses: {address} is the cluster's apiAddress; give the node another address"
            );
            return Err(review.refuse(node, &why));
        }
        for cidr in service_addresses::added(&self.lister)? {
            if let Some(address) = added.iter().find(|it| cidr.contains(*it)) {
                let why = format!(
                    "status.addresses: {address} is in the ServiceCIDR {cidr}; give the node another address"
                );
                return Err(review.refuse(node, &why));
            }
        }
        // Outside the ranges, another controller may have given a Service the address of this node.
        let ranges = settings.load_balancer_cidrs();
        let allocated = added.into_iter().find(|address| {
            ranges.iter().any(|range| range.contains(address))
                && self
                    .services
                    .lock()
                    .refresh()
                    .claims()
                    .is_virtual_ip(*address)
        });
        if let Some(address) = allocated {
            review.warnings.push(format!(
                "status.addresses: {address} is allocated to a LoadBalancer Service; give the node another address"
            ));
            if let Some(old) = review.old {
                let stored = at(old, "/status/addresses").clone();
                node.set_path(&["status", "addresses"], stored);
            }
        }
        Ok(())
    }

    async fn check_ports(
        &self,
        review: &Review<'_>,
        object: &Object,
        ports: Vec<(ExternalPort, Field)>,
    ) -> Result<(), Status> {
        if ports.is_empty() {
            return Ok(());
        }
        self.lister.catch_up().await?;
        let (mut reserved, key) = (self.reserved()?, object.key());
        let first_refused = |reserved: &Reserved| {
            let mut services = self.services.lock();
            let claims = services.refresh().claims();
            ports.iter().find_map(|(at, field)| {
                Some((*field, *at, claims.check(reserved, &key, *field, at).err()?))
            })
        };
        let mut refused = first_refused(&reserved);
        if matches!(refused, Some((.., Refusal::LoadBalancer)))
            || ports.iter().any(|(at, _)| reserved.may_carry_fencing(at))
        {
            self.add_nodes(&mut reserved).await?;
            refused = first_refused(&reserved);
        }
        refused.map_or(Ok(()), |(field, at, why)| {
            Err(review.refuse(object, &format!("{field}: {at} {why}")))
        })
    }

    async fn check_limits(
        &self,
        review: &mut Review<'_>,
        object: &Object,
        index: &Mutex<Index>,
        before: Option<Record>,
        after: Record,
    ) -> Result<(), Status> {
        let before = before.unwrap_or_default();
        if before.service == after.service && after.usage.within(before.usage).is_ok() {
            return Ok(());
        }
        let check = || index.lock().refresh().check(&before, &after);
        if after.usage.within(SMALL).is_err() {
            review.lock = Some(self.large.clone().lock_owned().await);
        } else if check().is_ok() {
            return Ok(());
        }
        self.lister.catch_up().await?;
        check().map_err(|why| review.refuse(object, &why))
    }

    fn settings(&self) -> Result<Spec, Status> {
        let (group, plural) = (cluster_config::GROUP, cluster_config::PLURAL);
        let settings = self.lister.get(group, plural, None, cluster_config::NAME)?;
        Ok(settings.as_ref().map_or_default(Spec::of))
    }

    /// Adds the nodes' addresses, and whether fencing uses them. Few verdicts depend on that, so other requests list no nodes.
    async fn add_nodes(&self, reserved: &mut Reserved) -> Result<(), Status> {
        let nodes = self.lister.informer::<Node>();
        nodes.synced().await;
        for node in nodes.list() {
            reserved.peers.extend(node.internal_ips());
        }
        reserved.is_fencing_off = self.settings()?.fencing != Some(true);
        Ok(())
    }

    fn reserved(&self) -> Result<Reserved, Status> {
        let service = self.lister.get("", "services", None, API_SERVICE)?;
        let mut reserved = self.reserved.clone();
        reserved.endpoints = external::published_endpoints(service.as_ref());
        reserved
            .cidrs
            .extend(service_addresses::added(&self.lister)?);
        Ok(reserved)
    }
}

/// Keeps the list of the servers' listeners under their own control.
fn check_api_service(old: Option<&Object>, new: &Object) -> Result<(), String> {
    for name in [
        SERVER_ENDPOINTS,
        API_ADDRESS,
        pintle_kube_types::wireguard::ENABLED,
    ] {
        if new.annotation(name) != old.and_then(|old| old.annotation(name)) {
            return Err(format!("only the servers may change the annotation {name}"));
        }
    }
    if new.to_vec().len() > API_SERVICE_BYTES.max(old.map_or(0, |old| old.to_vec().len())) {
        return Err(format!(
            "this Service may have at most {API_SERVICE_BYTES} bytes"
        ));
    }
    Ok(())
}

pub(super) fn internal_ip_set(node: &Object) -> BTreeSet<IpAddr> {
    node.internal_ips().collect_tree()
}

fn external_ips(service: &Object) -> BTreeSet<&str> {
    items(at(service, "/spec/externalIPs"))
        .iter()
        .map(text)
        .collect_tree()
}

/// The ports that the Service would have at its `loadBalancerIP`.
fn asked_ports(service: &Service) -> BTreeSet<ExternalPort> {
    let specs = service.spec.iter();
    let specs = specs.filter(|spec| spec.type_.as_deref() == Some("LoadBalancer"));
    let ports = specs.flat_map(|spec| {
        spec.ports.iter().flatten().filter_map(|port| {
            let address = spec.load_balancer_ip.as_ref()?.parse().ok()?;
            ExternalPort::new(address, port.port, port.protocol.as_deref())
        })
    });
    ports.collect_tree()
}

/// Every `hostPort` in a pod's spec, also one that no node would serve. A `hostNetwork` pod has none: it binds its ports itself.
fn declared_ports(pod: &Object) -> Vec<ExternalPort> {
    let spec = at(pod, "/spec");
    if spec["hostNetwork"] == true {
        return Vec::new();
    }
    let ports = containers_in(spec).flat_map(|container| items(&container["ports"]));
    let ports = ports.filter_map(|port| {
        let number = i32::try_from(port["hostPort"].as_i64()?).ok()?;
        ExternalPort::of_host(text(&port["hostIP"]), number, port["protocol"].as_str())
    });
    ports.collect()
}
