//! The CEL type of a schema, with the sizes that the cost estimate uses (`SchemaDeclType` in Kubernetes).

use std::collections::HashSet;

use pintle_cel::Type;
use serde_json::Value;

use crate::node::{Details, Kind, ListType, Node, is_meta_field};

/// Bounds the size of a string, list or map whose schema does not.
pub(crate) const MAX_REQUEST_BYTES: u64 = 3 << 20;
/// The most that fits between a pair of quotes or brackets.
const MAX_CONTENT: u64 = MAX_REQUEST_BYTES - 2;

#[derive(Clone, Debug)]
pub(crate) struct Declared {
    pub(super) cel: Type,
    /// The fewest bytes that a value takes as JSON.
    pub(crate) min_size: u64,
}

impl Declared {
    fn of(cel: Type, max: u64, min_size: u64) -> Self {
        Self {
            cel: cel.with_max(max),
            min_size,
        }
    }

    /// Shares the type of a schema that has rules itself.
    fn child(node: &Node) -> Option<Self> {
        match &node.rules {
            Some(rules) => rules.declared(node).cloned(),
            None => Self::new(node, node.embedded),
        }
    }

    pub(super) fn new(node: &Node, is_resource: bool) -> Option<Self> {
        let limit =
            |of: fn(&Details) -> Option<usize>| node.details().and_then(of).map(|max| max as u64);
        let max_length = limit(|details| details.length.max);
        // `maxLength` counts characters of up to four bytes.
        let max_bytes = max_length.map(|max| max.saturating_mul(4));
        if node.int_or_string {
            return Some(Self::of(
                Type::INT_OR_STRING,
                max_bytes.unwrap_or(MAX_CONTENT),
                1,
            ));
        }
        Some(match (node.kind, &node.values) {
            (Kind::Any, _) => return None,
            (Kind::Boolean, _) => Self::of(Type::BOOL, 0, 4),
            (Kind::Integer, _) => Self::of(Type::INT, 0, 1),
            (Kind::Number, _) => Self::of(Type::DOUBLE, 0, 1),
            (Kind::String, _) => match node
                .details()
                .and_then(|details| details.format.as_ref())
                .map(|(name, _)| &**name)
            {
                Some("byte") => Self::of(Type::BYTES, max_length.unwrap_or(MAX_CONTENT), 2),
                Some("duration") => Self::of(Type::DURATION, 32, 3),
                Some("date") => Self::of(Type::DATE, 12, 12),
                Some("date-time") => Self::of(Type::TIMESTAMP, 32, 21),
                _ => Self::of(
                    Type::STRING,
                    max_bytes.or(limit(longest_choice)).unwrap_or(MAX_CONTENT),
                    2,
                ),
            },
            (Kind::Array, _) => {
                let items = Self::child(node.items.as_ref()?)?;
                let max = limit(|details| details.item_count.max)
                    .unwrap_or(MAX_CONTENT / (items.min_size + 1));
                let list_type = match node.list_type() {
                    ListType::Atomic => pintle_cel::ListType::Atomic,
                    ListType::Set => pintle_cel::ListType::Set,
                    ListType::Map(keys) => {
                        pintle_cel::ListType::Map(keys.iter().map(ToString::to_string).collect())
                    }
                };
                Self::of(Type::list_of(items.cel, list_type), max, 2)
            }
            (Kind::Object, Some(values)) => {
                let values = Self::child(values)?;
                let max = limit(|details| details.property_count.max)
                    .unwrap_or(MAX_CONTENT / (values.min_size + 6));
                Self::of(Type::map(values.cel), max, 2)
            }
            (Kind::Object, None) => Self::object(node, is_resource),
        })
    }

    fn object(node: &Node, is_resource: bool) -> Self {
        // Rules see the type and name of a resource, but not the rest of its metadata unless the schema has all.
        let implicit_meta = is_resource && !specifies_type_and_name(node);
        let properties = node
            .properties
            .iter()
            .filter(|(name, _)| !(implicit_meta && is_meta_field(name)));
        let mut fields: Vec<(&str, Self)> = properties
            .filter_map(|(name, child)| Some((&**name, Self::child(child)?)))
            .collect();
        if implicit_meta {
            let text = Self::of(Type::STRING, MAX_CONTENT, 2);
            let metadata = Type::object(
                "selfType.metadata",
                ["name", "generateName"].map(|name| (name, text.cel.clone())),
            );
            fields.extend([
                ("apiVersion", text.clone()),
                ("kind", text),
                ("metadata", Self::of(metadata, 0, 2)),
            ]);
        }
        let required: HashSet<&str> = node
            .details()
            .into_iter()
            .flat_map(|details| &details.required)
            .map(|name| &**name)
            .collect();
        let is_needed =
            |name| required.contains(name) && node.property(name).and_then(Node::default).is_none();
        let needed = fields.iter().filter(|(name, _)| is_needed(*name));
        let min_size = 2 + needed
            .map(|(name, field)| name.len() as u64 + field.min_size + 4)
            .sum::<u64>();
        Self::of(
            Type::object(
                "selfType",
                fields.into_iter().map(|(name, field)| (name, field.cel)),
            ),
            0,
            min_size,
        )
    }
}

fn longest_choice(details: &Details) -> Option<usize> {
    details
        .choices
        .as_ref()?
        .values
        .iter()
        .map(|value| Value::as_str(value).map_or(0, str::len))
        .max()
}

fn specifies_type_and_name(node: &Node) -> bool {
    let has_strings = |node: &Node, names: [&str; 2]| {
        names.into_iter().all(|name| {
            node.property(name)
                .is_some_and(|field| field.kind == Kind::String)
        })
    };
    has_strings(node, ["apiVersion", "kind"])
        && node
            .property("metadata")
            .is_some_and(|metadata| has_strings(metadata, ["name", "generateName"]))
}
