//! Decodes the metadata that the garbage collector needs. It does so for every write, so it reads no further.

use std::fmt;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Metadata {
    pub(super) namespace: Option<String>,
    pub(super) name: Option<String>,
    pub(super) uid: Option<String>,
    pub(super) owner_references: Option<Vec<OwnerReference>>,
    pub(super) deletion_timestamp: Option<IgnoredAny>,
    pub(super) finalizers: Option<Vec<String>>,
}

impl Metadata {
    /// The metadata of an object, if it has valid metadata.
    pub(super) fn of(json: &[u8]) -> Option<Self> {
        let mut found = None;
        // serde_json reports the unread members as an error.
        drop(serde_json::Deserializer::from_slice(json).deserialize_map(Find(&mut found)));
        found
    }
}

struct Find<'a>(&'a mut Option<Metadata>);

impl<'de> Visitor<'de> for Find<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(name) = map.next_key::<String>()? {
            if name == "metadata" {
                *self.0 = map.next_value()?;
                break;
            }
            map.next_value::<IgnoredAny>()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_top_level_metadata_is_read() {
        let uid = |json: &str| Metadata::of(json.as_bytes())?.uid;
        let json = r#"{"a":{"metadata":{"uid":"1"}},"metadata":{"uid":"2"},"spec":unread"#;
        assert_eq!(uid(json).unwrap(), "2");
        assert_eq!(uid(r#"{"metadata":{"uid":"2","ownerReferences":1}}"#), None);
    }
}
