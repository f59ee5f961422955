//! Keeps ServiceCIDRs and IPAddresses consistent with the ClusterIPs that nodes can serve.
//!
//! Nodes route no packet into a Service CIDR, so a new one must not contain an address that is in use.

use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Service};
use pintle_api::admission::{Plugin, Review, display_name};
use pintle_api::config::ApiConfig;
use pintle_api::storage::key;
use pintle_api::storage::lister::Lister;
use pintle_client::PodView;
use pintle_kube_types::access::Meta;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::announce::Report;
use pintle_kube_types::cluster_config::{POOLS, RANGES};
use pintle_kube_types::external::{self, API_SERVICE, Reserved};
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::service_cidr::{DEFAULT, MAX};
use pintle_kube_types::{Object, Status, cidr};
use pintle_macros::async_trait;

pub(crate) const GROUP: &str = "networking.k8s.io";
pub(crate) const PLURAL: &str = "servicecidrs";

/// The CIDRs of an object.
pub(crate) fn parsed(object: &Object) -> Vec<IpNet> {
    let texts = items(at(object, "/spec/cidrs")).iter();
    texts.filter_map(|it| cidr::parse(text(it))).collect()
}

/// The CIDRs of all ServiceCIDRs but the default one, including those that are terminating.
pub(super) fn added(lister: &Lister) -> Result<Vec<IpNet>, Status> {
    let mut all = Vec::new();
    for entry in lister.list(GROUP, PLURAL, None) {
        if entry.object_key() != DEFAULT {
            all.extend(parsed(&entry.object_with_version()?));
        }
    }
    Ok(all)
}

/// Whether ClusterIPs can be allocated from a CIDR of this size.
pub(crate) fn has_valid_size(cidr: IpNet) -> bool {
    let sizes = if cidr.addr().is_ipv4() {
        8..=30
    } else {
        64..=126
    };
    sizes.contains(&cidr.prefix_len())
}

pub(crate) struct ServiceAddresses {
    lister: Lister,
    /// `--service-cidr`.
    first: Vec<IpNet>,
    /// The pod CIDRs, and the aliases of IPv6 addresses.
    pods: Vec<IpNet>,
}

#[async_trait]
impl Plugin for ServiceAddresses {
    fn handles(&self, review: &Review<'_>) -> bool {
        matches!(
            review.attributes.target(),
            (GROUP, PLURAL | "ipaddresses", None) | ("", "services", None)
        )
    }

    async fn validate(
        &self,
        review: &mut Review<'_>,
        object: Option<&Object>,
    ) -> Result<(), Status> {
        let resource = &review.attributes.resource;
        let name = object.or(review.old).map_or("", display_name);
        let refusal = match (&*resource.plural, object) {
            // The allocator finds ServiceCIDRs in the watch cache.
            ("services", Some(_)) => return self.lister.catch_up_locally().await,
            (PLURAL, Some(object)) => Box::pin(self.refusal(review, object)).await?,
            (PLURAL, None) if name == DEFAULT => {
                Some("the default ServiceCIDR may not be deleted".to_owned())
            }
            ("ipaddresses", None) => self.in_use(name)?,
            _ => None,
        };
        refusal.map_or(Ok(()), |why| {
            Err(Status::forbidden(&resource.group_resource(), name, why))
        })
    }
}

impl ServiceAddresses {
    pub(crate) fn new(lister: &Lister, config: &ApiConfig) -> Self {
        Self {
            lister: lister.clone(),
            first: config.service_cidrs(),
            pods: Reserved::of_cidrs(&config.pod_cidr, "").cidrs,
        }
    }

    fn is_in_first(&self, cidr: &IpNet) -> bool {
        self.first.iter().any(|it| it.contains(cidr))
    }

    /// Why the CIDRs that a write adds cannot be served.
    async fn refusal(
        &self,
        review: &mut Review<'_>,
        object: &Object,
    ) -> Result<Option<String>, Status> {
        let is_default = object.name() == Some(DEFAULT);
        if review.old.is_none() && !is_default && self.lister.list(GROUP, PLURAL, None).len() >= MAX
        {
            return Ok(Some(format!("a cluster has at most {MAX} ServiceCIDRs")));
        }
        let before = review.old.map_or_default(parsed);
        let mut added = parsed(object);
        added.retain(|it| !before.contains(it) && !self.is_in_first(it));
        for new in added {
            let is_v4 = new.addr().is_ipv4();
            let why = if is_default {
                Some(
                    "is not in --service-cidr, which this object shows; create another ServiceCIDR"
                        .to_owned(),
                )
            } else if !has_valid_size(new) {
                Some(
                    "is invalid: expected a prefix from /8 to /30, or from /64 to /126 for IPv6"
                        .to_owned(),
                )
            } else if let Some(why) = cidr::unroutable(new) {
                Some(format!("is invalid: {why}"))
            } else if self.first.iter().any(|it| it.addr().is_ipv4() == is_v4) {
                self.conflict(new).await?
            } else {
                review.warnings.push(format!(
                    "spec.cidrs: no ClusterIP is allocated from {new}, because the cluster is not dual-stack"
                ));
                None
            };
            if let Some(why) = why {
                return Ok(Some(format!("spec.cidrs: {new} {why}")));
            }
        }
        Ok(None)
    }

    async fn conflict(&self, new: IpNet) -> Result<Option<String>, Status> {
        let lister = &self.lister;
        lister.catch_up().await?;
        let nodes = lister.informer::<Node>();
        nodes.synced().await;
        let nodes = nodes.list();
        let mut used = self.of_cluster()?;
        used.extend(nodes.iter().flat_map(|it| of_node(it)));
        used.extend(self.of_workloads(new).await);
        used.retain(|(it, _)| cidr::overlaps(*it, new) && !self.is_in_first(it));
        Ok(used.first().map(|(it, owner)| match cidr::size(*it) {
            1 => format!("contains {}, which belongs to {owner}", it.addr()),
            _ => format!("overlaps {it}, which belongs to {owner}"),
        }))
    }

    /// The addresses in the cluster's settings, each with its owner.
    fn of_cluster(&self) -> Result<Vec<(IpNet, String)>, Status> {
        let settings = self.lister.settings()?;
        let api = self.lister.get("", "services", None, API_SERVICE)?;
        let endpoints = external::published_endpoints(api.as_ref()).into_iter();
        let servers = endpoints.map(|it| it.address).chain(settings.api_address);
        let pods = self.pods.iter().map(|it| (*it, "pods"));
        let pools = settings.load_balancer_pools.iter();
        let pools = pools.flat_map(|it| &it.addresses).map(|it| (*it, POOLS));
        let all = pods
            .chain(pools)
            .chain(servers.map(|it| (IpNet::from(it), "the servers")))
            .chain(settings.load_balancer_ranges.iter().map(|it| (*it, RANGES)));
        Ok(all.map(|(it, owner)| (it, owner.to_owned())).collect())
    }

    /// The addresses in `cidr` that CNI plugins gave to pods, and the external ones of Services.
    async fn of_workloads(&self, cidr: IpNet) -> Vec<(IpNet, String)> {
        let (pods, services) = (
            self.lister.informer::<PodView>(),
            self.lister.informer::<Service>(),
        );
        pods.synced().await;
        services.synced().await;
        let mut used = Vec::new();
        let mut add = |address: IpAddr, kind: &str, meta: &dyn Meta| {
            if cidr.contains(&address) {
                let key = pintle_client::object_key(meta);
                used.push((IpNet::from(address), format!("{kind} {key}")));
            }
        };
        let (pods, services) = (pods.list(), services.list());
        for pod in &pods {
            let addresses = pod.status.iter().flat_map(|it| &it.pod_ips).flatten();
            for address in addresses.filter_map(|it| it.ip.parse().ok()) {
                add(address, "pod", &pod.metadata);
            }
        }
        for service in &services {
            for address in external::external_addresses(service).into_keys() {
                add(address, "Service", &service.metadata);
            }
        }
        used
    }

    fn in_use(&self, name: &str) -> Result<Option<String>, Status> {
        let ip = name.parse().map_err(Status::internal_error)?;
        Ok(self.lister.record(&key::service_ip(ip))?.map(|claim| {
            let service = String::from_utf8_lossy(&claim.value);
            format!("it is a ClusterIP of Service {service} and is deleted with that Service")
        }))
    }
}

/// A node's addresses, the subnets of its links and its `podCIDRs`.
fn of_node(node: &Node) -> Vec<(IpNet, String)> {
    let addresses = node.status.iter().flat_map(|it| &it.addresses).flatten();
    let addresses = addresses.filter_map(|it| it.address.parse::<IpAddr>().ok());
    let links = Report::of(node).into_iter().flat_map(|it| it.links);
    let pods = node.spec.iter().flat_map(|it| &it.pod_cidrs).flatten();
    let all = addresses
        .map(IpNet::from)
        .chain(links.map(|it| it.trunc()))
        .chain(pods.filter_map(|it| cidr::parse(it)));
    let owner = format!("node {}", node.name());
    all.map(|it| (it, owner.clone())).collect()
}
