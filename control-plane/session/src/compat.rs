//! The forms in which agents of 0.3.0 receive their settings. They do not know `Delta.settings`.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use pintle_kube_types::cluster_dns::ClusterDns;

const STRICT: &str = "pintle.io/strict-egress";

/// Marks a policy as strict, or with `None` as not strict, whatever its author wrote. Every agent receives the mark: its
/// checkpoint must keep the policy strict for 0.3.0 after a rollback.
pub(crate) fn mark(strict: Option<ClusterDns>, policy: &mut NetworkPolicy) {
    let annotations = &mut policy.metadata.annotations;
    if let Some(ClusterDns { address, pods }) = strict {
        let annotations = annotations.get_or_insert_default();
        annotations.insert(STRICT.to_owned(), format!("{address},{pods}"));
    } else if let Some(annotations) = annotations {
        annotations.remove(STRICT);
    }
}

/// A node's BGP passwords as a synthetic Secret, unless it has none.
pub(crate) fn bgp_secret(passwords: BTreeMap<String, ByteString>) -> Option<Secret> {
    (!passwords.is_empty()).then(|| Secret {
        data: Some(passwords),
        ..Secret::default()
    })
}
