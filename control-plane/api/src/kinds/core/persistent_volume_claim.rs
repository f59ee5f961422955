//! The PersistentVolumeClaim kind. Claims are validated and stored; no controller binds them.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use pintle_kube_types::defaults::{default, object_at};
use pintle_kube_types::lookup::{at, entries, items, text};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::validation::{NOT_NEGATIVE, invalid_each, meta};
use pintle_kube_types::{
    ErrorList, FieldError, Object, Path, Quantity, names, quota, resource_list,
};
use serde_json::{Map, Value, json};

use crate::registry::Resource;
use crate::registry::strategy::{Caller, Change, Strategy, decode};
use crate::table::format::{age, name, or};
use crate::table::{AGE, NAME, Printer, column, no_conditions, wide};

/// The warning for every write of a claim or a volume.
pub(super) const NOT_BOUND: &str = "persistent storage is not implemented: claims and volumes \
    stay Pending, and a pod that uses a claim does not start";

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

struct ClaimStrategy;

impl Strategy for ClaimStrategy {
    fn defaults(&self, root: &mut Map<String, Value>) {
        let status = object_entry(root, "status");
        default(status, "phase", "Pending");
        for list in ["capacity", "allocatedResources"] {
            if let Some(list) = status.get_mut(list) {
                resource_list::round_up(list);
            }
        }
        let spec = object_entry(root, "spec");
        spec.entry("volumeMode").or_insert("Filesystem".into());
        if let Some(resources) = object_at(spec, "resources") {
            resources.values_mut().for_each(resource_list::round_up);
        }
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        if let Change::Status(_) = change {
            return validate_status(new, errors);
        }
        let spec = at(new, "/spec");
        validate_shared(spec, errors);
        let path = Path::new("spec.resources").key("storage");
        match requested(spec) {
            Some(amount) => positive(amount, &path, errors),
            None => errors.push(FieldError::required(&path, "")),
        }
        let typed = decode::<PersistentVolumeClaim>(new, errors);
        if let Some(selector) = typed.and_then(|claim| claim.spec?.selector) {
            meta::label_selector(&selector, &Path::new("spec.selector"), errors);
        }
        validate_data_source(spec, errors);
        if let Change::Update(old) = change {
            validate_update(new, old, errors);
        }
    }

    fn warnings(&self, _: &Object) -> Vec<String> {
        vec![NOT_BOUND.to_owned()]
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

fn requested(spec: &Value) -> Option<Quantity> {
    resource_list::parse(&spec["resources"]["requests"]).remove("storage")
}

pub(super) fn positive(amount: Quantity, path: &Path, errors: &mut ErrorList) {
    if amount <= Quantity::ZERO {
        errors.push(FieldError::invalid(
            path,
            amount.to_string(),
            "must be greater than zero",
        ));
    }
}

/// The fields that the specs of claims and volumes have in common.
pub(super) fn validate_shared(spec: &Value, errors: &mut ErrorList) {
    let path = Path::new("spec.accessModes");
    let modes: Vec<_> = items(&spec["accessModes"]).iter().map(text).collect();
    if modes.is_empty() {
        errors.push(FieldError::required(
            &path,
            "at least 1 access mode is required",
        ));
    }
    let mut supported = MODES.map(|(mode, _)| mode);
    supported.sort_unstable();
    for mode in modes.iter().filter(|mode| !supported.contains(mode)) {
        errors.push(FieldError::not_supported(&path, mode, &supported));
    }
    let is_shared = |mode: &&str| supported.contains(mode) && *mode != "ReadWriteOncePod";
    if modes.contains(&"ReadWriteOncePod") && modes.iter().any(is_shared) {
        let detail = "may not use ReadWriteOncePod with other access modes";
        errors.push(FieldError::forbidden(&path, detail));
    }
    for field in ["storageClassName", "volumeAttributesClassName"] {
        let class = text(&spec[field]);
        if !class.is_empty() {
            let path = Path::new("spec").child(field);
            invalid_each(errors, &path, class, names::dns1123_subdomain(class));
        }
    }
    let (mode, supported) = (text(&spec["volumeMode"]), ["Block", "Filesystem"]);
    if !supported.contains(&mode) {
        errors.push(FieldError::not_supported(
            &Path::new("spec.volumeMode"),
            mode,
            &supported,
        ));
    }
}

fn validate_data_source(spec: &Value, errors: &mut ErrorList) {
    for field in ["dataSource", "dataSourceRef"] {
        let (source, path) = (&spec[field], Path::new("spec").child(field));
        if source.is_null() {
            continue;
        }
        for part in ["name", "kind"] {
            if text(&source[part]).is_empty() {
                errors.push(FieldError::required(&path.child(part), ""));
            }
        }
        match (text(&source["apiGroup"]), text(&source["kind"])) {
            ("", "PersistentVolumeClaim") => {}
            ("", kind) => errors.push(FieldError::invalid(
                &path,
                kind,
                "must be 'PersistentVolumeClaim' when referencing the default apiGroup",
            )),
            (group, _) => {
                let faults = names::dns1123_subdomain(group);
                invalid_each(errors, &path.child("apiGroup"), group, faults);
            }
        }
    }
    let (source, reference) = (&spec["dataSource"], &spec["dataSourceRef"]);
    if !text(&reference["namespace"]).is_empty() {
        errors.push(FieldError::forbidden(
            &Path::new("spec.dataSourceRef.namespace"),
            "data sources in other namespaces are not supported",
        ));
    } else if ["apiGroup", "kind", "name"]
        .iter()
        .any(|part| source[part] != reference[part])
    {
        errors.push(FieldError::invalid(
            &Path::new("spec"),
            "dataSource",
            "must match dataSourceRef",
        ));
    }
}

fn validate_update(new: &Object, old: &Object, errors: &mut ErrorList) {
    let (spec, before) = (at(new, "/spec"), at(old, "/spec"));
    let is_bound = at(old, "/status/phase") == "Bound";
    let mutable = |field: &str| match field {
        "volumeName" => text(&before[field]).is_empty(),
        "storageClassName" => before[field].is_null(),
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
    pintle_kube_types::validation::immutable(
        errors,
        &path,
        &spec["volumeMode"],
        &before["volumeMode"],
    );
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
        NAME,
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
        AGE,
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
