//! Kinds that people apply to any cluster and that are not served yet, each with what to do instead.
//!
//! Discovery names them, without a verb. If it did not, kubectl would ask nobody and say `no matches for kind …, ensure
//! CRDs are installed first`, which leads nowhere; so it comes here and hears why. `kubectl api-resources`, and
//! whoever lists, watches or deletes all there is, pass over what has no verbs, and garbage collection, the deletion
//! of namespaces and OpenAPI go by the served resources. Who asks only whether a group is there hears yes, such as
//! a Helm chart by `.Capabilities.APIVersions`: it fails for the reason given here, rather than leave a policy out.

use std::sync::Arc;

use pintle_kube_types::GroupVersionKind;
use pintle_kube_types::schema::KindSchema;
use serde_json::json;

use crate::registry::Resource;
use crate::registry::strategy::Plain;

/// A resource that is not served, and why.
#[derive(Debug)]
pub(super) struct Missing {
    pub(super) resource: Resource,
    pub(super) why: &'static str,
}

const DEFINITIONS: &str = "CustomResourceDefinitions are not supported yet: there are only the kinds that \
    `kubectl api-resources` lists";
const CLUSTER_POLICIES: &str = "network policies for the whole cluster are not supported yet, and would protect \
    nothing: use a NetworkPolicy (networking.k8s.io/v1) in each namespace";

/// All of them.
pub(super) fn all() -> Arc<[Missing]> {
    let resource = |group, version, kind, plural: &str| {
        let schema = KindSchema::custom(GroupVersionKind::of(group, version, kind), json!({}));
        let mut resource = Resource::new(
            schema,
            plural,
            false,
            Box::new(Plain),
            Box::new(&crate::table::DEFAULT),
        );
        resource.verbs.clear();
        resource
    };
    let policy = |version, kind, plural, short| Missing {
        resource: resource("policy.networking.k8s.io", version, kind, plural).short_name(short),
        why: CLUSTER_POLICIES,
    };
    Arc::new([
        Missing {
            resource: resource(
                "apiextensions.k8s.io",
                "v1",
                "CustomResourceDefinition",
                "customresourcedefinitions",
            )
            .short_name("crd")
            .short_name("crds"),
            why: DEFINITIONS,
        },
        policy(
            "v1alpha2",
            "ClusterNetworkPolicy",
            "clusternetworkpolicies",
            "cnp",
        ),
        policy(
            "v1alpha1",
            "AdminNetworkPolicy",
            "adminnetworkpolicies",
            "anp",
        ),
        policy(
            "v1alpha1",
            "BaselineAdminNetworkPolicy",
            "baselineadminnetworkpolicies",
            "banp",
        ),
    ])
}
