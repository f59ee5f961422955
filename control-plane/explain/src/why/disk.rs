//! The use of a node's disks, and built-in volumes that exceed their size or that a mounted disk hides.

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::disk_usage::{self, Disk, Kind, MissingDisk, Report, User};
use pintle_kube_types::storage::{
    self, LOCAL_CREATED, LOCAL_NODE, LOCAL_OVERSIZE, RESTORE_REQUESTED,
};
use pintle_kube_types::{snapshot, volume_move, volume_restore};
use pintle_reason as reason;
use pintle_rest::Resource;
use pintle_util::text::bytes;

use super::inquiry::{Inquiry, Lookup, Need};
use super::references::CURRENT_EVENT;
use super::words::{Command, kubectl};
use super::{Cause, Code, Link, Severity};

/// The cause, if a node's message says that a volume exceeds its size.
pub(super) fn oversize(message: &str, severity: Severity) -> Option<Cause> {
    let [claim, node] = reason::VOLUME_OVERSIZE.find(message)?;
    let (namespace, name) = claim.split_once('/')?;
    let summary = format!(
        "claim {name} holds more than its size, and node {node} stops the pods that fill it further"
    );
    let cause = Cause::new(Code::VolumeOversize, severity, summary)
        .at(Link::new("PersistentVolumeClaim", namespace, name))
        .advise("Delete files with a new pod that mounts the claim; it runs as long as the volume does not grow")
        .step(
            "Or expand the claim beyond what it holds",
            expand(namespace, name),
        )
        .advise(format!("Or free space on the disk of node {node}"));
    Some(cause)
}

fn expand(namespace: &str, claim: &str) -> Option<Command> {
    let object = format!("persistentvolumeclaim/{claim}");
    let patch = r#"{"spec":{"resources":{"requests":{"storage":"SIZE"}}}}"#;
    kubectl(&["patch", &object], namespace, &["-p", patch])
}

/// Asks a node, which may then count its files, so a survey does not. A user who may not ask loses only these notes.
async fn report(inquiry: &mut Inquiry<'_>, node: &str) -> Option<Report> {
    if inquiry.is_survey() || inquiry.is_silent(node) {
        return None;
    }
    let page = Resource::NODE.object("", node).join("proxy");
    let body = inquiry.body(&page.join(disk_usage::PATH)).await.ok()?;
    serde_json::from_slice(&body).ok()
}

/// The note about a claim that holds more than its size, and that its node does not hold yet.
fn beyond_size(user: &User, disk: &Disk, node: &str) -> Option<Cause> {
    let (size, (namespace, name)) = (user.exceeded_size()?, user.name.split_once('/')?);
    let summary = format!(
        "claim {name} holds {}, and its size is {}",
        bytes(user.bytes),
        bytes(size)
    );
    let cause = Cause::note(Code::VolumeOversize, summary)
        .at(Link::new("PersistentVolumeClaim", namespace, name))
        .fact(format!(
            "disk {} of node {node}: {}",
            disk.name,
            disk.usage()
        ))
        .fact("once that disk is short, the node stops the pods that make the volume grow")
        .step(
            "Delete files in it, or expand the claim beyond what it holds",
            expand(namespace, name),
        );
    Some(cause)
}

fn missing(disk: &MissingDisk, node: &str) -> Cause {
    let summary = format!("disk {} of node {node} is missing", disk.name);
    Cause::problem(Code::VolumeFailed, summary)
        .fact(&disk.message)
        .fact("its volumes are neither used nor replaced by empty ones")
        .advise("Mount the disk on that machine")
}

/// The cause, if a pod's node no longer offers the disk of one of its volumes. This asks no node, so a survey has it too.
pub(super) async fn missing_for_pod(inquiry: &mut Inquiry<'_>, pod: &Pod) -> Option<Cause> {
    let volumes = super::storage::bound_volumes(inquiry, pod).await?;
    let name = pod.node_name();
    let own = (volumes.iter()).filter(|volume| storage::local_node(volume) == Some(name));
    let further = own.filter_map(|volume| storage::disk_annotation(storage::local_disk(volume)));
    let disks: Vec<&str> = further.collect();
    if disks.is_empty() {
        return None;
    }
    let node = inquiry.get::<Node>("", name, Need::Detail).await.found()?;
    let disk = (disks.into_iter()).find(|disk| !storage::has_disk(&node, disk))?;
    let summary = format!("disk {disk} of node {name} is missing");
    let cause = Cause::problem(Code::MountFailed, summary).advise(format!(
        "Mount the disk on that machine, at the directory that `volumeDisks` has for {disk}"
    ));
    Some(cause)
}

fn usage(disk: &Disk, is_counting: bool) -> Cause {
    let summary = format!("disk {} ({}): {}", disk.name, disk.path, disk.usage());
    let cause = if disk.is_nearly_full() {
        Cause::note(Code::DiskNearlyFull, summary)
            .advise("Free space, enlarge the disk, or move a claim away with `pintle volume move`")
    } else {
        Cause::note(Code::DiskUsage, summary)
    };
    let counting = is_counting.then(|| "the node is still counting the files".to_owned());
    cause.facts(disk.largest_users()).facts(counting)
}

/// Each disk of a node that responds, and the claims that are beyond their sizes, unless a `known` cause has them.
pub(super) async fn usage_of_node(
    inquiry: &mut Inquiry<'_>,
    node: &Node,
    known: &[Cause],
) -> Vec<Cause> {
    if !node.is_ready() || known.iter().any(|cause| cause.code == Code::NodeLost) {
        return Vec::new();
    }
    let name = node.name();
    let report = report(inquiry, name).await.unwrap_or_default();
    let mut causes: Vec<_> = report
        .missing
        .iter()
        .map(|disk| missing(disk, name))
        .collect();
    for disk in &report.disks {
        causes.push(usage(disk, report.is_counting));
        let claims = disk
            .users
            .iter()
            .filter_map(|user| beyond_size(user, disk, name));
        causes.extend(claims.filter(|claim| known.iter().all(|cause| cause.chain != claim.chain)));
    }
    causes
}

/// Whether a node lacks the data that a volume has had, and no copy, move or restore is about to bring it.
fn lacks_data(volume: &PersistentVolume, report: &Report) -> bool {
    let is_expected = volume.annotation(LOCAL_CREATED).is_some()
        && volume.annotation(RESTORE_REQUESTED).is_none()
        && !snapshot::is_unpopulated(volume)
        && !volume_move::is_moving(volume)
        && !volume_restore::is_active(volume);
    let present = report.volumes.as_ref();
    is_expected && present.is_some_and(|present| present.iter().all(|name| name != volume.name()))
}

fn lost(volume: &PersistentVolume, node: &str) -> Cause {
    let disk = storage::local_disk(volume);
    let summary = format!("the data of the claim is missing on disk {disk} of node {node}");
    Cause::problem(Code::VolumeFailed, summary)
        .fact("pods wait for it, and get no empty volume")
        .advise("Run `pintle status` on that machine, which says whether a mount hides it, and mount the disk that has it")
        .advise("Or, if the data is lost, restore the claim with `pintle backup restore --in-place`")
}

/// The disk that a class names, if no node has it.
pub(super) async fn absent<'a>(
    inquiry: &mut Inquiry<'_>,
    class: &'a StorageClass,
) -> Option<&'a str> {
    let disk = storage::disk_annotation(storage::class_disk(class));
    let disk = disk.filter(|_| class.provisioner == storage::LOCAL_DRIVER)?;
    let nodes = inquiry.all::<Node>("", Need::Detail).await?;
    (!nodes.iter().any(|node| storage::has_disk(node, disk))).then_some(disk)
}

/// Adds the steps for an [`absent`] disk.
pub(super) fn provide(cause: Cause, class: &str, disk: &str) -> Cause {
    cause
        .fact(format!(
            "StorageClass {class} needs the disk {disk}, which no node has"
        ))
        .advise(format!(
            "Mount that disk on a node, and name it {disk} in `volumeDisks`"
        ))
        .advise(format!(
            "Or recreate StorageClass {class} with another disk"
        ))
}

/// What a node says about the disk, the data and the size of a claim's volume.
async fn on_node(
    inquiry: &mut Inquiry<'_>,
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
) -> Option<Cause> {
    let node = storage::local_node(volume)?;
    let report = report(inquiry, node).await?;
    if let Some(disk) =
        (report.missing.iter()).find(|disk| disk.name == storage::local_disk(volume))
    {
        return Some(missing(disk, node));
    }
    if lacks_data(volume, &report) {
        return Some(lost(volume, node));
    }
    let key = format!("{}/{}", claim.namespace(), claim.name());
    report.disks.iter().find_map(|disk| {
        let own = (disk.users.iter()).find(|user| user.kind == Kind::Claim && user.name == key)?;
        beyond_size(own, disk, node)
    })
}

fn of_volume(volume: &PersistentVolume) -> Option<Cause> {
    let message = volume.annotation(LOCAL_OVERSIZE)?;
    Some(oversize(message, Severity::Problem)?.fact(message))
}

/// The cause, if a bound claim's volume is beyond its size or lacks its disk.
pub(super) async fn of_claim(
    inquiry: &mut Inquiry<'_>,
    claim: &PersistentVolumeClaim,
) -> Option<Cause> {
    let name = claim.spec.or_zero().volume_name.or_zero();
    let mut cause = match inquiry.get("", name, Need::Detail).await {
        Lookup::Found(volume) => match of_volume(&volume) {
            Some(held) => held,
            None => on_node(inquiry, claim, &volume).await?,
        },
        Lookup::Missing => return None,
        // A tenant cannot read volumes, and the volume may have been emptied since the Event.
        Lookup::NotChecked => {
            let events = inquiry.events(claim, Need::Detail).await;
            let mut current = events.iter().take_while(|it| it.age < CURRENT_EVENT);
            current
                .find_map(|it| Some(oversize(&it.message, Severity::Note)?.fact(it.describe())))?
        }
    };
    // The claim itself is the subject.
    cause.chain.clear();
    Some(cause)
}

/// The volumes that a node holds.
pub(super) async fn of_node(inquiry: &mut Inquiry<'_>, node: &str) -> Vec<Cause> {
    // A survey reports them for their claims.
    if inquiry.is_survey() {
        return Vec::new();
    }
    let volumes = inquiry.all::<PersistentVolume>("", Need::Detail).await;
    let own =
        (volumes.iter().flatten()).filter(|volume| volume.annotation(LOCAL_NODE) == Some(node));
    own.filter_map(of_volume).collect()
}

/// The cause, if a node's message says that a mount hides a volume. A restore would lose what pods wrote since the backup.
pub(super) fn hidden(code: Code, message: &str, node: &str) -> Option<Cause> {
    let [mount] = reason::VOLUME_HIDDEN.find(message)?;
    let summary =
        format!("a disk that is mounted on {mount} of node {node} hides the volume's data");
    let cause = Cause::problem(code, summary)
        .fact("the hidden data is intact, and newer than any backup")
        .advise("Run `pintle down` on that machine, unmount the disk, name it in `volumeDisks` at another directory, and use `pintle volume move --disk`");
    Some(cause)
}
