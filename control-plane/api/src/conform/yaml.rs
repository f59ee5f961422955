//! Finds the repeated keys of a YAML document, with their lines.

use std::collections::HashSet;
use std::fmt;

use pintle_kube_types::json::has_room;
use pintle_yaml::Spanned;
use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

use crate::request::body::read_yaml;

/// The messages of Kubernetes' YAML parser, if any. Lines are costly, so this is a second pass over a valid document.
pub(super) fn repeated_keys(bytes: &[u8]) -> Option<Vec<String>> {
    let Repeated(found) = read_yaml(bytes).ok()?;
    (!found.is_empty()).then_some(found)
}

#[derive(Default)]
struct Repeated(Vec<String>);

impl Repeated {
    fn extend(&mut self, reports: impl IntoIterator<Item = String>) {
        for report in reports {
            if has_room(&self.0) {
                self.0.push(report);
            }
        }
    }
}

impl<'de> Deserialize<'de> for Repeated {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self::default())
    }
}

impl<'de> Visitor<'de> for Repeated {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a YAML value")
    }

    fn visit_bool<E>(self, _: bool) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_str<E>(self, _: &str) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_none<E>(self) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<Self, A::Error> {
        while let Some(Self(inner)) = items.next_element()? {
            self.extend(inner);
        }
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<Self, A::Error> {
        let mut seen = HashSet::new();
        while let Some((key, entry)) = entries.next_entry::<Value, Spanned<Self>>()? {
            self.extend(entry.value.0);
            // Kubernetes names the line of the value, not that of the key.
            let line = entry.referenced.line();
            let repeated = seen.replace(key);
            self.extend(repeated.map(|key| format!("line {line}: key {key} already set in map")));
        }
        Ok(self)
    }
}
