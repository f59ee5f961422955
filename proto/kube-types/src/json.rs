//! JSON as the API reads it: like `serde_json`, but it tells of fields given twice.
//!
//! Pure; the API's decoder calls it with a request body.

use std::collections::HashSet;
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Number, Value};

mod members;
pub mod passes;

pub use members::Members;
pub(crate) use members::{write_key, write_string};

/// Parses JSON; of a field given twice the last value counts, and the second answer names it
/// (`duplicate field "spec.replicas"`).
pub fn parse(bytes: &[u8]) -> Result<(Value, Vec<String>), serde_json::Error> {
    passes::decoded();
    if let Ok(text) = std::str::from_utf8(bytes)
        && let Ok(Distinct(value)) = serde_json::from_str(text)
    {
        return Ok((value, Vec::new()));
    }
    let mut deserializer = serde_json::Deserializer::from_slice(bytes);
    let parsed = read(&mut deserializer)?;
    deserializer.end().map(|()| parsed)
}

/// A value without duplicate fields, which is read without tracking paths.
struct Distinct(Value);

impl<'de> serde::Deserialize<'de> for Distinct {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Seed(None)).map(Self)
    }
}

/// Merges the reports of a document's `unknown` fields with those of its duplicates, in the document's order.
/// An unknown field is never a duplicate, nor is anything in it.
pub fn in_document_order(bytes: &[u8], unknown: Vec<String>) -> Vec<String> {
    let mut state = State {
        unknown: unknown.iter().cloned().collect(),
        ..State::default()
    };
    drop(Seed(Some(&mut state)).deserialize(&mut serde_json::Deserializer::from_slice(bytes)));
    state.reports.extend(unknown);
    state.distinct_reports()
}

/// Reads the same from another format's deserializer.
pub fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<(Value, Vec<String>), D::Error> {
    let mut state = State::default();
    let value = Seed(Some(&mut state)).deserialize(deserializer)?;
    Ok((value, state.distinct_reports()))
}

/// Turns floats without a fraction into integers, as Go does when it encodes untyped data again.
pub fn whole_floats_to_integers(value: &mut Value) {
    match value {
        Value::Number(number) if number.is_f64() => {
            let whole = number
                .as_f64()
                .and_then(|float| float.to_string().parse::<i64>().ok());
            if let Some(whole) = whole {
                *number = whole.into();
            }
        }
        Value::Array(list) => list.iter_mut().for_each(whole_floats_to_integers),
        Value::Object(map) => map.values_mut().for_each(whole_floats_to_integers),
        _ => {}
    }
}

/// Whether another unknown or duplicate field may be reported. Each report repeats the field's path, so without a
/// limit their size is quadratic in that of the document.
pub fn has_room(reports: &[String]) -> bool {
    const MAX_REPORTS: usize = 100;
    const MAX_BYTES: usize = 1 << 20;
    reports.len() < MAX_REPORTS
        && reports
            .last()
            .is_none_or(|last| last.len() < MAX_BYTES / MAX_REPORTS)
}

/// Adds `[3]` to a path.
fn push_index(path: &mut String, index: usize) {
    path.push('[');
    path.push_str(&index.to_string());
    path.push(']');
}

#[derive(Default)]
struct State {
    path: String,
    reports: Vec<String>,
    /// The reports to give if their fields occur.
    unknown: HashSet<String>,
    depth: usize,
}

impl State {
    /// The report for the current path, if that is an unknown field.
    fn unknown_here(&self) -> Option<String> {
        // A lookup costs the length of the path. Fields with longer ones are reported last.
        const MAX_PATH: usize = 1024;
        if self.unknown.is_empty() || self.path.len() > MAX_PATH {
            return None;
        }
        Some(format!("unknown field {:?}", self.path)).filter(|it| self.unknown.contains(it))
    }

    fn distinct_reports(mut self) -> Vec<String> {
        let mut seen = HashSet::new();
        self.reports.retain(|text| seen.insert(text.clone()));
        self.reports
    }
}

/// The recursion limit of `serde_json`, here for every format: YAML aliases nest a value more
/// deeply than its text.
const RECURSION_LIMIT: usize = 128;

/// Without a state it fails at the first duplicate field.
struct Seed<'a>(Option<&'a mut State>);

impl<'de> DeserializeSeed<'de> for Seed<'_> {
    type Value = Value;
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        let Some(state) = self.0 else {
            return deserializer.deserialize_any(self);
        };
        if state.depth == RECURSION_LIMIT {
            return Err(serde::de::Error::custom("recursion limit exceeded"));
        }
        state.depth += 1;
        let value = deserializer.deserialize_any(Seed(Some(state)));
        state.depth -= 1;
        value
    }
}

impl<'de> Visitor<'de> for Seed<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(Value::from(value))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(Value::from(value))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(Number::from_f64(value).map_or(Value::Null, Value::Number))
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(Value::from(value))
    }

    fn visit_string<E>(self, value: String) -> Result<Value, E> {
        Ok(Value::from(value))
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        let Some(state) = self.0 else {
            while let Some(Distinct(item)) = seq.next_element()? {
                list.push(item);
            }
            return Ok(Value::Array(list));
        };
        let length = state.path.len();
        loop {
            push_index(&mut state.path, list.len());
            let next = seq.next_element_seed(Seed(Some(state)));
            state.path.truncate(length);
            match next? {
                Some(value) => list.push(value),
                None => return Ok(Value::Array(list)),
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut map = Map::new();
        let Some(state) = self.0 else {
            while let Some((name, Distinct(value))) = access.next_entry()? {
                if map.insert(name, value).is_some() {
                    return Err(serde::de::Error::custom("duplicate field"));
                }
            }
            return Ok(Value::Object(map));
        };
        let length = state.path.len();
        while let Some(key) = access.next_key_seed(Seed(Some(state)))? {
            // YAML 1.1 reads keys such as `on` and `010` as it reads values, and Kubernetes prints the result.
            let name = match key {
                Value::String(name) => name,
                Value::Bool(_) | Value::Number(_) => key.to_string(),
                _ => return Err(serde::de::Error::custom("unsupported map key")),
            };
            if length > 0 {
                state.path.push('.');
            }
            state.path.push_str(&name);
            if let Some(report) = state.unknown_here() {
                if has_room(&state.reports) {
                    state.reports.push(report);
                }
                state.path.truncate(length);
                access.next_value::<IgnoredAny>()?;
                continue;
            }
            if map.contains_key(&name) && has_room(&state.reports) {
                let text = format!("duplicate field {:?}", state.path);
                state.reports.push(text);
            }
            let value = access.next_value_seed(Seed(Some(state)));
            state.path.truncate(length);
            map.insert(name, value?);
        }
        Ok(Value::Object(map))
    }
}

/// How Go's decoder names the type of a JSON value.
pub fn json_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn names_duplicates() {
        let (value, duplicates) =
            parse(br#"{"spec":{"a":[{"x":1,"x":2}],"b":1.5},"spec2":null}"#).expect("parses");
        assert_eq!(
            value,
            json!({"spec": {"a": [{"x": 2}], "b": 1.5}, "spec2": null})
        );
        assert_eq!(duplicates, [r#"duplicate field "spec.a[0].x""#]);
    }

    #[test]
    fn refuses_trailing_text() {
        assert!(parse(b"{} {}").is_err());
        assert!(parse(b"{").is_err());
    }
}
