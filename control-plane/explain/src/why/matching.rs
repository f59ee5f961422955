//! Hand-made volumes that a claim nearly matches.

use pintle_kube_types::Quantity;
use pintle_kube_types::lookup::{items, text};
use pintle_kube_types::storage::BETA_CLASS;
use pintle_rest::Resource;
use pintle_util::sort::Order as _;
use serde_json::Value;

use super::advice::Change;
use super::document::{Document, plain, selector};
use super::inquiry::{Inquiry, Need};
use super::storage::{claim_names, release};
use super::words::some;
use super::{Cause, Code, Severity, under};

const MAX_NEAR_MISSES: usize = 3;
/// Seconds between the creation of a volume and of a claim that were applied together.
const TOGETHER: i64 = 60;

fn class(object: &Document) -> &str {
    object["metadata"]["annotations"][BETA_CLASS]
        .as_str()
        .unwrap_or(text(&object["spec"]["storageClassName"]))
}

fn size(value: &Value) -> Option<Quantity> {
    plain(value).parse().ok()
}

/// Why the claim cannot get the volume; nothing if it can.
fn differences(claim: &Document, volume: &Document) -> Vec<String> {
    let (wanted, has) = (&claim["spec"], &volume["spec"]);
    let (modes, capacity, holder) = (
        items(&has["accessModes"]),
        &has["capacity"]["storage"],
        &has["claimRef"],
    );
    let is_own = holder["namespace"] == claim.namespace() && holder["name"] == claim.name();
    let [volume_mode, wanted_mode] =
        [has, wanted].map(|it| it["volumeMode"].as_str().unwrap_or("Filesystem"));
    let all = [
        (class(volume) != class(claim)).then(|| {
            format!(
                "has the storageClassName {:?}, and the claim {:?}",
                class(volume),
                class(claim)
            )
        }),
        (size(capacity) < size(&wanted["resources"]["requests"]["storage"]))
            .then(|| format!("has only {}", plain(capacity))),
        (!items(&wanted["accessModes"])
            .iter()
            .all(|it| modes.contains(it)))
        .then(|| format!("offers only {}", some(modes.iter().map(text)))),
        (volume_mode != wanted_mode).then(|| format!("has the volumeMode {volume_mode}")),
        (!selector(&wanted["selector"]).matches_labels(Some(&volume.meta.labels)))
            .then(|| "lacks the labels of the claim's selector".to_owned()),
        (!holder.is_null()
            && (!is_own
                || holder["uid"]
                    .as_str()
                    .is_some_and(|uid| uid != claim.meta.uid)))
        .then(|| {
            let which = if is_own {
                "an earlier claim of this name".to_owned()
            } else {
                format!(
                    "claim {}/{}",
                    text(&holder["namespace"]),
                    text(&holder["name"])
                )
            };
            format!("is reserved for {which}, until its spec.claimRef is removed")
        }),
    ];
    all.into_iter().flatten().collect()
}

async fn unbound_volumes(inquiry: &mut Inquiry<'_>) -> Option<Vec<Document>> {
    let mut all = inquiry
        .all(&Resource::PERSISTENT_VOLUME, "", Need::Detail)
        .await?;
    all.retain(|it| it["status"]["phase"] != "Bound" && !it.is_deleted());
    Some(all)
}

/// Adds the volumes that differ from an unbound claim in one respect.
pub(super) async fn with_near_misses(
    inquiry: &mut Inquiry<'_>,
    claim: &Document,
    mut cause: Cause,
) -> Cause {
    // Provisioners refuse a selector, so such a claim needs a hand-made volume.
    let has_selector = !claim["spec"]["selector"].is_null();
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
    near.order_by_key(|it| class(it.0) != class(claim));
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
fn to_get(cause: Cause, claim: &Document, volume: &Document) -> Cause {
    let (name, holder) = (volume.name(), &volume["spec"]["claimRef"]);
    if class(volume) != class(claim) {
        use_class_of(cause, volume)
    } else if holder.is_null() {
        cause.advise(format!(
            "To get volume {name}, recreate the claim to ask for what that volume has"
        ))
    } else if holder["namespace"] == claim.namespace()
        && holder["name"] == claim.name()
        && holder["uid"]
            .as_str()
            .is_some_and(|uid| uid != claim.meta.uid)
    {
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

fn use_class_of(cause: Cause, volume: &Document) -> Cause {
    cause.advise(format!(
        "To get volume {}, recreate the claim with storageClassName: {:?}; without that field, it gets the default class",
        volume.name(),
        class(volume)
    ))
}

/// A pod's claim that got a new volume of the default class, while the one that was made for it stays unused.
pub(super) async fn passed_over(inquiry: &mut Inquiry<'_>, pod: &Document) -> Vec<Cause> {
    let mut causes = Vec::new();
    for (name, _) in claim_names(pod) {
        let claim = inquiry
            .get(
                &Resource::PERSISTENT_VOLUME_CLAIM,
                pod.namespace(),
                &name,
                Need::Detail,
            )
            .await
            .found();
        // No manager owns a field that admission has set.
        let is_defaulted = |claim: &Document| {
            let managers = items(&claim["metadata"]["managedFields"]);
            !class(claim).is_empty()
                && !managers.is_empty()
                && managers
                    .iter()
                    .all(|it| it["fieldsV1"]["f:spec"]["f:storageClassName"].is_null())
        };
        let Some(claim) = claim.filter(is_defaulted) else {
            continue;
        };
        let is_meant = |volume: &Document| {
            class(volume).is_empty()
                && differences(&claim, volume).len() == 1
                && volume
                    .created()
                    .zip(claim.created())
                    .is_some_and(|(a, b)| (a.as_second() - b.as_second()).abs() <= TOGETHER)
                && size(&volume["spec"]["capacity"]["storage"])
                    == size(&claim["spec"]["resources"]["requests"]["storage"])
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
