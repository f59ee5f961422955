//! The order of groups and versions in discovery.

use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIServiceSpec;

/// The group of APIService itself, which has no APIService.
pub(super) const OWN_GROUP: &str = "apiregistration.k8s.io";

/// `groupPriorityMinimum` and `versionPriority`; the highest comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Priority {
    pub(super) group: i32,
    pub(super) version: i32,
}

impl Priority {
    pub(super) fn of(spec: &APIServiceSpec) -> Self {
        Self {
            group: spec.group_priority_minimum,
            version: spec.version_priority,
        }
    }

    /// Kubernetes' priority of a built-in or custom group and version.
    pub(super) fn local(group: &str, version: &str, is_builtin: fn(&str) -> bool) -> Self {
        let (group, version) = match (group, version) {
            // No APIService may shadow the name with which it is deleted.
            (OWN_GROUP, _) => (i32::MAX, 15),
            ("", _) => (18_000, 1),
            ("apps", _) => (17_800, 15),
            ("events.k8s.io", _) => (17_750, 15),
            ("authentication.k8s.io", _) => (17_700, 15),
            ("authorization.k8s.io", _) => (17_600, 15),
            ("autoscaling", "v2") => (17_500, 30),
            ("autoscaling", _) => (17_500, 15),
            ("batch", _) => (17_400, 15),
            ("certificates.k8s.io", _) => (17_300, 15),
            ("networking.k8s.io", _) => (17_200, 15),
            ("policy", _) => (17_100, 15),
            ("rbac.authorization.k8s.io", _) => (17_000, 15),
            ("storage.k8s.io", _) => (16_800, 15),
            ("admissionregistration.k8s.io" | "apiextensions.k8s.io", _) => (16_700, 15),
            ("scheduling.k8s.io", "v1beta1") => (16_600, 12),
            ("scheduling.k8s.io", _) => (16_600, 15),
            ("coordination.k8s.io", _) => (16_500, 15),
            ("node.k8s.io", _) => (16_300, 15),
            ("discovery.k8s.io", _) => (16_200, 15),
            ("resource.k8s.io", _) => (16_200, 21),
            ("flowcontrol.apiserver.k8s.io", _) => (16_100, 21),
            // metrics-server declares (100, 100), so its version is preferred to a built-in one.
            ("metrics.k8s.io", _) => (100, 15),
            _ if is_builtin(group) => (16_000, 15),
            _ => (1000, 100),
        };
        Self { group, version }
    }
}
