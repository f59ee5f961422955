//! A pod's names, and accessors of its spec. Pure.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, Volume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_kube_types::access::prelude::*;

/// `namespace/name`.
pub fn key(meta: &ObjectMeta) -> String {
    format!("{}/{}", meta.namespace(), meta.name())
}

/// Longest host name.
pub const HOST_NAME_MAX: usize = 63;

/// Host name of a pod, and its fully qualified name where it has a subdomain
/// (the kubelet's `GeneratePodHostNameAndDomain`).
pub fn host_names(pod: &Pod, cluster_domain: &str) -> (String, Option<String>) {
    let spec = pod.spec.as_ref();
    let overridden = spec.and_then(|spec| spec.hostname_override.clone());
    let mut name = overridden
        .clone()
        .or_else(|| spec?.hostname.clone())
        .filter(|name| !name.is_empty())
        .or_else(|| pod.metadata.name.clone())
        .unwrap_or_default();
    name.truncate(HOST_NAME_MAX);
    let name = name.trim_end_matches(['-', '.']).to_owned();
    let namespace = pod.namespace();
    let qualified = spec
        .and_then(|spec| spec.subdomain.as_deref())
        .filter(|subdomain| !subdomain.is_empty() && overridden.is_none())
        .map(|subdomain| format!("{name}.{subdomain}.{namespace}.svc.{cluster_domain}"));
    (name, qualified)
}

/// The name in a pod's UTS namespace.
pub fn kernel_host_name(pod: &Pod, cluster_domain: &str) -> String {
    let (name, qualified) = host_names(pod, cluster_domain);
    let as_fqdn = pod.spec.as_ref().and_then(|spec| spec.set_hostname_as_fqdn);
    // One that is too long fails the sandbox: see `check_host_name`.
    qualified.filter(|_| as_fqdn == Some(true)).unwrap_or(name)
}

/// `terminationGracePeriodSeconds`.
pub fn termination_grace(pod: &Pod) -> Duration {
    pod.spec
        .as_ref()
        .and_then(|spec| spec.termination_grace_period_seconds)
        .and_then(|seconds| u64::try_from(seconds).ok())
        .map_or(Duration::from_secs(30), Duration::from_secs)
}

/// `spec.volumes`.
pub fn volumes(pod: &Pod) -> impl Iterator<Item = &Volume> {
    pod.spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten())
}
