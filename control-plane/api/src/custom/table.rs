//! The table of a custom resource: its name and its `additionalPrinterColumns`, or else its age.

use jiff::Timestamp;
use pintle_kube_types::{Object, time};
use serde::Deserialize;
use serde_json::Value;

use super::jsonpath::JsonPath;
use crate::table::format::{name, since};
use crate::table::{AGE, Column, NAME, Table};

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ColumnSpec {
    name: String,
    #[serde(rename = "type")]
    type_: String,
    format: String,
    description: String,
    priority: i32,
    json_path: String,
}

pub(super) struct Columns(Vec<(ColumnSpec, JsonPath)>);

impl Columns {
    /// As in Kubernetes, the table ends before a column whose path does not parse.
    pub(super) fn new(specs: &[ColumnSpec]) -> Self {
        let age = specs.is_empty().then(|| ColumnSpec {
            name: AGE.column.name.to_owned(),
            type_: "date".to_owned(),
            description: AGE.column.description.to_owned(),
            json_path: ".metadata.creationTimestamp".to_owned(),
            ..ColumnSpec::default()
        });
        let columns = specs.iter().cloned().chain(age).map_while(|mut spec| {
            let path = JsonPath::parse(&spec.json_path)?;
            if spec.description.is_empty() {
                spec.description = format!(
                    "Custom resource definition column (in JSONPath format): {}",
                    spec.json_path
                );
            }
            Some((spec, path))
        });
        Self(columns.collect())
    }
}

impl Table for Columns {
    fn columns(&self) -> Vec<Column<'_>> {
        let additional = self.0.iter().map(|(spec, _)| Column {
            name: &spec.name,
            type_: &spec.type_,
            format: &spec.format,
            description: &spec.description,
            priority: spec.priority,
        });
        std::iter::once(NAME.column).chain(additional).collect()
    }

    fn cells(&self, object: &Object, now: Timestamp) -> Vec<Value> {
        let root = object.to_value();
        let additional = self.0.iter().map(|(spec, path)| {
            let found = path.first(&root);
            found.map_or(Value::Null, |value| cell(&spec.type_, value, now))
        });
        std::iter::once(name(object)).chain(additional).collect()
    }

    fn conditions(&self, _: &Object) -> Option<Value> {
        None
    }
}

/// A value of another type than its column's is null, but any value can be shown as a string.
fn cell(column_type: &str, value: &Value, now: Timestamp) -> Value {
    match (column_type, value) {
        ("string", Value::String(_))
        | ("number", Value::Number(_))
        | ("boolean", Value::Bool(_)) => value.clone(),
        ("string", Value::Null) => "<no value>".into(),
        ("string", _) => value.to_string().into(),
        ("integer", Value::Number(number)) => {
            let truncated = || number.as_f64()?.trunc().to_string().parse().ok();
            number.as_i64().or_else(truncated).into()
        }
        ("date", Value::String(text)) => match time::parse_time(text) {
            None if !matches!(text.as_str(), "" | "null") => "<invalid>".into(),
            time => since(time, now).into(),
        },
        _ => Value::Null,
    }
}
