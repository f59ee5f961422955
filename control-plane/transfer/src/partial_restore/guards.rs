//! Compares what restricts the pods of the target namespace with what restricted those of the saved one.
//!
//! A restore overwrites nothing, so it cannot bring a guard back to an object that exists. It withholds the workloads
//! and RBAC objects instead, and prints the fix.

use pintle_kube_types::cluster_config::{self, Spec};
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::pod_security::{LABEL_PREFIX, LEVELS, PodSecurity, minor_version};
use pintle_kube_types::quantity::Quantity;
use pintle_kube_types::selector::LabelSelector;
use pintle_kube_types::{GroupVersionResource as Gvr, Object};
use serde_json::Value;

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
                && is_weaker(&saved, &live)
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
        for resource in [
            "validatingadmissionpolicybindings",
            "validatingwebhookconfigurations",
        ] {
            let gvr = Gvr::of("admissionregistration.k8s.io", "v1", resource);
            for guard in self.list(&gvr, None).await? {
                fixes.extend(selector_fix(&guard, saved, live));
            }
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
fn selector_fix(guard: &Object, saved: &Object, live: &Object) -> Option<String> {
    let denies = items(at(guard, "/spec/validationActions"))
        .iter()
        .any(|it| it == "Deny");
    let binding = denies.then(|| at(guard, "/spec/matchResources"));
    let selectors = items(at(guard, "/webhooks")).iter().chain(binding);
    let mut selectors = selectors.filter_map(|it| {
        let typed = serde_json::from_value(it["namespaceSelector"].clone()).ok()?;
        LabelSelector::from_typed(Some(&typed)).ok()
    });
    let lost = selectors.find(|it| it.matches(&saved.labels()) && !it.matches(&live.labels()))?;
    let mut labels = Vec::new();
    for unmet in lost
        .requirements()
        .iter()
        .filter(|it| !it.matches(live.label(&it.key)))
    {
        labels.push(match (unmet.key.as_str(), saved.label(&unmet.key)) {
            (NAMESPACE_LABEL, _) => {
                return Some(format!(
                    "add it to the namespaceSelector of {}",
                    describe(guard)
                ));
            }
            (key, Some(value)) => format!("{key}={value}"),
            (key, None) => format!("{key}-"),
        });
    }
    Some(format!(
        "{} for {}",
        relabel(live, &labels),
        describe(guard)
    ))
}

/// Whether a quota, LimitRange or NetworkPolicy may allow what the saved one did not.
fn is_weaker(saved: &Object, live: &Object) -> bool {
    let (before, now) = (at(saved, "/spec"), at(live, "/spec"));
    let is_subset =
        |part: &Value, whole: &Value| items(part).iter().all(|it| items(whole).contains(it));
    let is_raised = |before: &Value, now: &Value| {
        let quantity = |it: &Value| Quantity::parse(text(it)).ok();
        let mut limits = before.as_object().into_iter().flatten();
        limits.any(|(key, limit)| quantity(&now[key]).is_none_or(|it| Some(it) > quantity(limit)))
    };
    if is(saved, QUOTA) {
        is_raised(&before["hard"], &now["hard"])
            || ["scopes", "scopeSelector"]
                .iter()
                .any(|it| before[it] != now[it])
    } else if is(saved, LIMIT_RANGE) {
        items(&before["limits"]).iter().any(|limit| {
            let same = items(&now["limits"])
                .iter()
                .find(|it| it["type"] == limit["type"]);
            same.is_none_or(|it| is_raised(&limit["max"], &it["max"]))
        })
    } else {
        let isolates = |direction: &str| {
            items(&before["policyTypes"])
                .iter()
                .any(|it| it == direction)
        };
        before["podSelector"] != now["podSelector"]
            || !is_subset(&before["policyTypes"], &now["policyTypes"])
            || (isolates("Ingress") && !is_subset(&now["ingress"], &before["ingress"]))
            || (isolates("Egress") && !is_subset(&now["egress"], &before["egress"]))
    }
}
