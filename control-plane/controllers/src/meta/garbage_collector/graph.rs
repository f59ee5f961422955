//! Who owns whom: the graph of every object and its owners, fed by what the watches say. Pure: each
//! change returns which objects the collector must look at.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

/// The finalizer of an object whose dependents are deleted first.
pub(crate) const FOREGROUND: &str = "foregroundDeletion";
/// The finalizer of an object whose dependents are to stay.
pub(crate) const ORPHAN: &str = "orphan";

/// Where an object is found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) api_version: String,
    pub(crate) kind: String,
    pub(crate) namespace: Option<String>,
    pub(crate) name: String,
    pub(crate) uid: String,
}

impl Identity {
    /// Whether an object in `namespace` may have this one as its owner.
    pub(crate) fn is_visible_from(&self, namespace: Option<&str>) -> bool {
        self.namespace.is_none() || self.namespace.as_deref() == namespace
    }

    /// Whether a reference from `namespace` has this object's UID, but does not lead to it.
    fn is_misnamed_by(&self, owner: &OwnerReference, namespace: Option<&str>) -> bool {
        owner.uid == self.uid
            && (!self.is_visible_from(namespace)
                || owner.kind != self.kind
                || owner.name != self.name)
    }
}

/// What a watch said about an object.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Observed {
    pub(crate) identity: Identity,
    pub(crate) owners: Vec<OwnerReference>,
    pub(crate) deleting: bool,
    pub(crate) finalizers: Vec<String>,
}

/// Something the collector must do.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Work {
    /// See whether the object with this uid must be deleted.
    Delete(String),
    /// Take the owner with this uid out of its dependents.
    Orphan(String),
}

/// One object as the graph knows it.
#[derive(Debug, Clone)]
pub(crate) struct Item {
    pub(crate) identity: Identity,
    /// The pods of a workload share theirs.
    pub(crate) owners: Arc<[OwnerReference]>,
    pub(crate) dependents: BTreeSet<String>,
    /// Owners that are known to be deleted, even if their kind is no longer served.
    pub(crate) deleted_owners: Vec<String>,
    /// It waits for its dependents to be deleted.
    pub(crate) deleting_dependents: bool,
    pub(crate) deleting: bool,
    /// Only known as somebody's owner; it may not exist.
    pub(crate) guessed: bool,
}

/// The graph. Keys are uids.
#[derive(Debug, Default)]
pub(crate) struct Graph {
    /// In boxes, because up to half of the table is empty, and it is copied when it grows.
    items: HashMap<String, Box<Item>>,
}

impl Graph {
    /// The object with this uid.
    pub(crate) fn get(&self, uid: &str) -> Option<&Item> {
        self.items.get(uid).map(Box::as_ref)
    }

    /// A check of every owner that is referenced but was never observed.
    pub(crate) fn unconfirmed(&self) -> Vec<Work> {
        self.items
            .iter()
            .filter(|(_, item)| item.guessed)
            .map(|(uid, _)| Work::Delete(uid.clone()))
            .collect()
    }

    /// The dependents of an object.
    pub(crate) fn dependents(&self, uid: &str) -> Vec<Item> {
        self.items
            .get(uid)
            .into_iter()
            .flat_map(|item| &item.dependents)
            .filter_map(|dependent| self.get(dependent).cloned())
            .collect()
    }

    /// `None` if no dependent blocks the deletion of an object; otherwise a check of each that is not terminating yet.
    pub(crate) fn blockers(&self, uid: &str) -> Option<Vec<Work>> {
        let blocks = |it: &OwnerReference| it.uid == uid && it.block_owner_deletion == Some(true);
        let dependents = self
            .get(uid)?
            .dependents
            .iter()
            .filter_map(|it| self.get(it));
        let mut blocking = dependents
            .filter(|it| it.owners.iter().any(blocks))
            .peekable();
        blocking.peek()?;
        Some(
            blocking
                .filter(|it| !it.deleting)
                .map(|it| Work::Delete(it.identity.uid.clone()))
                .collect(),
        )
    }

    /// The copy that a sibling has, if it is equal.
    fn shared(&self, owners: Vec<OwnerReference>) -> Arc<[OwnerReference]> {
        let owner = owners.first().and_then(|it| self.get(&it.uid));
        match owner.and_then(|it| self.get(it.dependents.first()?)) {
            Some(sibling) if *sibling.owners == *owners => sibling.owners.clone(),
            _ => owners.into(),
        }
    }

    /// An object was created or changed.
    pub(crate) fn observe(&mut self, seen: Observed) -> Vec<Work> {
        let uid = seen.identity.uid.clone();
        let mut work = Vec::new();
        if let Some(guess) = self.items.get(&uid).filter(|item| item.guessed) {
            for dependent in guess.dependents.iter().filter_map(|it| self.items.get(it)) {
                let (mut owners, namespace) = (
                    dependent.owners.iter(),
                    dependent.identity.namespace.as_deref(),
                );
                if owners.any(|owner| seen.identity.is_misnamed_by(owner, namespace)) {
                    work.push(Work::Delete(dependent.identity.uid.clone()));
                }
            }
        }
        let owners = self.shared(seen.owners);
        let before = if let Some(item) = self.items.get_mut(&uid) {
            item.identity = seen.identity;
            item.guessed = false;
            std::mem::replace(&mut item.owners, owners.clone())
        } else {
            self.items.insert(
                uid.clone(),
                Box::new(Item {
                    identity: seen.identity,
                    owners: owners.clone(),
                    dependents: BTreeSet::new(),
                    deleted_owners: Vec::new(),
                    deleting_dependents: false,
                    deleting: false,
                    guessed: false,
                }),
            );
            Arc::default()
        };
        self.link(&uid, &before, &owners, &mut work);

        let started =
            |flag: &str| seen.deleting && seen.finalizers.iter().any(|finalizer| finalizer == flag);
        let (orphan, foreground) = (started(ORPHAN), started(FOREGROUND));
        if let Some(item) = self.items.get_mut(&uid) {
            item.deleting = seen.deleting;
            if orphan {
                work.push(Work::Orphan(uid.clone()));
            }
            if foreground && !item.deleting_dependents {
                item.deleting_dependents = true;
                work.extend(item.dependents.iter().cloned().map(Work::Delete));
                work.push(Work::Delete(uid));
            }
        }
        work
    }

    fn link(
        &mut self,
        uid: &str,
        before: &[OwnerReference],
        after: &[OwnerReference],
        work: &mut Vec<Work>,
    ) {
        let blocking = |owners: &[OwnerReference], owner: &str| {
            owners
                .iter()
                .any(|o| o.uid == owner && o.block_owner_deletion == Some(true))
        };
        for owner in before {
            let kept = after.iter().any(|o| o.uid == owner.uid);
            let waiting = self
                .items
                .get(&owner.uid)
                .is_some_and(|item| item.deleting_dependents);
            if waiting && blocking(before, &owner.uid) && !blocking(after, &owner.uid) {
                work.push(Work::Delete(owner.uid.clone()));
            }
            if !kept {
                self.unlink(uid, &owner.uid);
            }
        }
        let namespace = self
            .items
            .get(uid)
            .and_then(|item| item.identity.namespace.clone());
        for owner in after {
            if before.iter().any(|o| o.uid == owner.uid) {
                continue;
            }
            let item = self.items.entry(owner.uid.clone()).or_insert_with(|| {
                Box::new(Item {
                    identity: Identity {
                        api_version: owner.api_version.clone(),
                        kind: owner.kind.clone(),
                        namespace: namespace.clone(),
                        name: owner.name.clone(),
                        uid: owner.uid.clone(),
                    },
                    owners: Arc::default(),
                    dependents: BTreeSet::new(),
                    deleted_owners: Vec::new(),
                    deleting_dependents: false,
                    deleting: false,
                    guessed: true,
                })
            });
            item.dependents.insert(uid.to_owned());
            if item.guessed {
                // Perhaps its own watch is late, perhaps it does not exist.
                work.push(Work::Delete(owner.uid.clone()));
            }
            if item.deleting_dependents || item.identity.is_misnamed_by(owner, namespace.as_deref())
            {
                work.push(Work::Delete(uid.to_owned()));
            }
        }
    }

    fn unlink(&mut self, uid: &str, owner: &str) {
        if let Some(item) = self.items.get_mut(owner) {
            item.dependents.remove(uid);
            if item.guessed && item.dependents.is_empty() {
                self.items.remove(owner);
            }
        }
    }

    /// A read did not find the object at `identity`. If that was a guess, the UID may exist elsewhere, so its
    /// dependents stay linked while each is checked.
    pub(crate) fn not_found(&mut self, identity: &Identity) -> Vec<Work> {
        let item = self.items.get(&identity.uid);
        match item.filter(|item| item.identity == *identity) {
            Some(item) if item.guessed => {
                item.dependents.iter().cloned().map(Work::Delete).collect()
            }
            Some(_) => self.gone(&identity.uid),
            None => Vec::new(),
        }
    }

    /// The object's resource is no longer served. It may return with its CRD or APIService, and keeps its dependents.
    pub(crate) fn unserved(&mut self, uid: &str) -> Vec<Work> {
        let mut work = Vec::new();
        if let Some(item) = self.items.get_mut(uid) {
            (item.guessed, item.deleting, item.deleting_dependents) = (true, false, false);
            let owners = std::mem::take(&mut item.owners);
            if item.dependents.is_empty() {
                self.items.remove(uid);
            }
            self.link(uid, &owners, &[], &mut work);
        }
        work
    }

    /// As [`gone`](Self::gone), for an object that was certainly deleted.
    pub(crate) fn deleted(&mut self, uid: &str) -> Vec<Work> {
        let dependents = self.items.get(uid).map(|item| item.dependents.clone());
        for dependent in dependents.iter().flatten() {
            if let Some(item) = self.items.get_mut(dependent) {
                let owners = &item.owners;
                item.deleted_owners
                    .retain(|known| owners.iter().any(|it| it.uid == *known));
                item.deleted_owners.push(uid.to_owned());
            }
        }
        self.gone(uid)
    }

    /// An object is gone: its dependents have one owner less, and an owner that waits for its
    /// dependents may have waited for this one.
    fn gone(&mut self, uid: &str) -> Vec<Work> {
        let Some(item) = self.items.remove(uid) else {
            return Vec::new();
        };
        let mut work: Vec<Work> = item.dependents.into_iter().map(Work::Delete).collect();
        for owner in &*item.owners {
            self.unlink(uid, &owner.uid);
            let waiting = self
                .items
                .get(&owner.uid)
                .is_some_and(|owner| owner.deleting_dependents);
            if waiting {
                work.push(Work::Delete(owner.uid.clone()));
            }
        }
        work
    }

    /// The number of objects known.
    #[cfg(test)]
    fn len(&self) -> usize {
        self.items.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner(uid: &str, blocking: bool) -> OwnerReference {
        OwnerReference {
            api_version: "apps/v1".into(),
            kind: "ReplicaSet".into(),
            name: format!("name-{uid}"),
            uid: uid.into(),
            block_owner_deletion: Some(blocking),
            ..OwnerReference::default()
        }
    }

    fn object(uid: &str, owners: &[OwnerReference]) -> Observed {
        Observed {
            identity: Identity {
                api_version: "v1".into(),
                kind: "ReplicaSet".into(),
                namespace: Some("default".into()),
                name: format!("name-{uid}"),
                uid: uid.into(),
            },
            owners: owners.to_vec(),
            deleting: false,
            finalizers: Vec::new(),
        }
    }

    fn deleting(uid: &str, owners: &[OwnerReference], finalizer: &str) -> Observed {
        Observed {
            deleting: true,
            finalizers: vec![finalizer.into()],
            ..object(uid, owners)
        }
    }

    fn delete(uid: &str) -> Work {
        Work::Delete(uid.into())
    }

    #[test]
    fn dependents_are_looked_at_when_their_owner_goes() {
        let mut graph = Graph::default();
        assert!(graph.observe(object("rs", &[])).is_empty());
        assert!(graph.observe(object("p1", &[owner("rs", true)])).is_empty());
        assert!(graph.observe(object("p2", &[owner("rs", true)])).is_empty());
        assert_eq!(graph.gone("rs"), [delete("p1"), delete("p2")]);
        assert!(graph.gone("rs").is_empty());
    }

    #[test]
    fn an_unknown_owner_is_verified() {
        let mut graph = Graph::default();
        assert_eq!(
            graph.observe(object("p", &[owner("rs", true)])),
            [delete("rs")]
        );
        assert!(graph.get("rs").is_some_and(|item| item.guessed));
        assert!(graph.observe(object("rs", &[])).is_empty());
        assert!(graph.get("rs").is_some_and(|item| !item.guessed));
        assert_eq!(graph.gone("rs"), [delete("p")]);
        assert!(graph.gone("p").is_empty());
        assert_eq!(graph.len(), 0);
    }

    #[test]
    fn a_reference_from_another_namespace_does_not_unlink_valid_ones() {
        for read_ends_first in [false, true] {
            let mut graph = Graph::default();
            let mut stray = object("stray", &[owner("rs", true)]);
            stray.identity.namespace = Some("other".into());
            graph.observe(stray);
            graph.observe(object("p", &[owner("rs", true)]));
            let guess = graph.get("rs").unwrap().identity.clone();
            if read_ends_first {
                assert_eq!(graph.not_found(&guess), [delete("p"), delete("stray")]);
            }
            assert_eq!(graph.observe(object("rs", &[])), [delete("stray")]);
            assert!(graph.not_found(&guess).is_empty());
            assert_eq!(graph.gone("rs"), [delete("p"), delete("stray")]);
        }
    }

    #[test]
    fn a_guess_goes_with_its_last_dependent() {
        let mut graph = Graph::default();
        graph.observe(object("p", &[owner("rs", true)]));
        graph.gone("p");
        assert_eq!(graph.len(), 0);
    }

    #[test]
    fn foreground_deletion_waits_for_each_blocking_dependent() {
        let mut graph = Graph::default();
        graph.observe(object("rs", &[]));
        graph.observe(object("p1", &[owner("rs", true)]));
        graph.observe(object("p2", &[owner("rs", true)]));
        assert_eq!(
            graph.observe(deleting("rs", &[], FOREGROUND)),
            [delete("p1"), delete("p2"), delete("rs")]
        );
        assert!(graph.observe(deleting("rs", &[], FOREGROUND)).is_empty());
        assert_eq!(graph.gone("p1"), [delete("rs")]);
        assert_eq!(
            graph.observe(object("p2", &[owner("rs", false)])),
            [delete("rs")],
            "no longer blocking"
        );
        assert_eq!(
            graph.observe(object("p3", &[owner("rs", true)])),
            [delete("p3")],
            "a late one is deleted too"
        );
    }

    #[test]
    fn orphaning_is_asked_for_until_the_finalizer_is_gone() {
        let mut graph = Graph::default();
        let orphan = Work::Orphan("rs".into());
        graph.observe(object("rs", &[]));
        assert_eq!(graph.observe(deleting("rs", &[], ORPHAN)), [orphan]);
        assert!(graph.observe(deleting("rs", &[], "other")).is_empty());
    }

    #[test]
    fn a_changed_owner_moves_the_dependent() {
        let mut graph = Graph::default();
        graph.observe(object("a", &[]));
        graph.observe(object("b", &[]));
        graph.observe(object("p", &[owner("a", true)]));
        graph.observe(object("p", &[owner("b", true)]));
        assert!(graph.gone("a").is_empty());
        assert_eq!(graph.dependents("b").len(), 1);
        assert_eq!(graph.gone("b"), [delete("p")]);
    }

    #[test]
    fn a_terminating_dependent_blocks_its_owner_but_is_not_checked_again() {
        let mut graph = Graph::default();
        graph.observe(object("loose", &[owner("set", false)]));
        assert_eq!(graph.blockers("set"), None);
        graph.observe(object("pod", &[owner("set", true)]));
        assert_eq!(graph.blockers("set"), Some(vec![delete("pod")]));
        graph.observe(deleting("pod", &[owner("set", true)], "other"));
        assert_eq!(graph.blockers("set"), Some(Vec::new()));
    }

    #[test]
    fn siblings_share_their_owners_only_while_those_are_equal() {
        let mut graph = Graph::default();
        for uid in ["a", "b", "c"] {
            graph.observe(object(uid, &[owner("rs", true)]));
        }
        graph.observe(object("b", &[owner("rs", false)]));
        let [a, b, c] = ["a", "b", "c"].map(|uid| &graph.get(uid).unwrap().owners);
        assert!(Arc::ptr_eq(a, c));
        assert_eq!(**a, [owner("rs", true)]);
        assert_eq!(**b, [owner("rs", false)]);
    }
}
