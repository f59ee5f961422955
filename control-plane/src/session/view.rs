//! What one node has been told, and the difference to what it should know.
//!
//! Pure: looks at the current objects through [`Source`] and at the keys that may have changed,
//! and gives the [`Delta`] that brings the node up to date. [`super::feed`] feeds it from the
//! [`super::board`], which also keeps what all nodes are told alike; of that a view remembers only
//! how far its node has got. The agent applies what it says.
//!
//! Keys, never objects, are queued: a key that changes ten times before the node can take the
//! next delta is sent once.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use k8s_openapi::api::core::v1::Pod;
use pintle_proto::node::{Change, Delta, Resource};

use super::board::News;
use super::references::References;

/// No delta of ours has a number beyond this: an agent that names one is taken at no word.
const HIGHEST: u64 = u64::MAX / 2;

/// A kind and a key.
pub(super) type Entry = (Watched, Arc<str>);

/// A kind of object a node is sent, in the order of a delta: what pods need comes before them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Watched {
    /// The node's own object.
    Node,
    /// The other nodes, as far as routes to their pods need them.
    PeerNode,
    /// Every Service.
    Service,
    /// Every EndpointSlice.
    EndpointSlice,
    /// Every NetworkPolicy.
    NetworkPolicy,
    /// The labels of every namespace, while there is a NetworkPolicy.
    Namespace,
    /// Every pod as policies see it, while there is one.
    PeerPod,
    /// ConfigMaps its pods use.
    ConfigMap,
    /// Secrets its pods use.
    Secret,
    /// Pods bound to it.
    Pod,
}

impl Watched {
    fn resource(self) -> Resource {
        match self {
            Self::Node => Resource::Node,
            Self::PeerNode => Resource::PeerNode,
            Self::Service => Resource::Service,
            Self::EndpointSlice => Resource::EndpointSlice,
            Self::NetworkPolicy => Resource::NetworkPolicy,
            Self::Namespace => Resource::Namespace,
            Self::PeerPod => Resource::PeerPod,
            Self::ConfigMap => Resource::ConfigMap,
            Self::Secret => Resource::Secret,
            Self::Pod => Resource::Pod,
        }
    }
}

/// An object as it is now.
pub(super) struct Current {
    /// Names this state uniquely: uid and metadata.resourceVersion.
    pub(super) version: String,
    /// JSON.
    pub(super) object: Bytes,
}

/// Where the view looks up the present state.
pub(super) trait Source {
    /// The pod of this key if it is bound to the node.
    fn pod(&self, key: &str) -> Option<Arc<Pod>>;
    /// Any object; pods of other nodes are as good as absent.
    fn current(&self, kind: Watched, key: &str) -> Option<Current>;
}

/// See the module's description.
#[derive(Debug, Default)]
pub(super) struct View {
    /// Versions of what concerns the node alone.
    sent: HashMap<Entry, String>,
    dirty: BTreeSet<Entry>,
    pods: HashMap<Arc<str>, References>,
    /// How many of the node's pods use a ConfigMap or Secret.
    uses: BTreeMap<Entry, usize>,
    /// Number of the newest post for all nodes that it knows.
    told: u64,
    revision: u64,
    /// Version of the agent that was told. Another one may have use for what this one did not keep.
    pub(super) agent_version: String,
}

/// ConfigMaps and Secrets that the node's pods began or ceased to use.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Uses {
    pub(super) started: Vec<Entry>,
    pub(super) ended: Vec<Entry>,
}

impl View {
    /// Of a node that has applied deltas up to `revision`, whatever they told. Those that follow
    /// have higher numbers, so that the agent's next word says whether it got them.
    pub(super) fn after(revision: u64) -> Self {
        Self {
            revision: if revision > HIGHEST { 0 } else { revision },
            ..Self::default()
        }
    }

    /// Revision of the last delta; what the agent names when it resumes.
    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    /// Whether there may be something to send.
    pub(super) fn is_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Number of the newest post for all nodes that the node knows.
    pub(super) fn told(&self) -> u64 {
        self.told
    }

    /// What the node's pods use.
    pub(super) fn uses(&self) -> impl Iterator<Item = Entry> + '_ {
        self.uses.keys().cloned()
    }

    /// Notes that an object changed, came or went.
    pub(super) fn touch(&mut self, kind: Watched, key: &str, source: &dyn Source) {
        let entry: Entry = (kind, Arc::from(key));
        let relevant = match kind {
            Watched::ConfigMap | Watched::Secret => self.uses.contains_key(&entry),
            Watched::Pod => self.sent.contains_key(&entry) || source.pod(key).is_some(),
            Watched::Node
            | Watched::PeerNode
            | Watched::Service
            | Watched::EndpointSlice
            | Watched::NetworkPolicy
            | Watched::Namespace
            | Watched::PeerPod => true,
        };
        if relevant {
            self.dirty.insert(entry);
        }
    }

    /// Makes everything the node knows subject to comparison: used when a session resumes.
    pub(super) fn touch_all_sent(&mut self) {
        self.dirty.extend(self.sent.keys().cloned());
    }

    /// Forgets what the node was told, all of which is due again.
    pub(super) fn begin_anew(&mut self) {
        self.touch_all_sent();
        self.sent.clear();
        self.told = 0;
    }

    /// Notes what the node is told; false when it knows that already. `None` is a deletion.
    fn tell(&mut self, entry: &Entry, version: Option<String>) -> bool {
        match version {
            Some(version) => {
                let sent = self.sent.entry(entry.clone()).or_default();
                let is_news = *sent != version;
                *sent = version;
                is_news
            }
            None => self.sent.remove(entry).is_some(),
        }
    }

    /// The difference, with `store_revision` as the revision unless that would not advance.
    /// A snapshot is always given, other deltas only when they hold a change. Expects that
    /// [`update_references`](Self::update_references) was called for what is dirty.
    pub(super) fn compose(
        &mut self,
        source: &dyn Source,
        news: News,
        store_revision: u64,
        snapshot: bool,
    ) -> Option<Delta> {
        let mut changes = news.changes;
        self.told = news.newest;
        for entry in std::mem::take(&mut self.dirty) {
            let (kind, key) = (entry.0, &*entry.1);
            let wanted = match kind {
                Watched::ConfigMap | Watched::Secret => self.uses.contains_key(&entry),
                _ => true,
            };
            let current = if wanted {
                source.current(kind, key)
            } else {
                None
            };
            let (version, object) = match current {
                Some(current) => (Some(current.version), current.object),
                None => (None, Bytes::new()),
            };
            if self.tell(&entry, version) {
                changes.push((entry, object));
            }
        }
        if snapshot {
            // It removes what it does not name.
            changes.retain(|(_, object)| !object.is_empty());
        }
        if changes.is_empty() && !snapshot {
            return None;
        }
        changes.sort_by(|(one, _), (other, _)| one.cmp(other));
        self.revision = store_revision.max(self.revision + 1);
        Some(Delta {
            revision: self.revision,
            snapshot,
            changes: changes
                .into_iter()
                .map(|((kind, key), object)| Change {
                    group_resource: String::new(),
                    resource: kind.resource().into(),
                    key: (*key).to_owned(),
                    object,
                })
                .collect(),
        })
    }

    /// A delta that says that the node knows everything.
    pub(super) fn nothing_new(&self) -> Delta {
        Delta {
            revision: self.revision,
            ..Delta::default()
        }
    }

    /// Looks at what the pods that changed use; what came into or out of use is dirty then.
    pub(super) fn update_references(&mut self, source: &dyn Source) -> Uses {
        let mut changed = Uses::default();
        let pods: Vec<Arc<str>> = self
            .dirty
            .iter()
            .filter(|(kind, _)| *kind == Watched::Pod)
            .map(|(_, key)| key.clone())
            .collect();
        for key in pods {
            let new = source
                .pod(&key)
                .map(|pod| References::of(&pod))
                .unwrap_or_default();
            let old = self.pods.remove(&key).unwrap_or_default();
            if new == old {
                if new != References::default() {
                    self.pods.insert(key, new);
                }
                continue;
            }
            for entry in entries(&new) {
                let count = self.uses.entry(entry.clone()).or_default();
                *count += 1;
                if *count == 1 {
                    changed.started.push(entry.clone());
                }
                self.dirty.insert(entry);
            }
            for entry in entries(&old) {
                if let Some(count) = self.uses.get_mut(&entry) {
                    *count -= 1;
                    if *count == 0 {
                        self.uses.remove(&entry);
                        changed.ended.push(entry.clone());
                        self.dirty.insert(entry);
                    }
                }
            }
            if new != References::default() {
                self.pods.insert(key, new);
            }
        }
        // What one pod ceased to use and another began to is still in use.
        changed.ended.retain(|entry| !self.uses.contains_key(entry));
        changed
    }
}

fn entries(references: &References) -> impl Iterator<Item = Entry> + '_ {
    let config_maps = references
        .config_maps
        .iter()
        .map(|key| (Watched::ConfigMap, Arc::from(key.as_str())));
    let secrets = references
        .secrets
        .iter()
        .map(|key| (Watched::Secret, Arc::from(key.as_str())));
    config_maps.chain(secrets)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[derive(Default)]
    struct World {
        pods: HashMap<String, Arc<Pod>>,
        others: HashMap<(Watched, String), String>,
    }

    impl World {
        fn set_pod(&mut self, key: &str, version: &str, secret: Option<&str>) {
            let (namespace, name) = key.split_once('/').unwrap();
            let volumes: Vec<_> = secret
                .map(|s| json!({"name": "v", "secret": {"secretName": s}}))
                .into_iter()
                .collect();
            let pod = serde_json::from_value(json!({
                "metadata": {"namespace": namespace, "name": name, "resourceVersion": version},
                "spec": {"containers": [], "volumes": volumes},
            }))
            .unwrap();
            self.pods.insert(key.to_owned(), Arc::new(pod));
        }

        fn set(&mut self, kind: Watched, key: &str, version: &str) {
            self.others
                .insert((kind, key.to_owned()), version.to_owned());
        }
    }

    impl Source for World {
        fn pod(&self, key: &str) -> Option<Arc<Pod>> {
            self.pods.get(key).cloned()
        }

        fn current(&self, kind: Watched, key: &str) -> Option<Current> {
            let version = if kind == Watched::Pod {
                self.pods.get(key)?.metadata.resource_version.clone()?
            } else {
                self.others.get(&(kind, key.to_owned()))?.clone()
            };
            Some(Current {
                object: Bytes::from(version.clone()),
                version,
            })
        }
    }

    /// One step of a session.
    fn compose(view: &mut View, world: &World, revision: u64, snapshot: bool) -> Option<Delta> {
        let news = News {
            changes: Vec::new(),
            newest: view.told(),
            has_gap: false,
        };
        view.update_references(world);
        view.compose(world, news, revision, snapshot)
    }

    #[test]
    fn what_all_are_told_comes_before_the_pods_and_is_told_once() {
        let (mut world, mut view) = (World::default(), View::default());
        world.set_pod("a/p", "1", None);
        view.touch(Watched::Pod, "a/p", &world);
        let entry = |kind, key: &str| (kind, Arc::<str>::from(key));
        let news = News {
            changes: vec![
                (entry(Watched::Service, "a/gone"), Bytes::new()),
                (
                    entry(Watched::EndpointSlice, "a/s"),
                    Bytes::from_static(b"1"),
                ),
                (entry(Watched::PeerNode, "b"), Bytes::from_static(b"1")),
            ],
            newest: 7,
            has_gap: false,
        };
        assert_eq!(
            shown(view.compose(&world, news, 1, false)),
            ["b=1", "a/gone=", "a/s=1", "a/p=1"]
        );
        assert_eq!(view.told(), 7);
        assert_eq!(compose(&mut view, &world, 2, false), None);
        view.begin_anew();
        assert_eq!(view.told(), 0);
        assert_eq!(shown(compose(&mut view, &world, 3, true)), ["a/p=1"]);
    }

    fn shown(delta: Option<Delta>) -> Vec<String> {
        delta
            .into_iter()
            .flat_map(|d| d.changes)
            .map(|c| format!("{}={}", c.key, String::from_utf8_lossy(&c.object)))
            .collect()
    }

    #[test]
    fn a_secret_travels_with_the_first_pod_and_leaves_with_the_last() {
        let (mut world, mut view) = (World::default(), View::default());
        world.set(Watched::Secret, "a/s", "5");
        view.touch(Watched::Secret, "a/s", &world);
        assert!(!view.is_dirty(), "nobody uses it yet");

        world.set_pod("a/p1", "1", Some("s"));
        world.set_pod("a/p2", "2", Some("s"));
        view.touch(Watched::Pod, "a/p1", &world);
        view.touch(Watched::Pod, "a/p2", &world);
        let delta = compose(&mut view, &world, 7, true);
        assert_eq!(delta.as_ref().unwrap().revision, 7);
        assert_eq!(shown(delta), ["a/s=5", "a/p1=1", "a/p2=2"]);

        world.pods.remove("a/p1");
        view.touch(Watched::Pod, "a/p1", &world);
        assert_eq!(shown(compose(&mut view, &world, 8, false)), ["a/p1="]);

        world.set_pod("a/p2", "3", None);
        view.touch(Watched::Pod, "a/p2", &world);
        assert_eq!(
            shown(compose(&mut view, &world, 9, false)),
            ["a/s=", "a/p2=3"]
        );
        view.touch(Watched::Secret, "a/s", &world);
        assert!(!view.is_dirty());
    }

    #[test]
    fn changes_coalesce_and_repetitions_are_not_sent() {
        let (mut world, mut view) = (World::default(), View::default());
        world.set(Watched::Service, "a/web", "1");
        view.touch(Watched::Service, "a/web", &world);
        world.set(Watched::Service, "a/web", "2");
        view.touch(Watched::Service, "a/web", &world);
        assert_eq!(shown(compose(&mut view, &world, 1, false)), ["a/web=2"]);
        view.touch(Watched::Service, "a/web", &world);
        assert_eq!(compose(&mut view, &world, 1, false), None);
        view.touch(Watched::Pod, "a/elsewhere", &world);
        assert!(!view.is_dirty());
    }

    #[test]
    fn a_snapshot_has_a_higher_number_than_what_the_agent_had_before() {
        let world = World::default();
        for (known, number) in [(0, 10), (9, 10), (10, 11), (12, 13), (u64::MAX, 10)] {
            let mut view = View::after(known);
            let snapshot = compose(&mut view, &world, 10, true).unwrap();
            assert_eq!(snapshot.revision, number, "after {known}");
        }
    }

    #[test]
    fn a_resumed_session_hears_what_it_missed_with_a_higher_revision() {
        let (mut world, mut view) = (World::default(), View::default());
        world.set(Watched::Service, "a/web", "1");
        world.set(Watched::Service, "a/gone", "1");
        view.touch(Watched::Service, "a/web", &world);
        view.touch(Watched::Service, "a/gone", &world);
        let first = compose(&mut view, &world, 10, true).unwrap().revision;
        world
            .others
            .remove(&(Watched::Service, "a/gone".to_owned()));
        view.touch_all_sent();
        let second = compose(&mut view, &world, 10, false).unwrap();
        assert!(second.revision > first);
        assert_eq!(shown(Some(second)), ["a/gone="]);
    }
}
