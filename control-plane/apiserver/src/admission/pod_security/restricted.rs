//! The checks that the restricted level adds to the baseline.
//!
//! See <https://kubernetes.io/docs/concepts/security/pod-security-standards/#restricted>.

use pintle_kube_types::lookup::{entries, items};

use super::baseline;
use super::pod::{Pod, Violation, flag, quoted};

const VOLUME_TYPES: &[&str] = &[
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "image",
    "persistentVolumeClaim",
    "projected",
    "secret",
];

pub(super) fn privilege_escalation(pod: &Pod<'_>) -> Option<Violation> {
    let found =
        pod.in_container_contexts(&|context| flag(context["allowPrivilegeEscalation"] != false))?;
    Some(found.violate(
        "allowPrivilegeEscalation != false",
        "must set securityContext.allowPrivilegeEscalation=false",
    ))
}

pub(super) fn capabilities(pod: &Pod<'_>) -> Option<Violation> {
    let faults: Vec<_> = pod
        .in_container_contexts(&|context| {
            flag(!items(&context["capabilities"]["drop"]).contains(&"ALL".into()))
        })
        .map(|found| format!(r#"{found} must set securityContext.capabilities.drop=["ALL"]"#))
        .into_iter()
        .chain(baseline::added_capabilities(pod, &["NET_BIND_SERVICE"]))
        .collect();
    (!faults.is_empty()).then(|| Violation {
        reason: "unrestricted capabilities",
        detail: faults.join("; "),
    })
}

pub(super) fn volumes(pod: &Pod<'_>) -> Option<Violation> {
    let found = pod.in_volumes(&|volume| {
        entries(volume)
            .filter(|(field, source)| source.is_object() && !VOLUME_TYPES.contains(field))
            .map(|(field, _)| field.to_owned())
            .collect()
    })?;
    let uses = found.uses("restricted volume type", &quoted(&found.values));
    Some(found.violate("restricted volume types", &uses))
}

pub(super) fn non_root(pod: &Pod<'_>) -> Option<Violation> {
    let reason = "runAsNonRoot != true";
    if let Some(found) = pod.in_contexts(&|context| flag(context["runAsNonRoot"] == false)) {
        return Some(found.violate(reason, "must not set securityContext.runAsNonRoot=false"));
    }
    let found = pod.lacking("runAsNonRoot")?;
    let detail = format!("pod or {found} must set securityContext.runAsNonRoot=true");
    Some(Violation { reason, detail })
}

pub(super) fn user(pod: &Pod<'_>) -> Option<Violation> {
    let found = pod.in_contexts(&|context| flag(context["runAsUser"] == 0))?;
    Some(found.violate("runAsUser=0", "must not set runAsUser=0"))
}

pub(super) fn seccomp(pod: &Pod<'_>) -> Option<Violation> {
    baseline::seccomp(pod).or_else(|| {
        let found = pod.lacking("seccompProfile")?;
        let detail = format!(
            r#"pod or {found} must set securityContext.seccompProfile.type to "RuntimeDefault" or "Localhost""#
        );
        Some(Violation { reason: "seccompProfile", detail })
    })
}
