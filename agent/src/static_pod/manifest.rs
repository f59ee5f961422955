//! From the bytes of a manifest to the pod that the kubelet would make of them. Pure.

use std::sync::LazyLock;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use pintle_kube_codec::Codec as _;
use pintle_kube_types::object::object_entry;
use pintle_kube_types::schema::{self, KindSchema};
use pintle_kube_types::validation::{meta, pod as rules};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, defaults, json, names, references};
use pintle_view::resources::CRITICAL_PRIORITY;
use pintle_view::static_pod::{FILE, HASH, MIRROR, SEEN, SOURCE};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

static POD: LazyLock<KindSchema> = LazyLock::new(KindSchema::of::<Pod>);

/// Why a file declares no pod.
#[derive(Debug, thiserror::Error)]
pub(super) enum ManifestError {
    #[error(transparent)]
    Encoding(#[from] pintle_util::text::InvalidEncoding),
    #[error("invalid YAML or JSON: {0}")]
    Syntax(String),
    #[error("invalid manifest: expected one object with apiVersion v1 and kind Pod")]
    Kind,
    #[error("invalid pod: {}", .0.join("; "))]
    Invalid(Vec<String>),
    #[error("static pods may not reference {0}")]
    Reference(&'static str),
}

/// The pod of the file at `path` on `node`. Its UID depends on the path and on the data, but not on their notation.
pub(super) fn parse(
    bytes: &[u8],
    path: &str,
    node: &str,
    now: Timestamp,
) -> Result<Pod, ManifestError> {
    let text = pintle_util::text::decode(bytes)?;
    let (mut value, duplicates) = decode(&text)?;
    if value["apiVersion"] != "v1" || value["kind"] != "Pod" {
        return Err(ManifestError::Kind);
    }
    let report = schema::check(POD.get(), &value);
    let faults = [report.type_errors, report.unknown, duplicates].concat();
    if !faults.is_empty() {
        return Err(ManifestError::Invalid(faults));
    }
    // Before the defaults, so that an upgrade that changes them restarts nothing.
    let digest = Sha256::digest(json!([node, path, value]).to_string());
    let uid = hex::encode(&digest[..16]);
    schema::normalise(POD.get(), &mut value);
    let mut object = Object::from_value(value).unwrap_or_default();
    let name = object.name().filter(|name| !name.is_empty());
    let Some(name) = name.map(|name| format!("{name}-{}", node.to_lowercase())) else {
        let error = FieldError::required(&Path::new("metadata.name"), "");
        return Err(ManifestError::Invalid(vec![error.to_string()]));
    };
    // A manifest that was exported from a cluster has the server's fields too.
    object.0.remove("status");
    let kept = ["namespace", "labels", "annotations"];
    object
        .metadata_mut()
        .retain(|key, _| kept.contains(&key.as_str()));
    object.remove_path(&["metadata", "annotations", MIRROR]);
    defaults::default(object.metadata_mut(), "namespace", "default");
    object.set_name(&name);
    object.set_uid(Some(&uid));
    let seen = now.to_string();
    for (key, value) in [(SOURCE, "file"), (HASH, &uid), (SEEN, &seen), (FILE, path)] {
        object.set_annotation(key, value);
    }
    complete_spec(object_entry(&mut object.0, "spec"), node);
    validate(&object)
}

/// The document, and the fields that it has twice.
fn decode(text: &str) -> Result<(Value, Vec<String>), ManifestError> {
    let (mut value, duplicates) = json::parse(text.as_bytes()).or_else(|_| {
        let documents = pintle_yaml::manifests(text);
        let documents = documents.map_err(|error| ManifestError::Syntax(error.to_string()))?;
        let mut documents = documents.into_iter().filter(|it| !it.is_null());
        match (documents.next(), documents.next()) {
            (Some(value), None) => Ok((value, Vec::new())),
            _ => Err(ManifestError::Kind),
        }
    })?;
    json::whole_floats_to_integers(&mut value);
    Ok((value, duplicates))
}

fn complete_spec(spec: &mut serde_json::Map<String, Value>, node: &str) {
    spec.insert("nodeName".to_owned(), node.into());
    defaults::pod::spec(spec, true);
    defaults::pod::pod_level_requests(spec);
    let no_execute = json!({"operator": "Exists", "effect": "NoExecute"});
    if let Value::Array(tolerations) = spec.entry("tolerations").or_insert(json!([]))
        && !tolerations.contains(&no_execute)
    {
        tolerations.push(no_execute);
    }
    // Admission resolves classes in the API. These two are known, and decide the order of a node shutdown.
    match defaults::str_of(spec, "priorityClassName") {
        "system-cluster-critical" => defaults::default(spec, "priority", CRITICAL_PRIORITY),
        "system-node-critical" => defaults::default(spec, "priority", CRITICAL_PRIORITY + 1000),
        _ => {}
    }
}

fn validate(object: &Object) -> Result<Pod, ManifestError> {
    let pod = Pod::from_json(&object.to_vec());
    let pod = pod.map_err(|error| ManifestError::Invalid(vec![error.to_string()]))?;
    let (mut errors, path) = (ErrorList::new(), Path::new("spec"));
    let check_name = |name: &str, _: bool| names::dns1123_subdomain(name);
    meta::validate_metadata(object, true, &check_name, &mut errors);
    let spec = pod.spec.clone().unwrap_or_default();
    let (annotations, at) = (
        pod.metadata.annotations.as_ref(),
        Path::new("metadata.annotations"),
    );
    rules::annotations::rules(annotations, &spec, &at, &mut errors);
    rules::spec(&spec, &path, false, &mut errors);
    for field in ["ephemeralContainers", "schedulingGates"] {
        if object.get_path(&["spec", field]).is_some() {
            let detail = "cannot be set in a static pod";
            errors.push(FieldError::forbidden(&path.child(field), detail));
        }
    }
    if let Some(resource) = references::first_api_resource(&spec) {
        Err(ManifestError::Reference(resource))
    } else if errors.is_empty() {
        Ok(pod)
    } else {
        Err(ManifestError::Invalid(
            errors.iter().map(ToString::to_string).collect(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_octal_whole_floats_are_integers_and_a_repeated_key_is_refused() {
        let comments = "  # a comment\n".repeat(40);
        let (value, _) = decode(&format!("a:\n{comments}  - [0644, 2.0, no]\n---\n")).unwrap();
        assert_eq!(value, json!({"a": [[420, 2, false]]}));
        let error = decode("a: 1\na: 2").unwrap_err().to_string();
        assert!(
            error.ends_with("`a` is not allowed here at line 2, column 1"),
            "{error}"
        );
    }
}
