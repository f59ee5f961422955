//! The fields of a struct, laid out for the lookup that every member of every written object needs.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use serde_json::Value;

use super::{Field, Presence};

/// Larger structs, which only custom resources have, use binary search.
const MAX_SCANNED: usize = 64;

type Entry = (Box<str>, Field);

/// Fields, sorted by name.
#[derive(Clone, Debug, Default)]
pub struct Fields(Box<Table>);

#[derive(Clone, Debug, Default)]
struct Table {
    entries: Box<[Entry]>,
    /// The [`tag`] of each name, so that a lookup normally compares one name.
    tags: Box<[u16]>,
    /// The positions of the fields with [`Presence::Always`].
    always: Box<[usize]>,
    zero: OnceLock<Value>,
}

fn tag(name: &str) -> u16 {
    let first = name.bytes().next().unwrap_or_default();
    u16::from_le_bytes([first, name.len().to_le_bytes()[0]])
}

impl Fields {
    /// The field of this name.
    pub fn get(&self, name: &str) -> Option<&Field> {
        let Table { entries, tags, .. } = &*self.0;
        if entries.len() > MAX_SCANNED {
            let position = entries.binary_search_by(|(it, _)| (**it).cmp(name)).ok()?;
            return Some(&entries[position].1);
        }
        let wanted = tag(name);
        let mut all = tags.iter().zip(entries);
        let (_, (_, field)) = all.find(|(tag, (it, _))| **tag == wanted && **it == *name)?;
        Some(field)
    }

    /// Whether there is a field of this name.
    pub fn contains_key(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// The names and fields.
    pub fn iter(&self) -> std::slice::Iter<'_, Entry> {
        self.0.entries.iter()
    }

    /// The fields that every normalised value has.
    pub(super) fn always(&self) -> impl Iterator<Item = &Entry> {
        self.0
            .always
            .iter()
            .map(|position| &self.0.entries[*position])
    }

    /// The struct's zero value, which is built once.
    pub(crate) fn zero(&self, build: impl FnOnce() -> Value) -> &Value {
        self.0.zero.get_or_init(build)
    }
}

impl PartialEq for Fields {
    fn eq(&self, other: &Self) -> bool {
        self.0.entries == other.0.entries
    }
}

impl FromIterator<Entry> for Fields {
    fn from_iter<I: IntoIterator<Item = Entry>>(fields: I) -> Self {
        let sorted: BTreeMap<_, _> = fields.into_iter().collect();
        let entries: Box<[Entry]> = sorted.into_iter().collect();
        let is_always = |position: &usize| entries[*position].1.presence == Presence::Always;
        Self(Box::new(Table {
            tags: entries.iter().map(|(name, _)| tag(name)).collect(),
            always: (0..entries.len()).filter(is_always).collect(),
            zero: OnceLock::new(),
            entries,
        }))
    }
}

impl<'a> IntoIterator for &'a Fields {
    type Item = &'a Entry;
    type IntoIter = std::slice::Iter<'a, Entry>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_with_equal_tags_are_told_apart_at_any_size() {
        let pod = crate::schema::of::<k8s_openapi::api::core::v1::Pod>();
        let entry = |n| (format!("f{n}").into(), pod.field("kind").unwrap().clone());
        for count in [0, MAX_SCANNED, MAX_SCANNED + 1] {
            let fields: Fields = (0..count).map(entry).collect();
            for (name, field) in &fields {
                assert!(std::ptr::eq(fields.get(name).unwrap(), field));
            }
            assert!(!fields.contains_key("f99") && !fields.contains_key(""));
        }
    }
}
