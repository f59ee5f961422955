//! The ResourceQuota kind.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ResourceQuota;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Caller, Change, Strategy};
use pintle_api::storage::key;
use pintle_api::storage::persist::{Effects, Storage};
use pintle_api::table::format::{age, name, or};
use pintle_api::table::{AGE, NAME, Printer, column, no_conditions};
use pintle_kube_types::lookup::{at, entries, items, text};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::validation::IMMUTABLE;
use pintle_kube_types::{ErrorList, FieldError, Object, Path, Status, resource_list};
use pintle_store::Op;
use pintle_util::sort::CollectTree as _;
use serde_json::{Map, Value, json};

use crate::kinds::resource_names;

/// Scopes that take only the operator `Exists`.
const BOOLEAN_SCOPES: [&str; 5] = [
    "Terminating",
    "NotTerminating",
    "BestEffort",
    "NotBestEffort",
    "CrossNamespacePodAffinity",
];

pub(crate) fn resource() -> Resource {
    Resource::of::<ResourceQuota>(ResourceQuotaStrategy, &TABLE)
        .short_name("quota")
        .with_status()
        .returns_deleted()
}

struct ResourceQuotaStrategy;

impl Strategy for ResourceQuotaStrategy {
    fn defaults(&self, root: &mut Map<String, Value>) {
        for (part, list) in [("spec", "hard"), ("status", "hard"), ("status", "used")] {
            if let Some(list) = object_entry(root, part).get_mut(list) {
                resource_list::round_up(list);
            }
        }
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        if let Change::Status(_) = change {
            validate_list(new, "status", "hard", errors);
            validate_list(new, "status", "used", errors);
            return;
        }
        validate_list(new, "spec", "hard", errors);
        let spec = at(new, "/spec");
        validate_scopes(spec, errors);
        validate_selector(spec, errors);
        if let Change::Update(old) = change
            && scopes(spec) != scopes(at(old, "/spec"))
        {
            errors.push(FieldError::invalid(
                &Path::new("spec.scopes"),
                &spec["scopes"],
                IMMUTABLE,
            ));
        }
    }

    fn prepare_create(&self, object: &mut Object, _: Caller<'_>) {
        object.set_path(&["status"], json!({}));
    }

    /// Drops usage that the new spec invalidates, so that admission never relies on it.
    fn prepare_update(&self, new: &mut Object, old: &Object, _: Caller<'_>) {
        let rescoped = at(new, "/spec/scopeSelector") != at(old, "/spec/scopeSelector");
        for (name, _) in entries(at(old, "/spec/hard")) {
            if rescoped || at(new, "/spec/hard")[name].is_null() {
                new.remove_path(&["status", "used", name]);
            }
        }
    }

    fn allocate(
        &self,
        _: &Storage,
        new: &mut Object,
        _: Option<&Object>,
    ) -> Result<Effects, Status> {
        let mut effects = Effects::default();
        effects.ops.push(Op::Put {
            key: key::quota_spec(&new.key()),
            value: bytes::Bytes::new(),
            lease: 0,
        });
        Ok(effects)
    }

    fn release(&self, object: &Object) -> Effects {
        let mut effects = Effects::default();
        effects.ops.push(Op::delete(key::quota_spec(&object.key())));
        effects
    }
}

fn validate_list(quota: &Object, part: &str, list: &str, errors: &mut ErrorList) {
    let path = Path::new(part).child(list);
    for (name, amount) in resource_list::parse(at(quota, &format!("/{part}/{list}"))) {
        resource_names::entry(&name, amount, resource_names::for_quota, &path, errors);
    }
}

fn scopes(spec: &Value) -> BTreeSet<&str> {
    items(&spec["scopes"]).iter().map(text).collect_tree()
}

fn is_known(scope: &str) -> bool {
    BOOLEAN_SCOPES.contains(&scope) || matches!(scope, "PriorityClass" | "VolumeAttributesClass")
}

/// Whether a scope can be applied to all the standard resources of `spec.hard`.
fn fits(scope: &str, spec: &Value) -> bool {
    entries(&spec["hard"])
        .filter(|(name, _)| is_known(scope) && resource_names::is_standard_for_quota(name))
        .all(|(name, _)| match scope {
            "BestEffort" => name == "pods",
            "VolumeAttributesClass" => {
                matches!(name, "persistentvolumeclaims" | "requests.storage")
            }
            _ => matches!(name.rsplit('.').next(), Some("pods" | "cpu" | "memory")),
        })
}

fn conflict(scopes: &BTreeSet<&str>) -> bool {
    ["BestEffort", "Terminating"]
        .into_iter()
        .any(|scope| scopes.contains(scope) && scopes.contains(format!("Not{scope}").as_str()))
}

fn validate_scopes(spec: &Value, errors: &mut ErrorList) {
    let scopes = scopes(spec);
    for (fails, detail) in [
        (
            !scopes.iter().all(|scope| fits(scope, spec)),
            "unsupported scope applied to resource",
        ),
        (!scopes.iter().copied().all(is_known), "unsupported scope"),
        (conflict(&scopes), "conflicting scopes"),
    ] {
        if fails {
            errors.push(FieldError::invalid(
                &Path::new("spec.scopes"),
                &spec["scopes"],
                detail,
            ));
        }
    }
}

fn validate_selector(spec: &Value, errors: &mut ErrorList) {
    let path = Path::new("spec.scopeSelector.matchExpressions");
    let selector = &spec["scopeSelector"];
    let mut scopes = BTreeSet::new();
    for term in items(&selector["matchExpressions"]) {
        let (scope, operator) = (text(&term["scopeName"]), text(&term["operator"]));
        let invalid = |field: &str, detail: &str| {
            FieldError::invalid(&path.child(field), &term[field], detail)
        };
        if !is_known(scope) {
            errors.push(invalid("scopeName", "unsupported scope"));
        }
        if scopes.insert(scope) && !fits(scope, spec) {
            errors.push(FieldError::invalid(
                &path,
                selector,
                "unsupported scope applied to resource",
            ));
        }
        if BOOLEAN_SCOPES.contains(&scope) && operator != "Exists" {
            errors.push(invalid(
                "operator",
                "must be 'Exists' when scope is any of ResourceQuotaScopeTerminating, \
                 ResourceQuotaScopeNotTerminating, ResourceQuotaScopeBestEffort, \
                 ResourceQuotaScopeNotBestEffort or ResourceQuotaScopeCrossNamespacePodAffinity",
            ));
        }
        match (operator, items(&term["values"])) {
            ("In" | "NotIn", [_, ..]) | ("Exists" | "DoesNotExist", []) => {}
            ("In" | "NotIn", _) => errors.push(FieldError::required(
                &path.child("values"),
                "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector",
            )),
            ("Exists" | "DoesNotExist", _) => errors.push(invalid(
                "values",
                "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector",
            )),
            _ => errors.push(invalid("operator", "not a valid selector operator")),
        }
    }
    if conflict(&scopes) {
        errors.push(FieldError::invalid(
            &path,
            &spec["scopes"],
            "conflicting scopes",
        ));
    }
}

static TABLE: Printer = Printer {
    columns: &[
        NAME.column,
        column(
            "Request",
            "string",
            "Used and allowed requests and object counts.",
        ),
        column("Limit", "string", "Used and allowed limits."),
        AGE.column,
    ],
    cells,
    conditions: no_conditions,
};

fn cells(object: &Object, now: Timestamp) -> Vec<Value> {
    let used = at(object, "/status/used");
    let (limits, requests): (Vec<_>, Vec<_>) = resource_list::parse(at(object, "/status/hard"))
        .iter()
        .map(|(name, hard)| format!("{name}: {}/{hard}", or(text(&used[name]), "0")))
        .partition(|cell| cell.starts_with("limits."));
    vec![
        name(object),
        requests.join(", ").into(),
        limits.join(", ").into(),
        age(object, now),
    ]
}
