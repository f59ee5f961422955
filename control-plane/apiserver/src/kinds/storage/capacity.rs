//! The CSIStorageCapacity kind.

use k8s_openapi::api::storage::v1::CSIStorageCapacity;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Change, Strategy, decode};
use pintle_api::table;
use pintle_kube_types::lookup::{at, entries, text};
use pintle_kube_types::validation::{NOT_NEGATIVE, immutable, invalid_each, meta};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, Quantity, names};

use crate::kinds::warnings;

pub(crate) fn resource() -> Resource {
    Resource::of::<CSIStorageCapacity>(Capacities, &table::DEFAULT).require_resource_version()
}

struct Capacities;

impl Strategy for Capacities {
    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        let Some(typed) = decode::<CSIStorageCapacity>(new, errors) else {
            return;
        };
        if let Some(selector) = &typed.node_topology {
            meta::label_selector(selector, &Path::new("nodeTopology"), errors);
        }
        let (class, path) = (&typed.storage_class_name, Path::new("storageClassName"));
        invalid_each(errors, &path, class, names::dns1123_subdomain(class));
        let amount = text(at(new, "/capacity"));
        if Quantity::parse(amount).is_ok_and(|it| it.is_negative()) {
            let path = Path::new("capacity");
            errors.push(FieldError::invalid(&path, amount, NOT_NEGATIVE));
        }
        if let Change::Update(old) = change {
            for field in ["nodeTopology", "storageClassName"] {
                let (new, old) = (new.0.get(field), old.0.get(field));
                immutable(errors, &Path::new(field), &new, &old);
            }
        }
    }

    fn warnings(&self, object: &Object) -> Vec<String> {
        let topology = at(object, "/nodeTopology");
        let mut found = warnings::expressions("nodeTopology", topology);
        for (key, _) in entries(&topology["matchLabels"]) {
            let advice = warnings::label(key);
            found.extend(advice.map(|it| format!("nodeTopology.matchLabels.{key}: {it}")));
        }
        found
    }
}
