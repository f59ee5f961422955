//! Values under a schema, as server-side apply sees them: their fields, how two of them differ, merging
//! and taking away.
//!
//! Pure; `apply` puts these together. Structs and maps are granular unless atomic; lists are atomic
//! unless they are sets or keyed.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::fieldset::{Element, FieldSet};
use crate::schema::{Field, Fields, ListType, Schema, Shape, deduced, key_default};

mod created;

pub(super) use created::created;

/// How a value is divided.
enum Node<'a> {
    /// Not at all.
    Leaf,
    /// By field names.
    Struct(&'a Fields),
    /// By keys.
    Map,
    /// By elements that are what they are.
    Set(&'a Schema),
    /// By elements with keys.
    Keyed(&'a Schema, &'a [Box<str>]),
}

/// A place in an object: its type, and the field it is in.
#[derive(Clone, Copy)]
pub(super) struct Place<'a> {
    schema: Option<&'a Schema>,
    field: Option<&'a Field>,
}

impl<'a> Place<'a> {
    /// The object itself.
    pub(super) fn root(schema: &'a Schema) -> Self {
        Self {
            schema: Some(schema),
            field: None,
        }
    }

    /// A member that the schema does not declare.
    fn undeclared(self) -> Self {
        Self {
            schema: self
                .schema
                .filter(|s| s.custom.is_some())
                .map(|_| deduced()),
            field: None,
        }
    }

    fn of(schema: &'a Schema) -> Self {
        Self::root(schema)
    }

    fn node(self, value: &Value) -> Node<'a> {
        let Some(schema) = self.schema else {
            return Node::Leaf;
        };
        let atomic = self.field.map_or(schema.atomic, |f| f.atomic);
        let custom = schema.custom.as_ref();
        let list = self.field.map(|f| &f.list).or(custom.map(|c| &c.list));
        match (&schema.shape, value) {
            (Shape::Struct(fields), Value::Object(_)) if !atomic => Node::Struct(fields),
            (Shape::Map(_), Value::Object(_)) if !atomic => Node::Map,
            (Shape::Any, Value::Object(_)) if !atomic && custom.is_some() => Node::Map,
            (Shape::List(items), Value::Array(_)) => match list {
                Some(ListType::Set) => Node::Set(items),
                Some(ListType::Map(keys)) => Node::Keyed(items, keys),
                _ => Node::Leaf,
            },
            _ => Node::Leaf,
        }
    }

    /// Values of different JSON types are compared as a whole.
    fn shared_node(self, old: Option<&Value>, new: &Value) -> Node<'a> {
        if old.is_some_and(|old| std::mem::discriminant(old) != std::mem::discriminant(new)) {
            return Node::Leaf;
        }
        self.node(new)
    }

    fn member(self, name: &str) -> Place<'a> {
        match self.schema.map(|s| &s.shape) {
            Some(Shape::Struct(fields)) => match fields.get(name) {
                Some(field) => Place {
                    schema: Some(&field.schema),
                    field: Some(field),
                },
                None => self.undeclared(),
            },
            Some(Shape::Map(values)) => Place::of(values),
            _ => self.undeclared(),
        }
    }
}

/// What identifies an element of a keyed list; absent keys count as their default.
fn keyed(item: &Value, items: &Schema, keys: &[Box<str>]) -> Element {
    let found = keys.iter().filter_map(|key| {
        let declared = || items.member(key)?.custom.as_ref()?.default.as_ref();
        let value = match item
            .get(&**key)
            .filter(|it| !it.is_null())
            .or_else(declared)
        {
            Some(value) => Cow::Borrowed(value),
            None => Cow::Owned(key_default(key)?.into()),
        };
        Some((&**key, value))
    });
    let mut found: Vec<_> = found.collect();
    found.sort_unstable_by_key(|(key, _)| *key);
    found.dedup_by_key(|(key, _)| *key);
    Element::key(found.iter().map(|(key, value)| (*key, &**value)))
}

fn element(node: &Node<'_>, item: &Value) -> Element {
    match node {
        Node::Keyed(items, keys) => keyed(item, items, keys),
        _ => Element::Value(item.to_string()),
    }
}

/// The elements of a list by what identifies them; of doubles the first counts.
fn index<'v>(node: &Node<'_>, list: Option<&'v Value>) -> BTreeMap<Element, &'v Value> {
    let mut map = BTreeMap::new();
    for item in list.and_then(Value::as_array).into_iter().flatten() {
        map.entry(element(node, item)).or_insert(item);
    }
    map
}

/// The fields of a value.
pub(super) fn field_set(place: Place<'_>, value: &Value) -> FieldSet {
    let mut set = FieldSet::new();
    match (place.node(value), value) {
        (Node::Struct(fields), Value::Object(map)) => {
            for (name, value) in map {
                let mut child = field_set(place.member(name), value);
                let empty = value.is_null() || value.as_object().is_some_and(Map::is_empty);
                child.member |= empty || !fields.contains_key(name.as_str());
                set.children.insert(Element::Field(name.clone()), child);
            }
        }
        (Node::Map, Value::Object(map)) => {
            for (name, value) in map {
                let mut child = field_set(place.member(name), value);
                child.member = true;
                set.children.insert(Element::Field(name.clone()), child);
            }
        }
        (node @ (Node::Set(items) | Node::Keyed(items, _)), Value::Array(list)) => {
            for item in list {
                let mut child = field_set(Place::of(items), item);
                child.member = true;
                set.children.insert(element(&node, item), child);
            }
        }
        _ => set.member = true,
    }
    set.children
        .retain(|_, child| child.member || !child.children.is_empty());
    set
}

/// The first element that occurs twice in a set or keyed list, with the path of the list.
pub(super) fn duplicate(place: Place<'_>, value: &Value) -> Option<(String, Element)> {
    match (place.node(value), value) {
        (Node::Struct(_) | Node::Map, Value::Object(map)) => {
            map.iter().find_map(|(name, value)| {
                let (path, repeated) = duplicate(place.member(name), value)?;
                Some((format!(".{name}{path}"), repeated))
            })
        }
        (node @ (Node::Set(items) | Node::Keyed(items, _)), Value::Array(list)) => {
            let mut seen = BTreeSet::new();
            list.iter().find_map(|item| {
                let element = element(&node, item);
                if !seen.insert(element.clone()) {
                    return Some((String::new(), element));
                }
                let (path, repeated) = duplicate(Place::of(items), item)?;
                Some((format!("{element}{path}"), repeated))
            })
        }
        _ => None,
    }
}

/// How two values differ.
#[derive(Debug, Default)]
pub(super) struct Comparison {
    pub(super) added: FieldSet,
    pub(super) modified: FieldSet,
    pub(super) removed: FieldSet,
}

impl Comparison {
    fn attach(&mut self, element: impl Fn() -> Element, child: Self) {
        for (set, child) in [
            (&mut self.added, child.added),
            (&mut self.modified, child.modified),
            (&mut self.removed, child.removed),
        ] {
            if !child.is_empty() {
                set.children.insert(element(), child);
            }
        }
    }

    /// True where they do not.
    pub(super) fn is_same(&self) -> bool {
        self.added.is_empty() && self.modified.is_empty() && self.removed.is_empty()
    }
}

/// Compares two values.
pub(super) fn compare(place: Place<'_>, old: &Value, new: &Value) -> Comparison {
    walk(place, Some(old), Some(new))
}

/// Compares two structs or maps.
pub(super) fn compare_members(
    place: Place<'_>,
    old: &Map<String, Value>,
    new: &Map<String, Value>,
) -> Comparison {
    let mut out = Comparison::default();
    // Both are sorted by name.
    let (mut old, mut new) = (old.iter().peekable(), new.iter().peekable());
    loop {
        let order = match (old.peek(), new.peek()) {
            (Some((old, _)), Some((new, _))) => old.cmp(new),
            _ => Ordering::Equal,
        };
        let (old, new) = (
            old.next_if(|_| order.is_le()),
            new.next_if(|_| order.is_ge()),
        );
        let Some((name, _)) = old.or(new) else {
            return out;
        };
        let (old, new) = (old.map(|it| it.1), new.map(|it| it.1));
        if old != new {
            out.attach(
                || Element::Field(name.clone()),
                differ(place.member(name), old, new),
            );
        }
    }
}

fn walk(place: Place<'_>, old: Option<&Value>, new: Option<&Value>) -> Comparison {
    if old == new {
        return Comparison::default();
    }
    differ(place, old, new)
}

/// Compares two unequal values.
fn differ(place: Place<'_>, old: Option<&Value>, new: Option<&Value>) -> Comparison {
    let mut out = Comparison::default();
    let node = place.shared_node(old, new.or(old).unwrap_or(&Value::Null));
    match node {
        Node::Struct(_) | Node::Map => {
            let empty = Map::new();
            let old = old.and_then(Value::as_object).unwrap_or(&empty);
            let new = new.and_then(Value::as_object).unwrap_or(&empty);
            out = compare_members(place, old, new);
        }
        Node::Set(items) | Node::Keyed(items, _) => {
            let (old, new) = (index(&node, old), index(&node, new));
            let removed = old.keys().filter(|element| !new.contains_key(*element));
            for element in new.keys().chain(removed) {
                let child = walk(
                    Place::of(items),
                    old.get(element).copied(),
                    new.get(element).copied(),
                );
                out.attach(|| element.clone(), child);
            }
        }
        Node::Leaf => out.modified.member = old.is_some() && new.is_some(),
    }
    out.added.member = old.is_none();
    out.removed.member = new.is_none();
    out
}

/// Puts `config` over `live`.
pub(super) fn merge(place: Place<'_>, live: &Value, config: &Value) -> Value {
    match (place.node(config), live, config) {
        (Node::Struct(_) | Node::Map, Value::Object(live), Value::Object(config)) => {
            let mut merged = live.clone();
            for (name, value) in config {
                let value = match live.get(name) {
                    Some(old) => merge(place.member(name), old, value),
                    None => value.clone(),
                };
                merged.insert(name.clone(), value);
            }
            Value::Object(merged)
        }
        (
            node @ (Node::Set(items) | Node::Keyed(items, _)),
            Value::Array(live),
            Value::Array(config),
        ) => Value::Array(merge_lists(&node, items, live, config)),
        _ => config.clone(),
    }
}

/// The order of `config`, with elements only `live` has kept before what they preceded there.
fn merge_lists(node: &Node<'_>, items: &Schema, live: &[Value], config: &[Value]) -> Vec<Value> {
    let live: Vec<(Element, &Value)> = live.iter().map(|i| (element(node, i), i)).collect();
    let first: BTreeMap<_, _> = live.iter().rev().map(|(id, item)| (id, *item)).collect();
    let wanted: BTreeSet<Element> = config.iter().map(|i| element(node, i)).collect();
    let mut result = Vec::with_capacity(live.len() + config.len());
    let mut rest = live.iter().peekable();
    let mut done: BTreeSet<&Element> = BTreeSet::new();
    for item in config {
        loop {
            match rest.peek() {
                Some((element, value)) if !wanted.contains(element) => {
                    result.push((*value).clone());
                    rest.next();
                }
                Some((element, _)) if done.contains(element) => {
                    rest.next();
                }
                _ => break,
            }
        }
        let id = element(node, item);
        match first.get_key_value(&id) {
            Some((element, old)) => {
                done.insert(element);
                result.push(merge(Place::of(items), old, item));
            }
            None => result.push(item.clone()),
        }
    }
    result.extend(
        rest.filter(|(element, _)| !wanted.contains(element))
            .map(|(_, value)| (*value).clone()),
    );
    result
}

/// Takes the fields in `set` away; what becomes empty by that goes too.
pub(super) fn remove(place: Place<'_>, value: &Value, set: &FieldSet) -> Option<Value> {
    match (place.node(value), value) {
        (Node::Struct(_) | Node::Map, Value::Object(map)) => {
            let kept: Map<String, Value> = map
                .iter()
                .filter_map(|(name, value)| {
                    let value = match set.child(&Element::Field(name.clone())) {
                        Some(child) if child.member => return None,
                        Some(child) => remove(place.member(name), value, child)?,
                        None => value.clone(),
                    };
                    Some((name.clone(), value))
                })
                .collect();
            (!kept.is_empty() || map.is_empty()).then_some(Value::Object(kept))
        }
        (node @ (Node::Set(items) | Node::Keyed(items, _)), Value::Array(list)) => {
            let kept: Vec<Value> = list
                .iter()
                .filter_map(|item| match set.child(&element(&node, item)) {
                    Some(child) if child.member => None,
                    Some(child) => remove(Place::of(items), item, child),
                    None => Some(item.clone()),
                })
                .collect();
            (!kept.is_empty() || list.is_empty()).then_some(Value::Array(kept))
        }
        _ => Some(value.clone()),
    }
}
