//! `metadata.managedFields`, detached from its object and edited as JSON text.
//!
//! Recording an update visits only the paths that changed, and normally decodes no entry.

use pintle_util::sort::Order as _;
use serde_json::Value;

use super::entry::{Entry, identity};
use super::{
    ApplyError, MAX_UPDATERS, Operation, Owner, SYSTEM, Write, cap_updaters, displace,
    owned_changes, zero_object,
};
use crate::object::Object;
use crate::patch::fieldset::FieldSet;
use crate::patch::typed::{self, Place};
use crate::schema::Schema;

/// The entries of `metadata.managedFields`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ManagedFields(Vec<Entry>);

fn sort_key(entry: &Entry) -> (&str, &str, [&str; 4]) {
    (&entry.operation, &entry.time, entry.identity())
}

impl ManagedFields {
    /// Reads the list as it is stored.
    pub fn from_json(json: &str) -> serde_json::Result<Self> {
        serde_json::from_str(json).map(Self)
    }

    /// The list as it is stored, unless it is empty.
    pub fn to_json(&self) -> Option<String> {
        let (first, rest) = self.0.split_first()?;
        let mut out = String::with_capacity(self.0.iter().map(|it| it.fields.len() + 192).sum());
        out.push('[');
        first.write(&mut out);
        for entry in rest {
            out.push(',');
            entry.write(&mut out);
        }
        out.push(']');
        Some(out)
    }

    /// Detaches the entries from an object.
    pub fn take(object: &mut Object) -> Option<Self> {
        match object.remove_path(&["metadata", "managedFields"])? {
            Value::Array(entries) => Some(Self(entries.iter().map(Entry::from_value).collect())),
            _ => None,
        }
    }

    /// Attaches the entries, if any, to an object that has none.
    pub fn put(self, object: &mut Object) {
        if !self.0.is_empty() {
            object.set_path(
                &["metadata", "managedFields"],
                self.0.iter().map(Entry::to_value).collect(),
            );
        }
    }

    /// The canonical form of entries that a client sent; `None` if one is malformed. `[{}]` means no entries.
    pub fn canonical(self) -> Option<Self> {
        if self.0 == [Entry::default()] {
            return Some(Self::default());
        }
        self.decode().as_deref().map(Self::encode)
    }

    /// Whether the same managers own the same fields, regardless of times.
    pub fn same_ownership(&self, other: &Self) -> bool {
        self.ownership() == other.ownership()
    }

    fn ownership(&self) -> Vec<([&str; 4], &String)> {
        let mut all: Vec<_> = self
            .0
            .iter()
            .map(|entry| (entry.identity(), &entry.fields))
            .collect();
        all.order_by_key(|(identity, _)| *identity);
        all
    }

    /// Makes the manager of a create (`old` is `None`) or update the only owner of the fields that it set.
    /// As in Kubernetes, an existing object without entries stays untracked until its first apply.
    pub fn record(
        &mut self,
        old: Option<&Object>,
        new: &Object,
        schema: &Schema,
        write: &Write<'_>,
    ) {
        let place = Place::root(schema);
        let writer = [
            "Update",
            write.manager,
            write.api_version,
            write.subresource,
        ];
        let old = match (old, self.0.is_empty()) {
            (Some(_), true) => return,
            (None, true) => {
                let ignored = [SYSTEM, write.ignored].concat();
                let fields = typed::created(place, zero_object(schema), &new.0, &ignored);
                self.0.push(Entry::new(writer, write.time, fields));
                return self.tidy();
            }
            (Some(old), false) => old,
            (None, false) => &Object::from_value(zero_object(schema).clone()).unwrap_or_default(),
        };
        self.0
            .retain(|entry| write.shares_group(&entry.api_version));
        let changes = owned_changes(typed::compare_members(place, &old.0, &new.0), write.ignored);
        let sets_fields = !(changes.added.is_empty() && changes.modified.is_empty());
        if sets_fields && !self.0.iter().any(|entry| entry.identity() == writer) {
            self.0.push(Entry::new(writer, write.time, "{}".to_owned()));
        }
        let own = self.0.iter().position(|entry| entry.identity() == writer);
        let mut set = changes.added;
        set.extend(&changes.modified);
        for (index, entry) in self.0.iter_mut().enumerate() {
            let is_writer = own == Some(index);
            if is_writer && sets_fields {
                write.time.clone_into(&mut entry.time);
            }
            changes.removed.edit_fields_v1(&mut entry.fields, false);
            set.edit_fields_v1(&mut entry.fields, is_writer);
        }
        self.tidy();
        let updaters = self.0.iter().filter(|entry| entry.operation == "Update");
        if updaters.count() > MAX_UPDATERS
            && let Some(mut owners) = self.decode()
        {
            cap_updaters(&mut owners);
            *self = Self::encode(&owners);
        }
    }

    /// The versions other than the writer's in which other managers own fields.
    pub fn other_versions(&self, write: &Write<'_>) -> Vec<String> {
        let versions = self.0.iter().map(|entry| entry.api_version.as_str());
        let mut others: Vec<_> = versions.filter(|it| *it != write.api_version).collect();
        others.order();
        others.dedup();
        others.into_iter().map(str::to_owned).collect()
    }

    /// Takes what a write changed from the managers of another version, whose fields may have other paths.
    /// `old`, `new` and `schema` are of that version. Without `force`, their fields are conflicts.
    pub fn displace_in(
        &mut self,
        old: &Object,
        new: &Object,
        schema: &Schema,
        write: &Write<'_>,
        force: bool,
    ) -> Result<(), ApplyError> {
        let Some(owners) = self.decode() else {
            return Ok(());
        };
        let (mut affected, others): (Vec<_>, Vec<_>) = owners
            .into_iter()
            .partition(|owner| owner.api_version == new.api_version());
        let changes = typed::compare_members(Place::root(schema), &old.0, &new.0);
        let changes = owned_changes(changes, write.ignored);
        let writer = Owner::new(write, Operation::Update);
        displace(&mut affected, &writer, &changes, force, &FieldSet::new())
            .map_err(ApplyError::Conflicts)?;
        affected.extend(others);
        *self = Self::encode(&affected);
        Ok(())
    }

    /// The version of the writer's last apply, if it is not the writer's version.
    pub fn applied_in_other_version<'a>(live: &'a Object, write: &Write<'_>) -> Option<&'a str> {
        let entries = live.get_path(&["metadata", "managedFields"])?.as_array()?;
        entries.iter().find_map(|entry| {
            let [operation, manager, version, subresource] = identity(entry);
            ([operation, manager, subresource] == ["Apply", write.manager, write.subresource]
                && version != write.api_version)
                .then_some(version)
        })
    }

    fn decode(&self) -> Option<Vec<Owner>> {
        self.0
            .iter()
            .map(|entry| Owner::decode(&entry.to_value()))
            .collect()
    }

    pub(super) fn encode(owners: &[Owner]) -> Self {
        let mut encoded = Self(owners.iter().map(Entry::of).collect());
        encoded.tidy();
        encoded
    }

    /// Drops entries that own nothing and sorts the rest as Kubernetes does.
    fn tidy(&mut self) {
        self.0.retain(|entry| entry.fields.starts_with("{\""));
        self.0.order_by(|a, b| sort_key(a).cmp(&sort_key(b)));
    }
}
