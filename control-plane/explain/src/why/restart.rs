//! What a running pod still has, and its replacement would lack: a claim, a ConfigMap, a Secret or a ServiceAccount.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use pintle_kube_types::access::prelude::*;
use pintle_rest::Resource;

use super::document::Subject as _;
use super::inquiry::{Inquiry, Need};
use super::storage::{claim_names, release};
use super::words::kubectl;
use super::{Cause, Code, Link, Severity, referent};

/// The pod's claims that only their running pods keep from being deleted.
pub(super) async fn deleted_claims(inquiry: &mut Inquiry<'_>, pod: &Pod) -> Vec<Cause> {
    let names = claim_names(pod);
    // A survey reports the claim itself.
    if names.is_empty() || inquiry.is_survey() {
        return Vec::new();
    }
    let is_deleted = |claim: &pintle_rest::Object| {
        claim.meta.deletion_timestamp.is_some()
            && names.iter().any(|(name, _)| *name == claim.meta.name)
    };
    let claims = inquiry
        .select::<PersistentVolumeClaim>(pod.namespace(), Need::Detail, &is_deleted)
        .await;
    let mut causes = Vec::new();
    for claim in claims.unwrap_or_default() {
        let summary = format!(
            "claim {} is being deleted, and will be gone when its pods are replaced",
            claim.name()
        );
        let cause = Cause::note(Code::Terminating, summary).at(claim.link());
        causes.push(keep_data(inquiry, &claim, cause).await);
    }
    causes
}

/// Adds what happens to the data of a claim that is being deleted, and the steps that keep it.
pub(super) async fn keep_data(
    inquiry: &mut Inquiry<'_>,
    claim: &PersistentVolumeClaim,
    mut cause: Cause,
) -> Cause {
    let name = claim.spec.or_zero().volume_name.or_zero();
    if name.is_empty() {
        return cause;
    }
    let volume = inquiry
        .get::<PersistentVolume>("", name, Need::Detail)
        .await;
    let is_retained = (volume.found()).map(|volume| {
        volume
            .spec
            .or_zero()
            .persistent_volume_reclaim_policy
            .or_zero()
            == "Retain"
    });
    cause = cause.fact(match is_retained {
        Some(true) => format!("volume {name} is retained, so its data outlasts the claim"),
        Some(false) => format!("volume {name} and its data are deleted with the claim"),
        None => format!("unless volume {name} is retained, its data is deleted with the claim"),
    });
    if is_retained != Some(true) {
        let patch = [
            "--type=merge",
            "-p",
            r#"{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}"#,
        ];
        let command = kubectl(&["patch", &format!("persistentvolume/{name}")], "", &patch);
        cause = cause
            .step(
                "If the data is still needed, retain the volume before any of these pods stops",
                command,
            )
            .requires("the data is still needed");
    }
    cause
        .advise(format!("To use the data again, scale the workload to zero, and recreate the claim with volumeName: {name}"))
        .requires("the data is still needed")
        .step("Then release the volume to the new claim, and scale the workload up", release(name))
        .requires("the claim has been recreated")
}

/// The objects that a ready pod has started with, and that no longer exist.
pub(super) async fn deleted_settings(inquiry: &mut Inquiry<'_>, pod: &Pod) -> Vec<Cause> {
    if !pod.is_ready() {
        return Vec::new();
    }
    let mut causes = Vec::new();
    for (resource, name) in referent::named_by(pod.spec.or_zero()) {
        // A survey has no list of Secrets, and would need a request for each.
        let is_checked = [Resource::CONFIG_MAP, Resource::SERVICE_ACCOUNT].contains(&resource)
            || (resource == Resource::SECRET && !inquiry.is_survey());
        if is_checked
            && inquiry
                .exists(&resource, pod.namespace(), name, Need::Detail)
                .await
                == Some(false)
        {
            let link = Link::new(&resource.kind, pod.namespace(), name);
            let mut cause = referent::missing(pod, "its spec", link)
                .fact("the pod still runs, but cannot start again without it");
            cause.severity = Severity::Note;
            causes.push(cause);
        }
    }
    causes
}
