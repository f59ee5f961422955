//! The `scale` subresource: the replicas of a workload as `autoscaling/v1` Scale.

use std::sync::LazyLock;

use k8s_openapi::api::autoscaling::v1::Scale;
use pintle_kube_codec::Codec;
use pintle_kube_types::defaults::default;
use pintle_kube_types::object::object_entry;
use pintle_kube_types::patch::apply::{self, ApplyError};
use pintle_kube_types::schema::KindSchema;
use pintle_kube_types::status::Status;
use pintle_kube_types::{ErrorList, FieldError, GroupKind, LabelSelector, Object, Path, schema};
use pintle_util::sort::CollectTree as _;
use serde_json::{Value, json};

use super::manager::Manager;
use super::patch::{ParsedPatch, PatchBody};
use super::write::Missing;
use crate::admission::Review;
use crate::conform::{Decoding, Source, check_fields, check_name};
use crate::pipeline::Core;
use crate::registry::strategy::keep_metadata;
use crate::registry::{Attributes, ScalePaths};
use crate::request::body;
use crate::request::options::{PatchKind, WriteOptions};
use crate::storage::stored::Stored;
use crate::table::format::object_number;
use crate::table::{AGE, NAME, PrinterColumn, column};

static SCALE: LazyLock<KindSchema> = LazyLock::new(KindSchema::of::<Scale>);
const REPLICAS: &[&str] = &["spec", "replicas"];

/// The table of a Scale.
pub(crate) static TABLE: &[PrinterColumn] = &[
    NAME,
    column("Desired", "integer", "Desired replicas.").number("/spec/replicas"),
    column("Available", "integer", "Observed replicas.").number("/status/replicas"),
    AGE,
];

/// A workload's scale; the resourceVersion is the workload's.
pub(super) fn view(paths: &ScalePaths, workload: &Object) -> Object {
    let metadata: serde_json::Map<String, Value> = workload
        .metadata()
        .into_iter()
        .flatten()
        .filter(|(name, _)| {
            matches!(
                name.as_str(),
                "name" | "namespace" | "uid" | "resourceVersion" | "creationTimestamp"
            )
        })
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect_tree();
    let at = |path: &str| workload.get_path(&segments(path));
    let selector = at(&paths.selector)
        .and_then(selector_text)
        .unwrap_or_default();
    let mut scale = json!({
        "apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": metadata,
        "spec": {"replicas": at(&paths.spec_replicas)},
        "status": {"replicas": at(&paths.status_replicas), "selector": selector},
    });
    schema::normalise(SCALE.get(), &mut scale);
    Object::from_value(scale).unwrap_or_default()
}

/// The Scale of a read. Only a custom resource can lack its replica count.
pub(super) fn read(
    attributes: &Attributes,
    paths: &ScalePaths,
    workload: &Object,
) -> Result<Object, Status> {
    if lacks_replicas(attributes, paths, workload) {
        let path = &paths.spec_replicas;
        return Err(Status::internal_error(format!(
            "the spec replicas field \".{path}\" does not exist"
        )));
    }
    Ok(view(paths, workload))
}

fn lacks_replicas(attributes: &Attributes, paths: &ScalePaths, workload: &Object) -> bool {
    attributes.resource.is_custom() && workload.get_path(&segments(&paths.spec_replicas)).is_none()
}

fn segments(path: &str) -> Vec<&str> {
    path.split('.').collect()
}

fn selector_text(selector: &Value) -> Option<String> {
    let typed = match selector {
        Value::String(text) => return Some(text.clone()),
        Value::Object(labels) if labels.values().all(Value::is_string) => {
            Codec::from_json_value(&json!({"matchLabels": labels}))
        }
        _ => Codec::from_json_value(selector),
    };
    Some(
        LabelSelector::from_typed(Some(&typed.ok()?))
            .ok()?
            .to_string(),
    )
}

impl Core {
    pub(super) async fn update_scale(
        &self,
        paths: &ScalePaths,
        attributes: &Attributes,
        options: &WriteOptions,
        scale: &Object,
    ) -> Result<Stored, Status> {
        let manager = self.manager(attributes, options, None)?;
        let scale = conform(attributes, scale.to_value(), &Decoding::LENIENT)?;
        self.scale(paths, attributes, &manager, |old| {
            Ok(scaled(paths, old, &scale))
        })
        .await
    }

    pub(super) async fn patch_scale(
        &self,
        paths: &ScalePaths,
        attributes: &Attributes,
        options: &WriteOptions,
        kind: PatchKind,
        body: &[u8],
    ) -> Result<Stored, Status> {
        let manager = self.manager(attributes, options, Some(kind))?;
        if kind == PatchKind::Apply {
            let (mut value, duplicates) = body::decode_configuration(body)?;
            if let Value::Object(root) = &mut value {
                default(object_entry(root, "metadata"), "name", attributes.name()?);
            }
            let decoding =
                Decoding::new(Source::Apply(body), &duplicates, options.field_validation);
            let scale = conform(attributes, value, &decoding)?;
            let schema = attributes.resource.schema.get();
            return self
                .scale(paths, attributes, &manager, |old| {
                    Ok(applied(paths, schema, &manager, old, &scale)?)
                })
                .await;
        }
        let patch = ParsedPatch::new(kind, PatchBody::Text(body))?;
        self.scale(paths, attributes, &manager, |old| {
            let value = patch.apply(SCALE.get(), view(paths, old))?;
            let scale = conform(attributes, value, &patch.decoding(options.field_validation))?;
            if lacks_replicas(attributes, paths, old) && scale.get_path(REPLICAS).is_none() {
                let path = &paths.spec_replicas;
                return Err(Status::bad_request(format!(
                    "the spec replicas field \".{path}\" cannot be empty"
                )));
            }
            Ok(scaled(paths, old, &scale))
        })
        .await
    }

    /// The mutating phase of a write to `scale`: admission sees the Scale, not the workload.
    pub(super) async fn mutate_scale(
        &self,
        paths: &ScalePaths,
        review: &mut Review<'_>,
        workload: &mut Object,
    ) -> Result<(), Status> {
        let mut scale = view(paths, workload);
        let requested = object_number(&scale, "/spec/replicas");
        self.admission.mutate(review, &mut scale).await?;
        let replicas = object_number(&scale, "/spec/replicas");
        if replicas != requested {
            workload.set_path(&segments(&paths.spec_replicas), replicas.into());
        }
        Ok(())
    }

    async fn scale(
        &self,
        paths: &ScalePaths,
        attributes: &Attributes,
        manager: &Manager<'_>,
        make: impl Fn(&Object) -> Result<Object, Status> + Send + Sync,
    ) -> Result<Stored, Status> {
        let stored = self
            .mutate(attributes, manager, Missing::NotFound, |old| {
                Ok((make(old.unwrap_or(&Object::default()))?, Vec::new()))
            })
            .await?;
        Ok(
            Stored::of(&view(paths, &stored.object()?), stored.revision())
                .with_warnings(stored.warnings().to_vec()),
        )
    }
}

/// Checks and validates a Scale.
fn conform(
    attributes: &Attributes,
    value: Value,
    decoding: &Decoding<'_>,
) -> Result<Object, Status> {
    if let Some(kind) = value["kind"]
        .as_str()
        .filter(|kind| !matches!(*kind, "" | "Scale"))
    {
        return Err(Status::bad_request(format!(
            "invalid kind {kind:?}: expected Scale"
        )));
    }
    let version = value["apiVersion"].as_str().unwrap_or_default();
    if !matches!(version, "" | "autoscaling/v1") {
        return Err(Status::bad_request(format!(
            "the API version in the data ({version}) does not match the expected API version (autoscaling/v1)"
        )));
    }
    check_fields(&SCALE, &value, decoding)?;
    let mut scale = Object::from_value(value).unwrap_or_default();
    check_name(attributes, &mut scale)?;
    let replicas = object_number(&scale, "/spec/replicas");
    if replicas < 0 {
        let error = FieldError::invalid(
            &Path::new("spec").child("replicas"),
            replicas,
            "must be greater than or equal to 0",
        );
        return Err(Status::invalid(
            &GroupKind::new("autoscaling", "Scale"),
            attributes.name()?,
            &ErrorList(vec![error]),
        ));
    }
    Ok(scale)
}

/// The workload with the replica count and the preconditions of a Scale.
fn scaled(paths: &ScalePaths, workload: &Object, scale: &Object) -> Object {
    let mut new = workload.clone();
    new.set_path(
        &segments(&paths.spec_replicas),
        object_number(scale, "/spec/replicas").into(),
    );
    if let Some(version) = scale.resource_version().filter(|it| *it != "0") {
        new.set_resource_version(Some(version));
    }
    new.set_uid(scale.uid());
    new
}

/// Applies a Scale as a configuration of its workload, whose managers share the replica count.
fn applied(
    paths: &ScalePaths,
    schema: &schema::Schema,
    manager: &Manager<'_>,
    workload: &Object,
    scale: &Object,
) -> Result<Object, ApplyError> {
    let (path, write) = (segments(&paths.spec_replicas), manager.write());
    let mut configuration = Object::default();
    if let Some(replicas) = scale.get_path(REPLICAS) {
        configuration.set_path(&path, replicas.clone());
    }
    let mut result = apply::apply(
        Some(workload),
        &configuration,
        schema,
        &write,
        manager.options.force,
    );
    if let Err(ApplyError::Conflicts(conflicts)) = &mut result {
        for conflict in conflicts {
            if let Some(owner) = conflict.manager.strip_suffix(write.api_version) {
                conflict.manager = format!("{owner}autoscaling/v1");
            }
        }
    }
    let result = result?;
    let mut new = scaled(paths, workload, scale);
    new.set_path(&path, result.get_path(&path).cloned().unwrap_or(json!(0)));
    keep_metadata(&mut new, &result, "managedFields");
    Ok(new)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_may_be_label_maps_or_text() {
        for selector in [json!({"app": "web"}), json!("app=web")] {
            assert_eq!(selector_text(&selector).as_deref(), Some("app=web"));
        }
    }

    #[test]
    fn the_scale_of_a_workload() {
        let workload = Object::from_value(json!({
            "metadata": {"name": "web", "namespace": "x", "uid": "u", "labels": {"a": "b"}},
            "spec": {"replicas": 3, "selector": {"matchLabels": {"app": "web"}}},
            "status": {"replicas": 2},
        }))
        .expect("an object");
        let scale = view(&ScalePaths::default(), &workload).to_value();
        assert_eq!(
            scale,
            json!({
                "kind": "Scale", "apiVersion": "autoscaling/v1",
                "metadata": {"name": "web", "namespace": "x", "uid": "u"},
                "spec": {"replicas": 3},
                "status": {"replicas": 2, "selector": "app=web"},
            })
        );
    }
}
