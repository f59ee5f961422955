//! An entry of `managedFields` whose `fieldsV1` stays JSON text.

use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use super::{Operation, Owner};
use crate::json::{write_key, write_string};
use crate::lookup::text;

/// An empty member is an absent one.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Entry {
    pub(super) api_version: String,
    fields_type: String,
    #[serde(rename = "fieldsV1", deserialize_with = "verbatim")]
    pub(super) fields: String,
    manager: String,
    pub(super) operation: String,
    subresource: String,
    pub(super) time: String,
}

fn verbatim<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    Ok(<&RawValue>::deserialize(deserializer)?.get().to_owned())
}

impl Entry {
    pub(super) fn of(owner: &Owner) -> Self {
        let operation = match owner.operation {
            Operation::Apply => "Apply",
            Operation::Update => "Update",
        };
        let identity = [
            operation,
            &owner.manager,
            &owner.api_version,
            &owner.subresource,
        ];
        Self::new(identity, &owner.time, owner.fields.to_fields_v1())
    }

    pub(super) fn new(identity: [&str; 4], time: &str, fields: String) -> Self {
        let [operation, manager, api_version, subresource] = identity.map(str::to_owned);
        Self {
            api_version,
            fields_type: "FieldsV1".to_owned(),
            fields,
            manager,
            operation,
            subresource,
            time: time.to_owned(),
        }
    }

    pub(super) fn from_value(entry: &Value) -> Self {
        let fields = entry
            .get("fieldsV1")
            .and_then(|it| serde_json::to_string(it).ok());
        Self {
            fields_type: text(&entry["fieldsType"]).to_owned(),
            ..Self::new(
                identity(entry),
                text(&entry["time"]),
                fields.unwrap_or_default(),
            )
        }
    }

    pub(super) fn identity(&self) -> [&str; 4] {
        [
            &self.operation,
            &self.manager,
            &self.api_version,
            &self.subresource,
        ]
    }

    fn members(&self) -> impl Iterator<Item = (&str, &String)> {
        let sorted = [
            ("apiVersion", &self.api_version),
            ("fieldsType", &self.fields_type),
            ("fieldsV1", &self.fields),
            ("manager", &self.manager),
            ("operation", &self.operation),
            ("subresource", &self.subresource),
            ("time", &self.time),
        ];
        sorted.into_iter().filter(|(_, text)| !text.is_empty())
    }

    pub(super) fn to_value(&self) -> Value {
        let mut entry = Map::new();
        for (name, text) in self.members() {
            let value = match name {
                "fieldsV1" => serde_json::from_str(text).unwrap_or_default(),
                _ => Value::from(text.as_str()),
            };
            entry.insert(name.to_owned(), value);
        }
        entry.into()
    }

    pub(super) fn write(&self, out: &mut String) {
        out.push('{');
        for (name, text) in self.members() {
            write_key(out, "", name);
            match name {
                "fieldsV1" => out.push_str(text),
                _ => write_string(out, "", text),
            }
        }
        out.push('}');
    }
}

/// As [`Entry::identity`].
pub(super) fn identity(entry: &Value) -> [&str; 4] {
    ["operation", "manager", "apiVersion", "subresource"].map(|name| text(&entry[name]))
}
