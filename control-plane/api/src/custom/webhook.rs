//! Conversion webhooks: one `ConversionReview` for a batch of objects, and the checks of its response.

use std::collections::BTreeMap;
use std::time::Duration;

use pintle_kube_types::validation::meta;
use pintle_kube_types::{ErrorList, Object, Path, Status};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::outbound::{Client, Outbound};
use crate::storage::persist::plain_failure;
use crate::table::format::text;

const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RESPONSE_BYTES: usize = 32 << 20;
const V1: &str = "apiextensions.k8s.io/v1";
const KIND: &str = "ConversionReview";

#[derive(Debug)]
pub(super) struct Webhook {
    client: Client,
    /// The `apiVersion` of its reviews.
    review: &'static str,
}

impl Webhook {
    /// The webhook of a CRD's `spec.conversion.webhook`.
    pub(super) fn new(spec: &Value, outbound: &Outbound) -> Self {
        let mut versions = spec["conversionReviewVersions"]
            .as_array()
            .into_iter()
            .flatten();
        let review = versions.find_map(|version| match version.as_str()? {
            "v1" => Some(V1),
            "v1beta1" => Some("apiextensions.k8s.io/v1beta1"),
            _ => None,
        });
        Self {
            client: outbound.webhook(&spec["clientConfig"]),
            review: review.unwrap_or(V1),
        }
    }

    /// Converts objects, none of which is in `api_version`.
    pub(super) async fn convert(
        &self,
        objects: &mut [&mut Object],
        api_version: &str,
    ) -> Result<(), Status> {
        let Some(first) = objects.first() else {
            return Ok(());
        };
        let name = format!(
            "conversion webhook for {}, Kind={}",
            first.api_version(),
            first.kind()
        );
        let failure = |why: String| plain_failure(&format!("{name} {why}"));
        let uid = uuid::Uuid::new_v4().to_string();
        let request = json!({
            "apiVersion": self.review,
            "kind": KIND,
            "request": {"uid": uid, "desiredAPIVersion": api_version, "objects": objects},
        });
        let request = request.to_string();
        let response = self
            .client
            .post_json(request, TIMEOUT, MAX_RESPONSE_BYTES)
            .await;
        let response = response
            .map_err(|error| failure(format!("failed: Post {:?}: {error}", self.client.url())))?;
        let converted = self
            .objects_of(&response, &uid)
            .map_err(|why| failure(format!("failed: {why}")))?;
        if converted.len() != objects.len() {
            let (got, expected) = (converted.len(), objects.len());
            return Err(failure(format!(
                "returned {got} objects, expected {expected}"
            )));
        }
        for (index, (object, converted)) in objects.iter_mut().zip(converted).enumerate() {
            let invalid = |what: &str, why: String| {
                failure(format!("returned invalid {what} at index {index}: {why}"))
            };
            let mut converted = Object::from_value(converted).unwrap_or_default();
            check_identity(object, &converted, api_version)
                .map_err(|why| invalid("converted object", why))?;
            restore_metadata(object, &mut converted)
                .map_err(|why| invalid("metadata in object", why))?;
            **object = converted;
        }
        Ok(())
    }

    /// The converted objects of a successful review.
    fn objects_of(&self, body: &[u8], uid: &str) -> Result<Vec<Value>, String> {
        let mut review: Value =
            serde_json::from_slice(body).map_err(|error| format!("invalid response: {error}"))?;
        // Kubernetes checks neither the type nor the UID of a v1beta1 response.
        let is_checked = self.review == V1;
        let (version, kind) = (text(&review, "/apiVersion"), text(&review, "/kind"));
        if is_checked && (version, kind) != (V1, KIND) {
            return Err(format!(
                "expected webhook response of {V1}, Kind={KIND}, got {version}, Kind={kind}"
            ));
        }
        let response = review.get_mut("response").filter(|it| it.is_object());
        let response = response.ok_or("no response provided")?;
        let echoed = text(response, "/uid");
        if is_checked && echoed != uid {
            return Err(format!("expected response.uid={uid:?}, got {echoed:?}"));
        }
        match (
            text(response, "/result/status"),
            text(response, "/result/message"),
        ) {
            ("Success", _) => {}
            (status, "") => {
                return Err(format!(
                    "response.result.status was '{status}', not 'Success'"
                ));
            }
            (_, message) => return Err(message.to_owned()),
        }
        match response["convertedObjects"].take() {
            Value::Array(objects) => Ok(objects),
            _ => Ok(Vec::new()),
        }
    }
}

fn check_identity(original: &Object, converted: &Object, api_version: &str) -> Result<(), String> {
    for (what, expected, got) in [
        ("groupVersion", api_version, converted.api_version()),
        ("kind", original.kind(), converted.kind()),
    ] {
        if expected != got {
            return Err(format!(
                "invalid {what} (expected {expected}, received {got})"
            ));
        }
    }
    for (what, expected, got) in [
        ("name", original.name(), converted.name()),
        ("namespace", original.namespace(), converted.namespace()),
        ("UID", original.uid(), converted.uid()),
    ] {
        if expected != got {
            let (expected, got) = (expected.unwrap_or_default(), got.unwrap_or_default());
            return Err(format!("must have the same {what}: {expected} != {got}"));
        }
    }
    Ok(())
}

/// A webhook may change labels and annotations; its other changes of the metadata are undone.
fn restore_metadata(original: &Object, converted: &mut Object) -> Result<(), String> {
    type Rule = fn(&BTreeMap<String, String>, &Path, &mut ErrorList);
    let returned = converted
        .metadata()
        .ok_or("missing metadata in converted object")?;
    let mut metadata = original.metadata().cloned().unwrap_or_default();
    for (field, rule) in [
        ("labels", meta::validate_labels as Rule),
        ("annotations", meta::annotations),
    ] {
        let value = returned.get(field).filter(|it| !it.is_null());
        if value == metadata.get(field) {
            continue;
        }
        metadata.remove(field);
        let Some(value) = value else { continue };
        let map = BTreeMap::deserialize(value)
            .map_err(|error| format!("invalid metadata.{field} in converted object: {error}"))?;
        let mut errors = ErrorList::new();
        rule(&map, &Path::new("metadata").child(field), &mut errors);
        if let Some(error) = errors.iter().next() {
            return Err(error.to_string());
        }
        if !map.is_empty() {
            metadata.insert(field.to_owned(), value.clone());
        }
    }
    *converted.metadata_mut() = metadata;
    Ok(())
}
