//! Server-side apply, `application/apply-patch+yaml`: who owns which field.
//!
//! [`apply`] merges a manager's configuration into an object and takes away what the manager no longer
//! wants; [`ManagedFields`] records who changed what in every other write. Both keep
//! `metadata.managedFields`; the semantics are those of `structured-merge-diff`. The time is handed in.

use std::sync::LazyLock;

use pintle_util::sort::Order as _;
use serde_json::{Value, json};

use super::fieldset::{Element, FieldSet};
use super::typed::{self, Place};
use crate::object::Object;
use crate::schema::{Schema, normalise, normalise_partial};
use crate::status::{Cause, Status};
use crate::validation::meta::ANNOTATIONS_MAX;

mod entry;
mod managed;

pub use managed::ManagedFields;

/// Writers of an object that existed before anything was applied to it.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";
/// Where the oldest writers are merged into when there are too many.
const ANCIENT: &str = "ancient-changes";
const MAX_UPDATERS: usize = 10;
/// Each conflict repeats its manager and its path, so only this much of them is listed.
const MAX_CONFLICT_BYTES: usize = 1 << 20;
/// The manager that may take over what client-side apply left.
const KUBECTL: &str = "kubectl";
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Who writes, how, and when.
#[derive(Clone, Copy, Debug)]
pub struct Write<'a> {
    /// The field manager.
    pub manager: &'a str,
    /// The `apiVersion` of the request.
    pub api_version: &'a str,
    /// The subresource written to; empty for the object itself.
    pub subresource: &'a str,
    /// Now, as `metav1.Time`.
    pub time: &'a str,
    /// Paths that this endpoint resets, so that the manager does not come to own them.
    pub ignored: &'a [&'a [&'a str]],
}

impl Write<'_> {
    /// Whether a manager's version is of this API group. As in Kubernetes, a write drops the other managers.
    fn shares_group(&self, api_version: &str) -> bool {
        let [own, other] =
            [self.api_version, api_version].map(|it| it.split_once('/').map(|it| it.0));
        own == other
    }
}

/// A field another manager owns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The other manager as messages name it.
    pub manager: String,
    /// The field.
    pub path: String,
}

/// Why a configuration cannot be applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// Other managers own fields the configuration changes.
    #[error("{}", conflict_message(.0))]
    Conflicts(Vec<Conflict>),
    /// The configuration holds `managedFields`.
    #[error("metadata.managedFields must be nil")]
    ManagedFields,
    /// An element occurs twice in a keyed list.
    #[error("failed to create typed patch object: {list}: duplicate entries for key {element}")]
    Duplicate {
        /// The list.
        list: String,
        /// The element.
        element: String,
    },
}

impl From<ApplyError> for Status {
    fn from(error: ApplyError) -> Self {
        let message = error.to_string();
        match error {
            ApplyError::Conflicts(conflicts) => {
                let causes = conflicts
                    .into_iter()
                    .map(|c| Cause {
                        reason: "FieldManagerConflict".to_owned(),
                        message: format!("conflict with {}", c.manager),
                        field: c.path,
                    })
                    .collect();
                Self::apply_conflict(causes, message)
            }
            ApplyError::ManagedFields => Self::bad_request(message),
            ApplyError::Duplicate { .. } => {
                let mut status = Self::new(crate::Reason::Unknown, message);
                status.code = 500;
                status
            }
        }
    }
}

fn conflict_message(conflicts: &[Conflict]) -> String {
    if let [one] = conflicts {
        return format!(
            "Apply failed with 1 conflict: conflict with {}: {}",
            one.manager, one.path
        );
    }
    let mut sorted: Vec<&Conflict> = conflicts.iter().collect();
    sorted.order_by_key(|it| &it.manager);
    let mut lines = Vec::new();
    for group in sorted.chunk_by(|a, b| a.manager == b.manager) {
        lines.push(format!("conflicts with {}:", group[0].manager));
        lines.extend(group.iter().map(|it| format!("- {}", it.path)));
    }
    format!(
        "Apply failed with {} conflicts: {}",
        conflicts.len(),
        lines.join("\n")
    )
}

/// How a manager writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Operation {
    Apply,
    Update,
}

/// One entry of `managedFields`.
#[derive(Clone, Debug, PartialEq)]
struct Owner {
    manager: String,
    operation: Operation,
    api_version: String,
    subresource: String,
    time: String,
    fields: FieldSet,
}

impl Owner {
    fn new(write: &Write<'_>, operation: Operation) -> Self {
        Self {
            manager: write.manager.to_owned(),
            operation,
            api_version: write.api_version.to_owned(),
            subresource: write.subresource.to_owned(),
            time: write.time.to_owned(),
            fields: FieldSet::new(),
        }
    }

    /// Appliers are the same across versions, updaters are not.
    fn is_same(&self, other: &Self) -> bool {
        self.manager == other.manager
            && self.operation == other.operation
            && self.subresource == other.subresource
            && (self.operation == Operation::Apply || self.api_version == other.api_version)
    }

    fn described(&self) -> String {
        let mut text = format!("{:?}", self.manager);
        if !self.subresource.is_empty() {
            text = format!("{text} with subresource {:?}", self.subresource);
        }
        if self.operation == Operation::Update {
            text = format!("{text} using {}", self.api_version);
        }
        text
    }

    fn decode(entry: &Value) -> Option<Self> {
        let text = |name: &str| {
            entry
                .get(name)
                .and_then(Value::as_str)
                .unwrap_or("")
                .to_owned()
        };
        let operation = match entry.get("operation").and_then(Value::as_str)? {
            "Apply" => Operation::Apply,
            "Update" => Operation::Update,
            _ => return None,
        };
        let fields = match entry.get("fieldsV1") {
            Some(fields) => FieldSet::from_fields_v1(fields)?,
            None => FieldSet::new(),
        };
        Some(Self {
            manager: text("manager"),
            operation,
            api_version: text("apiVersion"),
            subresource: text("subresource"),
            time: text("time"),
            fields,
        })
    }
}

/// The owners an object names; malformed entries make the list unusable, as in Kubernetes.
fn owners(object: &Object) -> Option<Vec<Owner>> {
    let Some(entries) = object.metadata().and_then(|m| m.get("managedFields")) else {
        return Some(Vec::new());
    };
    entries
        .as_array()?
        .iter()
        .map(Owner::decode)
        .collect::<Option<Vec<_>>>()
}

/// Fields without an owner: those that identify an object or are set by the system.
const SYSTEM: &[&[&str]] = &[
    &["apiVersion"],
    &["kind"],
    &["metadata", "name"],
    &["metadata", "namespace"],
    &["metadata", "creationTimestamp"],
    &["metadata", "selfLink"],
    &["metadata", "uid"],
    &["metadata", "generation"],
    &["metadata", "managedFields"],
    &["metadata", "resourceVersion"],
];

/// The part of a set that a manager can own.
fn owned(mut set: FieldSet, ignored: &[&[&str]]) -> FieldSet {
    if set.is_empty() {
        return set;
    }
    if let Some(metadata) = set.children.get_mut(&Element::Field("metadata".to_owned())) {
        metadata.member = false;
    }
    for path in SYSTEM {
        set.remove_field(path);
    }
    for path in ignored {
        set.remove_field(path);
    }
    set
}

fn owned_changes(all: typed::Comparison, ignored: &[&[&str]]) -> typed::Comparison {
    typed::Comparison {
        added: owned(all.added, ignored),
        modified: owned(all.modified, ignored),
        removed: owned(all.removed, ignored),
    }
}

/// The zero value of a kind, to which a create is compared.
fn zero_object(schema: &Schema) -> &Value {
    static EMPTY: LazyLock<Value> = LazyLock::new(|| json!({}));
    let Some(fields) = schema.fields() else {
        return &EMPTY;
    };
    fields.zero(|| {
        let mut zero = json!({});
        normalise(schema, &mut zero);
        add_required_lists(schema, &mut zero);
        zero
    })
}

/// Go's zero value has these lists, so a manager comes to own only their items.
fn add_required_lists(schema: &Schema, zero: &mut Value) {
    for (name, field) in schema.fields().into_iter().flatten() {
        if field.required && field.schema.items().is_some() {
            zero[&**name] = json!([]);
        } else if let Some(member) = zero.get_mut(&**name) {
            add_required_lists(&field.schema, member);
        }
    }
}

/// The object as far as managers are concerned.
fn bare(object: &Object) -> Value {
    let mut object = object.clone();
    object.remove_path(&["metadata", "managedFields"]);
    object.into_value()
}

/// Takes from all owners but `writer` what a write changed; gives the conflicts with them first.
/// The fields in `yielded` cause no conflict.
fn displace(
    owners: &mut [Owner],
    writer: &Owner,
    comparison: &typed::Comparison,
    force: bool,
    yielded: &FieldSet,
) -> Result<(), Vec<Conflict>> {
    let changed = comparison.modified.union(&comparison.added);
    let others = || owners.iter().filter(|o| !o.is_same(writer));
    if !force {
        let contested = changed.difference(yielded);
        let (mut conflicts, mut bytes) = (Vec::new(), 0);
        for owner in others() {
            let manager = owner.described();
            let fields = owner.fields.intersection(&contested);
            fields.each_path(&mut String::new(), &mut |path| {
                if bytes < MAX_CONFLICT_BYTES {
                    bytes += manager.len() + path.len();
                    conflicts.push(Conflict {
                        manager: manager.clone(),
                        path: path.to_owned(),
                    });
                }
            });
        }
        if !conflicts.is_empty() {
            return Err(conflicts);
        }
    }
    let gone = changed.union(&comparison.removed);
    for owner in owners.iter_mut().filter(|o| !o.is_same(writer)) {
        owner.fields = owner.fields.difference(&gone);
    }
    Ok(())
}

/// Removes what a manager applied `last` time and none of the `owners` has now.
fn prune(place: Place<'_>, merged: &Value, owners: &[Owner], last: &FieldSet) -> Value {
    let fields = |value: &Value| typed::with_structs(place, &typed::field_set(place, value));
    let all = fields(merged);
    let lost_with = |set: &FieldSet| all.difference(&fields(&typed::remove(place, merged, set)));
    let last = typed::with_structs(place, last);
    let mut managed = FieldSet::of_fields(SYSTEM);
    for owner in owners {
        managed.extend(&owner.fields);
    }
    let unowned = lost_with(&last).difference(&typed::with_structs(place, &managed));
    // Defaults and what admission added have no owner. They go only with a parent that this manager gives up.
    typed::remove(place, merged, &lost_with(&unowned).intersection(&last))
}

/// Applies a manager's configuration to an object (`None` where there is none yet).
///
/// The result still has to be defaulted and validated. With `force`, fields of other managers are taken
/// over instead of reported as conflicts.
pub fn apply(
    live: Option<&Object>,
    config: &Object,
    schema: &Schema,
    write: &Write<'_>,
    force: bool,
) -> Result<Object, ApplyError> {
    // `kubectl apply --server-side` takes over from `kubectl apply`.
    let yielded = match live {
        Some(live) if write.manager == KUBECTL && !force => left_by_client_side_apply(live, schema),
        _ => FieldSet::new(),
    };
    let mut object = merge_configuration(live, config, schema, write, force, &yielded)?;
    let last_applied = object.annotation(LAST_APPLIED).unwrap_or_default();
    if write.manager == KUBECTL && write.subresource.is_empty() && !last_applied.is_empty() {
        let mut text = config.clone();
        text.remove_path(&["metadata", "annotations", LAST_APPLIED]);
        let text = Value::Object(text.0).to_string();
        object.set_annotation(LAST_APPLIED, &format!("{text}\n"));
        let sizes = object.annotations().into_iter();
        let size: usize = sizes.map(|(key, value)| key.len() + value.len()).sum();
        if size > ANNOTATIONS_MAX {
            object.remove_path(&["metadata", "annotations", LAST_APPLIED]);
        }
    }
    Ok(object)
}

fn merge_configuration(
    live: Option<&Object>,
    config: &Object,
    schema: &Schema,
    write: &Write<'_>,
    force: bool,
    yielded: &FieldSet,
) -> Result<Object, ApplyError> {
    let given = config.metadata().and_then(|m| m.get("managedFields"));
    if given.is_some_and(|f| !f.is_null()) {
        return Err(ApplyError::ManagedFields);
    }
    let place = Place::root(schema);
    let mut config = config.to_value();
    normalise_partial(schema, &mut config);
    if let Some((list, element)) = typed::duplicate(place, &config) {
        return Err(ApplyError::Duplicate {
            list,
            element: element.to_string(),
        });
    }
    let mut owners = live.and_then(owners).unwrap_or_default();
    for owner in &mut owners {
        if schema.custom.is_some() && owner.api_version == write.api_version {
            typed::collapse_atomic(place, &mut owner.fields);
        }
    }
    let live = live.map_or_else(|| json!({}), bare);
    if owners.is_empty() && live.as_object().is_some_and(|l| !l.is_empty()) {
        let mut before = Owner::new(write, Operation::Update);
        BEFORE_FIRST_APPLY.clone_into(&mut before.manager);
        let mut ignored = write.ignored;
        // A scale is applied to its whole workload.
        if write.subresource == "scale" {
            before.subresource.clear();
            ignored = &[&["status"]];
        }
        let set = typed::compare(place, zero_object(schema), &live);
        before.fields = owned(set.added.union(&set.modified), ignored);
        owners.push(before);
    }
    owners.retain(|owner| write.shares_group(&owner.api_version));
    let mut writer = Owner::new(write, Operation::Apply);
    writer.fields = owned(typed::field_set(place, &config), write.ignored);
    let mut result = typed::merge(place, &live, &config);
    let position = owners.iter().position(|o| o.is_same(&writer));
    let last = position.map(|index| owners.swap_remove(index));
    owners.push(writer.clone());
    if let Some(last) = last.as_ref().filter(|last| last.fields != writer.fields) {
        // Pruning turns an applied `{}` into null. Kubernetes restores it only at the next apply.
        result = typed::merge(
            place,
            &prune(place, &result, &owners, &last.fields),
            &config,
        );
    }
    let comparison = owned_changes(typed::compare(place, &live, &result), write.ignored);
    displace(&mut owners, &writer, &comparison, force, yielded).map_err(ApplyError::Conflicts)?;
    // The time is that of the manager's last change to the object.
    if let Some(own) = owners.last_mut().filter(|_| result == live) {
        own.time = last.map_or_default(|last| last.time);
    }
    let mut object = Object::from_value(result).unwrap_or_default();
    ManagedFields::encode(&owners).put(&mut object);
    Ok(object)
}

/// Fields of the last client-side apply that nobody has changed since.
fn left_by_client_side_apply(live: &Object, schema: &Schema) -> FieldSet {
    let Some(mut last) = live
        .annotation(LAST_APPLIED)
        .and_then(|text| serde_json::from_str::<Value>(text).ok())
        .filter(Value::is_object)
    else {
        return FieldSet::new();
    };
    normalise_partial(schema, &mut last);
    let place = Place::root(schema);
    let comparison = typed::compare(place, &last, &bare(live));
    typed::field_set(place, &last)
        .difference(&comparison.modified)
        .difference(&comparison.removed)
}

/// Merges the oldest updaters where there are too many.
fn cap_updaters(owners: &mut Vec<Owner>) {
    let updaters = owners
        .iter()
        .filter(|o| o.operation == Operation::Update && !o.fields.is_empty())
        .count();
    if updaters <= MAX_UPDATERS {
        return;
    }
    owners.order_by(|a, b| (a.operation, &a.time).cmp(&(b.operation, &b.time)));
    let mut excess = updaters - MAX_UPDATERS + 1;
    let mut ancient: Option<Owner> = None;
    let mut kept = Vec::with_capacity(owners.len());
    for owner in owners.drain(..) {
        if owner.operation == Operation::Update && excess > 0 {
            excess -= 1;
            match &mut ancient {
                Some(ancient) => {
                    ancient.fields.extend(&owner.fields);
                    ancient.time = owner.time;
                }
                None => {
                    ancient = Some(Owner {
                        manager: ANCIENT.to_owned(),
                        subresource: String::new(),
                        ..owner
                    });
                }
            }
        } else {
            kept.push(owner);
        }
    }
    kept.extend(ancient);
    *owners = kept;
}

#[cfg(test)]
mod tests;
