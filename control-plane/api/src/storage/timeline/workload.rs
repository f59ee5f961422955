//! The steps of a workload: its creation, its latest generations with their field managers, and its deletion.

use std::collections::BTreeSet;
use std::sync::Arc;

use pintle_kube_types::Object;
use pintle_kube_types::lookup::{at, entries, items, text};
use pintle_util::sort::CollectTree as _;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::{Step, project, push_bounded};
use crate::storage::hub::Entry;

/// Generations kept per workload.
pub(super) const GENERATIONS: usize = 16;

/// The steps of a workload.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WorkloadSteps {
    /// It was stored.
    pub created: Step,
    /// The field manager of the create.
    pub creator: Option<String>,
    /// Its deletionTimestamp was set.
    pub deleting: Step,
    /// `metadata.generation`.
    pub generation: i64,
    /// The latest generations whose time is known, oldest first.
    pub generations: Vec<Arc<Generation>>,
}

/// The write that made a generation.
#[derive(Debug, PartialEq, Eq)]
pub struct Generation {
    pub number: i64,
    pub micros: i64,
    pub manager: Option<String>,
    /// The fields of `spec` that it changed.
    pub changed: Vec<String>,
    pub replicas: Option<i64>,
}

#[derive(Deserialize)]
struct Workload {
    metadata: Metadata,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    #[serde(default)]
    generation: i64,
    deletion_timestamp: Option<IgnoredAny>,
}

impl WorkloadSteps {
    pub(super) fn created(entry: &Entry, commit: Step) -> Option<Self> {
        let object = entry.resident().object().ok()?;
        let mut steps = Self {
            created: commit,
            creator: writer(None, &object),
            ..Self::default()
        };
        steps.add_generation(None, &object, commit);
        Some(steps)
    }

    /// The steps of a workload whose creation this server did not see.
    pub(super) fn found(entry: &Entry) -> Option<Self> {
        let Workload { metadata } = project(&entry.resident())?;
        let mut steps = Self {
            created: Step::Unknown,
            generation: metadata.generation,
            ..Self::default()
        };
        let is_deleting = metadata.deletion_timestamp.is_some();
        steps.deleting.reach(is_deleting, Step::Unknown);
        Some(steps)
    }

    /// Decodes both revisions only for a new generation; most writes are of the status.
    pub(super) fn after(&self, prev: &Entry, entry: &Entry, commit: Step) -> Option<Self> {
        let Workload { metadata } = project(&entry.resident())?;
        let mut steps = self.clone();
        let is_deleting = metadata.deletion_timestamp.is_some();
        steps.deleting.reach(is_deleting, commit);
        if metadata.generation != steps.generation {
            let (old, new) = (
                prev.resident().object().ok()?,
                entry.resident().object().ok()?,
            );
            steps.add_generation(Some(&old), &new, commit);
        }
        Some(steps)
    }

    fn add_generation(&mut self, old: Option<&Object>, new: &Object, commit: Step) {
        self.generation = new.generation();
        let Step::At(micros) = commit else {
            return;
        };
        let changed = old.map(|old| changed_fields(at(old, "/spec"), at(new, "/spec")));
        let generation = Generation {
            number: self.generation,
            micros,
            manager: writer(old, new),
            changed: changed.unwrap_or_default(),
            replicas: at(new, "/spec/replicas").as_i64(),
        };
        push_bounded(&mut self.generations, Arc::new(generation), GENERATIONS);
    }
}

fn changed_fields(old: &Value, new: &Value) -> Vec<String> {
    let names = entries(old).chain(entries(new)).map(|(name, _)| name);
    let changed: BTreeSet<_> = names.filter(|name| old[*name] != new[*name]).collect_tree();
    changed.into_iter().map(str::to_owned).collect()
}

/// The field manager that wrote `new`, if `managedFields` proves it. Every server can tell, unlike the user's name.
fn writer(old: Option<&Object>, new: &Object) -> Option<String> {
    fn stamp(entry: &Value) -> [&str; 4] {
        ["manager", "operation", "subresource", "time"].map(|key| text(&entry[key]))
    }
    let before: BTreeSet<_> = old.into_iter().flat_map(managers).map(stamp).collect_tree();
    let is_stamped = |entry: &&Value| !before.contains(&stamp(entry));
    // A manager's second write within a second leaves its time unchanged, but it alone owns a value that it changed.
    let by_ownership = || {
        let (old, spec) = (at(old?, "/spec"), at(new, "/spec"));
        let owners = managers(new).iter();
        only(owners.filter(|entry| owns_change(&entry["fieldsV1"]["f:spec"], old, spec)))
    };
    let entry = only(managers(new).iter().filter(is_stamped)).or_else(by_ownership)?;
    Some(text(&entry["manager"]).to_owned()).filter(|name| !name.is_empty())
}

fn managers(object: &Object) -> &[Value] {
    items(at(object, "/metadata/managedFields"))
}

/// Whether a `fieldsV1` set holds a scalar, outside lists, that differs between `old` and `new`.
fn owns_change(owned: &Value, old: &Value, new: &Value) -> bool {
    match new {
        _ if owned.is_null() => false,
        Value::Object(fields) => entries(owned).any(|(name, owned)| {
            let field = name
                .strip_prefix("f:")
                .and_then(|name| fields.get_key_value(name));
            field.is_some_and(|(name, new)| owns_change(owned, &old[name], new))
        }),
        Value::Array(_) => false,
        scalar => scalar != old,
    }
}

fn only<T>(mut items: impl Iterator<Item = T>) -> Option<T> {
    items.next().filter(|_| items.next().is_none())
}
