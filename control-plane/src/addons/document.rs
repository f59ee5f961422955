//! From the bytes of a manifest file to its objects. Pure.

use pintle_kube_types::{GroupVersionKind, Object, json};
use serde_json::Value;

/// An object that was exported from a cluster has these too. They would make an apply conditional or invalid.
const SERVER_FIELDS: [&str; 5] = [
    "uid",
    "resourceVersion",
    "generation",
    "creationTimestamp",
    "managedFields",
];

#[derive(Debug, thiserror::Error)]
pub(super) enum DocumentError {
    #[error(transparent)]
    Encoding(#[from] pintle_util::text::InvalidEncoding),
    #[error("the file is empty or has NUL bytes, as after a failed write")]
    Blank,
    #[error("invalid YAML or JSON: {0}")]
    Syntax(String),
    #[error("invalid object {0}: expected apiVersion, kind and metadata.name")]
    Identity(usize),
    #[error(
        "invalid object {0}: expected a string as metadata.namespace, and strings in metadata.annotations"
    )]
    Metadata(usize),
}

#[derive(Debug)]
pub(super) struct Documents {
    pub(super) objects: Vec<(GroupVersionKind, Object)>,
    /// YAML without a final newline. Most prefixes of a YAML file are valid.
    pub(super) may_be_truncated: bool,
}

pub(super) fn parse(bytes: &[u8]) -> Result<Documents, DocumentError> {
    let text = pintle_util::text::decode(bytes)?;
    if text.trim().is_empty() || text.contains('\0') {
        return Err(DocumentError::Blank);
    }
    let (mut values, may_be_truncated) = match json::parse(text.as_bytes()) {
        Ok((value, duplicates)) if duplicates.is_empty() => (vec![value], false),
        Ok((_, duplicates)) => return Err(DocumentError::Syntax(duplicates.join(", "))),
        Err(_) => (yaml(&text)?, !text.ends_with('\n')),
    };
    values.retain(|value| !value.is_null());
    values.reverse();
    let mut objects = Vec::new();
    while let Some(mut value) = values.pop() {
        if value["kind"]
            .as_str()
            .is_some_and(|it| it.ends_with("List"))
            && let Some(Value::Array(items)) = value.get_mut("items")
        {
            values.extend(items.drain(..).rev());
        } else {
            objects.push(object(value, objects.len() + 1)?);
        }
    }
    Ok(Documents {
        objects,
        may_be_truncated,
    })
}

fn yaml(text: &str) -> Result<Vec<Value>, DocumentError> {
    pintle_yaml::manifests(text).map_err(|error| DocumentError::Syntax(error.to_string()))
}

fn object(value: Value, number: usize) -> Result<(GroupVersionKind, Object), DocumentError> {
    // Both are edited before the API validates them.
    let is_text = |value: &Value| value.is_null() || value.is_string();
    let annotations = &value["metadata"]["annotations"];
    if !is_text(&value["metadata"]["namespace"])
        || !annotations
            .as_object()
            .map_or(annotations.is_null(), |it| it.values().all(is_text))
    {
        return Err(DocumentError::Metadata(number));
    }
    let mut object = Object::from_value(value).unwrap_or_default();
    let names = [
        object.api_version(),
        object.kind(),
        object.name().unwrap_or_default(),
    ];
    let gvk = object.gvk().filter(|_| !names.contains(&""));
    object
        .metadata_mut()
        .retain(|key, _| !SERVER_FIELDS.contains(&key.as_str()));
    Ok((gvk.ok_or(DocumentError::Identity(number))?, object))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_octal_and_a_repeated_key_is_refused() {
        let comments = "  # a comment\n".repeat(40);
        let values = yaml(&format!("a:\n{comments}  - [0644, no]\n---\n")).unwrap();
        assert_eq!(values, [serde_json::json!({"a": [[420, false]]})]);
        let error = yaml("a: 1\na: 2").unwrap_err().to_string();
        assert!(
            error.ends_with("`a` is not allowed here at line 2, column 1"),
            "{error}"
        );
    }
}
