//! The authorizers and admission plugins of the server, in order.

use std::sync::Arc;

use pintle_api::admission::Admission;
use pintle_api::auth;
use pintle_api::auth::authorize::{Authorizers, Masters};
use pintle_api::config::ApiConfig;
use pintle_api::outbound::Outbound;
use pintle_api::storage::lister::Lister;
use pintle_api::storage::persist::Storage;

use crate::admission::addresses::Addresses;
use crate::admission::announcer::AnnouncerAnnotations;
use crate::admission::anonymous::AnonymousBinding;
use crate::admission::claim_status::ClaimStatus;
use crate::admission::cluster_config::ClusterConfig;
use crate::admission::cluster_policy::ClusterPolicies;
use crate::admission::devices::AdminAccess;
use crate::admission::in_use::ClaimInUse;
use crate::admission::ingress_class::DefaultIngressClass;
use crate::admission::networks::SecondaryNetworks;
use crate::admission::pod_node::PodNode;
use crate::admission::policy::access::ParamAccess;
use crate::admission::policy::{mutating::MutatingPolicies, validating::ValidatingPolicies};
use crate::admission::policy_dns::PolicyDns;
use crate::admission::queue::QueueBypass;
use crate::admission::reported::ReportedAddresses;
use crate::admission::rollback::Rollback;
use crate::admission::service_addresses::ServiceAddresses;
use crate::admission::storage::{ClaimResize, DefaultStorageClass, InUseProtection};
use crate::admission::storage_annotations::StorageAnnotations;
use crate::admission::webhook::{self, Phase, Webhooks};
use crate::admission::wireguard::WireGuardKey;
use crate::admission::{certificate, escalation, namespace, node, pod, service_account};
use crate::admission::{limit_ranger, pod_security, priority, resource_quota, runtime_class};

pub(super) fn authorizers(lister: &Lister, storage: Arc<Storage>) -> Authorizers {
    Authorizers::new(vec![
        Arc::new(Masters),
        Arc::new(auth::node::NodeAuthorizer(lister.clone())),
        Arc::new(auth::rbac::Rbac::new(storage)),
    ])
}

pub(super) fn admission(
    config: &ApiConfig,
    lister: &Lister,
    authorizers: &Authorizers,
    webhook_metrics: &webhook::Metrics,
) -> Admission {
    let outbound = Outbound::new(lister.clone(), config.node_proxy.clone());
    let webhooks = |phase| Webhooks::new(phase, lister, outbound.clone(), webhook_metrics.clone());
    Admission(vec![
        Box::new(namespace::NamespaceLifecycle(lister.clone())),
        Box::new(limit_ranger::LimitRanger(lister.clone())),
        Box::new(node::NodeRestriction(lister.clone(), authorizers.clone())),
        Box::new(node::TaintNodesByCondition),
        Box::new(WireGuardKey(lister.clone())),
        Box::new(ReportedAddresses {
            lister: lister.clone(),
            service_cidrs: config.service_cidrs(),
        }),
        Box::new(service_account::ServiceAccount(lister.clone())),
        Box::new(pod::DefaultTolerationSeconds(lister.clone())),
        Box::new(DefaultStorageClass(lister.clone())),
        Box::new(InUseProtection),
        Box::new(ClaimInUse(lister.clone(), authorizers.clone())),
        Box::new(StorageAnnotations),
        Box::new(ClaimResize(lister.clone())),
        Box::new(DefaultIngressClass(lister.clone())),
        Box::new(PolicyDns {
            lister: lister.clone(),
            dns: config.cluster_dns,
            file_protections: config.file_protections,
        }),
        Box::new(ClusterPolicies(lister.clone())),
        Box::new(ServiceAddresses::new(lister, config)),
        Box::new(AnnouncerAnnotations(authorizers.clone())),
        Box::new(ClusterConfig::new(lister, config)),
        Box::new(pod_security::PodSecurity(lister.clone())),
        Box::new(priority::Priority(lister.clone())),
        Box::new(QueueBypass(lister.clone(), authorizers.clone())),
        Box::new(runtime_class::RuntimeClass(lister.clone())),
        Box::new(PodNode(lister.clone())),
        Box::new(SecondaryNetworks::new(lister, config)),
        Box::new(AdminAccess(lister.clone())),
        Box::new(ClaimStatus(authorizers.clone())),
        Box::new(certificate::Certificates(authorizers.clone())),
        Box::new(escalation::Escalation(lister.clone(), authorizers.clone())),
        Box::new(AnonymousBinding(lister.clone())),
        Box::new(ParamAccess(lister.clone())),
        Box::new(MutatingPolicies::new(lister)),
        Box::new(webhooks(Phase::Mutating)),
        Box::new(Rollback(lister.clone())),
        Box::new(ValidatingPolicies::new(lister)),
        Box::new(webhooks(Phase::Validating)),
        // Last, because they hold a lock until the write commits.
        Box::new(Addresses::new(lister, config)),
        Box::new(resource_quota::ResourceQuota::new(
            lister.clone(),
            config.clock.clone(),
        )),
    ])
}
