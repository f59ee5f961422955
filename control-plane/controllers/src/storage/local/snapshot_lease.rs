//! Whether a user's snapshot controller is running, by its Lease.
//!
//! A tenant can create a Lease of that name. So one counts only in `kube-system`, or in a namespace with a service
//! account that may create VolumeSnapshotContents, which only a cluster administrator can grant.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, PolicyRule};
use parking_lot::Mutex;
use pintle_client::{Client, Informer, InformerEvent};
use pintle_kube_types::access::prelude::*;

use super::snapshot_api::CONTENTS;
use crate::node::uptime::Uptime;
use crate::runtime::harness::Host;
use crate::runtime::objects;

/// The name of the Lease, and of the index that finds it.
const LEASE: &str = "snapshot-controller-leader";
const TIMEOUT: Duration = Duration::from_mins(1);

pub(super) struct ControllerLease {
    client: Client,
    pub(super) leases: Informer<Lease>,
    uptime: Uptime,
    /// By namespace, the uptime at which the Lease was last seen to change. Its holder cannot renew it in time that
    /// the servers lose.
    renewed: Mutex<HashMap<String, Duration>>,
}

impl ControllerLease {
    pub(super) fn start(host: &mut Host, client: Client, uptime: Uptime) -> Arc<Self> {
        let leases = client.informer::<Lease>();
        leases.add_index(LEASE, |it| {
            Vec::from_iter((it.name() == LEASE).then(String::new))
        });
        let this = Arc::new(Self {
            client,
            leases,
            uptime,
            renewed: Mutex::default(),
        });
        host.route(&this.leases, &this, Self::note_renewal);
        this
    }

    fn note_renewal(&self, event: &InformerEvent<Lease>) {
        let lease = objects::latest(event).filter(|it| it.name() == LEASE);
        let Some(lease) = lease else { return };
        let (mut renewed, namespace) = (self.renewed.lock(), lease.namespace());
        if matches!(event, InformerEvent::Deleted(_)) {
            renewed.remove(namespace);
        } else {
            renewed.insert(namespace.to_owned(), self.uptime.now());
        }
    }

    pub(super) async fn is_held(&self) -> bool {
        for lease in self.leases.by_index(LEASE, "") {
            if self.is_current(&lease) && self.is_trusted(lease.namespace()).await {
                return true;
            }
        }
        false
    }

    fn is_current(&self, lease: &Lease) -> bool {
        let namespace = lease.namespace();
        let seen = self.renewed.lock().get(namespace).copied();
        // Without an entry, its event is still to be handled.
        let is_recent = seen.is_none_or(|seen| self.uptime.now() < seen + TIMEOUT);
        let renewed = lease.spec.as_ref().and_then(|it| it.renew_time.as_ref());
        renewed.is_some_and(|at| {
            is_recent || self.client.now().duration_since(at.0).unsigned_abs() < TIMEOUT
        })
    }

    async fn is_trusted(&self, namespace: &str) -> bool {
        if namespace == "kube-system" {
            return true;
        }
        let bindings = self.client.informer::<ClusterRoleBinding>();
        let roles = self.client.informer::<ClusterRole>();
        bindings.synced().await;
        roles.synced().await;
        bindings.list().iter().any(|binding| {
            let mut subjects = binding.subjects.iter().flatten();
            subjects
                .any(|it| it.kind == "ServiceAccount" && it.namespace.as_deref() == Some(namespace))
                && (roles.get(&binding.role_ref.name))
                    .is_some_and(|role| role.rules.iter().flatten().any(creates_contents))
        })
    }
}

fn creates_contents(rule: &PolicyRule) -> bool {
    let has = |list: Option<&[String]>, wanted: &str| {
        (list.into_iter().flatten()).any(|it| it == wanted || it == "*")
    };
    has(rule.api_groups.as_deref(), &CONTENTS.group)
        && has(rule.resources.as_deref(), &CONTENTS.resource)
        && has(Some(&rule.verbs), "create")
}
