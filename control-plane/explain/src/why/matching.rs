//! Hand-made volumes that a claim nearly matches.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::storage::{
    capacity, claim_class, is_reserved_for, pod_claims, requested, volume_class,
};
use pintle_util::sort::Order as _;

use super::advice::Change;
use super::document::{Subject as _, selector};
use super::inquiry::{Inquiry, Need};
use super::storage::release;
use super::words::some;
use super::{Cause, Code, Severity, under};

const MAX_NEAR_MISSES: usize = 3;
/// Seconds between the creation of a volume and of a claim that were applied together.
const TOGETHER: i64 = 60;

fn class(claim: &PersistentVolumeClaim) -> &str {
    claim_class(claim).unwrap_or_default()
}

/// Whether the volume is reserved for an earlier claim with the name of this one.
fn is_for_earlier(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let holder = volume.spec.or_zero().claim_ref.or_zero();
    holder.namespace.or_zero() == claim.namespace()
        && holder.name.or_zero() == claim.name()
        && !is_reserved_for(volume, claim)
}

/// Why the claim cannot get the volume; nothing if it can.
fn differences(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Vec<String> {
    let wanted = claim.spec.or_zero();
    let has = volume.spec.or_zero();
    let mut found = Vec::new();
    if volume_class(volume) != class(claim) {
        found.push(format!(
            "has the storageClassName {:?}, and the claim {:?}",
            volume_class(volume),
            class(claim)
        ));
    }
    if capacity(volume) < requested(claim) {
        let size = has.capacity.or_zero().get("storage");
        found.push(format!("has only {}", size.map_or("0", |size| &size.0)));
    }
    let modes = has.access_modes.or_zero();
    if !wanted
        .access_modes
        .or_zero()
        .iter()
        .all(|mode| modes.contains(mode))
    {
        found.push(format!("offers only {}", some(modes)));
    }
    let volume_mode = has.volume_mode.as_deref().unwrap_or("Filesystem");
    if volume_mode != wanted.volume_mode.as_deref().unwrap_or("Filesystem") {
        found.push(format!("has the volumeMode {volume_mode}"));
    }
    if !selector(wanted.selector.as_ref()).matches_labels(Some(volume.labels())) {
        found.push("lacks the labels of the claim's selector".to_owned());
    }
    if let Some(holder) = &has.claim_ref
        && !is_reserved_for(volume, claim)
    {
        let which = if is_for_earlier(volume, claim) {
            "an earlier claim of this name".to_owned()
        } else {
            format!(
                "claim {}/{}",
                holder.namespace.or_zero(),
                holder.name.or_zero()
            )
        };
        found.push(format!(
            "is reserved for {which}, until its spec.claimRef is removed"
        ));
    }
    found
}

async fn unbound_volumes(inquiry: &mut Inquiry<'_>) -> Option<Vec<PersistentVolume>> {
    let mut all = inquiry.all::<PersistentVolume>("", Need::Detail).await?;
    all.retain(|volume| {
        volume.status.or_zero().phase.or_zero() != "Bound" && !volume.is_deleting()
    });
    Some(all)
}

/// Adds the volumes that differ from an unbound claim in one respect.
pub(super) async fn with_near_misses(
    inquiry: &mut Inquiry<'_>,
    claim: &PersistentVolumeClaim,
    mut cause: Cause,
) -> Cause {
    // Provisioners refuse a selector, so such a claim needs a hand-made volume.
    let has_selector = claim.spec.or_zero().selector.is_some();
    if cause.severity != Severity::Problem && !has_selector {
        return cause;
    }
    let Some(volumes) = unbound_volumes(inquiry).await else {
        return cause;
    };
    let compared: Vec<_> = volumes
        .iter()
        .map(|it| (it, differences(claim, it)))
        .collect();
    if cause.severity != Severity::Problem {
        if compared.iter().any(|it| it.1.is_empty()) {
            return cause;
        }
        cause.severity = Severity::Problem;
        cause.summary = format!(
            "claim {} is not bound: it has a selector, and no free volume matches it",
            claim.name()
        );
    }
    let mut near: Vec<_> = compared.iter().filter(|it| it.1.len() == 1).collect();
    near.order_by_key(|it| volume_class(it.0) != class(claim));
    let cause = cause.facts(
        near.iter()
            .take(MAX_NEAR_MISSES)
            .map(|(volume, how)| format!("near miss: volume {} {}", volume.name(), how[0])),
    );
    match near.first() {
        Some((volume, _)) => cause.prefer(|cause| to_get(cause, claim, volume)),
        None => cause,
    }
}

/// Adds the step that gives an unbound claim a volume from which it differs in one respect.
fn to_get(cause: Cause, claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Cause {
    let name = volume.name();
    if volume_class(volume) != class(claim) {
        use_class_of(cause, volume)
    } else if volume.spec.or_zero().claim_ref.is_none() {
        cause.advise(format!(
            "To get volume {name}, recreate the claim to ask for what that volume has"
        ))
    } else if is_for_earlier(volume, claim) {
        cause
            .step(
                format!("If the claim should get the data of volume {name}, release the volume"),
                release(name),
            )
            .requires("the claim should get the data of the earlier claim")
    } else {
        cause
    }
}

fn use_class_of(cause: Cause, volume: &PersistentVolume) -> Cause {
    cause.advise(format!(
        "To get volume {}, recreate the claim with storageClassName: {:?}; without that field, it gets the default class",
        volume.name(),
        volume_class(volume)
    ))
}

/// A pod's claim that got a new volume of the default class, while the one that was made for it stays unused.
pub(super) async fn passed_over(inquiry: &mut Inquiry<'_>, pod: &Pod) -> Vec<Cause> {
    let mut causes = Vec::new();
    let names: Vec<String> = pod_claims(pod).map(|(_, name)| name).collect();
    for name in names {
        let claim = inquiry
            .get::<PersistentVolumeClaim>(pod.namespace(), &name, Need::Detail)
            .await
            .found();
        // No manager owns a field that admission has set.
        let is_defaulted = |claim: &PersistentVolumeClaim| {
            let managers = claim.metadata.managed_fields.or_zero();
            let mut fields = managers
                .iter()
                .filter_map(|manager| manager.fields_v1.as_ref());
            !class(claim).is_empty()
                && !managers.is_empty()
                && fields.all(|fields| fields.0["f:spec"]["f:storageClassName"].is_null())
        };
        let Some(claim) = claim.filter(is_defaulted) else {
            continue;
        };
        let is_meant = |volume: &PersistentVolume| {
            volume_class(volume).is_empty()
                && differences(&claim, volume).len() == 1
                && volume
                    .created()
                    .zip(claim.created())
                    .is_some_and(|(a, b)| (a.as_second() - b.as_second()).abs() <= TOGETHER)
                && capacity(volume) == requested(&claim)
        };
        if let Some(volume) = unbound_volumes(inquiry)
            .await
            .unwrap_or_default()
            .into_iter()
            .find(is_meant)
        {
            let summary = format!(
                "claim {name} got a new volume of the default class {}, and volume {} is unused",
                class(&claim),
                volume.name()
            );
            let cause = Cause::note(Code::WrongVolume, summary)
                .at(volume.link())
                .fact("they were created together, and differ only in their class");
            let cause =
                cause.advise("Copy the claim's data first: its volume may be deleted with it");
            let cause = use_class_of(cause, &volume).changes(Change::delete_claim(&claim));
            causes.extend(under(&claim.link(), vec![cause]));
        }
    }
    causes
}
