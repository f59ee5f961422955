//! Defaults and validation of the built-in kinds, through their descriptors.

use std::sync::Arc;

use pintle_api::registry::Resource;
use pintle_api::registry::strategy::Change;
use pintle_kube_types::{ErrorList, GroupVersionKind, Object};

mod defaults;
mod ratchet;
mod validation;

fn resource(gvk: &GroupVersionKind) -> Arc<Resource> {
    super::registry()
        .lookup_kind(&gvk.group, &gvk.version, &gvk.kind)
        .unwrap()
}

fn apply_defaults(gvk: &GroupVersionKind, object: &mut Object) {
    resource(gvk).apply_defaults(object);
}

fn validate_create(gvk: &GroupVersionKind, object: &Object) -> ErrorList {
    resource(gvk).validate(object, Change::Create)
}

fn validate_update(gvk: &GroupVersionKind, new: &Object, old: &Object) -> ErrorList {
    resource(gvk).validate(new, Change::Update(old))
}

fn validate_status_update(gvk: &GroupVersionKind, new: &Object, old: &Object) -> ErrorList {
    resource(gvk).validate(new, Change::Status(old))
}
