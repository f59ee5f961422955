//! What the directory knows of one `repository@digest`. Pure.

use std::collections::{BTreeMap, BTreeSet};

use pintle_proto::node::announce_images_request::Image;
use pintle_store::Revision;
use serde::{Deserialize, Serialize};

/// Holders of one architecture. An index has different layers for each.
const HOLDERS_PER_ARCHITECTURE: usize = 8;
const MAX_HOLDERS: usize = 16;
/// Tags that nodes may report. Confirmed ones may take as many entries again.
pub(super) const MAX_TAGS: usize = 16;
/// Nodes whose agreement confirms a tag.
const WITNESSES: usize = 2;
const CLAIM_TTL_SECONDS: u64 = 600;

/// What matters of a Node.
pub(super) struct NodeState {
    pub(super) is_ready: bool,
    pub(super) architecture: String,
}

/// Looks up a Node; `None` if it was deleted.
type Nodes<'a> = &'a dyn Fn(&str) -> Option<NodeState>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    /// Some of the nodes that have the image in their cache.
    pub(super) holders: Vec<String>,
    /// The node that downloads it for the others.
    claim: Option<Claim>,
    tags: BTreeMap<String, Tag>,
    /// Some node has imported it, so no registry needs to have it.
    pub(super) has_import: bool,
    /// By server, the ID of the disk on which it imported a tag.
    disks: BTreeMap<String, String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Claim {
    node: String,
    /// Unix time.
    since: u64,
}

/// Who says that a tag means this digest, each with the store's revision at that time. If all are empty, a worker
/// has reported the tag.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Tag {
    /// The servers that imported it.
    imported: BTreeMap<String, Revision>,
    /// A server has resolved it.
    verified: Option<Revision>,
    /// Nodes that resolved it for a pod while the server could not.
    witnesses: BTreeSet<String>,
    agreed: Option<Revision>,
}

/// In ascending order of authority.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Authority {
    Agreed,
    Verified,
    Imported,
}

impl Tag {
    fn rank(&self) -> Option<(Authority, Revision)> {
        let imported = self.imported.values().max();
        (imported.map(|at| (Authority::Imported, *at)))
            .or(self.verified.map(|at| (Authority::Verified, at)))
            .or(self.agreed.map(|at| (Authority::Agreed, at)))
    }
}

/// What a node says of the image; the default if it no longer has it.
pub(super) struct Announced<'a> {
    pub(super) node: &'a str,
    pub(super) is_server: bool,
    /// The ID of its disk, if that is known.
    pub(super) disk: Option<&'a str>,
    pub(super) image: &'a Image,
    pub(super) revision: Revision,
}

impl Record {
    pub(super) fn is_empty(&self) -> bool {
        self.holders.is_empty() && self.claim.is_none() && !self.is_imported()
    }

    /// Whether a server has imported it.
    pub(super) fn is_imported(&self) -> bool {
        self.tags.values().any(|it| !it.imported.is_empty())
    }

    pub(super) fn has_tag(&self, tag: &str) -> bool {
        self.tags.contains_key(tag)
    }

    pub(super) fn fetcher(&self) -> Option<String> {
        self.claim.as_ref().map(|it| it.node.clone())
    }

    pub(super) fn is_fetched_by(&self, node: &str) -> bool {
        self.claim.as_ref().is_some_and(|it| it.node == node)
    }

    pub(super) fn claim(&mut self, node: &str, now: u64) {
        if !self.is_fetched_by(node) {
            let node = node.to_owned();
            self.claim = Some(Claim { node, since: now });
        }
    }

    /// Forgets deleted nodes and an old claim. A deleted server's import lasts while another node has the image.
    pub(super) fn prune(&mut self, nodes: Nodes<'_>, now: u64) {
        self.holders.retain(|it| nodes(it).is_some());
        (self.claim).take_if(|it| now.abs_diff(it.since) > CLAIM_TTL_SECONDS);
        for tag in self.tags.values_mut() {
            tag.witnesses.retain(|it| nodes(it).is_some());
            if self.holders.is_empty() {
                tag.imported.retain(|it, _| nodes(it).is_some());
            }
        }
    }

    /// Replaces what the node has said before.
    pub(super) fn announce(&mut self, announced: &Announced<'_>, nodes: Nodes<'_>) {
        let Announced {
            node,
            is_server,
            disk,
            image,
            revision,
        } = *announced;
        if let Some(before) = self.disks.remove(node)
            && disk.is_some_and(|it| it != before)
        {
            self.detach(node, &before);
        }
        if let Some(disk) = disk.filter(|_| is_server && !image.imported_tags.is_empty()) {
            self.disks.insert(node.to_owned(), disk.to_owned());
        }
        self.has_import |= image.import.is_some() || !image.imported_tags.is_empty();
        if !image.cached {
            self.holders.retain(|it| it != node);
        } else if self.hold(node, nodes) {
            self.claim.take_if(|it| it.node == node);
        }
        self.tags.retain(|name, tag| {
            let is_removed =
                !image.imported_tags.contains(name) && tag.imported.remove(node).is_some();
            !is_removed || *tag != Tag::default()
        });
        for name in &image.imported_tags {
            if let Some(tag) = self.tag(name, is_server).filter(|_| is_server) {
                // An import of unknown age, as on an old copy of a disk, supersedes none.
                let imported_at = tag.imported.entry(node.to_owned()).or_insert(0);
                if (image.import.iter()).any(|import| import.new_tags.contains(name)) {
                    *imported_at = revision;
                }
            }
        }
        for name in &image.resolved_tags {
            if let Some(tag) = self.tag(name, is_server).filter(|_| is_server) {
                tag.verified.get_or_insert(revision);
            }
        }
    }

    /// Another disk has taken the server's name. The imports of the former disk now count as a deleted server's.
    fn detach(&mut self, node: &str, disk: &str) {
        for tag in self.tags.values_mut() {
            if let Some(revision) = tag.imported.remove(node) {
                tag.imported.insert(format!("{node}@{disk}"), revision);
            }
        }
    }

    /// Lists a holder if there is a free slot, or one of a node that is not Ready. Returns whether it is listed.
    fn hold(&mut self, node: &str, nodes: Nodes<'_>) -> bool {
        if self.holders.iter().any(|it| it == node) {
            return true;
        }
        let architecture = |node: &str| nodes(node).map(|it| it.architecture);
        let (own, holders) = (architecture(node), self.holders.iter());
        let alike = holders.filter(|it| architecture(it) == own).count();
        if alike >= HOLDERS_PER_ARCHITECTURE || self.holders.len() >= MAX_HOLDERS {
            let is_ready = |node: &str| nodes(node).is_some_and(|it| it.is_ready);
            let failed = self.holders.iter().position(|it| !is_ready(it));
            let Some(slot) = failed.filter(|_| is_ready(node)) else {
                return false;
            };
            self.holders.remove(slot);
        }
        self.holders.push(node.to_owned());
        true
    }

    fn tag(&mut self, name: &str, is_trusted: bool) -> Option<&mut Tag> {
        let limit = if is_trusted { 2 * MAX_TAGS } else { MAX_TAGS };
        let fits = self.tags.len() < limit || self.tags.contains_key(name);
        fits.then(|| self.tags.entry(name.to_owned()).or_default())
    }

    /// A server has resolved the tag to this digest.
    pub(super) fn verify(&mut self, tag: &str, revision: Revision) {
        if let Some(tag) = self.tag(tag, true) {
            tag.verified = Some(revision);
        }
    }

    /// A node has resolved the tag to this digest for a pod, and the server could not check that.
    pub(super) fn witness(&mut self, tag: &str, node: &str, revision: Revision) {
        if let Some(tag) = self.tag(tag, false).filter(|it| it.rank().is_none()) {
            tag.witnesses.insert(node.to_owned());
            if tag.witnesses.len() >= WITNESSES {
                tag.witnesses.clear();
                tag.agreed = Some(revision);
            }
        }
    }
}

/// What a tag means among a repository's records: the digest, its record, and whether a server imported it. Of equal
/// authorities the latest wins.
pub(super) fn resolve<'a>(
    records: &'a [(String, Record)],
    tag: &str,
) -> Option<(&'a str, &'a Record, bool)> {
    let ranked = records.iter();
    let ranked = ranked.filter_map(|it| Some((it.1.tags.get(tag)?.rank()?, it)));
    let ((authority, _), (digest, record)) = ranked.max_by(|a, b| a.0.cmp(&b.0))?;
    Some((digest, record, authority == Authority::Imported))
}

/// The digest that a server last resolved a tag to.
pub(super) fn verified<'a>(records: &'a [(String, Record)], tag: &str) -> Option<&'a str> {
    let verified = records.iter();
    let verified = verified.filter_map(|(digest, it)| Some((it.tags.get(tag)?.verified?, digest)));
    verified.max().map(|(_, digest)| digest.as_str())
}

#[cfg(test)]
mod tests {
    use pintle_proto::node::announce_images_request::Import;
    use pintle_util::formats::IMAGE_DIRECTORY;

    use super::*;

    /// A node's name says what it is.
    fn nodes(name: &str) -> Option<NodeState> {
        (!name.starts_with("deleted")).then(|| NodeState {
            is_ready: !name.starts_with("down"),
            architecture: if name.starts_with("pi") {
                "arm64"
            } else {
                "amd64"
            }
            .to_owned(),
        })
    }

    fn announce(record: &mut Record, node: &str, imported: &[&str], revision: Revision) {
        let new_tags: Vec<_> = imported.iter().map(ToString::to_string).collect();
        let image = Image {
            cached: true,
            imported_tags: new_tags.clone(),
            import: (!new_tags.is_empty()).then_some(Import { new_tags }),
            ..Image::default()
        };
        let announced = Announced {
            node,
            is_server: node.starts_with("server"),
            disk: None,
            image: &image,
            revision,
        };
        record.announce(&announced, &nodes);
    }

    #[test]
    fn a_thousand_holders_change_the_record_a_few_times() {
        let mut record = Record::default();
        announce(&mut record, "down", &[], 1);
        let mut writes = 0;
        for node in (0..1000).flat_map(|n| [format!("n{n}"), format!("pi{n}")]) {
            let before = record.clone();
            announce(&mut record, &node, &[], 1);
            writes += usize::from(record != before);
        }
        assert_eq!((writes, record.holders.len()), (16, 16));
        assert!(record.holders.iter().all(|it| it != "down"));
    }

    #[test]
    fn a_tag_means_what_the_highest_authority_said_last() {
        let mut records = ["a", "b", "c"].map(|digest| (digest.to_owned(), Record::default()));
        let meaning =
            |records: &[(String, Record)]| resolve(records, "1").map(|it| it.0.to_owned());
        announce(&mut records[0].1, "worker", &["1"], 1);
        announce(&mut records[0].1, "other", &["1"], 1);
        records[0].1.witness("1", "worker", 2);
        records[0].1.witness("1", "worker", 3);
        assert_eq!(
            meaning(&records),
            None,
            "imports on workers, and one witness"
        );
        records[0].1.witness("1", "other", 9);
        assert_eq!(meaning(&records).unwrap(), "a");
        records[1].1.verify("1", 4);
        assert_eq!(meaning(&records).unwrap(), "b");
        records[0].1.verify("1", 10);
        assert_eq!(meaning(&records).unwrap(), "a", "the tag has moved");
        announce(&mut records[2].1, "server", &["1"], 5);
        assert_eq!(meaning(&records).unwrap(), "c");
        announce(&mut records[2].1, "server", &[], 11);
        assert_eq!(meaning(&records).unwrap(), "a", "the import was removed");
        assert!(!records[2].1.has_tag("1"));
    }

    #[test]
    fn a_tag_follows_the_last_import_and_no_other_disk_moves_it() {
        let mut records = ["good", "bad"].map(|digest| (digest.to_owned(), Record::default()));
        let steps = [
            ("server0", "a", "good", true, "good"),
            ("server1", "b", "bad", true, "bad"),
            ("server0", "a", "good", false, "bad"),
            ("server0", "a", "good", true, "good"),
            ("server1", "b", "bad", false, "good"),
            ("server0", "old copy", "bad", false, "good"),
            ("server0", "empty", "", false, "good"),
            ("server0", "empty", "bad", true, "bad"),
        ];
        for (revision, (node, disk, held, is_new, expected)) in (1..).zip(steps) {
            for (digest, record) in &mut records {
                let mut image = Image::default();
                if digest == held {
                    image.imported_tags = vec!["1".to_owned()];
                    let new_tags = Vec::from_iter(is_new.then(|| "1".to_owned()));
                    image.import = Some(Import { new_tags });
                }
                let announced = Announced {
                    node,
                    is_server: true,
                    disk: Some(disk),
                    image: &image,
                    revision,
                };
                record.announce(&announced, &nodes);
            }
            assert_eq!(
                resolve(&records, "1").unwrap().0,
                expected,
                "step {revision}"
            );
        }
    }

    #[test]
    fn a_worker_cannot_crowd_out_a_servers_tag_and_deleted_nodes_leave_nothing() {
        let mut record = Record::default();
        let tags: Vec<String> = (0..100).map(|n| format!("t{n}")).collect();
        let tags: Vec<&str> = tags.iter().map(String::as_str).collect();
        announce(&mut record, "deleted", &tags, 1);
        record.verify("1", 2);
        assert_eq!(record.tags.len(), MAX_TAGS + 1);
        record.claim("worker", 0);
        record.prune(&nodes, CLAIM_TTL_SECONDS);
        assert!(!record.is_empty());
        record.prune(&nodes, CLAIM_TTL_SECONDS + 1);
        assert!(record.is_empty());
    }

    #[test]
    fn samples_of_the_image_directory() {
        let samples = pintle_samples::of(IMAGE_DIRECTORY, "json");
        for record in samples.open(|json| IMAGE_DIRECTORY.decode::<Record>(json)) {
            assert!(record.is_imported() && record.is_fetched_by("b"));
        }
    }
}
