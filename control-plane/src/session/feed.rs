//! Feeds one node's [`View`] from the [`Board`].
//!
//! Watches the board for what concerns the node; gives deltas. The session's writer ([`super`])
//! sends them to the agent.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use pintle_client::Kind;
use pintle_proto::node::Delta;

use super::board::{Board, Informers, Reader, json};
use super::view::{Current, Source, View, Watched};

/// The objects as the informers hold them, seen by one node.
struct Objects<'a> {
    node: &'a str,
    informers: &'a Informers,
}

impl Source for Objects<'_> {
    fn pod(&self, key: &str) -> Option<Arc<Pod>> {
        let pod = self.informers.pods.get(key)?;
        let node = pod.spec.as_ref()?.node_name.as_deref();
        (node == Some(self.node)).then_some(pod)
    }

    fn current(&self, kind: Watched, key: &str) -> Option<Current> {
        match kind {
            Watched::Node => encode(self.informers.nodes.get(key)),
            Watched::ConfigMap => encode(self.informers.config_maps.get(key)),
            Watched::Secret => encode(self.informers.secrets.get(key)),
            Watched::Pod => encode(self.pod(key)),
            // The board encodes these for all nodes.
            Watched::PeerNode
            | Watched::Service
            | Watched::EndpointSlice
            | Watched::NetworkPolicy
            | Watched::Namespace
            | Watched::PeerPod => None,
        }
    }
}

fn encode<K: Kind>(object: Option<Arc<K>>) -> Option<Current> {
    let object = object?;
    let metadata = object.metadata();
    Some(Current {
        version: format!(
            "{}/{}",
            metadata.uid.as_deref().unwrap_or_default(),
            metadata.resource_version.as_deref().unwrap_or_default()
        ),
        object: json(&*object)?,
    })
}

/// The feed of one session.
pub(super) struct Feed {
    board: Board,
    node: String,
    reader: Reader,
    view: View,
    snapshot_due: bool,
    /// Nothing was said yet: an agent waits for the first word, even if that is that nothing changed.
    is_first: bool,
}

impl Feed {
    /// Starts from the view an earlier session of the node ended with, or with a snapshot for an
    /// agent that has applied deltas up to `revision`.
    pub(super) async fn start(
        board: &Board,
        node: &str,
        resumed: Option<View>,
        revision: u64,
    ) -> Self {
        let snapshot_due = resumed.is_none();
        let mut view = resumed.unwrap_or_else(|| View::after(revision));
        view.touch_all_sent();
        let reader = board.read(node, view.uses()).await;
        Self {
            board: board.clone(),
            node: node.to_owned(),
            reader,
            view,
            snapshot_due,
            is_first: true,
        }
    }

    /// Waits until there may be something to send. Cancelling loses nothing.
    pub(super) async fn changed(&mut self) {
        while !self.snapshot_due && !self.is_first && !self.view.is_dirty() {
            let told = self.view.told();
            self.reader.changed(told).await;
            self.take();
            if self.view.is_dirty() || self.reader.newest() > told {
                return;
            }
        }
    }

    /// The next delta, if the changes so far amount to one, or it is the first.
    pub(super) fn compose(&mut self) -> Option<Delta> {
        self.take();
        let mut news = self.reader.news(self.view.told());
        if news.has_gap {
            self.snapshot_due = true;
        }
        let snapshot = std::mem::take(&mut self.snapshot_due);
        if snapshot {
            self.view.begin_anew();
            news = self.reader.news(0);
        }
        let objects = Objects {
            node: &self.node,
            informers: self.board.informers(),
        };
        let uses = self.view.update_references(&objects);
        for entry in &uses.started {
            self.reader.follow(entry);
        }
        for entry in &uses.ended {
            self.reader.leave(entry);
        }
        let revision = self.board.informers().revision();
        let delta = self.view.compose(&objects, news, revision, snapshot);
        let is_first = std::mem::take(&mut self.is_first);
        delta.or_else(|| is_first.then(|| self.view.nothing_new()))
    }

    /// What the node has been told, for the session after this one: nothing before its snapshot.
    pub(super) fn into_view(self) -> View {
        if self.snapshot_due {
            View::default()
        } else {
            self.view
        }
    }

    fn take(&mut self) {
        let objects = Objects {
            node: &self.node,
            informers: self.board.informers(),
        };
        for (kind, key) in self.reader.take() {
            self.view.touch(kind, &key, &objects);
        }
    }
}
