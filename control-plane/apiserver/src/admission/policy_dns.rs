//! Warns about a NetworkPolicy that would block DNS in Kubernetes, while cluster DNS is exempt from policies here.

use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use pintle_api::admission::{Plugin, Review};
use pintle_api::storage::lister::Lister;
use pintle_kube_codec::Codec;
use pintle_kube_types::cluster_dns::{ClusterDns, NAMESPACE};
use pintle_kube_types::selector::LabelSelector;
use pintle_kube_types::{Object, Status};
use pintle_macros::async_trait;

const GROUP: &str = "networking.k8s.io";
const PLURAL: &str = "networkpolicies";
const WARNING: &str = "spec.egress: no rule allows DNS, but the selected pods still reach cluster DNS and their own \
    node; set strictNetworkPolicy: true in the servers' config file to block both";

pub(crate) struct PolicyDns(pub(crate) Lister, pub(crate) Option<ClusterDns>);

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
        let (Self(lister, Some(dns)), Some(object)) = (self, object) else {
            return Ok(());
        };
        let policy: NetworkPolicy = typed(object)?;
        let Some(pods) = egress_selector(&policy) else {
            return Ok(());
        };
        let labels = match lister.get("", "namespaces", None, NAMESPACE)? {
            Some(namespace) => typed::<Namespace>(&namespace)?.metadata.labels,
            None => None,
        };
        // Policies add up, so it is enough that one allows DNS for all of these pods.
        let allows = |other: &NetworkPolicy| {
            egress_selector(other).is_some_and(|wider| {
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

/// The pods that the policy isolates for egress.
fn egress_selector(policy: &NetworkPolicy) -> Option<LabelSelector> {
    let spec = policy.spec.as_ref()?;
    spec.policy_types
        .iter()
        .flatten()
        .find(|it| *it == "Egress")?;
    LabelSelector::from_typed(Some(&spec.pod_selector.clone().unwrap_or_default())).ok()
}

fn typed<T: Codec>(object: &Object) -> Result<T, Status> {
    T::from_json(&object.to_vec()).map_err(Status::internal_error)
}
