//! The annotation that a definition needs in the groups `k8s.io` and `kubernetes.io` (KEP-2337).

use pintle_api::table::format::object_text;
use pintle_kube_types::{ErrorList, FieldError, Object, Path};

use super::condition::{APPROVED, Condition};

const ANNOTATION: &str = "api-approved.kubernetes.io";
const POLICY: &str = "https://github.com/kubernetes/enhancements/pull/1111";

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Missing,
    Invalid,
    Bypassed,
    Approved,
}

/// The state of the annotation and its explanation; `None` outside the protected groups.
fn approval(definition: &Object) -> Option<(State, String)> {
    let group = format!(".{}", object_text(definition, "/spec/group"));
    if !group.ends_with(".k8s.io") && !group.ends_with(".kubernetes.io") {
        return None;
    }
    let rule = format!("protected groups must have approval annotation {ANNOTATION:?}");
    Some(
        match definition.annotation(ANNOTATION).unwrap_or_default() {
            "" => (State::Missing, format!("{rule}, see {POLICY}")),
            text if text.starts_with("unapproved") => {
                (State::Bypassed, format!("not approved: {text:?}"))
            }
            text if is_url(text) => (State::Approved, format!("approved in {text}")),
            _ => (
                State::Invalid,
                format!(
                    "{rule} with either a URL or a reason starting with \"unapproved\", see {POLICY}"
                ),
            ),
        },
    )
}

/// Whether the text has a scheme and a host. As in Go, the path may hold anything but control characters.
fn is_url(text: &str) -> bool {
    let Some((scheme, rest)) = text.split_once("://") else {
        return false;
    };
    let host = rest.split(['/', '?']).next().unwrap_or_default();
    !text.contains(|c: char| c.is_ascii_control())
        && format!("{scheme}://{host}")
            .parse::<http::Uri>()
            .is_ok_and(|uri| uri.scheme().is_some())
}

/// Refuses a missing or malformed annotation, unless the old definition has the same fault.
pub(super) fn validate(new: &Object, old: Option<&Object>, errors: &mut ErrorList) {
    let before = old.and_then(approval).map(|(state, _)| state);
    let path = Path::new("metadata.annotations").key(ANNOTATION);
    match approval(new).filter(|(state, _)| Some(*state) != before) {
        Some((State::Missing, why)) => errors.push(FieldError::required(&path, why)),
        Some((State::Invalid, why)) => {
            errors.push(FieldError::invalid(&path, new.annotation(ANNOTATION), why));
        }
        _ => {}
    }
}

/// Sets the condition that reports the annotation.
pub(super) fn update(definition: &mut Object, now: &str) {
    let Some((state, message)) = approval(definition) else {
        return;
    };
    let reason = match state {
        State::Missing => "MissingAnnotation",
        State::Invalid => "InvalidAnnotation",
        State::Bypassed => "UnapprovedAnnotation",
        State::Approved => "ApprovedAnnotation",
    };
    Condition::new(APPROVED, state == State::Approved, reason, message).set(definition, now);
}
