//! The PersistentVolume kind. Volumes are validated and stored; no controller binds them.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, PersistentVolume};
use pintle_kube_types::defaults::{default, object_at};
use pintle_kube_types::lookup::{at, entries, items, text};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::time::format_time;
use pintle_kube_types::validation::pod::csi_driver;
use pintle_kube_types::validation::pod::scheduling::node_selector;
use pintle_kube_types::validation::{immutable, invalid_each, one_of_or_none};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names, resource_list};
use serde_json::{Map, Value, json};

use super::persistent_volume_claim::{self as claim, NOT_BOUND};
use crate::registry::Resource;
use crate::registry::strategy::{Caller, Change, Strategy, decode};
use crate::table::format::{age, name, or};
use crate::table::{AGE, NAME, Printer, column, no_conditions, wide};

/// The fields of the spec that are not a volume source.
const SETTINGS: [&str; 9] = [
    "accessModes",
    "capacity",
    "claimRef",
    "mountOptions",
    "nodeAffinity",
    "persistentVolumeReclaimPolicy",
    "storageClassName",
    "volumeAttributesClassName",
    "volumeMode",
];
/// The accepted sources, in the order in which Kubernetes validates them.
const SOURCES: [&str; 4] = ["hostPath", "nfs", "local", "csi"];
const HOST_PATH_TYPES: [&str; 7] = [
    "BlockDevice",
    "CharDevice",
    "Directory",
    "DirectoryOrCreate",
    "File",
    "FileOrCreate",
    "Socket",
];
const TRANSITION: &str = "lastPhaseTransitionTime";

pub(crate) fn resource() -> Resource {
    Resource::of::<PersistentVolume>(VolumeStrategy, &TABLE)
        .short_name("pv")
        .with_status()
        .returns_deleted()
}

struct VolumeStrategy;

impl Strategy for VolumeStrategy {
    fn defaults(&self, root: &mut Map<String, Value>) {
        default(object_entry(root, "status"), "phase", "Pending");
        let spec = object_entry(root, "spec");
        default(spec, "persistentVolumeReclaimPolicy", "Retain");
        spec.entry("volumeMode").or_insert("Filesystem".into());
        if let Some(capacity) = spec.get_mut("capacity") {
            resource_list::round_up(capacity);
        }
        if let Some(host) = object_at(spec, "hostPath") {
            host.entry("type").or_insert("".into());
        }
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        if let Change::Status(_) = change {
            return;
        }
        let spec = at(new, "/spec");
        validate_settings(spec, errors);
        validate_source(spec, errors);
        if let Some(typed) = decode::<PersistentVolume>(new, errors).and_then(|it| it.spec) {
            if let Some(csi) = &typed.csi {
                validate_csi(csi, errors);
            }
            let path = Path::new("spec.nodeAffinity.required");
            match typed.node_affinity.map(|affinity| affinity.required) {
                Some(None) => errors.push(FieldError::required(
                    &path,
                    "must specify required node constraints",
                )),
                Some(Some(selector)) => node_selector(&selector, &path, errors),
                None => {}
            }
        }
        if let Change::Update(old) = change {
            validate_update(spec, at(old, "/spec"), errors);
        }
    }

    fn warnings(&self, _: &Object) -> Vec<String> {
        vec![NOT_BOUND.to_owned()]
    }

    fn prepare_create(&self, object: &mut Object, caller: Caller<'_>) {
        let status = json!({"phase": "Pending", TRANSITION: format_time(caller.now)});
        object.set_path(&["status"], status);
    }

    fn prepare_status(&self, new: &mut Object, old: &Object, caller: Caller<'_>) {
        let (status, before) = (at(new, "/status"), at(old, "/status"));
        let time = match (status["phase"] == before["phase"], &status[TRANSITION]) {
            (true, Value::Null) => before[TRANSITION].clone(),
            (false, time) if time.is_null() || *time == before[TRANSITION] => {
                format_time(caller.now).into()
            }
            (_, time) => time.clone(),
        };
        if !time.is_null() {
            new.set_path(&["status", TRANSITION], time);
        }
    }
}

fn validate_settings(spec: &Value, errors: &mut ErrorList) {
    claim::validate_shared(spec, errors);
    let path = Path::new("spec.capacity");
    let capacity = resource_list::parse(&spec["capacity"]);
    if capacity.is_empty() {
        errors.push(FieldError::required(&path, ""));
    }
    if capacity.len() != 1 || !capacity.contains_key("storage") {
        errors.push(FieldError::not_supported(
            &path,
            &spec["capacity"],
            &["storage"],
        ));
    }
    for (name, amount) in capacity {
        claim::positive(amount, &path.key(&name), errors);
    }
    let path = Path::new("spec.persistentVolumeReclaimPolicy");
    let policy = spec["persistentVolumeReclaimPolicy"].as_str();
    one_of_or_none(errors, &path, policy, &["Delete", "Recycle", "Retain"]);
    let host_path = spec["hostPath"]["path"].as_str();
    if policy == Some("Recycle") && host_path.is_some_and(|it| std::path::Path::new(it) == "/") {
        let detail = "may not be 'recycle' for a hostPath mount of '/'";
        errors.push(FieldError::forbidden(&path, detail));
    }
    if !spec["volumeAttributesClassName"].is_null() {
        if spec["volumeAttributesClassName"] == "" {
            let path = Path::new("spec.volumeAttributesClassName");
            errors.push(FieldError::required(&path, "an empty string is disallowed"));
        }
        if spec["csi"].is_null() {
            let detail = "has to be specified when using volumeAttributesClassName";
            errors.push(FieldError::required(&Path::new("spec.csi"), detail));
        }
    }
}

fn sources(spec: &Value) -> impl Iterator<Item = (&str, &Value)> {
    entries(spec).filter(|(name, _)| !SETTINGS.contains(name))
}

fn validate_source(spec: &Value, errors: &mut ErrorList) {
    let root = Path::new("spec");
    if sources(spec).next().is_none() {
        errors.push(FieldError::required(&root, "must specify a volume type"));
    }
    for (name, _) in sources(spec).filter(|(name, _)| !SOURCES.contains(name)) {
        let detail = "in-tree volume plugins are not supported: only csi, hostPath, local and nfs are stored";
        errors.push(FieldError::forbidden(&root.child(name), detail));
    }
    let mut given = SOURCES.into_iter().filter(|name| !spec[name].is_null());
    let Some(name) = given.next() else { return };
    for other in given {
        let detail = "may not specify more than 1 volume type";
        errors.push(FieldError::forbidden(&root.child(other), detail));
    }
    if name == "csi" {
        return;
    }
    let (source, path) = (&spec[name], root.child(name));
    let directory = text(&source["path"]);
    let invalid = |detail| FieldError::invalid(&path.child("path"), directory, detail);
    if directory.is_empty() {
        errors.push(FieldError::required(&path.child("path"), ""));
    }
    if name == "nfs" {
        if text(&source["server"]).is_empty() {
            errors.push(FieldError::required(&path.child("server"), ""));
        }
        if !directory.starts_with('/') {
            errors.push(invalid("must be an absolute path"));
        }
    } else if directory.split('/').any(|part| part == "..") {
        errors.push(invalid("must not contain '..'"));
    }
    one_of_or_none(
        errors,
        &path.child("type"),
        source["type"].as_str(),
        &HOST_PATH_TYPES,
    );
    if name == "local" && spec["nodeAffinity"].is_null() {
        let detail = "Local volume requires node affinity";
        errors.push(FieldError::required(&root.child("nodeAffinity"), detail));
    }
}

fn validate_csi(csi: &CSIPersistentVolumeSource, errors: &mut ErrorList) {
    let path = Path::new("spec.csi");
    csi_driver(&csi.driver, &path.child("driver"), errors);
    if csi.volume_handle.is_empty() {
        errors.push(FieldError::required(&path.child("volumeHandle"), ""));
    }
    for (field, secret) in [
        (
            "controllerPublishSecretRef",
            &csi.controller_publish_secret_ref,
        ),
        (
            "controllerExpandSecretRef",
            &csi.controller_expand_secret_ref,
        ),
        ("nodePublishSecretRef", &csi.node_publish_secret_ref),
        ("nodeExpandSecretRef", &csi.node_expand_secret_ref),
    ] {
        let Some(secret) = secret else { continue };
        let mut check = |part, value: &Option<String>, rule: fn(&str) -> Vec<String>| {
            let path = path.child(field).child(part);
            match value {
                Some(value) => invalid_each(errors, &path, value, rule(value)),
                None => errors.push(FieldError::required(&path, "")),
            }
        };
        check("name", &secret.name, names::dns1123_subdomain);
        check("namespace", &secret.namespace, names::dns1123_label);
    }
}

fn validate_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    const EXPAND_SECRET: &str = "controllerExpandSecretRef";
    let mut comparable = new.clone();
    // The secret for expansion may be added later.
    if let Some(csi) = comparable.get_mut("csi").and_then(Value::as_object_mut)
        && old["csi"][EXPAND_SECRET].is_null()
    {
        csi.remove(EXPAND_SECRET);
    }
    if !sources(&comparable).eq(sources(old)) {
        errors.push(FieldError::forbidden(
            &Path::new("spec.persistentvolumesource"),
            "spec.persistentvolumesource is immutable after creation",
        ));
    }
    for field in ["volumeMode", "nodeAffinity"] {
        if !old[field].is_null() {
            immutable(errors, &Path::new(field), &new[field], &old[field]);
        }
    }
    if !old["volumeAttributesClassName"].is_null() && new["volumeAttributesClassName"].is_null() {
        errors.push(FieldError::forbidden(
            &Path::new("spec.volumeAttributesClassName"),
            "update from non-nil value to nil is forbidden",
        ));
    }
}

static TABLE: Printer = Printer {
    columns: &[
        NAME,
        column("Capacity", "string", "Size of the volume."),
        column("Access Modes", "string", "Ways in which it can be mounted."),
        column(
            "Reclaim Policy",
            "string",
            "What happens when its claim is deleted.",
        ),
        column("Status", "string", "Phase of the volume."),
        column("Claim", "string", "The claim that it is bound to."),
        column("StorageClass", "string", "Its storage class."),
        column(
            "VolumeAttributesClass",
            "string",
            "Its volume attributes class.",
        ),
        column("Reason", "string", "Reason of a failure."),
        AGE,
        wide("VolumeMode", "string", "Filesystem or Block."),
    ],
    cells,
    conditions: no_conditions,
};

fn cells(object: &Object, now: Timestamp) -> Vec<Value> {
    let spec = at(object, "/spec");
    let reference = &spec["claimRef"];
    let bound_to = reference.is_object().then(|| {
        format!(
            "{}/{}",
            text(&reference["namespace"]),
            text(&reference["name"])
        )
    });
    vec![
        name(object),
        text(&spec["capacity"]["storage"]).into(),
        claim::short_modes(items(&spec["accessModes"])).into(),
        text(&spec["persistentVolumeReclaimPolicy"]).into(),
        claim::phase(object).into(),
        bound_to.unwrap_or_default().into(),
        pintle_kube_types::quota::storage_class(object).into(),
        or(text(&spec["volumeAttributesClassName"]), "<unset>").into(),
        text(at(object, "/status/reason")).into(),
        age(object, now),
        text(&spec["volumeMode"]).into(),
    ]
}
