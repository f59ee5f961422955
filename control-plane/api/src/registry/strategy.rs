//! The hooks by which a kind takes part in the pipeline. The model is Kubernetes' `strategy.go`.

use jiff::Timestamp;
use pintle_kube_codec::Codec;
use pintle_kube_types::defaults::each;
use pintle_kube_types::object::object_entry;
use pintle_kube_types::schema::SchemaReport;
use pintle_kube_types::validation::meta;
use pintle_kube_types::{ErrorList, FieldError, Object, Path, Status, hash, names};
use serde_json::{Map, Value};

use crate::auth::UserInfo;
use crate::storage::persist::{Effects, Storage};

/// The user and the time of a write.
#[derive(Debug, Clone, Copy)]
pub struct Caller<'a> {
    /// The user.
    pub user: &'a UserInfo,
    /// The server's time.
    pub now: Timestamp,
}

/// The write being validated; updates carry the old object.
#[derive(Debug, Clone, Copy)]
pub enum Change<'a> {
    /// A new object.
    Create,
    /// An update of the object itself.
    Update(&'a Object),
    /// An update of its `status` subresource.
    Status(&'a Object),
}

/// How an object ends once it is deleted and `metadata.finalizers` is empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Termination {
    /// At once.
    Immediate,
    /// After this many seconds, which a later delete may shorten.
    Graceful(i64),
    /// When the kind's own finalization is done.
    Finalizing {
        /// Whether it is.
        done: bool,
    },
}

/// The rules of one kind. The pipeline calls defaults, prepare, validate and allocate in this order.
#[expect(
    unused_variables,
    reason = "the default methods name their parameters for implementors"
)]
pub trait Strategy: Send + Sync {
    /// Reports wrong types and unknown fields in the parts of a request body that the kind's schema leaves opaque.
    fn check_opaque(&self, value: &Value, report: &mut SchemaReport) {}

    /// Fills in unset fields. Must be idempotent.
    fn defaults(&self, root: &mut Map<String, Value>) {}

    /// Validates everything but the metadata; usually through [`Rules`].
    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList);

    /// As [`validate`](Self::validate), for a kind whose rules also produce warnings.
    fn validate_and_warn(
        &self,
        new: &Object,
        change: Change<'_>,
        errors: &mut ErrorList,
    ) -> Vec<String> {
        self.validate(new, change, errors);
        Vec::new()
    }

    /// Drops the fields that a custom resource's schema does not declare. `report` is given for a request body.
    fn prune(&self, object: &mut Object, report: Option<&mut SchemaReport>) {}

    /// Whether a finalizer must have a domain prefix, unless it is one of Kubernetes' own.
    fn requires_qualified_finalizers(&self) -> bool {
        true
    }

    /// The faults of a name or a `generateName` prefix.
    fn validate_name(&self, name: &str, prefix: bool) -> Vec<String> {
        meta::name_or_prefix(names::dns1123_subdomain, name, prefix)
    }

    /// Warnings for the client about the object it sent, before defaults.
    fn warnings(&self, object: &Object) -> Vec<String> {
        Vec::new()
    }

    /// Sets the fields that the server owns in a new object, including its initial status.
    fn prepare_create(&self, object: &mut Object, caller: Caller<'_>) {}

    /// Restores what an update may not change, other than the status.
    fn prepare_update(&self, new: &mut Object, old: &Object, caller: Caller<'_>) {}

    /// Restores what a status update may not change, other than the spec.
    fn prepare_status(&self, new: &mut Object, old: &Object, caller: Caller<'_>) {}

    /// The paths that `status` and subresources like it restore; a manager cannot own them through these.
    fn reset_by_subresources(&self) -> &'static [&'static [&'static str]] {
        &[&["spec"]]
    }

    /// The same for one subresource of a kind with a status, or with `""` for the object itself.
    fn reset_by(&self, subresource: &str) -> &'static [&'static [&'static str]] {
        match subresource {
            "" => &[&["status"]],
            _ => self.reset_by_subresources(),
        }
    }

    /// Whether an update increments the generation.
    fn is_new_generation(&self, new: &Object, old: &Object) -> bool {
        new.0.get("spec") != old.0.get("spec")
    }

    /// Receives a patched object. `sets` says whether the patch sets the field at a JSON pointer, even to the value that it had.
    fn patched(&self, _new: &mut Object, _sets: &dyn Fn(&str) -> bool) {}

    /// Whether creating `new` replaces the stored object of that name, a default of the cluster.
    fn replaces_default(&self, _storage: &Storage, _new: &Object) -> Result<bool, Status> {
        Ok(false)
    }

    /// Claims unique values, such as a ClusterIP, in the transaction that writes the object.
    fn allocate(
        &self,
        storage: &Storage,
        new: &mut Object,
        old: Option<&Object>,
    ) -> Result<Effects, Status> {
        Ok(Effects::default())
    }

    /// Releases them in the transaction that removes the object.
    fn release(&self, object: &Object) -> Effects {
        Effects::default()
    }

    /// The new object that takes a deleted one's place in the same write, for a kind whose object must always exist.
    fn successor(&self, deleted: &Object) -> Option<Object> {
        None
    }

    /// How the object ends, given the grace period that the client requested.
    fn termination(&self, object: &Object, requested: Option<i64>) -> Termination {
        Termination::Immediate
    }

    /// Changes an object that starts [`Termination::Finalizing`].
    fn prepare_finalizing(&self, object: &mut Object) {}

    /// Whether a delete without a propagation policy orphans the dependents.
    fn orphans_by_default(&self) -> bool {
        false
    }

    /// The warning for a delete without a propagation policy.
    fn default_propagation_warning(&self) -> Option<&'static str> {
        None
    }
}

/// The strategy of a kind without defaults or rules of its own.
#[derive(Debug, Clone, Copy)]
pub struct Plain;

impl Strategy for Plain {
    fn validate(&self, _: &Object, _: Change<'_>, _: &mut ErrorList) {}
}

/// Validation rules over a kind's typed form.
pub struct Rules<T> {
    /// For a new object.
    pub create: fn(&T, &mut ErrorList),
    /// For an update: new, then old.
    pub update: fn(&T, &T, &mut ErrorList),
    /// For a status update: new, then old.
    pub status: fn(&T, &T, &mut ErrorList),
}

impl<T: Codec> Rules<T> {
    /// Decodes the objects and applies the rule for `change`.
    pub fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        let Some(new) = decode(new, errors) else {
            return;
        };
        let (rule, old) = match change {
            Change::Create => return (self.create)(&new, errors),
            Change::Update(old) => (self.update, old),
            Change::Status(old) => (self.status, old),
        };
        if let Some(old) = decode(old, errors) {
            rule(&new, &old, errors);
        }
    }
}

/// The typed form of an object; a failure is added to `errors`.
pub fn decode<T: Codec>(object: &Object, errors: &mut ErrorList) -> Option<T> {
    T::from_json_map(&object.0)
        .or_else(|_| T::from_json(&with_transition_times(object, errors).to_vec()))
        .map_err(|error| errors.push(FieldError::internal(&Path::root(), error.to_string())))
        .ok()
}

/// A `metav1.Condition` does not decode without `lastTransitionTime`. Reports those, and fills them in so
/// that the other rules can run.
fn with_transition_times(object: &Object, errors: &mut ErrorList) -> Object {
    const FIELD: &str = "lastTransitionTime";
    let mut object = object.clone();
    for (i, condition) in each(object_entry(&mut object.0, "status"), "conditions").enumerate() {
        if !condition.contains_key(FIELD) {
            let path = Path::new("status.conditions").index(i).child(FIELD);
            errors.push(FieldError::required(&path, ""));
            condition.insert(FIELD.to_owned(), "1970-01-01T00:00:00Z".into());
        }
    }
    object
}

/// A five-letter suffix for generated names.
pub fn random_suffix() -> String {
    hash::suffix(&rand::random::<[u8; 5]>())
}

/// Takes a top-level field from the old object.
pub fn keep(new: &mut Object, old: &Object, field: &str) {
    match old.0.get(field) {
        kept if kept == new.0.get(field) => {}
        Some(value) => drop(new.0.insert(field.to_owned(), value.clone())),
        None => drop(new.0.remove(field)),
    }
}

/// Takes a field of the metadata from the old object.
pub fn keep_metadata(new: &mut Object, old: &Object, field: &str) {
    match old.metadata().and_then(|metadata| metadata.get(field)) {
        Some(value) => drop(new.metadata_mut().insert(field.to_owned(), value.clone())),
        None => drop(new.metadata_mut().remove(field)),
    }
}
