//! Warns about a NetworkPolicy that would block DNS in Kubernetes, while cluster DNS is exempt from policies here.

use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use pintle_api::admission::{Plugin, Review};
use pintle_api::storage::lister::Lister;
use pintle_kube_codec::Codec;
use pintle_kube_types::cluster_config::Protections;
use pintle_kube_types::cluster_dns::{ClusterDns, NAMESPACE};
use pintle_kube_types::{Object, Status, egress};
use pintle_macros::async_trait;

const GROUP: &str = "networking.k8s.io";
const PLURAL: &str = "networkpolicies";
const WARNING: &str = "spec.egress: no rule allows DNS, but the selected pods still reach cluster DNS and their own \
    node; the cluster setting strictNetworkPolicy: true blocks both";

pub(crate) struct PolicyDns {
    pub(crate) lister: Lister,
    pub(crate) dns: Option<ClusterDns>,
    pub(crate) file_protections: Protections,
}

#[async_trait]
impl Plugin for PolicyDns {
    fn handles(&self, review: &Review<'_>) -> bool {
        review.attributes.target() == (GROUP, PLURAL, None)
    }

    async fn validate(
        &self,
        review: &mut Review<'_>,
        object: Option<&Object>,
    ) -> Result<(), Status> {
        let (lister, Some(dns), Some(object)) = (&self.lister, self.dns, object) else {
            return Ok(());
        };
        if lister
            .protections(self.file_protections)?
            .strict_network_policy
        {
            return Ok(());
        }
        let policy: NetworkPolicy = typed(object)?;
        let Some(pods) = egress::selector(&policy) else {
            return Ok(());
        };
        let labels = match lister.get("", "namespaces", None, NAMESPACE)? {
            Some(namespace) => typed::<Namespace>(&namespace)?.metadata.labels,
            None => None,
        };
        // Policies add up, so it is enough that one allows DNS for all of these pods.
        let allows = |other: &NetworkPolicy| {
            egress::selector(other).is_some_and(|wider| {
                let mut required = wider.requirements().iter();
                required.all(|it| pods.requirements().contains(it))
            }) && dns.is_allowed(other, "UDP", labels.as_ref())
        };
        if allows(&policy) {
            return Ok(());
        }
        lister.catch_up_locally().await?;
        for entry in lister.list(GROUP, PLURAL, review.namespace()) {
            let other = entry.object_with_version()?;
            if other.name() != object.name() && allows(&typed(&other)?) {
                return Ok(());
            }
        }
        review.warnings.push(WARNING.to_owned());
        Ok(())
    }
}

fn typed<T: Codec>(object: &Object) -> Result<T, Status> {
    T::from_json(&object.to_vec()).map_err(Status::internal_error)
}
