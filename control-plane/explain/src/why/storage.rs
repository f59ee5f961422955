//! Claims and volumes.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{StorageClass, VolumeAttachment};
use pintle_kube_types::Quantity;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::storage::{
    self, BACKUP_EXCLUDED, BACKUP_FAILURE, LOCAL_CREATED, LOCAL_NODE, LOCAL_OVERCOMMIT,
    NO_PROVISIONER, RESTORE_REQUESTED, SELECTED_NODE,
};
use pintle_reason as reason;

use super::advice::Change;
use super::document::Subject as _;
use super::inquiry::{Event, Inquiry, Lookup, Need};
use super::pod::fix;
use super::words::{Command, duration, kubectl, some};
use super::{Cause, Code, Finding, Link, Severity};

/// Seconds after which a provisioner that has not answered counts as absent.
const PROVISIONING_TIMEOUT: i64 = 120;

/// The names of a pod's claims, each with whether it is that of a generic ephemeral volume.
pub(super) fn claim_names(pod: &Pod) -> Vec<(String, bool)> {
    let claims = storage::pod_claims(pod);
    claims
        .map(|(volume, name)| (name, volume.is_ephemeral()))
        .collect()
}

fn phase(claim: &PersistentVolumeClaim) -> &str {
    claim.status.or_zero().phase.or_zero()
}

/// The size that a claim requests, as it is written there.
fn requested_size(claim: &PersistentVolumeClaim) -> &str {
    let requests = claim.spec.or_zero().resources.or_zero().requests.or_zero();
    requests
        .get("storage")
        .map_or_default(|size| size.0.as_str())
}

/// The volumes of the pod's bound claims; `None` if a claim or volume cannot be read.
pub(super) async fn bound_volumes(
    inquiry: &mut Inquiry<'_>,
    pod: &Pod,
) -> Option<Vec<PersistentVolume>> {
    let mut volumes = Vec::new();
    for (name, _) in claim_names(pod) {
        let claim = inquiry
            .get(pod.namespace(), &name, Need::Detail)
            .await
            .found()?;
        if let Some(name) = storage::volume_name(&claim) {
            volumes.push(inquiry.get("", name, Need::Detail).await.found()?);
        }
    }
    Some(volumes)
}

/// The command that lets the next claim of the same name bind a retained volume.
pub(super) fn release(volume: &str) -> Option<Command> {
    let patch = r#"{"spec":{"claimRef":{"uid":null,"resourceVersion":null}}}"#;
    let object = format!("persistentvolume/{volume}");
    kubectl(&["patch", &object], "", &["--type=merge", "-p", patch])
}

/// What a pod's claims keep it waiting for.
pub(super) async fn of_pod(inquiry: &mut Inquiry<'_>, pod: &Pod) -> Vec<Cause> {
    let namespace = pod.namespace();
    let mut causes = Vec::new();
    for (name, is_ephemeral) in claim_names(pod) {
        let link = Link::new("PersistentVolumeClaim", namespace, &name);
        match inquiry
            .get::<PersistentVolumeClaim>(namespace, &name, Need::Detail)
            .await
        {
            // A failed expansion holds up no pod.
            Lookup::Found(claim) if phase(&claim) == "Bound" && !claim.is_deleting() => {
                let message = super::scheduling::message(pod);
                if reason::VOLUME_MOVING.is_in(message) {
                    let summary =
                        "`pintle volume move` is taking the volume to another node or disk";
                    causes.push(Cause::progressing(Code::Unschedulable, summary).at(link));
                } else if reason::VOLUME_RESTORING.is_in(message) {
                    let summary =
                        "`pintle backup restore --in-place` is replacing the volume's data";
                    causes.push(Cause::progressing(Code::Unschedulable, summary).at(link));
                } else if reason::VOLUME_AFFINITY.is_in(message) {
                    causes.extend(missing_node(inquiry, &claim).await.map(|it| it.at(link)));
                }
            }
            Lookup::Found(claim) => causes.extend(inquiry.follow(&*claim).await),
            Lookup::Missing if is_ephemeral => {
                let events = inquiry.events(pod, Need::Verdict).await;
                let failure = events.iter().find(|it| it.reason == "FailedBinding");
                let cause = if let Some(event) = failure {
                    super::refusal::explain(inquiry, pod, "claim", &event.message).await
                } else {
                    let summary = "the claim of an ephemeral volume is being created";
                    vec![Cause::progressing(Code::ClaimMissing, summary).at(link)]
                };
                causes.extend(cause);
            }
            Lookup::Missing => {
                let others = inquiry
                    .all::<PersistentVolumeClaim>(namespace, Need::Detail)
                    .await;
                let others = others.map(|all| {
                    format!(
                        "claims in namespace {namespace}: {}",
                        some(all.iter().map(PersistentVolumeClaim::name))
                    )
                });
                let summary = format!("PersistentVolumeClaim {name} does not exist");
                let cause = Cause::problem(Code::ClaimMissing, summary)
                    .at(link)
                    .facts(others)
                    .advise("Create the claim");
                causes.push(fix(cause, pod, "Or correct claimName"));
            }
            Lookup::NotChecked => {}
        }
    }
    causes.retain(|cause| cause.severity != Severity::Note);
    causes
}

/// Adds the claims that fit on no disk, and the next steps, to the cause of an unschedulable pod.
pub(super) async fn no_space(inquiry: &mut Inquiry<'_>, pod: &Pod, mut cause: Cause) -> Cause {
    let namespace = pod.namespace();
    let (mut unbound, mut classes) = (Vec::new(), BTreeSet::new());
    for (name, _) in claim_names(pod) {
        let claim = inquiry
            .get::<PersistentVolumeClaim>(namespace, &name, Need::Detail)
            .await;
        if let Some(claim) = claim.found().filter(|claim| phase(claim) != "Bound") {
            let size = requested_size(&claim);
            let class = storage::claim_class(&claim).unwrap_or_default();
            cause = cause.fact(format!(
                "claim {name} requests {size} of StorageClass {class}"
            ));
            classes.insert(class.to_owned());
            unbound.push(name);
        }
    }
    if unbound.is_empty() {
        return fix(
            cause,
            pod,
            "Free the space that volumes reserve, or request less ephemeral-storage",
        );
    }
    let mut reserving = Vec::new();
    for name in classes {
        let class = inquiry.get::<StorageClass>("", &name, Need::Detail).await;
        let Some(class) = class.found() else { continue };
        if let Some(disk) = storage::disk_annotation(storage::class_disk(&class)) {
            cause = cause.fact(format!(
                "StorageClass {name} needs a node with the disk {disk} and enough free storage on it"
            ));
        }
        if storage::reserves_disk(&class) {
            reserving.push(name);
        }
    }
    cause = cause.advise(format!(
        "Recreate claim {} with a smaller size, or add a node with enough free storage",
        some(unbound)
    ));
    for name in reserving {
        let annotation = format!("{LOCAL_OVERCOMMIT}=true");
        let command = kubectl(
            &["annotate", "storageclass", &name],
            "",
            &["--overwrite", &annotation],
        );
        cause = cause.step(
            "Or let the claims of that class exceed the disk, which their data can then fill",
            command,
        );
    }
    cause
}

/// A claim whose built-in volume is on a node that was deleted.
async fn missing_node(inquiry: &mut Inquiry<'_>, claim: &PersistentVolumeClaim) -> Option<Cause> {
    let name = storage::volume_name(claim)?;
    let volume = inquiry
        .get::<PersistentVolume>("", name, Need::Detail)
        .await
        .found()?;
    let node = volume.annotation(LOCAL_NODE)?;
    let Lookup::Missing = inquiry.get::<Node>("", node, Need::Detail).await else {
        return None;
    };
    let summary = format!("volume {name} is on node {node}, which does not exist");
    let cause = Cause::problem(Code::VolumeFailed, summary)
        .advise(format!("Join that machine, or a new one, as {node}"))
        .step(
            "If the data is lost and has a backup, restore it",
            volume.kubectl("annotate", &[&format!("{RESTORE_REQUESTED}=true")]),
        )
        .requires(&super::node::is_down_for_good(node))
        .changes(Change::Overwrite(name.to_owned()));
    Some(
        cause
            .advise("Or replace the claim to start with an empty volume")
            .changes(Change::delete_claim(claim)),
    )
}

pub(super) async fn claim(inquiry: &mut Inquiry<'_>, claim: &PersistentVolumeClaim) -> Finding {
    let volume = storage::volume_name(claim).unwrap_or_default();
    match phase(claim) {
        "Bound" => {
            let causes = [
                super::disk::of_claim(inquiry, claim).await,
                expansion(inquiry, claim).await,
                backup(inquiry, claim).await,
            ];
            Finding::new(
                format!("Bound to volume {volume}"),
                causes.into_iter().flatten(),
            )
        }
        "Lost" => {
            let summary = format!("the claim has lost its volume {volume}");
            let cause = Cause::problem(Code::VolumeFailed, summary)
                .at(Link::new("PersistentVolume", "", volume))
                .advise("Recreate the PersistentVolume, or replace the claim to start with an empty one");
            Finding::new("Lost", [cause])
        }
        _ => {
            let mut causes = super::snapshot::of_claim(inquiry, claim).await;
            if causes.is_empty() {
                let cause = pending(inquiry, claim).await;
                causes.push(super::matching::with_near_misses(inquiry, claim, cause).await);
            }
            Finding::new("Pending", causes)
        }
    }
}

const RESTORE_FAILED: &str = "VolumeRestoreFailed";
pub(super) const LAST_BACKUP: &str = "backup.pintle.io/last";

/// A bound claim that awaits a restore, or that backups neither exclude nor protect.
async fn backup(inquiry: &mut Inquiry<'_>, claim: &PersistentVolumeClaim) -> Option<Cause> {
    let is_excluded = claim.annotation(BACKUP_EXCLUDED) == Some("true");
    let name = storage::volume_name(claim)?;
    let cause = match inquiry
        .get::<PersistentVolume>("", name, Need::Detail)
        .await
    {
        Lookup::Found(volume) if volume.annotation(RESTORE_REQUESTED).is_some() => {
            return Some(restore(inquiry, claim, &volume).await);
        }
        Lookup::Found(volume) => unprotected(&volume).or_else(|| never_saved(&volume))?,
        Lookup::Missing => return None,
        // A tenant cannot read volumes, and an Event may predate a backup that succeeded.
        Lookup::NotChecked => {
            let events = inquiry.events(claim, Need::Detail).await;
            if !events.iter().any(|it| it.reason == "VolumeRestored")
                && let Some(event) = events.iter().find(|it| it.reason == RESTORE_FAILED)
            {
                let cause = Cause::note(Code::VolumeFailed, "a recent restore of the claim failed");
                return Some(cause.fact(event.describe()));
            }
            let event = events.iter().find(|it| it.reason == "VolumeBackupFailed")?;
            Cause::note(Code::NotBackedUp, "a recent backup of the claim failed")
                .fact(event.describe())
        }
    };
    if is_excluded {
        return None;
    }
    let exclude = claim.kubectl("annotate", &[&format!("{BACKUP_EXCLUDED}=true")]);
    Some(
        cause
            .step("If the claim needs no backup, exclude it", exclude)
            .requires("the claim needs no backup"),
    )
}

async fn restore(
    inquiry: &mut Inquiry<'_>,
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
) -> Cause {
    let node = volume.annotation(LOCAL_NODE).unwrap_or_default();
    if let Lookup::Missing = inquiry.get::<Node>("", node, Need::Detail).await {
        let summary = format!("the restore waits for node {node}, which does not exist");
        return Cause::problem(Code::VolumeFailed, summary)
            .advise(format!("Join that machine, or a new one, as {node}"));
    }
    let events = inquiry.events(claim, Need::Verdict).await;
    let Some(event) = events.iter().find(|it| it.reason == RESTORE_FAILED) else {
        let summary = format!("the volume is being restored on node {node}");
        return Cause::progressing(Code::VolumeRestoring, summary);
    };
    if let Some(cause) = super::disk::hidden(Code::VolumeFailed, &event.message, node) {
        return cause;
    }
    let summary = "the restore of the volume has failed, and is being retried";
    Cause::problem(Code::VolumeFailed, summary)
        .fact(event.describe())
        .advise("Fix the cause; `pintle backup now` repairs a damaged repository if the original volume exists")
        .advise("Or delete the claim, and restore it from another backup")
        .changes(Change::delete_claim(claim))
}

fn volumes_off(fact: &str) -> Cause {
    Cause::note(Code::NotBackedUp, "the volume is not backed up")
        .fact(fact)
        .advise("Set backup.destination on every server, and finalize any upgrade")
}

/// Without a destination, no server annotates a volume.
fn never_saved(volume: &PersistentVolume) -> Option<Cause> {
    (volume.annotation(LOCAL_CREATED).is_some() && volume.annotation(LAST_BACKUP).is_none())
        .then(|| volumes_off("backups have no destination, or the volume is new"))
}

fn unprotected(volume: &PersistentVolume) -> Option<Cause> {
    let why = volume.annotation(BACKUP_FAILURE)?;
    if why == reason::VOLUMES_OFF.text() {
        return Some(volumes_off("backups hold only the cluster's state"));
    }
    if reason::LEFT_OUT.parse(why).is_some() {
        let cause = Cause::note(Code::NotBackedUp, "the volume is not backed up").fact(why);
        return Some(cause.advise("Fix the cause, then run `pintle backup now` on a server"));
    }
    if why == reason::NO_BACKUP_YET.text() {
        let cause = Cause::note(Code::NotBackedUp, "the volume has no backup yet");
        return Some(
            cause.advise("Wait for the next backup, or run `pintle backup now` on a server"),
        );
    }
    let cause = Cause::problem(Code::NotBackedUp, "backups do not protect the volume").fact(why);
    Some(cause.advise("Fix the cause, then run `pintle backup now` on a server"))
}

/// A bound claim that is smaller than it requests, after a failed attempt to expand it.
async fn expansion(inquiry: &mut Inquiry<'_>, claim: &PersistentVolumeClaim) -> Option<Cause> {
    let wanted = requested_size(claim);
    let size = &claim.status.or_zero().capacity.or_zero().get("storage")?.0;
    if wanted.parse::<Quantity>().ok()? <= size.parse().ok()? {
        return None;
    }
    let events = inquiry.events(claim, Need::Detail).await;
    let failure = events.iter().find(|it| it.reason == "VolumeResizeFailed")?;
    let summary = format!("the volume has not grown from {size} to {wanted}");
    let cause = Cause::problem(Code::VolumeFailed, summary).facts([failure.message.clone()]);
    Some(cause.advise("Make room for the volume, or lower the claim's request"))
}

async fn pending(inquiry: &mut Inquiry<'_>, claim: &PersistentVolumeClaim) -> Cause {
    let name = claim.name();
    let class_name = storage::claim_class(claim).unwrap_or_default();
    let modes = some(claim.spec.or_zero().access_modes.or_zero());
    let size = requested_size(claim);
    let age = inquiry.age(claim.created());
    let cause = |severity, why: &str| {
        Cause::new(
            Code::ClaimUnbound,
            severity,
            format!("claim {name} is not bound: {why}"),
        )
        .fact(format!(
            "it has requested {size} ({modes}) for {}",
            duration(age)
        ))
    };
    let list_volumes = kubectl(&["get", "persistentvolumes"], "", &[]);
    if let Some(volume) = storage::volume_name(claim) {
        let events = inquiry.events(claim, Need::Verdict).await;
        let link = Link::new("PersistentVolume", "", volume);
        let is_refusal =
            |it: &&Event| matches!(it.reason.as_str(), "FailedBinding" | "VolumeMismatch");
        return match events.iter().find(is_refusal) {
            Some(event) => cause(
                Severity::Problem,
                &format!("volume {volume} is not available to it"),
            )
            .fact(event.describe())
            .step("Provide a matching volume of that name", list_volumes),
            None => cause(
                Severity::Progressing,
                &format!("it is being bound to volume {volume}"),
            ),
        }
        .at(link);
    }
    if class_name.is_empty() {
        return cause(
            Severity::Problem,
            "it has no StorageClass, and no volume matches it",
        )
        .step(
            "Create a matching PersistentVolume, or recreate the claim with a storageClassName",
            list_volumes,
        );
    }
    let link = Link::new("StorageClass", "", class_name);
    let class = match inquiry
        .get::<StorageClass>("", class_name, Need::Detail)
        .await
    {
        Lookup::Found(class) => Some(class),
        Lookup::NotChecked => None,
        Lookup::Missing => {
            let classes = inquiry.all::<StorageClass>("", Need::Detail).await;
            let classes = classes.map(|all| {
                format!(
                    "StorageClasses: {}",
                    some(all.iter().map(StorageClass::name))
                )
            });
            let summary = format!("StorageClass {class_name} does not exist");
            let missing = cause(Severity::Problem, &summary).at(link);
            let missing = missing.shared(class_name).facts(classes);
            if class_name == "local-path" {
                return super::optional::local_path(inquiry, missing).await;
            }
            return missing
                .advise("Recreate the claim with another storageClassName, or create that class");
        }
    };
    if let Some(class) = &class
        && let Some(disk) = super::disk::absent(inquiry, class).await
    {
        let unbound = cause(Severity::Problem, "no node has the disk of its class").at(link);
        return super::disk::provide(unbound, class_name, disk);
    }
    let events = inquiry.events(claim, Need::Detail).await;
    let event = events.first();
    let waits = match &class {
        Some(class) => storage::waits_for_consumer(class),
        None => event.is_some_and(|it| it.reason.starts_with("WaitFor")),
    };
    let failure = events
        .iter()
        .find(|it| it.is_warning && it.age < super::references::CURRENT_EVENT);
    let provisioner = class
        .as_ref()
        .map_or("of its class", |class| class.provisioner.as_str());
    if let Some(failure) = failure {
        cause(Severity::Problem, "its volume cannot be provisioned")
            .at(link)
            .fact(failure.describe())
            .advise("Recreate the claim with what its class supports, or repair the provisioner")
    } else if waits && claim.annotation(SELECTED_NODE).is_none() {
        cause(
            Severity::Note,
            "its class binds it when the first pod that uses it is scheduled",
        )
    } else if provisioner == NO_PROVISIONER {
        cause(
            Severity::Problem,
            &format!("no free volume of class {class_name} matches it"),
        )
        .at(link)
        .step("Create a matching PersistentVolume", list_volumes)
    } else {
        // The wait for a consumer is not the provisioner's.
        let asked = events
            .iter()
            .filter(|it| it.reason.starts_with("WaitFor"))
            .map(|it| it.age)
            .min();
        if asked.unwrap_or(age) > PROVISIONING_TIMEOUT {
            cause(
                Severity::Problem,
                &format!("the provisioner {provisioner} has not created its volume"),
            )
            .advise("Check that the provisioner runs, and read its log")
        } else {
            cause(
                Severity::Progressing,
                &format!("waiting for the provisioner {provisioner} to create its volume"),
            )
        }
        .at(link)
        .facts(event.map(Event::describe))
    }
}

pub(super) async fn volume(inquiry: &mut Inquiry<'_>, volume: &PersistentVolume) -> Finding {
    let status = volume.status.or_zero();
    let phase = status.phase.or_zero();
    let policy = volume
        .spec
        .or_zero()
        .persistent_volume_reclaim_policy
        .or_zero();
    let cause = match phase {
        "Failed" => Cause::problem(Code::VolumeFailed, "the volume cannot be reclaimed")
            .fact(status.message.or_zero())
            .step(
                "Clean up its data, then delete it",
                volume.kubectl("delete", &[]),
            )
            .requires("its data is cleaned up"),
        "Released" if policy == "Delete" => {
            let events = inquiry.events(volume, Need::Verdict).await;
            match events.iter().find(|it| it.is_warning) {
                Some(event) => Cause::problem(Code::VolumeFailed, "the volume cannot be deleted")
                    .fact(event.describe())
                    .advise("Repair the provisioner or the node that holds the data"),
                None => Cause::progressing(
                    Code::Terminating,
                    "waiting for its provisioner to delete it",
                ),
            }
        }
        "Released" => Cause::note(
            Code::ClaimMissing,
            "its claim was deleted, and its data is retained",
        )
        .step(
            "If the next claim of that name should get this data",
            release(volume.name()),
        )
        .requires("the next claim of that name should get this data"),
        // A survey reports it for the claim.
        _ if inquiry.is_survey() => return Finding::new(phase, None),
        _ => return Finding::new(phase, unprotected(volume)),
    };
    Finding::new(phase, [cause])
}

/// The errors that a CSI driver reports on a VolumeAttachment.
pub(super) fn attachment(attachment: &VolumeAttachment) -> Option<Cause> {
    let error = attachment.status.or_zero().attach_error.as_ref()?;
    let message = error.message.as_deref()?;
    let summary = format!(
        "the volume cannot be attached to node {}",
        attachment.spec.node_name
    );
    let advice = format!("Read the log of the driver {}", attachment.spec.attacher);
    Some(
        Cause::problem(Code::VolumeFailed, summary)
            .fact(message)
            .advise(advice),
    )
}
