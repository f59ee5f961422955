//! The PersistentVolumeClaim kind.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Caller, Change, Strategy, decode};
use pintle_api::table::format::{age, name, or};
use pintle_api::table::{AGE, NAME, Printer, column, no_conditions, wide};
use pintle_kube_types::defaults::{claim_spec, default};
use pintle_kube_types::lookup::{at, entries, items, text};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::storage::BETA_CLASS;
use pintle_kube_types::validation::claim::{self, requested};
use pintle_kube_types::validation::{NOT_NEGATIVE, immutable, invalid_each};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names, quota, resource_list};
use serde_json::{Map, Value, json};

use crate::kinds::warnings;

/// The access modes and their abbreviations, in the order of a table cell.
const MODES: [(&str, &str); 4] = [
    ("ReadWriteOnce", "RWO"),
    ("ReadOnlyMany", "ROX"),
    ("ReadWriteMany", "RWX"),
    ("ReadWriteOncePod", "RWOP"),
];
const RESIZE_STATUSES: [&str; 5] = [
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
];

pub(crate) fn resource() -> Resource {
    Resource::of::<PersistentVolumeClaim>(ClaimStrategy, &TABLE)
        .short_name("pvc")
        .with_status()
        .returns_deleted()
}

/// The defaults of a claim, or of a StatefulSet's template for claims.
pub(crate) fn defaults(root: &mut Map<String, Value>) {
    let status = object_entry(root, "status");
    default(status, "phase", "Pending");
    for list in ["capacity", "allocatedResources"] {
        if let Some(list) = status.get_mut(list) {
            resource_list::round_up(list);
        }
    }
    claim_spec(object_entry(root, "spec"));
}

struct ClaimStrategy;

impl Strategy for ClaimStrategy {
    fn defaults(&self, root: &mut Map<String, Value>) {
        defaults(root);
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        if let Change::Status(_) = change {
            return validate_status(new, errors);
        }
        if let Some(spec) = decode::<PersistentVolumeClaim>(new, errors).and_then(|it| it.spec) {
            claim::spec(&spec, &Path::new("spec"), errors);
        }
        if let Change::Update(old) = change {
            validate_update(new, old, errors);
        }
    }

    fn warnings(&self, object: &Object) -> Vec<String> {
        let mut found: Vec<_> = class_annotation_warning(object).into_iter().collect();
        found.extend(warnings::claim("spec", at(object, "/spec")));
        found
    }

    fn prepare_create(&self, object: &mut Object, _: Caller<'_>) {
        object.set_path(&["status"], json!({"phase": "Pending"}));
        mirror_data_source(object);
    }

    fn prepare_update(&self, new: &mut Object, _: &Object, _: Caller<'_>) {
        mirror_data_source(new);
    }
}

/// `dataSource` and `dataSourceRef` fill each other in. Alone, the older `dataSource` can name only a
/// claim or a snapshot, and Kubernetes drops anything else.
fn mirror_data_source(object: &mut Object) {
    let spec = object_entry(&mut object.0, "spec");
    match (
        spec.get("dataSource").cloned(),
        spec.get("dataSourceRef").cloned(),
    ) {
        (Some(source), None) => match (text(&source["apiGroup"]), text(&source["kind"])) {
            ("", "PersistentVolumeClaim") | ("snapshot.storage.k8s.io", "VolumeSnapshot") => {
                spec.insert("dataSourceRef".to_owned(), source);
            }
            _ => drop(spec.remove("dataSource")),
        },
        (None, Some(source)) => drop(spec.insert("dataSource".to_owned(), source)),
        _ => {}
    }
}

pub(super) fn class_annotation_warning(object: &Object) -> Option<String> {
    object.annotation(BETA_CLASS).map(|_| {
        format!(
            "metadata.annotations[{BETA_CLASS}]: deprecated since v1.8; use \"storageClassName\" attribute instead"
        )
    })
}

fn validate_update(new: &Object, old: &Object, errors: &mut ErrorList) {
    let (spec, before) = (at(new, "/spec"), at(old, "/spec"));
    let is_bound = at(old, "/status/phase") == "Bound";
    // The class is set once: by a late default, or by moving it from the annotation to the field.
    let (annotation, annotated) = (new.annotation(BETA_CLASS), old.annotation(BETA_CLASS));
    let sets_class = before["storageClassName"].is_null()
        && annotated.is_none_or(|class| spec["storageClassName"] == class);
    if !sets_class || annotation.is_some() {
        let path = Path::new("metadata.annotations").child(BETA_CLASS);
        let [new, old] = [annotation, annotated].map(Option::unwrap_or_default);
        immutable(errors, &path, &new, &old);
    }
    let mutable = |field: &str| match field {
        "volumeName" => text(&before[field]).is_empty(),
        "storageClassName" => sets_class,
        "volumeAttributesClassName" => is_bound,
        _ => false,
    };
    let frozen = |spec: &Value| {
        let fields = entries(spec).filter(|(field, _)| !mutable(field));
        let mut spec: Value = fields
            .map(|(field, value)| (field, value.clone()))
            .collect();
        if is_bound && let Some(size) = spec.pointer_mut("/resources/requests/storage") {
            size.take();
        }
        spec
    };
    if frozen(spec) != frozen(before) {
        errors.push(FieldError::forbidden(
            &Path::new("spec"),
            "spec is immutable after creation except resources.requests and \
             volumeAttributesClassName for bound claims",
        ));
    }
    let capacity = resource_list::parse(at(old, "/status/capacity")).remove("storage");
    let size = requested(spec).unwrap_or_default();
    if Some(size) < requested(before) && size <= capacity.unwrap_or_default() {
        errors.push(FieldError::forbidden(
            &Path::new("spec.resources.requests.storage"),
            "field can not be less than status.capacity",
        ));
    }
    let path = Path::new("volumeMode");
    immutable(errors, &path, &spec["volumeMode"], &before["volumeMode"]);
    let class = &spec["volumeAttributesClassName"];
    if *class != before["volumeAttributesClassName"]
        && text(class).is_empty()
        && !at(old, "/status/currentVolumeAttributesClassName").is_null()
    {
        let value = if class.is_null() {
            "nil"
        } else {
            "empty string"
        };
        errors.push(FieldError::forbidden(
            &Path::new("spec.volumeAttributesClassName"),
            format!(
                "update to {value} is forbidden when status.currentVolumeAttributesClassName is not nil"
            ),
        ));
    }
}

fn validate_status(claim: &Object, errors: &mut ErrorList) {
    let (status, path) = (at(claim, "/status"), Path::new("status"));
    for list in ["capacity", "allocatedResources"] {
        for (name, amount) in resource_list::parse(&status[list]) {
            if amount.is_negative() {
                let path = path.child(list).key(&name);
                errors.push(FieldError::invalid(&path, amount.to_string(), NOT_NEGATIVE));
            }
        }
    }
    for list in ["allocatedResources", "allocatedResourceStatuses"] {
        let path = path.child(list);
        for (name, _) in entries(&status[list]) {
            let faults = names::qualified_name(name);
            if faults.is_empty() && resource_list::is_native(name) && name != "storage" {
                errors.push(FieldError::not_supported(&path, name, &["storage"]));
            }
            invalid_each(errors, &path, name, faults);
        }
    }
    for (name, value) in entries(&status["allocatedResourceStatuses"]) {
        if !RESIZE_STATUSES.contains(&text(value)) {
            let path = path.child("allocatedResourceStatuses");
            errors.push(FieldError::not_supported(&path, name, &RESIZE_STATUSES));
        }
    }
}

pub(super) fn short_modes(modes: &[Value]) -> String {
    let given = MODES
        .iter()
        .filter(|(mode, _)| modes.iter().any(|it| it == mode));
    given.map(|(_, short)| *short).collect::<Vec<_>>().join(",")
}

pub(super) fn phase(object: &Object) -> &str {
    match object.deletion_timestamp() {
        Some(_) => "Terminating",
        None => text(at(object, "/status/phase")),
    }
}

static TABLE: Printer = Printer {
    columns: &[
        NAME.column,
        column("Status", "string", "Phase of the claim."),
        column("Volume", "string", "The volume that it is bound to."),
        column("Capacity", "string", "Size of that volume."),
        column("Access Modes", "string", "Access modes of that volume."),
        column("StorageClass", "string", "The requested storage class."),
        column(
            "VolumeAttributesClass",
            "string",
            "The requested volume attributes class.",
        ),
        AGE.column,
        wide("VolumeMode", "string", "Filesystem or Block."),
    ],
    cells,
    conditions: no_conditions,
};

fn cells(object: &Object, now: Timestamp) -> Vec<Value> {
    let (spec, status) = (at(object, "/spec"), at(object, "/status"));
    let volume = text(&spec["volumeName"]);
    let (capacity, modes) = match volume {
        "" => ("", String::new()),
        _ => (
            or(text(&status["capacity"]["storage"]), "0"),
            short_modes(items(&status["accessModes"])),
        ),
    };
    vec![
        name(object),
        phase(object).into(),
        volume.into(),
        capacity.into(),
        modes.into(),
        quota::storage_class(object).into(),
        or(text(&spec["volumeAttributesClassName"]), "<unset>").into(),
        age(object, now),
        text(&spec["volumeMode"]).into(),
    ]
}
