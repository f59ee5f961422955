//! Built-in volumes that exceed their size on a disk that is short, or that a mounted disk hides.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::storage::{LOCAL_NODE, LOCAL_OVERSIZE};
use pintle_reason as reason;

use super::inquiry::{Inquiry, Lookup, Need};
use super::references::CURRENT_EVENT;
use super::words::kubectl;
use super::{Cause, Code, Link, Severity};

/// The cause, if a node's message says that a volume exceeds its size.
pub(super) fn oversize(message: &str, severity: Severity) -> Option<Cause> {
    let [claim, node] = reason::VOLUME_OVERSIZE.find(message)?;
    let (namespace, name) = claim.split_once('/')?;
    let summary = format!(
        "claim {name} holds more than its size, and node {node} stops the pods that fill it further"
    );
    let (object, patch) = (
        format!("persistentvolumeclaim/{name}"),
        r#"{"spec":{"resources":{"requests":{"storage":"SIZE"}}}}"#,
    );
    let cause = Cause::new(Code::VolumeOversize, severity, summary)
        .at(Link::new("PersistentVolumeClaim", namespace, name))
        .advise("Delete files with a new pod that mounts the claim; it runs as long as the volume does not grow")
        .step(
            "Or expand the claim beyond what it holds",
            kubectl(&["patch", &object], namespace, &["-p", patch]),
        )
        .advise(format!("Or free space on the disk of node {node}"));
    Some(cause)
}

fn of_volume(volume: &PersistentVolume) -> Option<Cause> {
    let message = volume.annotation(LOCAL_OVERSIZE)?;
    Some(oversize(message, Severity::Problem)?.fact(message))
}

/// The cause, if the node holds a bound claim's volume.
pub(super) async fn of_claim(
    inquiry: &mut Inquiry<'_>,
    claim: &PersistentVolumeClaim,
) -> Option<Cause> {
    let name = claim.spec.or_zero().volume_name.or_zero();
    let mut cause = match inquiry.get("", name, Need::Detail).await {
        Lookup::Found(volume) => of_volume(&volume)?,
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
        .advise("Run `pintle down` on that machine, unmount the disk, move the volumes to it, and mount it there again");
    Some(cause)
}
