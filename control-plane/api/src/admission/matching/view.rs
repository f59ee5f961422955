//! Objects as webhooks and policies see them, and the way back for their changes.

use pintle_kube_types::patch::apply::ManagedFields;
use pintle_kube_types::schema::{self, KindSchema};
use pintle_kube_types::{Object, Status};
use serde_json::Value;

use super::Match;
use crate::admission::Review;
use crate::conform::{Decoding, canonical, check_fields, check_kind, conform, normalise};
use crate::registry::{Action, Resource};

impl Match {
    /// The object as webhooks and expressions see it: in this version, with `managedFields`.
    pub async fn object(&self, review: &Review<'_>, object: &Object) -> Result<Object, Status> {
        if !has_own_kind(review) {
            let mut body = normalised_body(review, object.to_value());
            body.set_gvk(&self.kind);
            if body.metadata().is_some() && body.namespace().is_none() {
                body.set_namespace(review.attributes.namespace.as_deref());
            }
            return Ok(body);
        }
        let own = &review.attributes.resource;
        let mut shown = convert(object.clone(), own, &self.resource).await?;
        review.ownership.entries.clone().put(&mut shown);
        Ok(shown)
    }

    /// The same for `review.old`.
    pub async fn old_object(&self, review: &Review<'_>) -> Result<Option<Object>, Status> {
        let Some(mut old) = review.old.cloned() else {
            return Ok(None);
        };
        if !has_own_kind(review) {
            return Ok(Some(old));
        }
        review.ownership.stored_entries()?.put(&mut old);
        let converted = convert(old, &review.attributes.resource, &self.resource).await;
        converted.map(Some)
    }

    /// Replaces `object` with a patched form of what [`object`](Self::object) returned: checks its types, converts it
    /// back, drops unknown fields and applies defaults. Returns whether it changed, and records that for reinvocation.
    pub async fn replace(
        &self,
        review: &mut Review<'_>,
        object: &mut Object,
        patched: Value,
    ) -> Result<bool, Status> {
        let undecodable = |status: Status| Status::internal_error(status.message);
        if !patched.is_object() {
            return Err(Status::internal_error(
                "invalid patch result: expected an object",
            ));
        }
        let own_kind = has_own_kind(review);
        let schema = if own_kind {
            Some(&self.resource.schema).filter(|schema| !schema.is_custom())
        } else {
            body_schema(review)
        };
        if let Some(schema) = schema {
            check_fields(schema, &patched, &Decoding::LENIENT).map_err(undecodable)?;
        }
        let (new, changed) = if own_kind {
            let mut opaque = schema::SchemaReport::default();
            self.resource.strategy.check_opaque(&patched, &mut opaque);
            Decoding::LENIENT
                .enforce(&self.resource.schema, &patched, opaque)
                .map_err(undecodable)?;
            let mut new = Object::from_value(patched).unwrap_or_default();
            if self.resource.is_custom() {
                // Checks the metadata; a wrong type elsewhere fails validation.
                let conformed = conform(&self.resource, new.into_value(), &Decoding::LENIENT);
                new = conformed.map_err(undecodable)?.0;
            }
            check_kind(&self.resource, &mut new).map_err(undecodable)?;
            let entries = ManagedFields::take(&mut new).unwrap_or_default();
            let own = &review.attributes.resource;
            let mut new = canonical(&self.resource, new);
            if own.gvk() != self.kind {
                new = canonical(own, convert(new, &self.resource, own).await?);
            }
            let edited = review.ownership.replace(entries);
            // Built-in plugins may have left zero values.
            let changed = edited || (new != *object && new != normalise(own, object.clone()));
            (new, changed)
        } else {
            let new = normalised_body(review, patched);
            let changed = new != self.object(review, object).await?;
            (new, changed)
        };
        *object = new;
        if changed {
            review.reinvocation.changed();
        }
        Ok(changed)
    }
}

/// Whether the object is of the resource's kind, unlike a Scale, an Eviction or the options of a connect.
fn has_own_kind(review: &Review<'_>) -> bool {
    let attributes = review.attributes;
    let subresource = attributes.subresource.as_deref();
    subresource
        .and_then(|name| attributes.resource.subresource(name))
        .is_none_or(|it| matches!(it.action, Action::Status | Action::Part(_)))
}

fn body_schema<'a>(review: &Review<'a>) -> Option<&'a KindSchema> {
    let attributes = review.attributes;
    let name = attributes.subresource.as_deref()?;
    attributes.resource.subresource(name)?.schema.as_ref()
}

fn normalised_body(review: &Review<'_>, mut body: Value) -> Object {
    if let Some(kind) = body_schema(review) {
        schema::normalise(kind.get(), &mut body);
    }
    Object::from_value(body).unwrap_or_default()
}

/// Converts between two resources that share their storage.
async fn convert(object: Object, from: &Resource, to: &Resource) -> Result<Object, Status> {
    let mut objects = [object];
    if (&from.group, &from.version) != (&to.group, &to.version)
        && let Some(converter) = to.converter.as_ref().or(from.converter.as_ref())
    {
        let version = to.api_version();
        converter.conversion.convert(&mut objects, &version).await?;
    }
    let [mut object] = objects;
    object.set_gvk(&to.gvk());
    Ok(object)
}
