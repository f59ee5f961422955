//! Authorizers with a fixed policy: administrators, the control plane's components and public paths.

use async_trait::async_trait;

use super::{GROUP_AUTHENTICATED, GROUP_MASTERS, SERVICE_ACCOUNT_PREFIX};
use crate::auth::UserInfo;
use crate::auth::authorize::{Access, Authorizer, Decision};

/// Members of `system:masters` may do everything.
pub(crate) struct Masters;

#[async_trait]
impl Authorizer for Masters {
    async fn authorize(&self, access: &Access<'_>) -> Decision {
        Decision::allow_if(access.user.in_group(GROUP_MASTERS))
    }
}

/// Authenticated users may read discovery, OpenAPI, the version and health.
pub(crate) struct PublicPaths;

#[async_trait]
impl Authorizer for PublicPaths {
    async fn authorize(&self, access: &Access<'_>) -> Decision {
        let root = access.path.and_then(|path| path.split('/').nth(1));
        let public = matches!(
            root,
            Some("api" | "apis" | "openapi" | "version" | "healthz" | "livez" | "readyz")
        );
        Decision::allow_if(
            public && access.verb == "get" && access.user.in_group(GROUP_AUTHENTICATED),
        )
    }
}

/// The controllers and the scheduler may use the resources that their work needs.
pub(crate) struct Components;

#[async_trait]
impl Authorizer for Components {
    async fn authorize(&self, access: &Access<'_>) -> Decision {
        let allowed = is_controller(access.user)
            || (access.user.name == "system:kube-scheduler" && scheduler_may(access));
        Decision::allow_if(allowed && access.path.is_none() && access.verb != "impersonate")
    }
}

/// Service accounts of kube-system that the controllers act as.
const CONTROLLERS: &[&str] = &[
    "attachdetach-controller",
    "clusterrole-aggregation-controller",
    "cronjob-controller",
    "daemon-set-controller",
    "deployment-controller",
    "disruption-controller",
    "endpoint-controller",
    "endpointslice-controller",
    "endpointslicemirroring-controller",
    "ephemeral-volume-controller",
    "generic-garbage-collector",
    "horizontal-pod-autoscaler",
    "job-controller",
    "namespace-controller",
    "node-controller",
    "persistent-volume-binder",
    "pod-garbage-collector",
    "replicaset-controller",
    "replication-controller",
    "resourcequota-controller",
    "root-ca-cert-publisher",
    "route-controller",
    "service-account-controller",
    "service-controller",
    "statefulset-controller",
    "taint-eviction-controller",
    "ttl-controller",
];

fn is_controller(user: &UserInfo) -> bool {
    user.name == "system:kube-controller-manager"
        || user
            .name
            .strip_prefix(SERVICE_ACCOUNT_PREFIX)
            .and_then(|rest| rest.strip_prefix("kube-system:"))
            .is_some_and(|name| CONTROLLERS.contains(&name))
}

fn scheduler_may(access: &Access<'_>) -> bool {
    match (access.group, access.resource, access.subresource) {
        ("", "secrets", _) => false,
        (_, _, None) if access.reads() => true,
        ("", "pods", Some("binding")) => access.verb == "create",
        ("", "pods", Some("status")) => matches!(access.verb, "update" | "patch"),
        ("", "pods", None) => access.verb == "delete",
        ("", "events", None) | ("coordination.k8s.io", "leases", None) => {
            matches!(access.verb, "create" | "update" | "patch")
        }
        _ => false,
    }
}
