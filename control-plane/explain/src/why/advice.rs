//! What the advised steps would destroy or strand. Every cause passes [`review`] before it is shown.

use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::impact::{self, Action, State, Volume, assess};
use pintle_rest::Resource;

use super::Cause;
use super::document::Subject;
use super::inquiry::{Inquiry, Lookup, Need};

/// What a step does to pods or data. Namespaced objects are given by namespace and name.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Change {
    DeleteClaim(String, String),
    DeletePod(String, String),
    DeleteNode(String),
    /// A backup replaces the data of this volume.
    Overwrite(String),
}

impl Change {
    /// The change that `kubectl WORDS…` makes.
    pub(super) fn of(words: &[&str], namespace: &str) -> Option<Self> {
        let ["delete", object] = words else {
            return None;
        };
        let (kind, name) = object.split_once('/')?;
        match kind {
            "persistentvolumeclaim" => Some(Self::DeleteClaim(namespace.into(), name.into())),
            "pod" => Some(Self::DeletePod(namespace.into(), name.into())),
            "node" => Some(Self::DeleteNode(name.into())),
            _ => None,
        }
    }

    pub(super) fn delete_claim(claim: &dyn Subject) -> Self {
        Self::DeleteClaim(claim.namespace().into(), claim.name().into())
    }
}

/// Fills in the losses of each step. A step whose effect cannot be read counts as a loss.
pub(super) async fn review(inquiry: &mut Inquiry<'_>, causes: &mut [Cause]) {
    for cause in causes {
        for step in &mut cause.next {
            for change in std::mem::take(&mut step.changes) {
                if !inquiry.losses.contains_key(&change) {
                    let found = Box::pin(losses(inquiry, &change)).await;
                    let unknown =
                        || vec!["not checked: the pods and data that this step costs".to_owned()];
                    inquiry
                        .losses
                        .insert(change.clone(), found.unwrap_or_else(unknown));
                }
                step.loss.extend_from_slice(&inquiry.losses[&change]);
            }
        }
    }
}

async fn losses(inquiry: &mut Inquiry<'_>, change: &Change) -> Option<Vec<String>> {
    let mut state = State::default();
    let impact = match change {
        Change::DeleteClaim(namespace, name) => {
            state.volumes = volumes(inquiry).await?;
            assess(&state, Action::DeleteClaim(&format!("{namespace}/{name}")))
        }
        Change::DeletePod(namespace, name) => {
            let pod = match inquiry.get::<Pod>(namespace, name, Need::Detail).await {
                Lookup::Missing => return Some(Vec::new()),
                other => other.found()?,
            };
            // Volumes are left out, because a replacement may run on the same node.
            state.pods.extend(facts_of(&pod));
            assess(&state, Action::Evict(pod.node_name()))
        }
        Change::DeleteNode(node) => {
            let path = Resource::POD.collection("").field("spec.nodeName", node);
            for pod in inquiry
                .list(&Resource::POD, &path, Need::Detail)
                .await?
                .iter()
            {
                state.pods.extend(impact::Pod::of(
                    &inquiry.decode_for::<Pod>(pod, Need::Detail)?,
                    node,
                ));
            }
            state.volumes = volumes(inquiry).await?;
            assess(&state, Action::Evict(node))
        }
        Change::Overwrite(name) => {
            state.volumes = volumes(inquiry).await?;
            state.volumes.retain(|it| it.name == *name);
            assess(&state, Action::RunCopy(state.volumes.first()?.node()?))
        }
    };
    Some(impact.losses().map(ToString::to_string).collect())
}

/// `None` for a pod that has ended.
pub(super) fn facts_of(pod: &Pod) -> Option<impact::Pod> {
    impact::Pod::of(pod, pod.node_name())
}

pub(super) async fn volumes(inquiry: &mut Inquiry<'_>) -> Option<Vec<Volume>> {
    let all = inquiry.all::<PersistentVolume>("", Need::Detail).await?;
    Some(all.iter().map(Volume::of).collect())
}
