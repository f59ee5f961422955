//! Refuses a ClusterNetworkPolicy that is invalid or that a node would ignore, and a node that would ignore the stored ones.

use pintle_api::admission::{Plugin, Review};
use pintle_api::storage::lister::Lister;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::cluster_policy::{ClusterPolicy, GROUP, GROUP_RESOURCE, KIND, PLURAL};
use pintle_kube_types::lookup::at;
use pintle_kube_types::node_features::NETWORK_PLUGINS;
use pintle_kube_types::{GroupKind, Object, Status};
use pintle_macros::async_trait;

pub(crate) struct ClusterPolicies(pub(crate) Lister);

#[async_trait]
impl Plugin for ClusterPolicies {
    fn handles(&self, review: &Review<'_>) -> bool {
        review.attributes.target() == (GROUP, PLURAL, None) || review.creates("", "nodes")
    }

    async fn validate(&self, review: &mut Review<'_>, new: Option<&Object>) -> Result<(), Status> {
        let Some(new) = new else { return Ok(()) };
        if review.creates("", "nodes") {
            self.0.catch_up_locally().await?;
            if !self.0.list(GROUP, PLURAL, None).is_empty()
                && let Some(reason) = self.objection(new)?
            {
                let why = format!("the cluster has ClusterNetworkPolicies, and {reason}");
                return Err(review.refuse(new, &why));
            }
            return Ok(());
        }
        let spec = at(new, "/spec");
        if review.old.is_some_and(|old| at(old, "/spec") == spec) {
            return Ok(());
        }
        let (_, errors) = ClusterPolicy::read(spec);
        if !errors.is_empty() {
            let name = new.name().unwrap_or_default();
            return Err(Status::invalid(&GroupKind::new(GROUP, KIND), name, &errors));
        }
        self.0.catch_up_locally().await?;
        let mut has_plugins = false;
        for node in self.0.list_decoded("", "nodes", None)? {
            if let Some(reason) = self.objection(&node)? {
                return Err(review.refuse(new, &reason));
            }
            has_plugins |= node.declares(NETWORK_PLUGINS);
        }
        if has_plugins {
            let warning = "on nodes with `podNetwork: cni`, this policy has an effect only if their CNI plugins enforce it";
            review.warnings.push(warning.to_owned());
        }
        Ok(())
    }
}

impl ClusterPolicies {
    /// Why a node cannot be in a cluster with policies. Plugins that support the kind install its CRD.
    fn objection(&self, node: &Object) -> Result<Option<String>, Status> {
        let name = node.name().unwrap_or_default();
        let crd = || {
            self.0.get(
                "apiextensions.k8s.io",
                "customresourcedefinitions",
                None,
                GROUP_RESOURCE,
            )
        };
        let is_unenforced = node.declares(NETWORK_PLUGINS) && crd()?.is_none();
        Ok(is_unenforced.then(|| {
            format!(
                "node {name} has `podNetwork: cni`, so only its CNI plugins can enforce {KIND}; \
                 if they do, install the CRD {GROUP_RESOURCE}"
            )
        }))
    }
}
