//! Lists of type `set` and `map`: their items must be unique, and those of a map are correlated with the old
//! object's by key. Ratcheting ignores the errors of a correlated value that is [`unchanged`].

use std::collections::HashMap;
use std::hash::{Hash, Hasher};

use pintle_kube_types::FieldError;
use serde_json::{Map, Value};

use crate::json::Json;
use crate::node::{ListType, Node};
use crate::report::{At, Errors};

/// An item of a list of type `map`, compared by its key fields.
#[derive(Clone, Copy)]
struct Keyed<'a> {
    names: &'a [Box<str>],
    item: &'a Value,
}

impl<'a> Keyed<'a> {
    fn key(self) -> impl Iterator<Item = Option<&'a Value>> {
        self.names.iter().map(move |name| self.item.get(&**name))
    }

    fn is_complete(self) -> bool {
        self.key().all(|part| {
            matches!(
                part,
                Some(Value::Bool(_) | Value::Number(_) | Value::String(_))
            )
        })
    }
}

impl PartialEq for Keyed<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.key().eq(other.key())
    }
}

impl Eq for Keyed<'_> {}

impl Hash for Keyed<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.key().for_each(|part| part.hash(state));
    }
}

/// Calls `found` for the second occurrence of each item.
fn duplicates<T: Copy + Eq + Hash>(
    items: impl ExactSizeIterator<Item = T>,
    mut found: impl FnMut(usize, T),
) {
    if items.len() < 2 {
        return;
    }
    let mut seen = HashMap::with_capacity(items.len());
    for (index, item) in items.enumerate() {
        let count = seen.entry(item).or_insert(0_usize);
        *count += 1;
        if *count == 2 {
            found(index, item);
        }
    }
}

/// Reports the duplicates in all sets and maps.
pub(crate) fn validate(node: &Node, value: Json<'_>, at: &At<'_>, errors: &mut Errors) {
    if !node.contains.unique_lists {
        return;
    }
    match (node.list_type(), value.as_array()) {
        (ListType::Set, Some(items)) => duplicates(items.iter(), |index, item| {
            errors.add(&at.index(index), |path| FieldError::duplicate(path, item));
        }),
        (ListType::Map(names), Some(items)) => {
            if let Some(index) = items
                .iter()
                .position(|item| !item.is_object() && !item.is_null())
            {
                let detail = "must be an object for an array of list-type map";
                errors.invalid(&at.index(index), &items[index], detail);
            } else {
                duplicates(
                    items.iter().map(|item| Keyed { names, item }),
                    |index, keyed| {
                        let parts = names.iter().zip(keyed.key());
                        let key = parts
                            .filter_map(|(name, part)| Some((name.to_string(), part?.clone())));
                        errors.add(&at.index(index), |path| {
                            FieldError::duplicate(path, key.collect::<Map<_, _>>())
                        });
                    },
                );
            }
        }
        _ => {}
    }
    value.each_child(
        node,
        at,
        |child| child.contains.unique_lists,
        |child, value, at| {
            validate(child, value, at, errors);
        },
    );
}

/// The items of an old list of type `map`, by key. Items of other lists cannot be correlated.
pub(crate) struct OldItems<'a> {
    names: &'a [Box<str>],
    items: HashMap<Keyed<'a>, &'a Value>,
}

impl<'a> OldItems<'a> {
    pub(crate) fn of(node: &'a Node, old: Option<Json<'a>>) -> Option<Self> {
        let ListType::Map(names) = node.list_type() else {
            return None;
        };
        // In reverse, so that the first of several items with the same key wins.
        let keyed = old?
            .as_array()?
            .iter()
            .rev()
            .map(|item| Keyed { names, item });
        let items = keyed
            .filter(|keyed| keyed.is_complete())
            .map(|keyed| (keyed, keyed.item))
            .collect();
        Some(Self { names, items })
    }

    pub(crate) fn get(&self, item: &'a Value) -> Option<Json<'a>> {
        let keyed = Keyed {
            names: self.names,
            item,
        };
        keyed
            .is_complete()
            .then(|| self.items.get(&keyed).copied())?
            .map(Json::Value)
    }
}

/// Whether an update leaves a value as it was. The order of a list of type `map` does not matter. As in
/// Kubernetes, an object with a field that has no schema, such as `metadata.name`, always counts as changed.
pub(crate) fn unchanged<'a>(node: &'a Node, new: Json<'a>, old: Json<'a>) -> bool {
    if let (Some(fields), Some(old_fields)) = (new.as_object(), old.as_object()) {
        return fields.len() == old_fields.len()
            && fields.iter().all(|(name, value)| {
                let pair = node.member(name).zip(old.get(name));
                pair.is_some_and(|(child, old)| unchanged(child, Json::Value(value), old))
            });
    }
    if let (Some(items), Some(child), Some(old_items)) =
        (new.as_array(), &node.items, OldItems::of(node, Some(old)))
    {
        return Some(items.len()) == old.as_array().map(<[Value]>::len)
            && items.iter().all(|item| {
                old_items
                    .get(item)
                    .is_some_and(|old| unchanged(child, Json::Value(item), old))
            });
    }
    matches!((new, old), (Json::Value(new), Json::Value(old)) if new == old)
}
