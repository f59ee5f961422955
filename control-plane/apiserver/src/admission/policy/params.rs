//! The parameters of a policy: objects of any served kind, which a binding selects by name or by labels.

use std::sync::Arc;

use pintle_api::admission::Review;
use pintle_api::registry::{Registry, Resource};
use pintle_api::storage::key;
use pintle_kube_codec::Codec as _;
use pintle_kube_types::lookup::{at, text};
use pintle_kube_types::{GroupVersionKind, LabelSelector, Object, Status};
use serde_json::Value;

/// A policy's `paramKind`.
#[derive(PartialEq, Eq)]
pub(super) struct ParamKind(pub(super) GroupVersionKind);

impl ParamKind {
    pub(super) fn of(policy: &Object) -> Option<Self> {
        let kind = policy.pointer("/spec/paramKind")?;
        GroupVersionKind::from_api_version(text(&kind["apiVersion"]), text(&kind["kind"])).map(Self)
    }

    pub(super) fn resolve(&self, registry: &Registry) -> Result<Arc<Resource>, Status> {
        let GroupVersionKind {
            group,
            version,
            kind,
        } = &self.0;
        registry.lookup_kind(group, version, kind).ok_or_else(|| {
            Status::bad_request(format!(
                "failed to find resource referenced by paramKind: '{group}/{version}, Kind={kind}'"
            ))
        })
    }
}

/// A binding's `paramRef`.
pub(super) struct ParamRef {
    pub(super) namespace: Option<String>,
    /// Without a name, the selector decides.
    pub(super) name: Option<String>,
    selector: LabelSelector,
    denies_if_missing: bool,
}

impl ParamRef {
    pub(super) fn of(binding: &Object) -> Option<Self> {
        let reference = binding.pointer("/spec/paramRef")?;
        let field =
            |name: &str| Some(text(&reference[name]).to_owned()).filter(|it| !it.is_empty());
        let selector =
            k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector::from_json_value(at(
                binding,
                "/spec/paramRef/selector",
            ));
        Some(Self {
            namespace: field("namespace"),
            name: field("name"),
            selector: LabelSelector::from_typed(selector.ok().as_ref())
                .unwrap_or_else(|_| LabelSelector::nothing()),
            denies_if_missing: reference["parameterNotFoundAction"] == "Deny",
        })
    }

    /// The parameters for a request, in the version of `resource`.
    pub(super) async fn collect(
        &self,
        resource: &Resource,
        review: &Review<'_>,
    ) -> Result<Vec<Value>, Status> {
        let namespace = match (resource.namespaced, self.namespace.as_deref()) {
            (true, given) => Some(given.or(review.namespace()).ok_or_else(|| {
                Status::bad_request(
                    "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources",
                )
            })?),
            (false, None) => None,
            (false, Some(_)) => {
                return Err(Status::bad_request(
                    "paramRef.namespace must not be provided for a cluster-scoped `paramKind`",
                ));
            }
        };
        let (storage, prefix) = (review.context.storage(), &resource.prefix);
        // The watch cache may lack a parameter that the client has just written.
        storage.wait_for(storage.store().revision()).await?;
        let cache = storage.hub().resource(prefix);
        let mut entries = if let Some(name) = &self.name {
            Vec::from_iter(cache.get(&key::object(prefix, namespace, name)))
        } else {
            let mut entries = cache.snapshot(&key::scope(prefix, namespace)).entries;
            entries.retain(|entry| {
                let selectable = entry.selectable(&resource.fields);
                self.selector.matches_by(|name| selectable.label(name))
            });
            entries
        };
        if entries.is_empty() && self.denies_if_missing {
            return Err(Status::bad_request(
                "no params found for policy binding with `Deny` parameterNotFoundAction",
            ));
        }
        for entry in &mut entries {
            *entry = entry.load().await?;
        }
        if let Some(converter) = &resource.converter {
            converter.serve(&mut entries).await?;
        }
        let objects = entries.iter().map(|entry| entry.object_with_version());
        objects.map(|it| it.map(Object::into_value)).collect()
    }
}
