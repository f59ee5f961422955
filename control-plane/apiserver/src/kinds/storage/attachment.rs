//! The VolumeAttachment kind.

use k8s_openapi::api::storage::v1::VolumeAttachment;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Caller, Change, Strategy, keep_metadata};
use pintle_api::table::{AGE, NAME, PrinterColumn, column};
use pintle_kube_types::lookup::{at, text};
use pintle_kube_types::validation::pod::csi_driver;
use pintle_kube_types::validation::{immutable, invalid_each};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names};
use serde_json::{Value, json};

use super::class::validate_map_size;
use crate::kinds::core::persistent_volume;

const MAX_MESSAGE: usize = 1024;

pub(crate) fn resource() -> Resource {
    Resource::of::<VolumeAttachment>(Attachments, TABLE)
        .with_status()
        .require_resource_version()
        .returns_deleted()
}

struct Attachments;

impl Strategy for Attachments {
    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        if let Change::Status(_) = change {
            return validate_status(at(new, "/status"), errors);
        }
        let (spec, path) = (at(new, "/spec"), Path::new("spec"));
        csi_driver(text(&spec["attacher"]), &path.child("attacher"), errors);
        validate_source(&spec["source"], &path.child("source"), errors);
        let node = text(&spec["nodeName"]);
        let faults = names::dns1123_subdomain(node);
        invalid_each(errors, &path.child("nodeName"), node, faults);
        if let Change::Update(old) = change {
            immutable(errors, &path, spec, at(old, "/spec"));
        }
    }

    fn prepare_create(&self, object: &mut Object, _: Caller<'_>) {
        object.set_path(&["status"], json!({"attached": false}));
    }

    fn prepare_status(&self, new: &mut Object, old: &Object, _: Caller<'_>) {
        for field in ["annotations", "finalizers", "labels", "ownerReferences"] {
            keep_metadata(new, old, field);
        }
    }

    fn reset_by_subresources(&self) -> &'static [&'static [&'static str]] {
        &[&["metadata"], &["spec"]]
    }
}

fn validate_source(source: &Value, path: &Path, errors: &mut ErrorList) {
    const ONE: &str = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
    let (volume, named) = (
        source["persistentVolumeName"].as_str(),
        path.child("persistentVolumeName"),
    );
    match (volume, source.get("inlineVolumeSpec")) {
        (None, None) => errors.push(FieldError::required(path, ONE)),
        (Some(_), Some(_)) => errors.push(FieldError::forbidden(path, ONE)),
        (Some(""), None) => {
            let detail = "must specify non empty persistentVolumeName";
            errors.push(FieldError::required(&named, detail));
        }
        (Some(_), None) => {}
        (None, Some(spec)) => {
            persistent_volume::validate_inline(spec, &path.child("inlineVolumeSpec"), errors);
        }
    }
    if let Some(volume) = volume {
        invalid_each(errors, &named, volume, names::dns1123_subdomain(volume));
    }
}

fn validate_status(status: &Value, errors: &mut ErrorList) {
    let path = Path::new("status.attachmentMetadata");
    validate_map_size(&status["attachmentMetadata"], &path, errors);
    for field in ["attachError", "detachError"] {
        let (error, path) = (&status[field], Path::new("status").child(field));
        if text(&error["message"]).len() > MAX_MESSAGE {
            errors.push(FieldError::too_long(&path.child("message"), MAX_MESSAGE));
        }
        if let Some(code @ ..0) = error["errorCode"].as_i64() {
            let detail = format!("must be between 0 and {}, inclusive", i32::MAX);
            errors.push(FieldError::invalid(&path.child("errorCode"), code, detail));
        }
    }
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("Attacher", "string", "The CSI driver.").text("/spec/attacher"),
    column("PV", "string", "The volume.").text("/spec/source/persistentVolumeName"),
    column("Node", "string", "The node that it is attached to.").text("/spec/nodeName"),
    column("Attached", "boolean", "Whether the driver has attached it.")
        .with(|it| (at(it, "/status/attached") == true).into()),
    AGE,
];
