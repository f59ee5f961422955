//! The PersistentVolume kind.

use k8s_openapi::api::core::v1::PersistentVolume;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Caller, Change, Strategy, decode};
use pintle_api::table::{AGE, NAME, PrinterColumn, column, wide};
use pintle_kube_types::defaults::{default, object_at};
use pintle_kube_types::lookup::{at, entries, items, text};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::storage::{LOCAL_DRIVER, LOCAL_NODE};
use pintle_kube_types::time::format_time;
use pintle_kube_types::validation::pod::csi_driver;
use pintle_kube_types::validation::pod::scheduling::node_selector;
use pintle_kube_types::validation::{
    IMMUTABLE, claim, immutable, iscsi, one_of_or_none, required_name,
};
use pintle_kube_types::volume_move::MOVE;
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names, resource_list};
use pintle_util::sort::Order as _;
use serde_json::{Map, Value, json};

use super::persistent_volume_claim::{class_annotation_warning, phase, short_modes};
use crate::kinds::warnings::{self, UNMOUNTABLE};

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
/// The sources that nodes can mount, in the order in which Kubernetes validates them.
const SOURCES: [&str; 5] = ["hostPath", "nfs", "iscsi", "local", "csi"];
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
const MOUNT_OPTIONS: &str = "volume.beta.kubernetes.io/mount-options";
const TERMS: &str = "/nodeAffinity/required/nodeSelectorTerms";

pub(crate) fn resource() -> Resource {
    Resource::of::<PersistentVolume>(VolumeStrategy, TABLE)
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
        if let Some(iscsi) = object_at(spec, "iscsi") {
            default(iscsi, "iscsiInterface", "default");
        }
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        if let Change::Status(_) = change {
            return;
        }
        let spec = at(new, "/spec");
        validate_settings(spec, errors);
        validate_source(spec, &Path::new("spec"), errors);
        // Earlier releases stored the source unchecked.
        let is_stored =
            matches!(change, Change::Update(old) if iscsi_fields(old).eq(iscsi_fields(new)));
        if !spec["iscsi"].is_null() && !is_stored {
            let name = text(at(new, "/metadata/name"));
            iscsi::persistent(name, &spec["iscsi"], &Path::new("spec.iscsi"), errors);
        }
        if let Some(typed) = decode::<PersistentVolume>(new, errors).and_then(|it| it.spec) {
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
            let mut before = at(old, "/spec").clone();
            // The write that switches a built-in volume to another node.
            if before["csi"]["driver"] == LOCAL_DRIVER
                && old.annotation(MOVE).is_some()
                && old.annotation(LOCAL_NODE) != new.annotation(LOCAL_NODE)
            {
                before["nodeAffinity"].take();
            }
            validate_update(spec, &before, errors);
        }
    }

    fn warnings(&self, object: &Object) -> Vec<String> {
        let spec = at(object, "/spec");
        let mut found: Vec<_> = class_annotation_warning(object).into_iter().collect();
        if object.annotation(MOUNT_OPTIONS).is_some() {
            found.push(format!(
                "metadata.annotations[{MOUNT_OPTIONS}]: deprecated since v1.31; use \"mountOptions\" attribute instead"
            ));
        }
        if spec["persistentVolumeReclaimPolicy"] == "Recycle" {
            found.push(
                "spec.persistentVolumeReclaimPolicy: The Recycle reclaim policy is deprecated. \
                 Instead, the recommended approach is to use dynamic provisioning."
                    .to_owned(),
            );
        }
        for (i, term) in terms(spec).iter().enumerate() {
            let path = format!("spec.nodeAffinity.required.nodeSelectorTerms[{i}]");
            found.extend(warnings::expressions(&path, term));
        }
        for (name, _) in sources(spec).filter(|(name, _)| !SOURCES.contains(name)) {
            found.push(format!("spec.{name}: {UNMOUNTABLE}"));
        }
        found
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
    claim::shared(spec, &Path::new("spec"), errors);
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

/// Validates the volume spec that a VolumeAttachment holds in place of a PersistentVolume's name.
pub(crate) fn validate_inline(spec: &Value, path: &Path, errors: &mut ErrorList) {
    let mut forbid = |field: &str, rule: &str| {
        let detail = format!("{rule} in the context of inline volumes");
        errors.push(FieldError::forbidden(&path.child(field), detail));
    };
    for field in ["claimRef", "capacity", "nodeAffinity", "storageClassName"] {
        if !spec[field].is_null() {
            forbid(field, "may not be specified");
        }
    }
    let field = "persistentVolumeReclaimPolicy";
    if spec.get(field).is_some_and(|policy| policy != "Retain") {
        forbid(field, "may only be Retain");
    }
    let field = "volumeMode";
    if spec.get(field).is_some_and(|mode| mode != "Filesystem") {
        forbid(field, "may not specify volumeMode other than Filesystem");
    }
    if spec["csi"].is_null() {
        let detail = "has to be specified in the context of inline volumes";
        errors.push(FieldError::required(&path.child("csi"), detail));
    }
    claim::access_modes(spec, path, errors);
    validate_source(spec, path, errors);
}

fn sources(spec: &Value) -> impl Iterator<Item = (&str, &Value)> {
    entries(spec).filter(|(name, source)| !SETTINGS.contains(name) && !source.is_null())
}

/// The fields of an `iscsi` source but the one with a default.
fn iscsi_fields(volume: &Object) -> impl Iterator<Item = (&str, &Value)> {
    entries(at(volume, "/spec/iscsi")).filter(|(name, _)| *name != "iscsiInterface")
}

fn terms(spec: &Value) -> &[Value] {
    spec.pointer(TERMS).map_or_default(items)
}

fn validate_source(spec: &Value, root: &Path, errors: &mut ErrorList) {
    let mut given: Vec<_> = sources(spec).map(|(name, _)| name).collect();
    // The other sources come between iscsi and local.
    given.order_by_key(|name| {
        let position = SOURCES.iter().position(|it| it == name);
        position.map_or(5, |position| 2 * position)
    });
    let Some((&name, others)) = given.split_first() else {
        return errors.push(FieldError::required(root, "must specify a volume type"));
    };
    for other in others {
        let detail = "may not specify more than 1 volume type";
        errors.push(FieldError::forbidden(&root.child(other), detail));
    }
    if name == "csi" {
        return validate_csi(&spec[name], &root.child(name), errors);
    }
    if name == "iscsi" || !SOURCES.contains(&name) {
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

fn validate_csi(csi: &Value, path: &Path, errors: &mut ErrorList) {
    csi_driver(text(&csi["driver"]), &path.child("driver"), errors);
    if text(&csi["volumeHandle"]).is_empty() {
        errors.push(FieldError::required(&path.child("volumeHandle"), ""));
    }
    for field in [
        "controllerPublishSecretRef",
        "controllerExpandSecretRef",
        "nodePublishSecretRef",
        "nodeExpandSecretRef",
    ] {
        let Some(secret) = csi.get(field) else {
            continue;
        };
        let mut check = |part: &str, rule: fn(&str) -> Vec<String>| {
            let path = path.child(field).child(part);
            required_name(errors, &path, text(&secret[part]), rule);
        };
        check("name", names::dns1123_subdomain);
        check("namespace", names::dns1123_label);
    }
}

/// The old node affinity, with each deprecated label renamed that the new spec renames to its successor.
fn renamed_affinity(new: &Value, old: &Value) -> Value {
    let mut old = old.clone();
    for (i, term) in terms(new).iter().enumerate() {
        for (j, expression) in items(&term["matchExpressions"]).iter().enumerate() {
            if let Some(key) = old.pointer_mut(&format!("{TERMS}/{i}/matchExpressions/{j}/key"))
                && let Some((successor, _)) = warnings::successor(text(key))
                && expression["key"] == successor
            {
                *key = successor.into();
            }
        }
    }
    old["nodeAffinity"].take()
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
    // Earlier releases stored no default.
    if let Some(iscsi) = comparable.get_mut("iscsi").and_then(Value::as_object_mut)
        && old["iscsi"]["iscsiInterface"].is_null()
        && new["iscsi"]["iscsiInterface"] == "default"
    {
        iscsi.remove("iscsiInterface");
    }
    if !sources(&comparable).eq(sources(old)) {
        errors.push(FieldError::forbidden(
            &Path::new("spec.persistentvolumesource"),
            "spec.persistentvolumesource is immutable after creation",
        ));
    }
    let path = Path::new("volumeMode");
    immutable(errors, &path, &new["volumeMode"], &old["volumeMode"]);
    if !old["nodeAffinity"].is_null() && new["nodeAffinity"] != renamed_affinity(new, old) {
        errors.push(FieldError::invalid(
            &Path::new("nodeAffinity"),
            &new["nodeAffinity"],
            format!("{IMMUTABLE}, except for updating from beta label to GA"),
        ));
    }
    if !old["volumeAttributesClassName"].is_null() && new["volumeAttributesClassName"].is_null() {
        errors.push(FieldError::forbidden(
            &Path::new("spec.volumeAttributesClassName"),
            "update from non-nil value to nil is forbidden",
        ));
    }
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("Capacity", "string", "Size of the volume.").text("/spec/capacity/storage"),
    column("Access Modes", "string", "Access modes of the volume.")
        .with(|it| short_modes(items(at(it, "/spec/accessModes"))).into()),
    column(
        "Reclaim Policy",
        "string",
        "What happens when its claim is deleted.",
    )
    .text("/spec/persistentVolumeReclaimPolicy"),
    column("Status", "string", "Phase of the volume.").with(|it| phase(it).into()),
    column("Claim", "string", "The claim that it is bound to.").with(claim_cell),
    column("StorageClass", "string", "Its storage class.")
        .with(|it| pintle_kube_types::quota::storage_class(it).into()),
    column(
        "VolumeAttributesClass",
        "string",
        "Its volume attributes class.",
    )
    .text_or("/spec/volumeAttributesClassName", "<unset>"),
    column("Reason", "string", "Reason of a failure.").text("/status/reason"),
    AGE,
    wide("VolumeMode", "string", "Filesystem or Block.").text("/spec/volumeMode"),
];

fn claim_cell(object: &Object) -> Value {
    let spec = at(object, "/spec");
    let reference = &spec["claimRef"];
    let bound_to = reference.is_object().then(|| {
        format!(
            "{}/{}",
            text(&reference["namespace"]),
            text(&reference["name"])
        )
    });
    bound_to.unwrap_or_default().into()
}
