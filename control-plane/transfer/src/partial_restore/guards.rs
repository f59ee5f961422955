//! Compares what restricts the pods of the target namespace with what restricted those of the saved one.
//!
//! A restore overwrites nothing, so it cannot bring a guard back to an object that exists. It withholds the workloads
//! and RBAC objects instead, and prints the fix.

use std::collections::BTreeMap;

use k8s_openapi::api::admissionregistration::v1::{
    ValidatingAdmissionPolicyBinding, ValidatingWebhookConfiguration,
};
use k8s_openapi::api::core::v1::{LimitRange, ResourceQuota};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::api::resource;
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use pintle_client::{ListParams, from_object};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::cluster_config::{self, Spec};
use pintle_kube_types::pod_security::{LABEL_PREFIX, LEVELS, PodSecurity, minor_version};
use pintle_kube_types::quantity::Quantity;
use pintle_kube_types::selector::LabelSelector;
use pintle_kube_types::{Object, Status};

use super::rules::{self, LIMIT_RANGE, NAMESPACE, NAMESPACE_LABEL, QUOTA, is};
use super::{NAMESPACES, Refusal, Run, describe, name_of, optional};

impl Run<'_> {
    /// Refuses while the namespace has weaker guards than the saved one.
    pub(super) async fn check_guards(&mut self) -> Result<(), Refusal> {
        if self.fixes.is_none() {
            self.fixes = Some(self.find_fixes().await?);
        }
        match self.fixes.as_deref() {
            None | Some([]) => Ok(()),
            Some(fixes) => Err(Refusal::permanent(format!(
                "withheld, because namespace {} has weaker guards than the saved one: {}",
                self.scope.to,
                fixes.join("; ")
            ))),
        }
    }

    async fn find_fixes(&self) -> Result<Vec<String>, Refusal> {
        let mut fixes = Vec::new();
        for source in &self.archive.objects {
            if !is(source, NAMESPACE) && !rules::is_guard(source) {
                continue;
            }
            let (saved, _) = rules::prepare(source, self.scope, &self.archive.name);
            if is(source, NAMESPACE) {
                let live = self.live(&NAMESPACES, &saved).await?.unwrap_or(saved);
                fixes.extend(self.namespace_fixes(source, &live).await?);
            } else if let Some(live) = self.live(&self.resource(source)?, &saved).await?
                // The owner of a guard that has survived has relaxed it on purpose.
                && live.uid() != source.uid()
                && !self.is_restored(&live)
                && is_weaker(&saved, &live).map_err(rules::undecodable(source))?
            {
                let (object, namespace) = (describe(&live), &self.scope.to);
                fixes.push(format!(
                    "run `kubectl delete {object} -n {namespace}`, so that the saved one returns"
                ));
            }
        }
        Ok(fixes)
    }

    async fn namespace_fixes(&self, saved: &Object, live: &Object) -> Result<Vec<String>, Refusal> {
        let gvr = cluster_config::RESOURCE;
        let settings = optional(
            self.server
                .client
                .dyn_get(&gvr, None, cluster_config::NAME)
                .await,
        )?;
        let setting = settings
            .and_then(|it| Spec::of(&it).pod_security)
            .unwrap_or_default();
        let mut fixes = Vec::from_iter(level_fix(
            Level::of(saved, &self.archive.pod_security),
            live,
            &setting,
        ));
        let client = &self.server.client;
        let all = ListParams::default();
        for binding in client
            .list::<ValidatingAdmissionPolicyBinding>(None, &all)
            .await?
            .0
        {
            if binding
                .spec
                .validation_actions
                .iter()
                .any(|action| action == "Deny")
            {
                let resources = binding.spec.match_resources.iter();
                let selectors =
                    resources.filter_map(|resources| resources.namespace_selector.as_ref());
                let guard = format!("ValidatingAdmissionPolicyBinding {}", binding.name());
                fixes.extend(selector_fix(&guard, selectors, saved, live));
            }
        }
        for hooks in client
            .list::<ValidatingWebhookConfiguration>(None, &all)
            .await?
            .0
        {
            let webhooks = hooks.webhooks.or_zero().iter();
            let selectors = webhooks.filter_map(|webhook| webhook.namespace_selector.as_ref());
            let guard = format!("ValidatingWebhookConfiguration {}", hooks.name());
            fixes.extend(selector_fix(&guard, selectors, saved, live));
        }
        Ok(fixes)
    }
}

/// The Pod Security Standard that a namespace enforces.
#[derive(Clone, Copy)]
struct Level {
    /// An index of [`LEVELS`].
    rank: usize,
    /// The minor version; `u64::MAX` stands for `latest`.
    version: u64,
}

impl Level {
    fn of(namespace: &Object, setting: &PodSecurity) -> Self {
        let value = |key: &str| {
            let label = namespace.label(&format!("{LABEL_PREFIX}{key}"));
            label.or(setting.defaults.get(key).map(String::as_str))
        };
        // Admission takes an invalid level for the strictest.
        let rank = |level: &str| {
            LEVELS
                .iter()
                .position(|it| *it == level)
                .unwrap_or(LEVELS.len() - 1)
        };
        Self {
            rank: value("enforce")
                .filter(|_| !is_exempt(namespace, setting))
                .map_or(0, rank),
            version: value("enforce-version")
                .and_then(minor_version)
                .unwrap_or(u64::MAX),
        }
    }
}

fn is_exempt(namespace: &Object, setting: &PodSecurity) -> bool {
    setting
        .exemptions
        .namespaces
        .iter()
        .any(|it| it == name_of(namespace))
}

fn level_fix(saved: Level, namespace: &Object, setting: &PodSecurity) -> Option<String> {
    let (live, mut labels) = (Level::of(namespace, setting), Vec::new());
    if saved.rank == 0 {
        return None;
    }
    if is_exempt(namespace, setting) {
        return Some("remove it from the setting podSecurity.exemptions.namespaces".to_owned());
    }
    if live.rank < saved.rank {
        labels.push(format!("{LABEL_PREFIX}enforce={}", LEVELS[saved.rank]));
    }
    if live.version < saved.version {
        labels.push(match saved.version {
            u64::MAX => format!("{LABEL_PREFIX}enforce-version=latest"),
            minor => format!("{LABEL_PREFIX}enforce-version=v1.{minor}"),
        });
    }
    (!labels.is_empty()).then(|| relabel(namespace, &labels))
}

fn relabel(namespace: &Object, labels: &[String]) -> String {
    format!(
        "run `kubectl label namespace {} --overwrite {}`",
        name_of(namespace),
        labels.join(" ")
    )
}

/// The fix if a policy binding or webhook selects the saved namespace and not the live one.
fn selector_fix<'a>(
    guard: &str,
    selectors: impl Iterator<Item = &'a meta::LabelSelector>,
    saved: &Object,
    live: &Object,
) -> Option<String> {
    let mut selectors =
        selectors.filter_map(|selector| LabelSelector::from_typed(Some(selector)).ok());
    let lost = selectors.find(|it| it.matches(&saved.labels()) && !it.matches(&live.labels()))?;
    let mut labels = Vec::new();
    for unmet in lost
        .requirements()
        .iter()
        .filter(|it| !it.matches(live.label(&it.key)))
    {
        labels.push(match (unmet.key.as_str(), saved.label(&unmet.key)) {
            (NAMESPACE_LABEL, _) => {
                return Some(format!("add it to the namespaceSelector of {guard}"));
            }
            (key, Some(value)) => format!("{key}={value}"),
            (key, None) => format!("{key}-"),
        });
    }
    Some(format!("{} for {guard}", relabel(live, &labels)))
}

/// Whether a quota, LimitRange or NetworkPolicy may allow what the saved one did not.
fn is_weaker(saved: &Object, live: &Object) -> Result<bool, Status> {
    Ok(if is(saved, QUOTA) {
        is_weaker_quota(&from_object(saved)?, &from_object(live)?)
    } else if is(saved, LIMIT_RANGE) {
        is_weaker_range(&from_object(saved)?, &from_object(live)?)
    } else {
        is_weaker_policy(&from_object(saved)?, &from_object(live)?)
    })
}

type Limits = BTreeMap<String, resource::Quantity>;

/// Whether a limit is higher or gone.
fn is_raised(before: &Limits, now: &Limits) -> bool {
    let parse = |quantity: &resource::Quantity| Quantity::parse(&quantity.0).ok();
    before.iter().any(|(key, limit)| {
        let current = now.get(key).and_then(parse);
        current.is_none() || current > parse(limit)
    })
}

fn is_weaker_quota(saved: &ResourceQuota, live: &ResourceQuota) -> bool {
    let before = saved.spec.or_zero();
    let now = live.spec.or_zero();
    is_raised(before.hard.or_zero(), now.hard.or_zero())
        || before.scopes != now.scopes
        || before.scope_selector != now.scope_selector
}

fn is_weaker_range(saved: &LimitRange, live: &LimitRange) -> bool {
    saved.spec.or_zero().limits.iter().any(|before| {
        let mut limits = live.spec.or_zero().limits.iter();
        let same = limits.find(|now| now.type_ == before.type_);
        same.is_none_or(|now| is_raised(before.max.or_zero(), now.max.or_zero()))
    })
}

fn is_weaker_policy(saved: &NetworkPolicy, live: &NetworkPolicy) -> bool {
    fn is_subset<T: PartialEq>(part: &[T], whole: &[T]) -> bool {
        part.iter().all(|item| whole.contains(item))
    }
    let before = saved.spec.or_zero();
    let now = live.spec.or_zero();
    let types = before.policy_types.or_zero();
    let isolates = |direction: &str| types.iter().any(|type_| type_ == direction);
    before.pod_selector != now.pod_selector
        || !is_subset(types, now.policy_types.or_zero())
        || (isolates("Ingress") && !is_subset(now.ingress.or_zero(), before.ingress.or_zero()))
        || (isolates("Egress") && !is_subset(now.egress.or_zero(), before.egress.or_zero()))
}
