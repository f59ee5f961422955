//! The index of free volumes and waiting claims. Finding a partner for either takes logarithmic time,
//! plus one step for each object that fits in all but a selector's further requirements.

use std::collections::{BTreeSet, HashMap};

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use pintle_kube_types::storage;

const MODES: [&str; 4] = [
    "ReadWriteOnce",
    "ReadOnlyMany",
    "ReadWriteMany",
    "ReadWriteOncePod",
];
/// Every set of access modes as a bit mask, the smallest sets first.
const MODE_SETS: [u8; 16] = [0, 1, 2, 4, 8, 3, 5, 6, 9, 10, 12, 7, 11, 13, 14, 15];

/// What a claim and a volume must have in common.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Bucket {
    class: String,
    attributes_class: String,
    block: bool,
    /// `KEY=VALUE`: a label that the volume has and the claim requires. Empty for any labels.
    label: String,
}

/// Where one claim or volume is filed.
#[derive(Debug)]
pub(super) struct Profile {
    buckets: Vec<Bucket>,
    modes: u8,
    size: i64,
}

/// Access modes, size and key.
type Entry = (u8, i64, String);

/// Objects of one kind by their profiles.
#[derive(Debug, Default)]
pub(super) struct Pool {
    profiles: HashMap<String, Profile>,
    buckets: HashMap<Bucket, BTreeSet<Entry>>,
}

fn mask(modes: Option<&Vec<String>>) -> u8 {
    let has = |mode: &str| modes.is_some_and(|modes| modes.iter().any(|it| it == mode));
    let bits = MODES.iter().zip([1, 2, 4, 8]);
    bits.filter(|(mode, _)| has(mode)).map(|(_, bit)| bit).sum()
}

impl Profile {
    /// A volume is in the bucket of each of its labels.
    pub(super) fn of_volume(volume: &PersistentVolume) -> Self {
        let spec = volume.spec.as_ref();
        let labels = volume.metadata.labels.iter().flatten();
        let labels = labels.map(|(key, value)| format!("{key}={value}"));
        let bucket = |label| Bucket {
            class: storage::volume_class(volume).to_owned(),
            attributes_class: spec
                .and_then(|spec| spec.volume_attributes_class_name.clone())
                .unwrap_or_default(),
            block: spec.is_some_and(|spec| spec.volume_mode.as_deref() == Some("Block")),
            label,
        };
        Self {
            buckets: labels.chain([String::new()]).map(bucket).collect(),
            modes: mask(spec.and_then(|spec| spec.access_modes.as_ref())),
            size: storage::capacity(volume),
        }
    }

    /// A claim is in the bucket of one label that it requires: the rarest among `free` volumes and
    /// other `waiting` claims.
    pub(super) fn of_claim(claim: &PersistentVolumeClaim, free: &Pool, waiting: &Pool) -> Self {
        let spec = claim.spec.as_ref();
        let bucket = |label| Bucket {
            class: storage::claim_class(claim).unwrap_or_default().to_owned(),
            attributes_class: spec
                .and_then(|spec| spec.volume_attributes_class_name.clone())
                .unwrap_or_default(),
            block: spec.is_some_and(|spec| spec.volume_mode.as_deref() == Some("Block")),
            label,
        };
        let mut choices: Vec<Vec<Bucket>> = Vec::new();
        if let Some(selector) = spec.and_then(|spec| spec.selector.as_ref()) {
            let labels = selector.match_labels.iter().flatten();
            choices.extend(labels.map(|(key, value)| vec![bucket(format!("{key}={value}"))]));
            let expressions = selector.match_expressions.iter().flatten();
            for listed in expressions.filter(|it| it.operator == "In") {
                let values = listed.values.iter().flatten();
                let labels = values.map(|value| format!("{}={value}", listed.key));
                choices.push(labels.map(bucket).collect());
            }
        }
        let rarest = choices
            .into_iter()
            .min_by_key(|buckets| free.count(buckets) + waiting.count(buckets));
        Self {
            buckets: rarest.unwrap_or_else(|| vec![bucket(String::new())]),
            modes: mask(spec.and_then(|spec| spec.access_modes.as_ref())),
            size: storage::requested(claim),
        }
    }
}

impl Pool {
    pub(super) fn insert(&mut self, key: &str, profile: Profile) {
        for bucket in &profile.buckets {
            let entries = self.buckets.entry(bucket.clone()).or_default();
            entries.insert((profile.modes, profile.size, key.to_owned()));
        }
        self.profiles.insert(key.to_owned(), profile);
    }

    pub(super) fn remove(&mut self, key: &str) {
        let Some((key, profile)) = self.profiles.remove_entry(key) else {
            return;
        };
        let entry = (profile.modes, profile.size, key);
        for bucket in &profile.buckets {
            if let Some(entries) = self.buckets.get_mut(bucket) {
                entries.remove(&entry);
                if entries.is_empty() {
                    self.buckets.remove(bucket);
                }
            }
        }
    }

    fn filed<'a>(&'a self, buckets: &'a [Bucket]) -> impl Iterator<Item = &'a BTreeSet<Entry>> {
        buckets.iter().filter_map(|bucket| self.buckets.get(bucket))
    }

    fn count(&self, buckets: &[Bucket]) -> usize {
        self.filed(buckets).map(BTreeSet::len).sum()
    }

    /// The volume for a claim: of those with the fewest access modes, the smallest.
    pub(super) fn best_volume(
        &self,
        claim: &Profile,
        fits: impl Fn(&str) -> bool,
    ) -> Option<String> {
        let sets = MODE_SETS.into_iter();
        let mut sets = sets.filter(|modes| modes & claim.modes == claim.modes);
        sets.find_map(|modes| {
            let range = (modes, claim.size, String::new())..(modes + 1, i64::MIN, String::new());
            let first = self
                .filed(&claim.buckets)
                .filter_map(|entries| entries.range(range.clone()).find(|entry| fits(&entry.2)));
            first.min().map(|entry| entry.2.clone())
        })
    }

    /// The claim for a volume: one that selects it if there is any, and the largest that fits.
    pub(super) fn best_claim(
        &self,
        volume: &Profile,
        fits: impl Fn(&str) -> bool,
    ) -> Option<String> {
        self.filed(&volume.buckets).find_map(|entries| {
            let sets = MODE_SETS.into_iter().rev();
            let mut sets = sets.filter(|modes| modes & volume.modes == *modes);
            sets.find_map(|modes| {
                let last = (modes, volume.size, char::MAX.to_string());
                let mut range = entries.range((modes, i64::MIN, String::new())..last);
                let found = range.rfind(|entry| fits(&entry.2));
                found.map(|entry| entry.2.clone())
            })
        })
    }
}
