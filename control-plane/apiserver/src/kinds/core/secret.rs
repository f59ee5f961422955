//! The Secret kind.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Change, Rules, Strategy};
use pintle_api::table::format::entries;
use pintle_api::table::{AGE, NAME, PrinterColumn, column};
use pintle_kube_types::defaults::default;
use pintle_kube_types::object::object_entry;
use pintle_kube_types::validation::{immutable, invalid_each};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names};
use serde_json::{Map, Value};

use super::config_map::{MAX_SIZE, frozen};

pub(crate) fn resource() -> Resource {
    Resource::of::<Secret>(SecretStrategy, TABLE).field("type")
}

struct SecretStrategy;

impl Strategy for SecretStrategy {
    fn defaults(&self, root: &mut Map<String, Value>) {
        if let Some(Value::Object(plain)) = root.remove("stringData")
            && !plain.is_empty()
        {
            let data = object_entry(root, "data");
            for (key, value) in plain {
                let text = value.as_str().unwrap_or("");
                data.insert(key, STANDARD.encode(text).into());
            }
        }
        default(root, "type", "Opaque");
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        RULES.validate(new, change, errors);
    }
}

const RULES: Rules<Secret> = Rules {
    create: |new, errors| secret(new, errors),
    update: |new, old, errors| {
        immutable(errors, &Path::new("type"), &new.type_, &old.type_);
        if old.immutable == Some(true) {
            frozen(errors, "immutable", new.immutable != Some(true));
            frozen(errors, "data", new.data != old.data);
        }
        secret(new, errors);
    },
    status: |_, _, _| {},
};

fn secret(secret: &Secret, errors: &mut ErrorList) {
    let empty = BTreeMap::new();
    let data: &BTreeMap<String, ByteString> = secret.data.as_ref().unwrap_or(&empty);
    let path = Path::new("data");
    let mut size = 0;
    for (key, value) in data {
        invalid_each(errors, &path.key(key), key, names::config_map_key(key));
        size += value.0.len();
    }
    if size > MAX_SIZE {
        errors.push(FieldError::too_long(&path, MAX_SIZE));
    }
    let mut require = |key: &str| {
        if !data.contains_key(key) {
            errors.push(FieldError::required(&path.key(key), ""));
        }
    };
    match secret.type_.as_deref().unwrap_or("") {
        "kubernetes.io/service-account-token" => {
            let key = "kubernetes.io/service-account.name";
            let named = secret
                .metadata
                .annotations
                .as_ref()
                .and_then(|a| a.get(key))
                .is_some_and(|name| !name.is_empty());
            if !named {
                errors.push(FieldError::required(
                    &Path::new("metadata").child("annotations").key(key),
                    "",
                ));
            }
        }
        "kubernetes.io/dockercfg" => json_key(data, ".dockercfg", errors),
        "kubernetes.io/dockerconfigjson" => json_key(data, ".dockerconfigjson", errors),
        "kubernetes.io/basic-auth"
            if !data.contains_key("username") && !data.contains_key("password") =>
        {
            require("username");
            require("password");
        }
        "kubernetes.io/ssh-auth" if data.get("ssh-privatekey").is_none_or(|v| v.0.is_empty()) => {
            errors.push(FieldError::required(&path.key("ssh-privatekey"), ""));
        }
        "kubernetes.io/tls" => {
            require("tls.crt");
            require("tls.key");
        }
        _ => {}
    }
}

fn json_key(data: &BTreeMap<String, ByteString>, key: &str, errors: &mut ErrorList) {
    let path = Path::new("data").key(key);
    match data.get(key) {
        None => errors.push(FieldError::required(&path, "")),
        Some(bytes) => {
            let parsed: Result<serde_json::Map<String, serde_json::Value>, _> =
                serde_json::from_slice(&bytes.0);
            if let Err(error) = parsed {
                errors.push(FieldError::invalid(
                    &path,
                    "<secret contents redacted>",
                    error.to_string(),
                ));
            }
        }
    }
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("Type", "string", "Type of the Secret.").text("/type"),
    column("Data", "string", "Number of entries.").with(|it| entries(it, "/data").into()),
    AGE,
];

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn object(value: Value) -> Object {
        Object::from_value(value).expect("an object")
    }

    #[test]
    fn string_data_overrides_data() {
        let mut secret = object(json!({"data": {"a": "eA=="}, "stringData": {"a": "y", "b": "z"}}));
        resource().apply_defaults(&mut secret);
        assert_eq!(
            secret.0.get("data"),
            Some(&json!({"a": "eQ==", "b": "eg=="}))
        );
        assert_eq!(secret.0.get("stringData"), None);
    }
}
