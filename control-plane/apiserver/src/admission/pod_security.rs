//! `PodSecurity`: holds pods to the Pod Security Standards that their namespace's labels or the cluster's defaults select.
//!
//! Only pods are refused. Workloads get warnings, as does a namespace whose pods violate a new level.
//! See <https://kubernetes.io/docs/concepts/security/pod-security-admission/>.

use std::collections::BTreeMap;

use pintle_api::admission::{Operation, Plugin, Review};
use pintle_api::audit;
use pintle_api::storage::lister::Lister;
use pintle_kube_types::access::template_pointer;
use pintle_kube_types::pod_security::{Exemptions, PodSecurity as Setting};
use pintle_kube_types::{Object, Status};
use pintle_macros::async_trait;
use pintle_util::sort::Order as _;

use self::pod::Pod;
use self::policy::{Level, Policy, Standard};

mod baseline;
mod pod;
mod policy;
mod restricted;
#[cfg(test)]
mod tests;

const ENFORCE_POLICY: &str = "pod-security.kubernetes.io/enforce-policy";
const AUDIT_VIOLATIONS: &str = "pod-security.kubernetes.io/audit-violations";
const EXEMPT: &str = "pod-security.kubernetes.io/exempt";

pub(crate) struct PodSecurity(pub(crate) Lister);

#[async_trait]
impl Plugin for PodSecurity {
    fn handles(&self, review: &Review<'_>) -> bool {
        matches!(review.operation, Operation::Create | Operation::Update)
            && (review.attributes.target() == ("", "namespaces", None)
                || pod_pointer(review).is_some())
    }

    async fn validate(&self, review: &mut Review<'_>, new: Option<&Object>) -> Result<(), Status> {
        let (settings, unset) = (self.0.settings()?, Setting::default());
        let setting = settings.pod_security.as_ref().unwrap_or(&unset);
        match (new, pod_pointer(review)) {
            (Some(object), Some(pointer)) => self.validate_pod(review, setting, object, pointer),
            (Some(namespace), None) => self.validate_namespace(review, setting, namespace).await,
            (None, _) => Ok(()),
        }
    }
}

/// The JSON pointer of the pod template in the request's object; empty for a pod.
fn pod_pointer(review: &Review<'_>) -> Option<&'static str> {
    match review.attributes.target() {
        ("", "pods", None | Some("ephemeralcontainers")) => Some(""),
        (group, _, None) => template_pointer(group, &review.attributes.resource.kind),
        _ => None,
    }
}

fn is_listed(list: &[String], name: Option<&str>) -> bool {
    list.iter().any(|it| Some(it.as_str()) == name)
}

fn has_exempt_class(exemptions: &Exemptions, pod: &Pod<'_>) -> bool {
    is_listed(
        &exemptions.runtime_classes,
        pod.spec["runtimeClassName"].as_str(),
    )
}

impl PodSecurity {
    fn validate_pod(
        &self,
        review: &mut Review<'_>,
        setting: &Setting,
        object: &Object,
        pointer: &str,
    ) -> Result<(), Status> {
        let (pod, exemptions) = (Pod::new(object, pointer), &setting.exemptions);
        let user = review.attributes.user.name.as_str();
        for (is_exempt, why) in [
            (
                is_listed(&exemptions.namespaces, object.namespace()),
                "namespace",
            ),
            (is_listed(&exemptions.usernames, Some(user)), "user"),
            (has_exempt_class(exemptions, &pod), "runtimeClass"),
        ] {
            if is_exempt {
                audit::annotate(EXEMPT, why);
                return Ok(());
            }
        }
        let is_pod = pointer.is_empty();
        // A pod that predates the policy stays updatable, but may not run a new image.
        if is_pod
            && review
                .old
                .is_some_and(|old| Pod::new(old, "").images() == pod.images())
        {
            return Ok(());
        }
        let name = object.namespace().unwrap_or_default();
        let namespace = self.0.shared("namespaces", None, name)?;
        let policy = Policy::of(&namespace.unwrap_or_default(), setting);
        if is_pod {
            audit::annotate(ENFORCE_POLICY, policy.enforce);
        }
        if let Some(report) = policy.audit.report(&pod) {
            audit::annotate(AUDIT_VIOLATIONS, format_args!("would violate {report}"));
            let attributes = review.attributes;
            tracing::warn!(
                user = attributes.user.name.as_str(),
                resource = %attributes.resource.group_resource(),
                object = %object.key(),
                dry_run = review.dry_run,
                violations = report.as_str(),
                "Pod Security audit violation"
            );
        }
        if is_pod && let Some(report) = policy.enforce.report(&pod) {
            return Err(review.refuse(object, &format!("violates {report}")));
        }
        let has_passed = is_pod && policy.warn == policy.enforce;
        if !has_passed && let Some(report) = policy.warn.report(&pod) {
            review.warnings.push(format!("would violate {report}"));
        }
        Ok(())
    }

    async fn validate_namespace(
        &self,
        review: &mut Review<'_>,
        setting: &Setting,
        namespace: &Object,
    ) -> Result<(), Status> {
        let name = namespace.name().unwrap_or_default();
        let (new, old) = (
            Policy::of(namespace, setting),
            review.old.map(|it| Policy::of(it, setting)),
        );
        // Invalid labels that are already stored may stay.
        if !new.errors.is_empty() && old.as_ref().is_none_or(|old| old.errors != new.errors) {
            return Err(Status::invalid(
                &review.attributes.resource.group_kind(),
                name,
                &new.errors,
            ));
        }
        if is_listed(&setting.exemptions.namespaces, Some(name)) {
            let changed = old.is_none_or(|old| old.enforce != new.enforce);
            let default = Policy::of(&Object::default(), setting);
            review.warnings.extend(new.describe(&default).filter(|_| changed).map(|policy| {
                format!("namespace {name:?} is exempt from Pod Security, and the policy ({policy}) will be ignored")
            }));
            return Ok(());
        }
        let (new, old) = (new.enforce, old.map(|old| old.enforce));
        if new.level > Level::Privileged
            && old.is_some_and(|old| new.level > old.level || new.minor != old.minor)
        {
            review.warnings.extend(
                self.existing_violations(name, new, &setting.exemptions)
                    .await?,
            );
        }
        Ok(())
    }

    /// One warning per combination of violations among a namespace's pods.
    async fn existing_violations(
        &self,
        namespace: &str,
        standard: Standard,
        exemptions: &Exemptions,
    ) -> Result<Vec<String>, Status> {
        self.0.catch_up().await?;
        let mut groups = BTreeMap::<String, (String, usize)>::new();
        for entry in self.0.list("", "pods", Some(namespace)) {
            tokio::task::coop::consume_budget().await;
            let pod = entry.object_with_version()?;
            let view = Pod::new(&pod, "");
            if has_exempt_class(exemptions, &view) {
                continue;
            }
            let violations = standard.check(&view);
            let reasons: Vec<_> = violations
                .iter()
                .map(|violation| violation.reason)
                .collect();
            if !reasons.is_empty() {
                let name = pod.name().unwrap_or_default().to_owned();
                groups.entry(reasons.join(", ")).or_insert((name, 0)).1 += 1;
            }
        }
        let mut warnings: Vec<_> = groups
            .into_iter()
            .map(|(reasons, (first, pods))| match pods - 1 {
                0 => format!("{first}: {reasons}"),
                1 => format!("{first} (and 1 other pod): {reasons}"),
                others => format!("{first} (and {others} other pods): {reasons}"),
            })
            .collect();
        warnings.order();
        if !warnings.is_empty() {
            let heading = format!(
                "existing pods in namespace {namespace:?} violate the new PodSecurity enforce level \"{standard}\""
            );
            warnings.insert(0, heading);
        }
        Ok(warnings)
    }
}
