//! The rules of one version of a custom resource: its schema, its status and its scale.

use std::collections::BTreeSet;
use std::sync::Arc;

use pintle_kube_types::schema::SchemaReport;
use pintle_kube_types::validation::meta;
use pintle_kube_types::{ErrorList, FieldError, Object, Path, json};
use pintle_structural::{Malformed, Operation};
use pintle_util::sort::{CollectTree as _, Tree as _};
use serde_json::{Map, Value};

use super::definition::{ScaleSpec, Version};
use crate::registry::strategy::{Caller, Change, Strategy};

pub(super) struct Custom(pub(super) Arc<Version>);

impl Strategy for Custom {
    fn prune(&self, object: &mut Object, report: Option<&mut SchemaReport>) {
        let Some(report) = report else {
            self.0.prune(object);
            return;
        };
        object
            .0
            .values_mut()
            .for_each(json::whole_floats_to_integers);
        match self.0.structural().prune(object, Malformed::Reject) {
            Ok(pruned) => {
                let unknown = pruned.unknown.iter();
                report
                    .unknown
                    .extend(unknown.map(|path| format!("unknown field {path:?}")));
            }
            Err(error) => report.type_errors.push(error.to_string()),
        }
    }

    fn defaults(&self, root: &mut Map<String, Value>) {
        let mut object = Object(std::mem::take(root));
        self.0.structural().apply_defaults(&mut object);
        *root = object.0;
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        self.validate_and_warn(new, change, errors);
    }

    fn validate_and_warn(
        &self,
        new: &Object,
        change: Change<'_>,
        errors: &mut ErrorList,
    ) -> Vec<String> {
        if let Some(scale) = &self.0.spec.subresources.scale {
            validate_scale(scale, new, change, errors);
        }
        let (operation, known) = match change {
            Change::Create => (Operation::Create, Vec::new()),
            Change::Update(old) => (Operation::Update(old), old.finalizers()),
            Change::Status(old) => (Operation::UpdateStatus(old), old.finalizers()),
        };
        let mut warnings = self.0.structural().validate(new, operation, errors);
        let unqualified: BTreeSet<_> = new
            .finalizers()
            .into_iter()
            .filter(|name| !meta::is_qualified_finalizer(name))
            .collect_tree();
        let known = BTreeSet::from_items(known);
        warnings.extend(unqualified.difference(&known).map(|name| {
            let path = if name.contains('.') { " including a path (/)" } else { "" };
            format!(
                "metadata.finalizers: {name:?}: prefer a domain-qualified finalizer name{path} to avoid accidental conflicts with other finalizer writers"
            )
        }));
        warnings
    }

    fn requires_qualified_finalizers(&self) -> bool {
        false
    }

    fn prepare_create(&self, object: &mut Object, _: Caller<'_>) {
        if self.0.spec.subresources.status.is_some() {
            object.0.remove("status");
        }
    }

    fn prepare_status(&self, new: &mut Object, old: &Object, _: Caller<'_>) {
        new.0.retain(|name, _| name == "status");
        let kept = old.0.iter().filter(|(name, _)| *name != "status");
        new.0
            .extend(kept.map(|(name, value)| (name.clone(), value.clone())));
    }

    fn reset_by_subresources(&self) -> &'static [&'static [&'static str]] {
        &[&["metadata"], &["spec"]]
    }

    fn is_new_generation(&self, new: &Object, old: &Object) -> bool {
        let mut names = new.0.keys().chain(old.0.keys());
        names.any(|name| name != "metadata" && new.0.get(name) != old.0.get(name))
    }
}

fn validate_scale(scale: &ScaleSpec, object: &Object, change: Change<'_>, errors: &mut ErrorList) {
    let at = |path: &str| object.get_path(&path.split('.').skip(1).collect::<Vec<_>>());
    let mistyped = |path: &str, value: &Value, expected: &str| {
        let found = match value {
            Value::Null => "<nil>",
            Value::Bool(_) => "bool",
            Value::Number(number) if number.is_i64() => "int64",
            Value::Number(_) => "float64",
            Value::String(_) => "string",
            Value::Array(_) => "[]interface {}",
            Value::Object(_) => "map[string]interface {}",
        };
        let shown = pintle_kube_types::patch::go_text(value);
        format!("{path} accessor error: {shown} is of the type {found}, expected {expected}")
    };
    let counts = [&scale.spec_replicas, &scale.status_replicas];
    for path in &counts[usize::from(matches!(change, Change::Status(_)))..] {
        let Some(value) = at(path) else { continue };
        let (count, fault) = match value.as_i64() {
            None => (0, mistyped(path, value, "int64")),
            Some(count @ ..0) => (count, "should be a non-negative integer".to_owned()),
            Some(count) if i32::try_from(count).is_ok() => continue,
            Some(count) => (
                count,
                format!("should be less than or equal to {}", i32::MAX),
            ),
        };
        errors.push(FieldError::invalid(&Path::new(path), count, fault));
    }
    let path = &scale.selector;
    if let Some(value) = at(path).filter(|value| !path.is_empty() && !value.is_string()) {
        errors.push(FieldError::invalid(
            &Path::new(path),
            "",
            mistyped(path, value, "string"),
        ));
    }
}
