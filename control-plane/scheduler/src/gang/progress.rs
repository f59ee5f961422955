//! How far a gang has come. It is stored in an annotation of the PodGroup, so that it outlives leaders and pods.
//!
//! Members that have succeeded count towards `minCount` for the rest of their *run*. A run consists of the owners of its
//! members: their controllers, or the pods themselves. A new one begins when the group has members, but none of those
//! owners has one.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use pintle_client::PodView;
use pintle_kube_types::access::prelude::*;
use pintle_util::formats::{GANG_PROGRESS, Newer};
use pintle_util::sort::CollectTree as _;
use serde_json::{Value, json};

pub(super) const ANNOTATION: &str = "scheduling.pintle.io/progress";
/// Bounds the annotation's size.
const MAX_STORED_OWNERS: usize = 1024;
/// Owners without members are dropped beyond this number, since a run may never end.
const MAX_ABSENT_OWNERS: usize = 64;

pub(super) fn stored(group: &PodGroup) -> Option<&String> {
    group.metadata.annotations.as_ref()?.get(ANNOTATION)
}

/// Refuses the annotation of a newer release, which is neither read nor replaced.
pub(super) fn check(group: &PodGroup) -> Result<(), Newer> {
    stored(group).map_or(Ok(()), |it| GANG_PROGRESS.check_json(it.as_bytes()))
}

fn owner(pod: &PodView) -> &str {
    pod.controller().map_or(pod.uid(), |it| &it.uid)
}

#[derive(Debug, Default)]
pub(super) struct Progress {
    /// Whether `minCount` members have been bound since it last had none on a node.
    pub(super) started: bool,
    /// The `minCount` with which it was last complete.
    pub(super) size: Option<usize>,
    /// The owners of the run, and how many members of each have succeeded.
    owners: BTreeMap<String, usize>,
    /// The sum, including owners that were dropped.
    succeeded: usize,
    /// The members that are not terminating, by owner.
    present: HashMap<String, usize>,
    /// The owners that have become present since the last [`Self::settle`].
    joined: Vec<String>,
    /// The succeeded pods at the last [`Self::count`]; `None` before this leader's first.
    seen: Option<HashSet<String>>,
}

impl Progress {
    /// Does nothing without a valid annotation.
    pub(super) fn load(&mut self, group: &PodGroup) -> Option<()> {
        let refuse = |error: &Newer| {
            tracing::warn!(group = group.metadata.name, %error, "failed to read a gang's progress");
        };
        check(group).inspect_err(refuse).ok()?;
        let value: Value = serde_json::from_str(stored(group)?).ok()?;
        let number = |it: &Value| usize::try_from(it.as_u64()?.min(u32::MAX.into())).ok();
        let owners = value["owners"].as_object()?.iter();
        let owners = owners.map(|(uid, count)| Some((uid.clone(), number(count)?)));
        (self.owners, self.succeeded) =
            (owners.collect::<Option<_>>()?, number(&value["succeeded"])?);
        (self.started, self.seen) = (value["started"] == true, None);
        self.size = number(&value["size"]);
        Some(())
    }

    /// `None` until this scheduler has seen a member: the group may be another's.
    pub(super) fn encode(&self) -> Option<String> {
        self.seen.as_ref()?;
        let owners: BTreeMap<_, _> = self.owners.iter().take(MAX_STORED_OWNERS).collect_tree();
        let mut value =
            json!({"owners": owners, "started": self.started, "succeeded": self.succeeded});
        if let Some(size) = self.size {
            value["size"] = size.into();
        }
        Some(value.to_string())
    }

    pub(super) fn succeeded(&self) -> usize {
        self.succeeded
    }

    /// Takes over the count of a release that did not store it.
    pub(super) fn presume(&mut self, succeeded: usize) {
        self.succeeded = self.succeeded.max(succeeded);
    }

    pub(super) fn join(&mut self, pod: &PodView) {
        let members = self.present.entry(owner(pod).to_owned()).or_default();
        *members += 1;
        self.joined
            .extend((*members == 1).then(|| owner(pod).to_owned()));
    }

    pub(super) fn leave(&mut self, pod: &PodView) {
        match self.present.get_mut(owner(pod)) {
            Some(members) if *members > 1 => *members -= 1,
            _ => drop(self.present.remove(owner(pod))),
        }
    }

    /// Adds new owners to the run, or begins the next one with them.
    pub(super) fn settle(&mut self) {
        let mut present = self.present.keys();
        if present.len() > 0 && !present.any(|it| self.owners.contains_key(it)) {
            self.owners.clear();
            self.succeeded = 0;
        }
        for owner in self.joined.drain(..) {
            self.owners.entry(owner).or_default();
        }
    }

    /// Whether [`Self::count`] can make a difference.
    pub(super) fn is_due(&self, min_count: usize) -> bool {
        min_count > 0 && (self.succeeded < min_count || self.seen.is_none())
    }

    /// Counts the run's pods among those that have succeeded. A Job's own count is exact even for pods that no leader saw.
    pub(super) fn count(&mut self, succeeded: &[Arc<PodView>], jobs: &[(String, usize)]) {
        if self.seen.is_none() && self.present.is_empty() {
            return;
        }
        // By owner: how many exist, and how many of those are new.
        let mut counts = HashMap::<&str, (usize, usize)>::new();
        for pod in succeeded {
            let (existing, new) = counts.entry(owner(pod)).or_default();
            *existing += 1;
            *new += usize::from(self.seen.as_ref().is_some_and(|it| !it.contains(pod.uid())));
        }
        for (job, finished) in jobs {
            let count = counts.entry(job).or_default();
            *count = (count.0.max(*finished), 0);
        }
        for (owner, (at_least, new)) in counts {
            if let Some(known) = self.owners.get_mut(owner) {
                let more = at_least.saturating_sub(*known).max(new);
                *known += more;
                self.succeeded += more;
            }
        }
        self.seen = Some(succeeded.iter().map(|pod| pod.uid().to_owned()).collect());
    }

    /// Drops owners that have left, once their pods are counted.
    pub(super) fn trim(&mut self) {
        if !self.present.is_empty() && self.owners.len() > self.present.len() + MAX_ABSENT_OWNERS {
            self.owners
                .retain(|owner, _| self.present.contains_key(owner));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(json: &[u8]) -> PodGroup {
        let text = String::from_utf8(json.to_vec()).unwrap();
        let mut group = PodGroup::default();
        group.metadata.annotations = Some([(ANNOTATION.to_owned(), text)].into());
        group
    }

    #[test]
    fn samples_of_the_gang_progress() {
        let (samples, mut progress) = (
            pintle_samples::of(GANG_PROGRESS, "json"),
            Progress::default(),
        );
        for sample in samples.read() {
            progress.load(&group(&sample)).unwrap();
            assert_eq!((progress.started, progress.succeeded), (true, 3));
        }
        progress.seen = Some(HashSet::new());
        samples.assert_written_json(progress.encode().unwrap().as_bytes());
        samples.assert_later_is_refused(|json| check(&group(json)));
        let later = group(br#"{"format":2,"owners":{},"succeeded":9}"#);
        assert_eq!(progress.load(&later), None);
    }
}
