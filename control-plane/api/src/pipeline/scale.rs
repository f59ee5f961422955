//! The `scale` subresource: the replicas of a workload as `autoscaling/v1` Scale.

use pintle_kube_codec::Codec;
use pintle_kube_types::status::Status;
use pintle_kube_types::{
    ErrorList, FieldError, GroupKind, GroupVersionKind, LabelSelector, Object, Path, schema,
};
use serde_json::{Value, json};

use super::conform::check_name;
use super::write::{Missing, ParsedPatch};
use crate::pipeline::Core;
use crate::registry::{Attributes, ScalePaths};
use crate::request::options::{PatchKind, WriteOptions, json_type};
use crate::storage::stored::Stored;

const SCALE: GroupVersionKind = GroupVersionKind::of("autoscaling", "v1", "Scale");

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
        .collect();
    let at = |path: &str| workload.get_path(&segments(path));
    let selector = at(&paths.selector)
        .and_then(selector_text)
        .unwrap_or_default();
    let count = |path: &str| at(path).cloned().unwrap_or(json!(0));
    let mut scale = Object::of_kind(&SCALE);
    scale
        .0
        .insert("metadata".to_owned(), Value::Object(metadata));
    scale.set_path(&["spec", "replicas"], count(&paths.spec_replicas));
    scale.set_path(&["status", "replicas"], count(&paths.status_replicas));
    scale.set_path(&["status", "selector"], json!(selector));
    scale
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
        self.scale(paths, attributes, options, |_| Ok(scale.clone()))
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
        let patch = ParsedPatch::parse(kind, body)?;
        self.scale(paths, attributes, options, |scale| {
            let value = patch.apply(
                &schema::of::<k8s_openapi::api::autoscaling::v1::Scale>(),
                &scale.to_value(),
            )?;
            Object::from_value(value)
                .ok_or_else(|| Status::bad_request("the patched Scale is no object"))
        })
        .await
    }

    async fn scale(
        &self,
        paths: &ScalePaths,
        attributes: &Attributes,
        options: &WriteOptions,
        make: impl Fn(&Object) -> Result<Object, Status> + Send + Sync,
    ) -> Result<Stored, Status> {
        let name = attributes.name()?;
        let workload = Attributes {
            subresource: None,
            ..attributes.clone()
        };
        let stored = self
            .mutate(&workload, options, Missing::NotFound, |old| {
                let old = old.cloned().unwrap_or_default();
                let mut scale = make(&view(paths, &old))?;
                check_name(attributes, &mut scale)?;
                let replicas = replicas(name, &scale)?;
                let mut new = old;
                new.set_path(&segments(&paths.spec_replicas), json!(replicas));
                new.set_resource_version(scale.resource_version());
                Ok((new, Vec::new()))
            })
            .await?;
        Ok(
            Stored::of(&view(paths, &stored.object()?), stored.revision())
                .with_warnings(stored.warnings().to_vec()),
        )
    }
}

fn replicas(name: &str, scale: &Object) -> Result<i32, Status> {
    let given = scale.get_path(&["spec", "replicas"]);
    let path = Path::new("spec").child("replicas");
    let refused = |error: FieldError| {
        Status::invalid(
            &GroupKind::new("autoscaling", "Scale"),
            name,
            &ErrorList(vec![error]),
        )
    };
    match given {
        None | Some(Value::Null) => Ok(0),
        Some(value) => match value.as_i64().and_then(|count| i32::try_from(count).ok()) {
            Some(count) if count >= 0 => Ok(count),
            Some(_) => Err(refused(FieldError::invalid(
                &path,
                value,
                "must be greater than or equal to 0",
            ))),
            None => Err(Status::bad_request(format!(
                "Scale in version \"v1\" cannot be handled as a Scale: json: cannot unmarshal {} into Go struct field ScaleSpec.spec.replicas of type int32",
                json_type(value),
            ))),
        },
    }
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
