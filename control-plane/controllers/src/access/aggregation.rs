//! Sets the rules of each ClusterRole with an `aggregationRule` to those of the ClusterRoles that it selects.
//!
//! Watches and writes ClusterRoles; the RBAC authorizer reacts. Selection is followed through other aggregated
//! roles down to plain ones, so roles that select each other settle and retain no revoked rule.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use pintle_client::{Client, Informer, InformerEvent};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::selector::{self, Labels};

use crate::runtime::harness::{Host, Reconcile, ReconcileError, synced};
use crate::runtime::queue::WorkQueue;
use crate::runtime::{objects, selection};

/// Index of the aggregated roles by their selectors.
const BY_SELECTOR: &str = "aggregation-selector";
/// Index of all roles by each of their labels.
const BY_LABEL: &str = "label";
/// Up to this many roles are scanned, so that a cluster with little more than the default ones has no [`BY_LABEL`].
const MAX_SCANNED: usize = 128;
/// How many objects a rule counts as when syncs are paced: the API validates and stores all of them again.
const RULE_WEIGHT: usize = 10;

pub(crate) struct Aggregation {
    client: Client,
    roles: Informer<ClusterRole>,
    queue: WorkQueue,
}

impl Aggregation {
    pub(crate) fn start(host: &mut Host) {
        let client = host.client("clusterrole-aggregation-controller");
        let this = Arc::new(Self {
            roles: client.informer(),
            queue: WorkQueue::new(),
            client,
        });
        this.roles.add_index(BY_SELECTOR, |role| {
            let required = selectors(role).map(|wanted| wanted.match_labels.as_ref());
            required
                .flat_map(|labels| selection::selector_path("", labels))
                .collect()
        });
        host.route(&this.roles, &this, Self::on_role);
        host.work(&this, &this.queue, 1, synced(&[&this.roles]));
    }

    fn on_role(&self, event: &InformerEvent<ClusterRole>) {
        let (old, new) = objects::sides(event);
        if let Some(role) = new.filter(|role| role.aggregation_rule.is_some()) {
            self.queue.add(role.name().to_owned());
        }
        if let (Some(old), Some(new)) = (old, new)
            && old.metadata.labels == new.metadata.labels
            && old.aggregation_rule == new.aggregation_rule
            && (new.aggregation_rule.is_some() || old.rules == new.rules)
        {
            return;
        }
        let mut pending: Vec<_> = old
            .into_iter()
            .chain(new)
            .flat_map(|role| self.parents(role))
            .collect();
        let mut ancestors = HashSet::new();
        while let Some(role) = pending.pop() {
            if ancestors.insert(role.name().to_owned()) {
                pending.extend(self.parents(&role));
            }
        }
        self.queue.add_batch(Vec::from_iter(ancestors));
    }

    /// The aggregated roles that select a role.
    fn parents(&self, role: &ClusterRole) -> Vec<Arc<ClusterRole>> {
        let mut parents = selection::by_selector(&self.roles, BY_SELECTOR, &role.metadata);
        parents.retain(|parent| selectors(parent).any(|wanted| matches(wanted, role)));
        parents
    }

    /// The roles that a selector may match.
    fn candidates(&self, wanted: &LabelSelector) -> Vec<Arc<ClusterRole>> {
        if self.roles.count() <= MAX_SCANNED {
            return self.roles.list();
        }
        self.roles
            .add_index(BY_LABEL, |role| label_keys(role.metadata.labels.as_ref()));
        let keys = label_keys(wanted.match_labels.as_ref()).into_iter();
        match keys.min_by_key(|key| self.roles.count_by_index(BY_LABEL, key)) {
            Some(key) => self.roles.by_index(BY_LABEL, &key),
            None => self.roles.list(),
        }
    }

    /// The roles that `root` reaches, by name.
    fn descendants(&self, root: &Arc<ClusterRole>) -> BTreeMap<String, Arc<ClusterRole>> {
        let (mut reached, mut pending, mut read) = (BTreeMap::new(), vec![Arc::clone(root)], 0);
        while let Some(parent) = pending.pop() {
            for wanted in selectors(&parent) {
                for role in self.candidates(wanted) {
                    read += 1;
                    if matches(wanted, &role) && !reached.contains_key(role.name()) {
                        read += RULE_WEIGHT * role.rules.as_ref().map_or(0, Vec::len);
                        reached.insert(role.name().to_owned(), Arc::clone(&role));
                        pending.push(role);
                    }
                }
            }
        }
        self.queue.pace(root.name(), read);
        reached
    }
}

fn label_keys(labels: Option<&Labels>) -> Vec<String> {
    let labels = labels.into_iter().flatten();
    labels
        .map(|label| selection::label_key("", label))
        .collect()
}

fn selectors(role: &ClusterRole) -> impl Iterator<Item = &LabelSelector> {
    let rule = role.aggregation_rule.iter();
    rule.flat_map(|rule| rule.cluster_role_selectors.iter().flatten())
}

fn matches(wanted: &LabelSelector, role: &ClusterRole) -> bool {
    selector::matches(wanted, role.metadata.labels.as_ref())
}

/// The distinct rules of the plain roles, in the order of the roles' names.
fn collect(reached: &BTreeMap<String, Arc<ClusterRole>>) -> Vec<PolicyRule> {
    let mut seen = HashSet::new();
    reached
        .values()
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
        let rules = collect(&self.descendants(&role));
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
