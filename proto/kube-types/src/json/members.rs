//! A JSON object whose values stay text, to change a part of a document without decoding the rest.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

/// The JSON text of each member, by name.
#[derive(Debug, Default)]
pub struct Members<'a>(pub BTreeMap<Cow<'a, str>, Cow<'a, str>>);

impl<'a> Members<'a> {
    /// Splits the text of an object.
    pub fn parse(text: &'a str) -> serde_json::Result<Self> {
        let mut deserializer = serde_json::Deserializer::from_str(text);
        let members = deserializer.deserialize_map(Self::default())?;
        deserializer.end().map(|()| members)
    }

    /// Decodes one member; null if it is missing.
    pub fn value(&self, name: &str) -> serde_json::Result<Value> {
        self.0
            .get(name)
            .map_or(Ok(Value::Null), |text| serde_json::from_str(text))
    }

    /// The text of the object.
    pub fn to_json(&self) -> String {
        let sizes = self
            .0
            .iter()
            .map(|(name, text)| name.len() + text.len() + 8);
        let mut out = String::with_capacity(sizes.sum::<usize>() + 2);
        out.push('{');
        for (name, text) in &self.0 {
            write_key(&mut out, "", name);
            out.push_str(text);
        }
        out.push('}');
        out
    }
}

impl<'a> Visitor<'a> for Members<'a> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut access: A) -> Result<Self, A::Error> {
        #[derive(Deserialize)]
        struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

        while let Some((Name(name), text)) = access.next_entry::<_, &RawValue>()? {
            self.0.insert(name, text.get().into());
        }
        Ok(self)
    }
}

/// Starts the next member of an open object. `prefix` must need no escaping.
pub(crate) fn write_key(out: &mut String, prefix: &str, name: &str) {
    if !out.ends_with('{') {
        out.push(',');
    }
    write_string(out, prefix, name);
    out.push(':');
}

/// Appends `prefix` and `text` as one string, escaped as `serde_json` does.
pub(crate) fn write_string(out: &mut String, prefix: &str, text: &str) {
    out.push('"');
    out.push_str(prefix);
    if text
        .bytes()
        .any(|byte| matches!(byte, 0..0x20 | b'"' | b'\\'))
    {
        let quoted = serde_json::to_string(text).unwrap_or_default();
        out.push_str(quoted.get(1..).unwrap_or_default());
    } else {
        out.push_str(text);
        out.push('"');
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    proptest! {
        #[test]
        fn splitting_and_joining_keeps_the_text(names in prop::collection::vec("[a{},:\"\\\\\n\u{1}é]{0,4}", 0..6)) {
            let object: Value = names.iter().map(|name| (name, json!([{name: name}]))).collect();
            let text = object.to_string();
            let members = Members::parse(&text).unwrap();
            for name in &names {
                prop_assert_eq!(&members.value(name).unwrap(), &object[name]);
            }
            prop_assert_eq!(&members.to_json(), &text);
            prop_assert!(Members::parse(&text[..text.len() - 1]).is_err());
        }
    }
}
