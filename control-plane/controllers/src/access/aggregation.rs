//! Sets the rules of each ClusterRole with an `aggregationRule` to those of the ClusterRoles that it selects.
//!
//! Watches and writes ClusterRoles; the RBAC authorizer reacts. Selection is followed through other aggregated
//! roles down to plain ones, so roles that select each other settle and retain no revoked rule.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule};
use pintle_client::{Client, Informer};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::selector;

use crate::runtime::harness::{Host, Reconcile, ReconcileError};
use crate::runtime::objects;
use crate::runtime::queue::WorkQueue;

const AGGREGATED: &str = "aggregated";

pub(crate) struct Aggregation {
    client: Client,
    roles: Informer<ClusterRole>,
}

impl Aggregation {
    pub(crate) fn start(host: &mut Host) {
        let client = host.client("clusterrole-aggregation-controller");
        let roles: Informer<ClusterRole> = client.informer();
        roles.add_index(AGGREGATED, |role| {
            role.aggregation_rule
                .iter()
                .map(|_| String::new())
                .collect()
        });
        let this = Arc::new(Self {
            client,
            roles: roles.clone(),
        });
        let queue = WorkQueue::new();
        let (keys, all) = (queue.clone(), roles.clone());
        host.watch(&roles, move |event| {
            let (old, new) = objects::sides(&event);
            let aggregated = all.by_index(AGGREGATED, "");
            let matters = old.into_iter().chain(new).any(|role| {
                role.aggregation_rule.is_some()
                    || aggregated.iter().any(|parent| selects(parent, role))
            });
            if matters {
                for role in aggregated {
                    keys.add(role.name().to_owned());
                }
            }
        });
        host.work(&this, &queue, 1, async move { roles.synced().await });
    }
}

fn selects(parent: &ClusterRole, role: &ClusterRole) -> bool {
    parent
        .aggregation_rule
        .iter()
        .flat_map(|rule| rule.cluster_role_selectors.iter().flatten())
        .any(|wanted| selector::matches(wanted, role.metadata.labels.as_ref()))
}

/// The distinct rules of the plain roles that `root` reaches, in the order of the roles' names.
fn collect(root: &ClusterRole, all: &[Arc<ClusterRole>]) -> Vec<PolicyRule> {
    let mut reached = BTreeMap::new();
    let mut pending = vec![root];
    while let Some(parent) = pending.pop() {
        for role in all.iter().filter(|role| selects(parent, role)) {
            if reached.insert(role.name(), role).is_none() && role.aggregation_rule.is_some() {
                pending.push(role);
            }
        }
    }
    let mut seen = HashSet::new();
    reached
        .into_values()
        .filter(|role| role.aggregation_rule.is_none())
        .flat_map(|role| role.rules.iter().flatten())
        .filter(|&rule| {
            let targets = [
                &rule.api_groups,
                &rule.resources,
                &rule.resource_names,
                &rule.non_resource_urls,
            ];
            seen.insert((&rule.verbs, targets))
        })
        .cloned()
        .collect()
}

impl Reconcile for Aggregation {
    const NAME: &'static str = "clusterrole-aggregation";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let Some(role) = self
            .roles
            .get(key)
            .filter(|role| role.aggregation_rule.is_some())
        else {
            return Ok(());
        };
        let rules = collect(&role, &self.roles.list());
        if role.rules.as_deref().unwrap_or_default() != rules {
            let next = ClusterRole {
                rules: Some(rules),
                ..ClusterRole::clone(&role)
            };
            self.client.update(&next).await?;
        }
        Ok(())
    }
}
