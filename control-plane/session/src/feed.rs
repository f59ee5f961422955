//! Feeds one node's [`View`] from the [`Board`].
//!
//! Watches the board for what concerns the node; gives deltas. The session's writer ([`super`])
//! sends them to the agent.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use pintle_api::auth::graph::{Edges, Target, pod_edges};
use pintle_client::{Cached, Kind, PodView};
use pintle_kube_types::access::Meta;
use pintle_kube_types::external::API_SERVICE;
use pintle_kube_types::storage::local_node;
use pintle_proto::node::{Hello, NodeSettings};
use pintle_util::sort::CollectTree as _;

use super::batch::Batch;
use super::board::data::Unreadable;
use super::board::{Board, Informers, Reader, json};
use super::unread::{Data, UNREAD, Unread};
use super::view::{Current, News, Source, View};
use super::watched::{Entry, Resources, Watched};

/// The objects as the informers hold them, seen by one node.
struct Objects<'a> {
    node: &'a str,
    informers: &'a Informers,
}

impl Source for Objects<'_> {
    fn pod(&self, key: &str) -> Option<Arc<PodView>> {
        let pod = self.informers.pods.get(key)?;
        let node = pod.spec.as_ref()?.node_name.as_deref();
        (node == Some(self.node)).then_some(pod)
    }

    fn current(&self, kind: Watched, key: &str) -> Option<Current> {
        match kind {
            Watched::Node => encode(self.informers.nodes.get(key)),
            Watched::ConfigMap => self.informers.config_maps.get(key).as_deref().map(cached),
            Watched::Secret => self.informers.secrets.get(key).as_deref().map(cached),
            Watched::Pod => self.pod(key).map(|pod| Current {
                version: version(&pod.metadata),
                object: pod.json(),
            }),
            Watched::Claim => encode(self.informers.graph.claims.get(key)),
            Watched::Volume => encode(self.informers.graph.volumes.get(key)),
            Watched::CsiNode => encode(self.informers.csi_nodes.get(key)),
            Watched::Attachment => {
                let attachment = self.informers.attachments.get(key);
                encode(attachment.filter(|it| it.spec.node_name == self.node))
            }
            Watched::TrustBundle => encode(self.informers.trust_bundles.get(key)),
            Watched::CertificateRequest => {
                let request = self.informers.certificate_requests.get(key);
                encode(request.filter(|request| request.spec.node_name == self.node))
            }
            Watched::Bgp => {
                let node = self.informers.nodes.get(self.node)?;
                self.informers.bgp.current(&node)
            }
            // The board encodes these for all nodes.
            Watched::PeerNode
            | Watched::CsiDriver
            | Watched::Service
            | Watched::EndpointSlice
            | Watched::NetworkPolicy
            | Watched::ClusterPolicy
            | Watched::Namespace
            | Watched::PeerPod => None,
        }
    }

    fn edges(&self, kind: Watched, key: &str) -> BTreeSet<Entry> {
        if kind == Watched::Claim {
            return entries(self.informers.graph.claim_edges(key));
        }
        let Some(pod) = self.pod(key) else {
            return BTreeSet::new();
        };
        let mut edges = entries(pod_edges(&pod));
        edges.extend(self.informers.bundles_of(&pod));
        edges
    }

    fn holds(&self, volume: &str) -> bool {
        let volume = self.informers.graph.volumes.get(volume);
        volume.is_some_and(|volume| local_node(&volume) == Some(self.node))
    }
}

/// The targets of edges, as far as nodes are sent them.
pub(super) fn entries(edges: Edges) -> BTreeSet<Entry> {
    let entry = |(target, key): (Target, String)| {
        let kind = match target {
            Target::ServiceAccount
            | Target::Namespace
            | Target::Network
            | Target::ResourceClaim => return None,
            Target::ConfigMap => Watched::ConfigMap,
            Target::Secret => Watched::Secret,
            Target::Claim => Watched::Claim,
            Target::Volume => Watched::Volume,
        };
        Some((kind, Arc::from(key)))
    };
    edges.into_iter().filter_map(entry).collect_tree()
}

fn version(metadata: &impl Meta) -> String {
    format!("{}/{}", metadata.uid(), metadata.resource_version())
}

fn cached<K>(object: &Cached<K>) -> Current {
    Current {
        version: version(&object.metadata),
        object: object.json().unwrap_or_else(|| Bytes::from_static(UNREAD)),
    }
}

fn encode<K: Kind>(object: Option<Arc<K>>) -> Option<Current> {
    let object = object?;
    Some(Current {
        version: version(object.metadata()),
        object: json(&*object)?,
    })
}

impl Data for Board {
    async fn load(&self, (kind, key): &Entry) -> Result<Option<Bytes>, Unreadable> {
        let informers = self.informers();
        if *kind == Watched::Secret {
            informers.read(&informers.secrets, key).await
        } else {
            informers.read(&informers.config_maps, key).await
        }
    }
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
    /// `Hello.peers_digest`, which holds until the first delta.
    known_peers: Vec<u8>,
    /// `Hello.slice_patches`.
    takes_patches: bool,
    settings: SentSettings,
    unread: Unread,
}

#[derive(Default)]
struct SentSettings {
    /// `None` until this session has sent any.
    last: Option<NodeSettings>,
    /// The ClusterConfig or the node's share of the BGPNeighbors may have changed since.
    is_stale: bool,
}

impl Feed {
    /// Starts from the view an earlier session of the node ended with, or with a snapshot.
    pub(super) async fn start(
        board: &Board,
        hello: &Hello,
        resumed: Option<View>,
        resources: Resources,
    ) -> Self {
        let (node, revision) = (hello.node_name.as_str(), hello.resume_revision);
        let snapshot_due = resumed.is_none();
        let mut view = resumed.unwrap_or_else(|| View::after(revision, resources));
        view.touch_all_sent();
        let reader = board.read(node, view.uses()).await;
        Self {
            board: board.clone(),
            node: node.to_owned(),
            reader,
            view,
            snapshot_due,
            is_first: true,
            known_peers: hello.peers_digest.to_vec(),
            takes_patches: hello.slice_patches,
            settings: SentSettings::default(),
            unread: Unread::default(),
        }
    }

    /// Waits until there may be something to send. Cancelling loses nothing.
    pub(super) async fn changed(&mut self) {
        while !self.snapshot_due
            && !self.is_first
            && !self.view.is_dirty()
            && !self.settings.is_stale
        {
            let told = self.view.told();
            tokio::select! {
                () = self.reader.changed(told) => {}
                (kind, key) = self.unread.recovered() => {
                    let objects = Objects {
                        node: &self.node,
                        informers: self.board.informers(),
                    };
                    self.view.touch(kind, &key, &objects);
                }
            }
            self.take();
            if self.view.is_dirty() || self.reader.newest() > told {
                return;
            }
        }
    }

    /// The next delta, if the changes so far amount to one, or it is the first. Cancelling loses it, as a broken
    /// connection would.
    pub(super) async fn next_delta(&mut self) -> Option<Batch> {
        let mut delta = self.compose()?;
        (self.unread.fill(&mut delta, &mut self.view, &self.board)).await;
        Some(delta)
    }

    fn compose(&mut self) -> Option<Batch> {
        self.take();
        let known_peers = std::mem::take(&mut self.known_peers);
        let is_due = std::mem::take(&mut self.snapshot_due);
        let news = (!is_due)
            .then(|| self.reader.news(self.view.told(), &[], self.takes_patches))
            .filter(|news| !news.has_gap);
        let snapshot = news.is_none();
        let mut news = news.unwrap_or_else(|| {
            self.view.begin_anew();
            self.reader.news(0, &known_peers, false)
        });
        news.settings = self.due_settings(&news, snapshot);
        let objects = Objects {
            node: &self.node,
            informers: self.board.informers(),
        };
        // An object is read only after the reader follows it, or a change in between would be lost. A volume is found by
        // reading it, so claims are resolved again until none leads to a new object.
        let mut kind = Watched::Pod;
        loop {
            let uses = self.view.update_edges(kind, &objects);
            for entry in &uses.started {
                self.reader.follow(entry);
            }
            for entry in &uses.ended {
                self.reader.leave(entry);
            }
            if kind == Watched::Claim && uses.started.is_empty() {
                break;
            }
            kind = Watched::Claim;
        }
        let revision = self.board.informers().revision();
        let delta = self.view.compose(&objects, news, revision, snapshot);
        let is_first = std::mem::take(&mut self.is_first);
        delta.or_else(|| is_first.then(|| self.view.nothing_new()))
    }

    /// The settings for the next delta, unless the node has them.
    fn due_settings(&mut self, news: &News, snapshot: bool) -> Option<NodeSettings> {
        let sent = &mut self.settings;
        sent.last.take_if(|_| snapshot);
        let mut entries = news.changes.iter().map(|item| &item.entry);
        let is_stale = std::mem::take(&mut sent.is_stale)
            || sent.last.is_none()
            || entries.any(|(kind, key)| *kind == Watched::Service && **key == *API_SERVICE);
        let new = is_stale.then(|| self.board.settings(&self.node))?;
        (sent.last.replace(new.clone()).as_ref() != Some(&new)).then_some(new)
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
        self.settings.is_stale |= self.reader.take_config_change();
        for (kind, key) in self.reader.take() {
            self.settings.is_stale |= kind == Watched::Bgp;
            self.view.touch(kind, &key, &objects);
        }
    }
}
