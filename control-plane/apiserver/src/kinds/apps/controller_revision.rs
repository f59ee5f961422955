//! The ControllerRevision kind.

use k8s_openapi::api::apps::v1::ControllerRevision;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Change, Rules, Strategy};
use pintle_api::table::format::NONE;
use pintle_api::table::{AGE, NAME, PrinterColumn, column};
use pintle_kube_types::access::controller_among;
use pintle_kube_types::validation::{immutable, not_negative};
use pintle_kube_types::{ErrorList, FieldError, Object, Path};
use serde_json::Value;

pub(crate) fn resource() -> Resource {
    Resource::of::<ControllerRevision>(ControllerRevisionStrategy, TABLE)
}

struct ControllerRevisionStrategy;

impl Strategy for ControllerRevisionStrategy {
    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        RULES.validate(new, change, errors);
    }
}

const RULES: Rules<ControllerRevision> = Rules {
    create: |new, errors| {
        revision(new, errors);
        let detail = match &new.data.0 {
            Value::Null => "data is mandatory",
            Value::Object(_) => return,
            _ => "data must be a valid JSON object",
        };
        errors.push(FieldError::required(&Path::new("data"), detail));
    },
    update: |new, old, errors| {
        revision(new, errors);
        immutable(errors, &Path::new("data"), &new.data, &old.data);
    },
    status: |_, _, _| {},
};

fn revision(revision: &ControllerRevision, errors: &mut ErrorList) {
    let number = revision.revision.unwrap_or(0);
    not_negative(errors, &Path::new("revision"), number);
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("Controller", "string", "Object this is a revision of.").with(controller),
    column("Revision", "string", "Number of the revision.").number("/revision"),
    AGE,
];

fn controller(object: &Object) -> Value {
    let owners = object.owner_references();
    let controller = controller_among(&owners).map_or_else(
        || NONE.to_owned(),
        |owner| {
            let kind = owner.kind.to_lowercase();
            match owner.api_version.split_once('/') {
                Some((group, _)) => format!("{kind}.{group}/{}", owner.name),
                None => format!("{kind}/{}", owner.name),
            }
        },
    );
    controller.into()
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use pintle_api::table::Table as _;

    use super::*;
    use serde_json::json;

    #[test]
    fn a_revision_names_its_controller() {
        let object = Object::from_value(json!({
            "metadata": {"name": "r", "ownerReferences": [{"apiVersion": "apps/v1",
                "kind": "DaemonSet", "name": "d", "uid": "u", "controller": true}]},
            "revision": 4,
        }))
        .unwrap();
        let cells = TABLE.cells(&object, Timestamp::UNIX_EPOCH);
        assert_eq!(
            cells[1..],
            [json!("daemonset.apps/d"), json!(4), json!("<unknown>")]
        );
    }
}
