//! What every node is sent: the newest state of each object, in the order of change. Pure.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use pintle_proto::node::SlicePatch;
use pintle_proto::patch;

use crate::batch::Item;
use crate::view::News;
use crate::watched::{Entry, Watched};

/// Deletions that are remembered; a session that missed more gets a snapshot.
const DELETIONS: usize = 4096;
/// Key of what is said of all objects of a kind.
const ALL: &str = "";
/// A shorter EndpointSlice is always sent whole.
const MIN_PATCHED_BYTES: usize = 1024;
/// A node that has missed more versions of an EndpointSlice gets it whole.
const MAX_STEPS: usize = 32;

/// See the module's description.
#[derive(Debug, Default)]
pub(super) struct Posts {
    pub(super) newest: u64,
    order: BTreeMap<u64, Post>,
    /// The number of each object's post.
    posted: HashMap<Entry, u64>,
    /// By the key of the EndpointSlice, oldest first. The last step leads to the posted version.
    steps: HashMap<Arc<str>, VecDeque<Step>>,
    /// The sum of the peer nodes' hashes: equal on servers that have the same ones.
    peers_digest: u128,
    pub(super) peer_count: usize,
    deletions: VecDeque<u64>,
    /// Number of the newest deletion that is no longer remembered.
    forgotten: u64,
}

#[derive(Debug)]
struct Post {
    item: Arc<Item>,
    is_deleted: bool,
}

/// The patch from one version of an EndpointSlice to the next.
#[derive(Debug)]
struct Step {
    /// The number of the older version's post.
    from: u64,
    patch: Bytes,
}

impl Posts {
    /// Posts an object as it is now, or with `None` its deletion; false when that is known.
    pub(super) fn put(&mut self, kind: Watched, key: &str, object: Option<Bytes>) -> bool {
        let entry = (kind, Arc::<str>::from(key));
        let previous = self.posted.get(&entry).copied();
        let old = previous.and_then(|number| self.order.get(&number));
        let old = old.filter(|post| !post.is_deleted);
        let old = old.map(|post| Arc::clone(&post.item));
        if old.as_ref().map(|item| &item.object) == object.as_ref() {
            return false;
        }
        let is_deleted = object.is_none();
        let item = Item::new(entry.clone(), object.unwrap_or_default());
        if kind == Watched::PeerNode {
            let hash = |item: &Item| u128::from_le_bytes(item.digest());
            if let Some(old) = &old {
                self.peer_count -= 1;
                self.peers_digest = self.peers_digest.wrapping_sub(hash(old));
            }
            if !is_deleted {
                self.peer_count += 1;
                self.peers_digest = self.peers_digest.wrapping_add(hash(&item));
            }
        }
        if kind == Watched::EndpointSlice
            && let Some((from, old)) = previous.zip(old)
        {
            self.add_step(from, &old, &item);
        }
        if let Some(number) = previous {
            self.order.remove(&number);
        }
        self.newest += 1;
        let number = self.newest;
        if is_deleted {
            self.deletions.push_back(number);
        }
        self.posted.insert(entry, number);
        self.order.insert(number, Post { item, is_deleted });
        while self.deletions.len() > DELETIONS {
            self.forget_deletion();
        }
        true
    }

    /// Keeps the newest steps that together have at most half the size of the slice.
    fn add_step(&mut self, from: u64, old: &Item, new: &Item) {
        let key = &new.entry.1;
        let mut steps = self.steps.remove(key).unwrap_or_default();
        if new.object.len() < MIN_PATCHED_BYTES {
            return;
        }
        let Some(patch) = patch::between(&old.object, &new.object) else {
            return;
        };
        steps.push_back(Step { from, patch });
        let bytes =
            |steps: &VecDeque<Step>| steps.iter().map(|step| step.patch.len()).sum::<usize>();
        while steps.len() > MAX_STEPS || bytes(&steps) > new.object.len() / 2 {
            steps.pop_front();
        }
        self.steps.insert(Arc::clone(key), steps);
    }

    /// Posts that there are no objects of a kind any more: one change, however many there were.
    pub(super) fn withdraw(&mut self, kind: Watched) {
        let gone: Vec<Entry> = self
            .posted
            .keys()
            .filter(|(posted, _)| *posted == kind)
            .cloned()
            .collect();
        for entry in gone {
            if let Some(number) = self.posted.remove(&entry) {
                self.order.remove(&number);
            }
        }
        self.put(kind, ALL, Some(Bytes::new()));
    }

    fn forget_deletion(&mut self) {
        let Some(number) = self.deletions.pop_front() else {
            return;
        };
        // An object that was recreated since then has a newer post, which stays.
        if let Some(post) = self.order.remove(&number) {
            self.posted.remove(&post.item.entry);
        }
        self.forgotten = number;
    }

    /// What was posted after `told`, deletions as empty objects. `node` is no peer of its own, and needs no peers if it
    /// has those of `known_peers`.
    pub(super) fn news(&self, told: u64, node: &str, known_peers: &[u8], as_patches: bool) -> News {
        let peers_digest = self.peers_digest.to_le_bytes();
        let mut news = News {
            newest: self.newest,
            has_gap: told < self.forgotten,
            peers_digest,
            keeps_peers: known_peers == peers_digest,
            ..News::default()
        };
        for (_, Post { item, .. }) in self.order.range(told + 1..) {
            let (kind, key) = &item.entry;
            if *kind == Watched::PeerNode && (news.keeps_peers || **key == *node) {
                continue;
            }
            if as_patches
                && *kind == Watched::EndpointSlice
                && let Some(patch) = self.patch(key, told)
            {
                news.patches.push(patch);
            } else {
                news.changes.push(Arc::clone(item));
            }
        }
        news
    }

    /// The steps from the version of an EndpointSlice that was the newest at `told`, if they are all kept.
    fn patch(&self, key: &str, told: u64) -> Option<SlicePatch> {
        let steps = self.steps.get(key)?;
        let first = steps.iter().rposition(|step| step.from <= told)?;
        Some(SlicePatch {
            key: key.to_owned(),
            steps: steps
                .range(first..)
                .map(|step| step.patch.clone())
                .collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn a_node_that_lags_by_any_number_of_versions_ends_with_the_posted_slices() {
        let mut random = rand::rngs::StdRng::seed_from_u64(1);
        let mut posts = Posts::default();
        let mut slices: HashMap<String, Vec<u64>> = HashMap::new();
        let mut nodes = [1, 5, 40, 400].map(|lag| (lag, 0, HashMap::<String, Bytes>::new()));
        let encode = |endpoints: &Vec<u64>| Bytes::from(format!("{endpoints:?}"));
        let (mut patched, mut whole) = (0, 0);
        for _ in 0..3000 {
            let key = random.random_range(0..3).to_string();
            let endpoints = slices.entry(key.clone()).or_default();
            match random.random_range(0..100) {
                0 => endpoints.clear(),
                1 => endpoints.truncate(10),
                2..6 => endpoints.extend((0..200).map(|_| random.random::<u64>())),
                _ if endpoints.is_empty() => {}
                _ => {
                    let index = random.random_range(0..endpoints.len());
                    endpoints[index] = random.random();
                }
            }
            slices.retain(|_, endpoints| !endpoints.is_empty());
            posts.put(Watched::EndpointSlice, &key, slices.get(&key).map(encode));
            for (lag, told, held) in &mut nodes {
                if random.random_range(0..*lag) > 0 {
                    continue;
                }
                let news = posts.news(*told, "", &[], true);
                *told = news.newest;
                patched += news.patches.len();
                whole += news.changes.len();
                for item in news.changes {
                    held.insert(item.entry.1.to_string(), item.object.clone());
                }
                for SlicePatch { key, steps } in news.patches {
                    let object = held.get_mut(&key).unwrap();
                    for step in steps {
                        *object = patch::apply(object, &step).unwrap();
                    }
                }
                held.retain(|_, object| !object.is_empty());
                let expected = slices
                    .iter()
                    .map(|(key, slice)| (key.clone(), encode(slice)));
                assert_eq!(*held, expected.collect());
            }
            assert!(posts.steps.keys().all(|key| slices.contains_key(&**key)));
            assert_eq!(
                posts
                    .news(posts.newest.saturating_sub(1), "", &[], false)
                    .patches,
                []
            );
        }
        assert!(patched > 2 * whole && whole > 100, "{patched} and {whole}");
    }

    #[test]
    fn all_sessions_share_an_object_and_its_digest() {
        let mut posts = Posts::default();
        posts.put(Watched::Service, "a", Some(Bytes::from_static(b"1")));
        let [one, other] = ["x", "y"].map(|node| posts.news(0, node, &[], false).changes);
        assert!(Arc::ptr_eq(&one[0], &other[0]));
    }

    fn shown(posts: &Posts, told: u64) -> Vec<String> {
        let posts = posts.news(told, "", &[], false).changes;
        let mut shown: Vec<String> = posts
            .iter()
            .map(|item| format!("{}={}", item.entry.1, item.object.escape_ascii()))
            .collect();
        shown.sort();
        shown
    }

    #[test]
    fn each_is_told_the_newest_state_of_what_it_missed_and_deletions_too() {
        let mut posts = Posts::default();
        let mut put = |key: &str, object: &str| {
            let object = (!object.is_empty()).then(|| Bytes::copy_from_slice(object.as_bytes()));
            posts.put(Watched::Service, key, object);
        };
        put("a", "1");
        put("b", "1");
        put("a", "2");
        put("c", "1");
        put("b", "");
        put("never", "");
        assert_eq!(shown(&posts, 0), ["a=2", "b=", "c=1"]);
        assert_eq!(shown(&posts, 3), ["b=", "c=1"]);
        assert_eq!(shown(&posts, posts.newest), Vec::<String>::new());
        assert_eq!(posts.forgotten, 0);
    }

    #[test]
    fn old_deletions_are_forgotten_but_not_that_they_were() {
        let mut posts = Posts::default();
        for number in 0..=DELETIONS {
            let key = number.to_string();
            posts.put(Watched::Service, &key, Some(Bytes::from_static(b"x")));
            posts.put(Watched::Service, &key, None);
        }
        assert_eq!(posts.news(0, "", &[], false).changes.len(), DELETIONS);
        assert_eq!(posts.forgotten, 2, "the number of the first deletion");
        assert_eq!(posts.posted.len(), DELETIONS);
    }

    #[test]
    fn all_of_a_kind_go_by_one_change() {
        let mut posts = Posts::default();
        let mut put = |kind, key: &str| posts.put(kind, key, Some(Bytes::from_static(b"1")));
        put(Watched::Service, "a");
        for pod in 0..=DELETIONS {
            put(Watched::PeerPod, &pod.to_string());
        }
        let told = posts.newest;
        posts.withdraw(Watched::PeerPod);
        assert_eq!(shown(&posts, told), ["="]);
        assert_eq!(shown(&posts, 0), ["=", "a=1"]);
        assert_eq!(posts.forgotten, 0);
        posts.put(Watched::PeerPod, "b", Some(Bytes::from_static(b"2")));
        assert_eq!(shown(&posts, told), ["=", "b=2"]);
        posts.withdraw(Watched::PeerPod);
        assert_eq!(shown(&posts, told), ["="]);
    }

    #[test]
    fn peers_are_left_out_exactly_if_another_server_sent_the_same_ones() {
        let mut random = rand::rngs::StdRng::seed_from_u64(1);
        let mut servers = [Posts::default(), Posts::default()];
        servers[1].put(Watched::Service, "s", Some(Bytes::from_static(b"1")));
        let (mut peers, mut kept) = ([[0; 3]; 2], 0);
        for _ in 0..2000 {
            let [server, node, version] = [2_usize, 3, 3].map(|end| random.random_range(0..end));
            peers[server][node] = version;
            let object = (version > 0).then(|| format!("{node}/{version}").into());
            servers[server].put(Watched::PeerNode, &node.to_string(), object);
            let news = servers[1].news(
                0,
                "",
                &servers[0].news(0, "", &[], false).peers_digest,
                false,
            );
            assert_eq!(news.keeps_peers, peers[0] == peers[1]);
            assert_eq!(
                news.changes.len(),
                if news.keeps_peers {
                    1
                } else {
                    servers[1].order.len()
                }
            );
            kept += usize::from(news.keeps_peers);
        }
        assert!(kept > 10);
    }
}
