//! The built-in admission plugins. `server/chains.rs` has their order.

pub(crate) mod addresses;
pub(crate) mod announcer;
pub(crate) mod anonymous;
pub(crate) mod certificate;
pub(crate) mod claim_status;
pub(crate) mod cluster_config;
pub(crate) mod cluster_policy;
pub(crate) mod devices;
pub(crate) mod escalation;
pub(crate) mod expression;
pub(crate) mod in_use;
pub(crate) mod ingress_class;
pub(crate) mod limit_ranger;
pub(crate) mod namespace;
pub(crate) mod networks;
pub(crate) mod node;
pub(crate) mod pod;
pub(crate) mod pod_node;
pub(crate) mod pod_security;
pub(crate) mod policy;
pub(crate) mod policy_dns;
pub(crate) mod priority;
pub(crate) mod queue;
pub(crate) mod reported;
pub(crate) mod resource_quota;
pub(crate) mod rollback;
pub(crate) mod runtime_class;
pub(crate) mod service_account;
pub(crate) mod service_addresses;
pub(crate) mod storage;
pub(crate) mod storage_annotations;
pub(crate) mod webhook;
pub(crate) mod wireguard;

/// Marks the API's copy of a static pod.
pub(crate) const MIRROR: &str = "kubernetes.io/config.mirror";
