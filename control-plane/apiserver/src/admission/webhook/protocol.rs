//! One `AdmissionReview` exchange, and the checks of its response.

use std::collections::BTreeMap;

use base64::Engine as _;
use pintle_api::outbound;
use pintle_kube_types::lookup::text;
use pintle_kube_types::{Object, Reason, Status};
use pintle_reason::WEBHOOK_DENIED;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{Phase, View, Webhook};

/// Fits a patch that replaces the largest object, in base64.
const MAX_RESPONSE_BYTES: usize = 8 << 20;
const V1: &str = "admission.k8s.io/v1";

/// A call that gave no verdict; the failure policy applies.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("could not create admission objects: {0}")]
    Encode(serde_json::Error),
    #[error("failed to call webhook: Post {url:?}: {error}")]
    Call { url: String, error: outbound::Error },
    #[error("received invalid webhook response: {0}")]
    Invalid(String),
    #[error("received undecodable patch in webhook response: {0}")]
    Patch(String),
}

/// A well-formed response.
pub(super) struct Verdict {
    /// The JSON patch of an allowed request if it has operations, or the denial.
    pub(super) result: Result<Option<Vec<u8>>, Status>,
    pub(super) warnings: Vec<String>,
    pub(super) annotations: BTreeMap<String, String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RequestReview<'a> {
    kind: &'a str,
    api_version: &'a str,
    request: Request<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Request<'a> {
    uid: &'a str,
    #[serde(flatten)]
    attributes: &'a Value,
    object: Option<&'a Object>,
    old_object: Option<&'a Object>,
}

/// As in Go, null stands for any absent field.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ResponseReview {
    kind: Option<String>,
    api_version: Option<String>,
    response: Option<Response>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    uid: Option<String>,
    allowed: Option<bool>,
    #[serde(default)]
    status: Value,
    patch: Option<String>,
    patch_type: Option<String>,
    audit_annotations: Option<BTreeMap<String, String>>,
    warnings: Option<Vec<String>>,
}

pub(super) async fn call(webhook: &Webhook, view: &View) -> Result<Verdict, Error> {
    let uid = uuid::Uuid::new_v4().to_string();
    let review = RequestReview {
        kind: "AdmissionReview",
        api_version: &webhook.api_version,
        request: Request {
            uid: &uid,
            attributes: &view.request,
            object: view.object.as_ref(),
            old_object: view.old.as_ref(),
        },
    };
    let body = serde_json::to_vec(&review).map_err(Error::Encode)?;
    let (client, timeout) = (&webhook.client, webhook.timeout);
    let response = client.post_json(body, timeout, MAX_RESPONSE_BYTES).await;
    let response = response.map_err(|error| Error::Call {
        url: format!("{}?timeout={}s", client.url(), timeout.as_secs()),
        error,
    })?;
    let review = serde_json::from_slice(&response);
    let review = review.map_err(|error| Error::Invalid(format!("json parse error: {error}")))?;
    let response = check(webhook, &uid, review).map_err(Error::Invalid)?;
    let result = match (response.allowed, webhook.phase, &response.patch) {
        (Some(true), Phase::Mutating, Some(patch)) => Ok(decode_patch(patch)?),
        (Some(true), ..) => Ok(None),
        _ => Err(denial(&webhook.name, &response.status)),
    };
    Ok(Verdict {
        result,
        warnings: response.warnings.unwrap_or_default(),
        annotations: response.audit_annotations.unwrap_or_default(),
    })
}

fn check(webhook: &Webhook, uid: &str, review: ResponseReview) -> Result<Response, String> {
    let response = review.response.ok_or("webhook response was absent")?;
    if webhook.api_version != V1 {
        // v1beta1 requires nothing else.
        return Ok(response);
    }
    let found = response.uid.as_deref().unwrap_or_default();
    if found != uid {
        return Err(format!("expected response.uid={uid:?}, got {found:?}"));
    }
    let (version, kind) = (
        review.api_version.unwrap_or_default(),
        review.kind.unwrap_or_default(),
    );
    if version != V1 || kind != "AdmissionReview" {
        return Err(format!(
            "expected webhook response of {V1}, Kind=AdmissionReview, got {}, Kind={}",
            version.escape_debug(),
            kind.escape_debug()
        ));
    }
    let has_patch = response.patch.as_ref().is_some_and(|it| !it.is_empty());
    let fault = match (webhook.phase, has_patch, response.patch_type.as_deref()) {
        (_, false, None) | (Phase::Mutating, true, Some("JSONPatch")) => return Ok(response),
        (Phase::Mutating, true, Some(other)) => {
            return Err(format!("unsupported patch type {other:?}"));
        }
        (Phase::Mutating, true, _) => "webhook returned response.patch but not response.patchType",
        (Phase::Mutating, false, _) => "webhook returned response.patchType but not response.patch",
        (Phase::Validating, true, _) => "validating webhook may not return response.patch",
        (Phase::Validating, false, _) => "validating webhook may not return response.patchType",
    };
    Err(fault.to_owned())
}

fn decode_patch(encoded: &str) -> Result<Option<Vec<u8>>, Error> {
    let json = base64::engine::general_purpose::STANDARD
        .decode(encoded.replace(['\r', '\n'], ""))
        .map_err(|error| Error::Patch(error.to_string()))?;
    if json.is_empty() {
        return Ok(None);
    }
    let operations: Option<Vec<Map<String, Value>>> =
        serde_json::from_slice(&json).map_err(|error| Error::Patch(error.to_string()))?;
    Ok((!operations.unwrap_or_default().is_empty()).then_some(json))
}

fn denial(name: &str, status: &Value) -> Status {
    let (message, reason) = (text(&status["message"]), text(&status["reason"]));
    let explanation = match (message, reason) {
        ("", "") => " without explanation".to_owned(),
        ("", why) | (why, _) => format!(": {why}"),
    };
    let code = status["code"].as_u64().and_then(|it| it.try_into().ok());
    Status {
        code: code.filter(|code| (400..600).contains(code)).unwrap_or(400),
        details: Deserialize::deserialize(&status["details"]).unwrap_or_default(),
        ..Status::new(
            Reason::parse(reason),
            WEBHOOK_DENIED.with([&name, &explanation]),
        )
    }
}
