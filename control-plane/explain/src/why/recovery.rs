//! The built-in volumes of a lost node, and the steps that restore them on other nodes.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod, PodSpec};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::impact::{Action, State, Subject, assess};
use pintle_util::text::count;

use pintle_kube_types::placement;
use pintle_kube_types::storage::LOCAL_NODE;
use serde::Deserialize;
use serde_json::{Value, json};

use super::advice::{self, Change};
use super::document::Subject as _;
use super::inquiry::{Inquiry, Need};
use super::storage::{LAST_BACKUP, claim_names};
use super::words::{Command, kubectl, some};
use super::{Cause, Code, Link, node};

/// Volumes that get a fact and commands.
const MAX_VOLUMES: usize = 20;

/// The claim of a volume that has a backup.
struct Claim<'a> {
    namespace: &'a str,
    name: &'a str,
    volume: &'a str,
    /// The node on which to restore it.
    target: Option<String>,
}

/// The field of the annotation [`LAST_BACKUP`] that is read here.
#[derive(Deserialize)]
struct Saved {
    time: Timestamp,
}

/// What stands in the way of the restores.
#[derive(Default)]
struct Obstacles {
    /// The StatefulSets that would recreate a claim empty, each with the most replicas at which it does not.
    sets: BTreeMap<Link, (StatefulSet, i32)>,
    /// The pods on the lost node, which hold the claims.
    holders: Vec<Link>,
    /// All volumes, and the pods of those StatefulSets on other nodes.
    state: State,
}

/// The cause for the built-in volumes on a lost node.
pub(super) async fn volumes(inquiry: &mut Inquiry<'_>, lost: &str) -> Option<Cause> {
    let mut volumes = inquiry.all::<PersistentVolume>("", Need::Detail).await?;
    volumes.retain(|volume| {
        volume.annotation(LOCAL_NODE) == Some(lost)
            && volume.status.or_zero().phase.or_zero() == "Bound"
    });
    volumes.first()?;
    let summary = format!(
        "node {lost} has the data of {}, whose pods wait for the machine",
        count(volumes.len(), "built-in volume")
    );
    let mut cause = Cause::problem(Code::VolumeOnLostNode, summary)
        .advise("Only the machine has the current data: start it again");
    let mut claims = Vec::new();
    for volume in volumes.iter().take(MAX_VOLUMES) {
        let claim = volume.spec.or_zero().claim_ref.or_zero();
        let namespace = claim.namespace.or_zero();
        let name = claim.name.or_zero();
        let saved = volume.annotation(LAST_BACKUP).unwrap_or_default();
        let volume = volume.name();
        let subject = format!("volume {volume} of claim {namespace}/{name}");
        if let Ok(Saved { time }) = serde_json::from_str(saved) {
            cause = cause.fact(format!(
                "{subject} was backed up {}",
                inquiry.ago(Some(time))
            ));
            claims.push(Claim {
                namespace,
                name,
                volume,
                target: None,
            });
        } else {
            cause = cause.fact(format!("{subject} has no backup"));
        }
    }
    if volumes.len() > MAX_VOLUMES {
        cause = cause.fact(format!("and {} more", volumes.len() - MAX_VOLUMES));
    }
    if claims.is_empty() {
        return Some(cause);
    }
    if let Some(obstacles) = Box::pin(prepare(inquiry, lost, &mut claims)).await
        && let Some(with_steps) = steps(cause.clone(), lost, &claims, &obstacles)
    {
        cause = with_steps;
    }
    Some(
        cause.advise(
            "To keep a claim and restore a copy, run `pintle backup restore` with --as NEW",
        ),
    )
}

/// Chooses the targets. Returns `None` if the workloads cannot be read, since no step is then known to be safe.
async fn prepare(
    inquiry: &mut Inquiry<'_>,
    lost: &str,
    claims: &mut [Claim<'_>],
) -> Option<Obstacles> {
    let mut nodes = inquiry.all::<Node>("", Need::Detail).await?;
    nodes.retain(|node| {
        node.name() != lost && node.is_ready() && node.spec.or_zero().taints.or_zero().is_empty()
    });
    let mut found = Obstacles::default();
    found.state.volumes = advice::volumes(inquiry).await?;
    for claim in claims {
        let pods = inquiry.all::<Pod>(claim.namespace, Need::Detail).await?;
        let sets = inquiry
            .all::<StatefulSet>(claim.namespace, Need::Detail)
            .await?;
        let mut user = None;
        for pod in &pods {
            if claim_names(pod).iter().any(|it| it.0 == claim.name) {
                let owner = pod.controller().map_or("", |owner| owner.uid.as_str());
                user = Some((pod.spec.or_zero(), owner));
                if pod.node_name() == lost && !found.holders.contains(&pod.link()) {
                    found.holders.push(pod.link());
                }
            }
        }
        for set in &sets {
            let Some(position) = position(set, claim.name) else {
                continue;
            };
            user = Some((set.pod_spec(), set.uid()));
            let (_, replicas) = found.sets.entry(set.link()).or_insert_with(|| {
                let others = pods
                    .iter()
                    .filter(|pod| pod.is_owned_by(set.uid()) && pod.node_name() != lost);
                found.state.pods.extend(others.filter_map(advice::facts_of));
                (set.clone(), position)
            });
            *replicas = position.min(*replicas);
        }
        let (spec, owner) = user.unzip();
        claim.target = target(&nodes, &pods, spec, owner.unwrap_or_default());
    }
    Some(found)
}

/// The number of replicas before the one for which the StatefulSet creates this claim.
fn position(set: &StatefulSet, claim: &str) -> Option<i32> {
    let start = set
        .spec
        .ordinals
        .as_ref()
        .and_then(|ordinals| ordinals.start);
    let mut templates = set.spec.volume_claim_templates.or_zero().iter();
    templates.find_map(|template| {
        let prefix = format!("{}-{}-", template.name(), set.name());
        let ordinal: u32 = claim.strip_prefix(&prefix)?.parse().ok()?;
        let position = i32::try_from(ordinal)
            .ok()?
            .checked_sub(start.unwrap_or(0))?;
        (0..desired(set)).contains(&position).then_some(position)
    })
}

fn desired(set: &StatefulSet) -> i32 {
    set.spec.replicas.unwrap_or(1)
}

/// Prefers a node that the pod selects and that runs no other pod of its owner. With required anti-affinity, the
/// restored pod would take the place of such a pod.
fn target(nodes: &[Node], pods: &[Pod], spec: Option<&PodSpec>, owner: &str) -> Option<String> {
    let pod = Pod {
        spec: spec.cloned(),
        ..Pod::default()
    };
    let apart = pod
        .affinity()
        .and_then(|affinity| affinity.pod_anti_affinity.as_ref());
    let apart = apart.map_or_default(|rules| {
        rules
            .required_during_scheduling_ignored_during_execution
            .or_zero()
    });
    let ranked = nodes.iter().filter_map(|node| {
        let has_peer = pods
            .iter()
            .any(|peer| peer.is_owned_by(owner) && peer.node_name() == node.name());
        let is_selected = placement::allows(&pod, node.name(), Some(node.labels()));
        (!has_peer || apart.is_empty()).then_some((!is_selected, has_peer, node.name()))
    });
    Some(ranked.min()?.2.to_owned())
}

/// The first step names every loss, so that it is known before anything is stopped. A repeated command deletes
/// neither a restored claim nor its pod.
fn steps(
    mut cause: Cause,
    lost: &str,
    claims: &[Claim<'_>],
    obstacles: &Obstacles,
) -> Option<Cause> {
    let is_down = node::is_down_for_good(lost);
    cause = cause
        .advise("Only if it is permanently down, go back to the backups with the steps below")
        .requires(&is_down);
    for claim in claims {
        cause = cause.changes(Change::DeleteClaim(
            claim.namespace.into(),
            claim.name.into(),
        ));
    }
    for pod in &obstacles.holders {
        cause = cause.changes(Change::DeletePod(pod.namespace.clone(), pod.name.clone()));
    }
    if claims.iter().any(|it| it.target.is_none()) {
        cause =
            cause.advise("First add a node on which the pods can run, and write its name for NODE");
    }
    let mut scale_ups = Vec::new();
    for (set, replicas) in obstacles.sets.values() {
        let (text, [down, up]) = scaling(set, *replicas, &obstacles.state)?;
        if let Some(owner) = set.controller() {
            cause = cause.advise(format!(
                "Pause the operator of {} {}, which may undo the next step",
                owner.kind, owner.name
            ));
        }
        cause = cause.step(text, down);
        scale_ups.push((format!("Scale {} back", set.link()), up));
    }
    for Link {
        namespace, name, ..
    } in &obstacles.holders
    {
        let only_there = format!("--field-selector=metadata.name={name},spec.nodeName={lost}");
        let command = kubectl(&["delete", "pods"], namespace, &[&only_there, "--force"]);
        cause = cause
            .step(
                format!("Remove pod {name}, which its node cannot stop"),
                command,
            )
            .requires(&is_down)
            .changes(Change::DeletePod(namespace.clone(), name.clone()));
    }
    for claim in claims {
        let Claim {
            namespace,
            name,
            volume,
            ..
        } = *claim;
        let object = format!("persistentvolumeclaim/{name}");
        let is_bound = format!("--for=jsonpath={{.spec.volumeName}}={volume}");
        let check = kubectl(&["wait", &object], namespace, &[&is_bound, "--timeout=5s"])?;
        let mut delete = kubectl(&["delete", &object], namespace, &[])?;
        delete.line = format!("{} && {}", check.line, delete.line);
        let target = claim.target.as_deref().unwrap_or("NODE");
        let flags = ["--namespace", namespace, "--claim", name, "--node", target];
        let restore = Command::new(
            ["pintle", "backup", "restore", "latest"]
                .iter()
                .chain(&flags)
                .copied(),
        );
        cause = cause
            .step(
                format!("Delete claim {name}, if it still has that volume"),
                Some(delete),
            )
            .step("Restore it, on a server", restore);
    }
    Some(
        scale_ups
            .into_iter()
            .fold(cause, |cause, (text, command)| cause.step(text, command)),
    )
}

/// The text of the step that scales a StatefulSet down, its command, and the command that undoes it. The retention
/// policy changes in the same write as the replicas, so no order of the two deletes a claim.
fn scaling(
    set: &StatefulSet,
    replicas: i32,
    state: &State,
) -> Option<(String, [Option<Command>; 2])> {
    const POLICY: &str = "persistentVolumeClaimRetentionPolicy";
    let [mut down, mut up] = [replicas, desired(set)].map(|it| json!({"replicas": it}));
    let mut scaled = set.clone();
    let mut retention = "";
    if let Some(policy) = &mut scaled.spec.persistent_volume_claim_retention_policy
        && policy.when_scaled.or_zero() == "Delete"
    {
        down[POLICY] = json!({"whenScaled": "Retain"});
        up[POLICY] = json!({"whenScaled": "Delete"});
        policy.when_scaled = Some("Retain".to_owned());
        retention = ", with whenScaled: Retain to keep its other claims";
    }

    let impact = assess(state, Action::Scale(&scaled, replicas));
    if impact.losses().next().is_some() {
        return None;
    }
    let stopped = impact.effects.iter().filter_map(|it| match &it.subject {
        Subject::Pod(pod) => Some(pod),
        _ => None,
    });
    let text = format!(
        "Keep {} from recreating the claim empty{retention} (other pods that stop: {})",
        set.link(),
        some(stopped)
    );
    let patch = |spec: Value| {
        set.kubectl(
            "patch",
            &["--type=merge", "-p", &json!({"spec": spec}).to_string()],
        )
    };
    Some((text, [down, up].map(patch)))
}
