//! What it costs if another disk takes a node's name, and how an older copy of a disk is recognized.
//!
//! An agent raises a generation on its disk and then reports it, so the store never has a higher one than the disk. A disk
//! with the same ID and a lower generation is therefore a copy that lacks writes.

use k8s_openapi::api::core::v1::PersistentVolume;
use pintle_client::{Client, ListParams};
use pintle_kube_types::Status;
use pintle_kube_types::impact::{Action, Impact, State, Volume, assess};
use pintle_proto::node;
use serde::{Deserialize, Serialize};

/// An accepted copy skips the generations that the original may have stored without reporting them.
const GAP: u64 = 1 << 16;

/// The disk that last ran a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Disk {
    pub(crate) id: String,
    pub(crate) generation: u64,
    /// How often a copy has taken over.
    pub(crate) takeovers: u64,
}

impl Disk {
    fn is_related(&self, other: &node::Disk) -> bool {
        other.id.is_empty() || other.id == self.id
    }

    pub(crate) fn is_ahead_of(&self, other: &node::Disk) -> bool {
        self.is_related(other) && other.generation < self.generation
    }

    /// The record once `offered` runs the node. A disk without an ID gets `new_id`.
    pub(crate) fn after(
        last: Option<&Self>,
        offered: &node::Disk,
        is_copy: bool,
        new_id: &str,
    ) -> Self {
        let related = last.filter(|it| it.is_related(offered));
        let mut disk = related.cloned().unwrap_or_else(|| Self {
            id: if offered.id.is_empty() {
                new_id.to_owned()
            } else {
                offered.id.clone()
            },
            ..Self::default()
        });
        if is_copy {
            disk.generation = disk.generation.saturating_add(GAP);
            disk.takeovers += 1;
        }
        disk
    }

    /// The value of the Node's annotation.
    pub(crate) fn annotation(&self) -> String {
        format!("{}-{}", self.id, self.takeovers)
    }
}

/// The effects of an action on the cluster's volumes.
pub(crate) async fn impact(client: &Client, action: Action<'_>) -> Result<Impact, Status> {
    let all = ListParams::default();
    let (volumes, _) = client.list::<PersistentVolume>(None, &all).await?;
    let state = State {
        volumes: volumes.iter().map(Volume::of).collect(),
        ..State::default()
    };
    Ok(assess(&state, action))
}
