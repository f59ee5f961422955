//! Keeps the ClusterConfig from being deleted, and its `loadBalancerRanges` off the cluster's own addresses.

use std::net::IpAddr;

use async_trait::async_trait;
use ipnet::IpNet;
use pintle_api::admission::{Plugin, Review};
use pintle_api::auth::UserInfo;
use pintle_api::config::ApiConfig;
use pintle_api::storage::lister::Lister;
use pintle_api::table::format::first_three;
use pintle_kube_types::cluster_config::{GROUP, NAME, PLURAL, RANGES, Spec};
use pintle_kube_types::external::{self, API_SERVICE, Reserved};
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::{Object, Status, cidr};
use serde_json::Value;

pub(crate) struct ClusterConfig {
    lister: Lister,
    /// Of pods and ClusterIPs.
    cidrs: Vec<IpNet>,
}

#[async_trait]
impl Plugin for ClusterConfig {
    fn handles(&self, review: &Review<'_>) -> bool {
        // A server has checked its config file, and must be able to import what an earlier release accepted.
        review.attributes.target() == (GROUP, PLURAL, None)
            && review.attributes.user.name != UserInfo::apiserver().name
    }

    async fn validate(&self, review: &mut Review<'_>, new: Option<&Object>) -> Result<(), Status> {
        let Some(new) = new else {
            let resource = review.attributes.resource.group_resource();
            let why = "it may not be deleted; remove a field of its spec to restore the default";
            return Err(Status::forbidden(&resource, NAME, why));
        };
        let ranges = |object: &Object| Spec::of(object).load_balancer_ranges;
        let (before, after) = (review.old.map(ranges).unwrap_or_default(), ranges(new));
        if before == after {
            return Ok(());
        }
        self.lister.catch_up().await?;
        for (taken, owner) in self.taken()? {
            let mut added = after.iter().filter(|range| !before.contains(range));
            if let Some(range) = added.find(|range| cidr::overlaps(**range, taken)) {
                let why =
                    format!("spec.{RANGES}: {range} overlaps {taken}, which belongs to {owner}");
                return Err(review.refuse(new, &why));
            }
        }
        review.warnings.extend(self.warnings(&before, &after)?);
        Ok(())
    }
}

fn address(value: &Value) -> Option<IpAddr> {
    text(value).parse().ok()
}

impl ClusterConfig {
    pub(crate) fn new(lister: &Lister, config: &ApiConfig) -> Self {
        Self {
            lister: lister.clone(),
            cidrs: Reserved::of_cidrs(&config.pod_cidr, &config.service_cidr).cidrs,
        }
    }

    /// The addresses that no node would announce, each with its owner.
    fn taken(&self) -> Result<Vec<(IpNet, String)>, Status> {
        let mut taken = Vec::new();
        for cidr in &self.cidrs {
            taken.push((*cidr, "pods and ClusterIPs".to_owned()));
        }
        for node in self.lister.list_decoded("", "nodes", None)? {
            let all = items(at(&node, "/status/addresses")).iter();
            let internal = all.filter(|it| it["type"] == "InternalIP");
            for own in internal.filter_map(|it| address(&it["address"])) {
                taken.push((own.into(), format!("node {}", node.key())));
            }
        }
        let service = self.lister.get("", "services", None, API_SERVICE)?;
        for endpoint in external::published_endpoints(service.as_ref()) {
            taken.push((endpoint.address.into(), "the servers".to_owned()));
        }
        Ok(taken)
    }

    /// Names the Services that the change affects.
    fn warnings(&self, before: &[IpNet], after: &[IpNet]) -> Result<Vec<String>, Status> {
        let has = |ranges: &[IpNet], value: &Value| {
            address(value).is_some_and(|it| ranges.iter().any(|range| range.contains(&it)))
        };
        let (mut outside, mut inside) = (Vec::new(), Vec::new());
        for service in self.lister.list_decoded("", "services", None)? {
            let mut ingress = items(at(&service, "/status/loadBalancer/ingress")).iter();
            if at(&service, "/spec/loadBalancerClass").is_null()
                && ingress.any(|it| {
                    !has(after, &it["ip"]) && (has(before, &it["ip"]) || !after.is_empty())
                })
            {
                outside.push(service.key());
            }
            let mut external = items(at(&service, "/spec/externalIPs")).iter();
            if external.any(|it| has(after, it) && !has(before, it)) {
                inside.push(service.key());
            }
        }
        let effect = if after.is_empty() {
            "keep their addresses until they are deleted or change their type"
        } else {
            "lose their addresses, which are outside the ranges"
        };
        let exposed = "have externalIPs that can now be allocated to other Services";
        let affected = [(outside, effect), (inside, exposed)].into_iter();
        Ok(affected
            .filter(|(names, _)| !names.is_empty())
            .map(|(names, effect)| format!("these Services {effect}: {}", first_three(&names, "")))
            .collect())
    }
}
