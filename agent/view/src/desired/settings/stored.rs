//! The settings in the checkpoint, which stores only objects.
//!
//! The servers put them in the annotations of the `kubernetes` Service and in a mark on each NetworkPolicy. The agent
//! adds a synthetic Secret.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Secret, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use pintle_kube_types::bgp::SESSION_KEY;
use pintle_kube_types::cluster_dns::ClusterDns;
use pintle_kube_types::external::API_SERVICE;
use pintle_kube_types::node_session::NetworkSettings;
use pintle_util::sort::CollectTree as _;

use crate::settings::{Passwords, Settings};

const STRICT: &str = "pintle.io/strict-egress";

type Objects<T> = BTreeMap<String, Arc<T>>;

/// Reads the settings from the objects.
pub(super) fn settings(
    services: &Objects<Service>,
    policies: &Objects<NetworkPolicy>,
    secrets: &Objects<Secret>,
) -> Settings {
    let strict_dns = policies.values().find_map(|policy| {
        let mark = policy.metadata.annotations.as_ref()?.get(STRICT)?;
        let (address, pods) = mark.split_once(',')?;
        Some(ClusterDns {
            address: address.parse().ok()?,
            pods: pods.parse().ok()?,
        })
    });
    let passwords = secrets.get(SESSION_KEY).and_then(|it| it.data.clone());
    let passwords = passwords.unwrap_or_default().into_iter();
    Settings {
        network: services.get(API_SERVICE).map(|it| NetworkSettings::of(it)),
        strict_dns,
        bgp_passwords: passwords.map(|(name, it)| (name, it.0)).collect_tree(),
    }
}

/// Puts the BGP passwords among the Secrets, which the checkpoint encrypts.
pub(super) fn store_passwords(passwords: &Passwords, secrets: &mut Objects<Secret>) {
    secrets.remove(SESSION_KEY);
    if !passwords.is_empty() {
        let data = passwords.clone().into_iter();
        let secret = Secret {
            data: Some(data.map(|(name, it)| (name, ByteString(it))).collect_tree()),
            ..Secret::default()
        };
        secrets.insert(SESSION_KEY.to_owned(), Arc::new(secret));
    }
}
