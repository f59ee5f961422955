//! The labels and fields of an object that selectors may name.

use std::borrow::Cow;
use std::sync::Arc;

use super::scan::{self, Scanner};

/// A field that field selectors may name, besides the name and the namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SelectableField {
    /// Its name in selectors.
    pub name: String,
    /// The JSON pointer to its value.
    pub pointer: String,
    /// Its value when it is unset.
    pub missing: &'static str,
    /// Whether the watch cache indexes objects by it.
    pub indexed: bool,
}

impl SelectableField {
    /// The value that a selector compares with, from the JSON of a stored object.
    pub(super) fn value<'a>(&self, json: &'a [u8]) -> Cow<'a, str> {
        self.text(scan::pick(json, &[&self.pointer]).and_then(|found| found[0]))
    }

    fn text<'a>(&self, value: Option<&'a [u8]>) -> Cow<'a, str> {
        match value {
            None | Some(b"null") => self.missing.into(),
            Some(json) => scan::string(json).unwrap_or_else(|| String::from_utf8_lossy(json)),
        }
    }
}

/// The JSON pointer to a label (RFC 6901).
pub(super) fn label_pointer(name: &str) -> String {
    format!(
        "/metadata/labels/{}",
        name.replace('~', "~0").replace('/', "~1")
    )
}

/// A range of [`Selectable::text`].
type Span = [u32; 2];

/// The labels and selectable fields of one revision, packed because the watch cache keeps them.
#[derive(Debug, Clone, Default)]
pub struct Selectable {
    fields: Arc<[SelectableField]>,
    text: Box<str>,
    /// The name, the namespace and each of `fields`.
    values: Box<[Span]>,
    /// Names and values, sorted by name.
    labels: Box<[[Span; 2]]>,
}

impl Selectable {
    /// Reads the JSON of a stored object; `None` if that is corrupt.
    pub(super) fn read(json: &[u8], fields: &Arc<[SelectableField]>) -> Option<Self> {
        let metadata = ["/metadata/labels", "/metadata/name", "/metadata/namespace"];
        let pointers = metadata
            .into_iter()
            .chain(fields.iter().map(|it| &*it.pointer));
        let found = scan::pick(json, &pointers.collect::<Vec<_>>())?;
        let ([label_map, names @ ..], others) = found.split_first_chunk::<3>()?;
        let mut text = String::with_capacity(256);
        let mut push = |part: &str| {
            let start = u32::try_from(text.len()).ok()?;
            text.push_str(part);
            Some([start, u32::try_from(text.len()).ok()?])
        };
        let mut values = Vec::with_capacity(names.len() + fields.len());
        for name in names {
            values.push(push(&name.and_then(scan::string).unwrap_or_default())?);
        }
        for (field, value) in fields.iter().zip(others) {
            values.push(push(&field.text(*value))?);
        }
        let mut labels = Vec::new();
        if let Some(map) = label_map.filter(|it| it.starts_with(b"{")) {
            Scanner::new(map).members(|json, name| {
                if let Some(value) = scan::string(json.skip()?) {
                    labels.push([push(std::str::from_utf8(name).ok()?)?, push(&value)?]);
                }
                Some(())
            })?;
        }
        labels.sort_unstable_by_key(|[name, _]| slice(&text, *name));
        Some(Self {
            fields: fields.clone(),
            text: text.into(),
            values: values.into(),
            labels: labels.into(),
        })
    }

    /// Whether it was read with these fields. They change when the resource's descriptor is replaced.
    pub(super) fn is_for(&self, fields: &Arc<[SelectableField]>) -> bool {
        Arc::ptr_eq(&self.fields, fields) || self.fields == *fields
    }

    /// The value of a label.
    pub fn label(&self, name: &str) -> Option<&str> {
        let found = self
            .labels
            .binary_search_by_key(&name, |[name, _]| slice(&self.text, *name));
        Some(slice(&self.text, self.labels[found.ok()?][1]))
    }

    /// Every label, sorted by name.
    pub fn labels(&self) -> impl Iterator<Item = (&str, &str)> {
        let labels = self.labels.iter();
        labels.map(|label| label.map(|span| slice(&self.text, span)).into())
    }

    /// The first value of a field that is not empty; several paths may share its name.
    pub fn field(&self, name: &str) -> Option<&str> {
        let names = ["metadata.name", "metadata.namespace"].into_iter();
        let mut all = names
            .chain(self.fields.iter().map(|it| &*it.name))
            .zip(&self.values);
        let (_, span) = all.find(|(known, [start, end])| *known == name && start != end)?;
        Some(slice(&self.text, *span))
    }
}

fn slice(text: &str, [start, end]: Span) -> &str {
    &text[start as usize..end as usize]
}

#[cfg(test)]
mod tests {
    use pintle_kube_types::Object;
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;
    use crate::storage::scan::tests::any_json;

    proptest! {
        #[test]
        fn selectors_see_what_the_decoded_object_has(labels in any_json(), spec in any_json(), name in "[a\"]{0,2}") {
            let object = json!({"metadata": {"labels": labels, "name": name}, "spec": spec});
            let object = Object::from_value(object).unwrap();
            let fields = [("/spec/a", ""), ("/spec/b/a", "false")].map(|(pointer, missing)| SelectableField {
                name: "x".to_owned(),
                pointer: pointer.to_owned(),
                missing,
                indexed: false,
            });
            let values = fields.each_ref().map(|field| match object.pointer(&field.pointer) {
                None | Some(Value::Null) => field.missing.to_owned(),
                Some(Value::String(text)) => text.clone(),
                Some(other) => other.to_string(),
            });
            let json = object.to_vec();
            prop_assert_eq!(&fields[0].value(&json), &values[0]);
            let read = Selectable::read(&json, &fields.into()).unwrap();
            prop_assert_eq!(read.field("x"), values.iter().map(String::as_str).find(|it| !it.is_empty()));
            prop_assert_eq!(read.field("metadata.name"), object.name());
            prop_assert_eq!(read.field("metadata.namespace"), None);
            prop_assert!(read.labels().eq(object.labels()));
            for name in object.labels().into_keys().chain(["a"]) {
                prop_assert_eq!(read.label(name), object.label(name));
            }
        }
    }
}
