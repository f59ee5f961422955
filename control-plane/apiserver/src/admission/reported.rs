//! Checks the addresses that a node reports for itself and its pods.
//!
//! A node that reports another's InternalIP may have replaced that machine or swapped addresses with it, so it is not
//! refused. The order of the reports is recorded instead, for the certificate approver and for WireGuard peers.

use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use pintle_api::admission::{Operation, Plugin, Review};
use pintle_api::outbound::pod_ips;
use pintle_api::storage::lister::Lister;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::cluster_config::{self, Spec};
use pintle_kube_types::nat::CONTESTED;
use pintle_kube_types::{Object, Status};
use pintle_macros::async_trait;

use super::addresses::internal_ip_set;
use super::service_addresses;

const BY_INTERNAL_IP: &str = "canonical-internal-ip";

pub(crate) struct ReportedAddresses {
    pub(crate) lister: Lister,
    pub(crate) service_cidrs: Vec<IpNet>,
}

#[async_trait]
impl Plugin for ReportedAddresses {
    fn handles(&self, review: &Review<'_>) -> bool {
        matches!(review.operation, Operation::Create | Operation::Update)
            && matches!(
                review.attributes.target(),
                ("", "nodes", _) | ("", "pods", Some("status"))
            )
            && review.attributes.user.node_name().is_some()
    }

    async fn mutate(&self, review: &mut Review<'_>, new: &mut Object) -> Result<(), Status> {
        if review.attributes.target().1 == "nodes" {
            self.record_contested(review, new).await;
        }
        Ok(())
    }

    async fn validate(&self, review: &mut Review<'_>, new: Option<&Object>) -> Result<(), Status> {
        match (review.attributes.target().1, new, review.old) {
            ("pods", Some(new), Some(old)) => self.check_pod(review, new, old),
            _ => Ok(()),
        }
    }
}

/// Whether another Node had this InternalIP when `node` reported it.
pub fn reported_late(node: &Node, address: IpAddr) -> bool {
    let annotations = node.metadata.annotations.as_ref();
    let marked = annotations.and_then(|it| it.get(CONTESTED));
    is_listed(marked.map(String::as_str), address)
}

fn is_listed(list: Option<&str>, address: IpAddr) -> bool {
    list.is_some_and(|list| list.split(',').any(|it| it.parse() == Ok(address)))
}

/// The values of [`BY_INTERNAL_IP`].
fn canonical_ips(node: &Node) -> Vec<String> {
    node.internal_ips()
        .map(|address| address.to_string())
        .collect()
}

impl ReportedAddresses {
    async fn record_contested(&self, review: &Review<'_>, node: &mut Object) {
        let before = review.old.map_or_default(internal_ip_set);
        let marked = review.old.and_then(|old| old.annotation(CONTESTED));
        // An update of the Node itself does not store the status that it carries.
        let keeps_status = review.old.is_some() && review.attributes.subresource.is_none();
        let mut contested = if keeps_status {
            before.clone()
        } else {
            internal_ip_set(node)
        };
        contested.retain(|it| !before.contains(it) || is_listed(marked, *it));
        if !contested.is_empty() {
            let nodes = self.lister.informer::<Node>();
            nodes.synced().await;
            nodes.add_index(BY_INTERNAL_IP, canonical_ips);
            contested.retain(|&address| {
                let holders = nodes.by_index(BY_INTERNAL_IP, &address.to_string());
                let mut rivals = (holders.iter())
                    .filter(|holder| holder.metadata.name.as_deref() != node.name());
                rivals.any(|it| !before.contains(&address) || !reported_late(it, address))
            });
        }
        if contested.is_empty() {
            node.remove_path(&["metadata", "annotations", CONTESTED]);
        } else {
            let list: Vec<_> = contested.iter().map(ToString::to_string).collect();
            node.set_annotation(CONTESTED, &list.join(","));
        }
    }

    /// A CNI plugin may assign any other address, also one in another node's `podCIDR`.
    fn check_pod(&self, review: &Review<'_>, new: &Object, old: &Object) -> Result<(), Status> {
        let added: Vec<_> = pod_ips(new)
            .filter(|address| pod_ips(old).all(|it| it != *address))
            .collect();
        if added.is_empty() {
            return Ok(());
        }
        let (group, plural) = (cluster_config::GROUP, cluster_config::PLURAL);
        let settings = self.lister.get(group, plural, None, cluster_config::NAME)?;
        let api_address = settings.and_then(|it| Spec::of(&it).api_address);
        let mut cidrs = service_addresses::added(&self.lister)?;
        cidrs.extend(&self.service_cidrs);
        for address in added {
            let owner = if api_address == Some(address) {
                "the cluster's apiAddress"
            } else if cidrs.iter().any(|it| it.contains(&address)) {
                "in the Service CIDR"
            } else {
                continue;
            };
            return Err(review.refuse(new, &format!("status.podIPs: {address} is {owner}")));
        }
        Ok(())
    }
}
