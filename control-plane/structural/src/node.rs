//! The compiled form of a schema: a tree of small nodes that keeps only what affects objects.

use std::collections::HashSet;
use std::sync::Arc;

use pintle_cel::pattern::Pattern;
use serde_json::Value;

use crate::defaults;
use crate::formats::Format;
use crate::json::Json;
use crate::props::Props;
use crate::report::At;
use crate::rules::Rules;

/// The `type` keyword.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Any,
    Array,
    Boolean,
    Integer,
    Number,
    Object,
    String,
}

impl Kind {
    pub(crate) const NAMED: [Self; 6] = [
        Self::Array,
        Self::Boolean,
        Self::Integer,
        Self::Number,
        Self::Object,
        Self::String,
    ];

    pub(crate) fn of(name: &str) -> Self {
        Self::NAMED
            .into_iter()
            .find(|kind| kind.name() == name)
            .unwrap_or(Self::Any)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Any => "",
            Self::Array => "array",
            Self::Boolean => "boolean",
            Self::Integer => "integer",
            Self::Number => "number",
            Self::Object => "object",
            Self::String => "string",
        }
    }
}

#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent keywords")]
pub(crate) struct Node {
    pub(crate) kind: Kind,
    pub(crate) nullable: bool,
    pub(crate) int_or_string: bool,
    pub(crate) preserve_unknown: bool,
    pub(crate) embedded: bool,
    /// Whether `additionalProperties` is `true` or `false`.
    pub(crate) allow_additional: Option<bool>,
    pub(crate) contains: Contains,
    /// Sorted by name.
    pub(crate) properties: Box<[(Box<str>, Node)]>,
    /// `additionalProperties`, if it is a schema.
    pub(crate) values: Option<Box<Node>>,
    pub(crate) items: Option<Box<Node>>,
    details: Option<Box<Details>>,
    pub(crate) rules: Option<Box<Rules>>,
}

/// What a node or its descendants have. A walk skips the subtrees that do not concern it.
#[derive(Clone, Copy, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "one per walk")]
pub(crate) struct Contains {
    pub(crate) defaults: bool,
    pub(crate) embedded: bool,
    pub(crate) unique_lists: bool,
    pub(crate) rules: bool,
}

/// The keywords that most nodes lack.
#[derive(Debug, Default)]
pub(crate) struct Details {
    /// The default and its [size](defaults::size).
    pub(crate) default: Option<(Value, usize)>,
    /// Indexes of the properties that have a default.
    pub(crate) defaulted: Box<[usize]>,
    pub(crate) list_type: ListType,
    pub(crate) format: Option<(Box<str>, Format)>,
    pub(crate) pattern: Option<Arc<Pattern>>,
    pub(crate) length: Range,
    pub(crate) item_count: Range,
    pub(crate) property_count: Range,
    pub(crate) required: Box<[Box<str>]>,
    pub(crate) numbers: Option<Box<Numbers>>,
    pub(crate) choices: Option<Box<Choices>>,
    pub(crate) logic: Option<Box<Logic>>,
}

#[derive(Debug, Default)]
pub(crate) enum ListType {
    #[default]
    Atomic,
    Set,
    Map(Box<[Box<str>]>),
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Range {
    pub(crate) min: usize,
    pub(crate) max: Option<usize>,
}

#[derive(Debug)]
pub(crate) struct Numbers {
    /// A bound, and whether it is exclusive.
    pub(crate) minimum: Option<(f64, bool)>,
    pub(crate) maximum: Option<(f64, bool)>,
    pub(crate) multiple_of: Option<f64>,
}

/// The `enum` keyword.
#[derive(Debug)]
pub(crate) struct Choices {
    pub(crate) values: Box<[Value]>,
    /// The same, if there are too many to scan.
    index: Option<HashSet<Value>>,
}

impl Choices {
    pub(crate) fn contains(&self, value: &Value) -> bool {
        self.index.as_ref().map_or_else(
            || self.values.contains(value),
            |index| index.contains(value),
        )
    }
}

#[derive(Debug)]
pub(crate) struct Logic {
    pub(crate) all_of: Box<[Node]>,
    pub(crate) any_of: Box<[Node]>,
    pub(crate) one_of: Box<[Node]>,
    pub(crate) not: Option<Node>,
}

/// The fields that every resource has, whatever its schema says.
pub(crate) fn is_meta_field(name: &str) -> bool {
    matches!(name, "apiVersion" | "kind" | "metadata")
}

impl Node {
    pub(crate) fn root(schema: &Value) -> Self {
        Self::new(Props(schema), true)
    }

    fn child(props: Props<'_>) -> Self {
        Self::new(props, false)
    }

    fn new(props: Props<'_>, root: bool) -> Self {
        let boxed = |keyword| {
            props
                .schema(keyword)
                .map(|child| Box::new(Self::child(child)))
        };
        let embedded = props.flag("x-kubernetes-embedded-resource");
        let mut node = Self {
            kind: Kind::of(props.text("type")),
            nullable: props.flag("nullable"),
            int_or_string: props.flag("x-kubernetes-int-or-string"),
            preserve_unknown: props.flag("x-kubernetes-preserve-unknown-fields"),
            embedded,
            allow_additional: props.get("additionalProperties").and_then(Value::as_bool),
            contains: Contains::default(),
            properties: props
                .named("properties")
                .map(|(name, child)| (name.into(), Self::child(child)))
                .collect(),
            values: boxed("additionalProperties"),
            items: boxed("items"),
            details: None,
            rules: Rules::new(props, root || embedded).map(Box::new),
        };
        node.properties.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        node.details = Details::new(props, &node);
        let mut contains = Contains {
            defaults: node.default().is_some(),
            embedded,
            unique_lists: !matches!(node.list_type(), ListType::Atomic),
            rules: node.rules.is_some(),
        };
        let properties = node.properties.iter().map(|(_, child)| child);
        for child in properties
            .chain(node.values.as_deref())
            .chain(node.items.as_deref())
        {
            contains.defaults |= child.contains.defaults;
            contains.embedded |= child.contains.embedded;
            contains.unique_lists |= child.contains.unique_lists;
            contains.rules |= child.contains.rules;
        }
        node.contains = contains;
        node
    }

    pub(crate) fn property(&self, name: &str) -> Option<&Self> {
        let index = self
            .properties
            .binary_search_by(|(other, _)| (**other).cmp(name))
            .ok()?;
        Some(&self.properties[index].1)
    }

    /// The schema of a property or of a map's entry.
    pub(crate) fn member(&self, name: &str) -> Option<&Self> {
        self.property(name).or(self.values.as_deref())
    }

    /// The same, with its location if this node is at `at`.
    pub(crate) fn locate<'a>(&self, name: &'a str, at: &'a At<'a>) -> Option<(&Self, At<'a>)> {
        let property = self.property(name).map(|child| (child, at.field(name)));
        property.or_else(|| Some((self.values.as_deref()?, at.key(name))))
    }

    pub(crate) fn has_additional_properties(&self) -> bool {
        self.values.is_some() || self.allow_additional.is_some()
    }

    pub(crate) fn details(&self) -> Option<&Details> {
        self.details.as_deref()
    }

    pub(crate) fn default(&self) -> Option<&(Value, usize)> {
        self.details()?.default.as_ref()
    }

    pub(crate) fn list_type(&self) -> &ListType {
        static ATOMIC: ListType = ListType::Atomic;
        self.details().map_or(&ATOMIC, |details| &details.list_type)
    }
}

impl Details {
    fn new(props: Props<'_>, node: &Node) -> Option<Box<Self>> {
        let defaulted: Box<[usize]> = (0..node.properties.len())
            .filter(|index| node.properties[*index].1.default().is_some())
            .collect();
        let is_common = |keyword| {
            matches!(
                keyword,
                "type"
                    | "description"
                    | "properties"
                    | "items"
                    | "additionalProperties"
                    | "x-kubernetes-map-type"
            )
        };
        if defaulted.is_empty() && props.keywords().all(is_common) {
            return None;
        }
        let count = |keyword| {
            props
                .get(keyword)?
                .as_i64()
                .map(|count| usize::try_from(count).unwrap_or(0))
        };
        let range = |min, max| Range {
            min: count(min).unwrap_or(0),
            max: count(max),
        };
        let names = |keyword| -> Box<[Box<str>]> {
            let mut seen = HashSet::new();
            props
                .texts(keyword)
                .filter(|name| seen.insert(*name))
                .map(Into::into)
                .collect()
        };
        let format_kind = if node.int_or_string {
            Kind::Any
        } else {
            node.kind
        };
        Some(Box::new(Self {
            default: props
                .get("default")
                .map(|value| (value.clone(), defaults::size(Json::Value(value)))),
            defaulted,
            list_type: match props.text("x-kubernetes-list-type") {
                "set" => ListType::Set,
                "map" => ListType::Map(names("x-kubernetes-list-map-keys")),
                _ => ListType::Atomic,
            },
            format: props
                .optional_text("format")
                .and_then(|name| Some((name.into(), Format::of(format_kind, name)?))),
            pattern: props.optional_text("pattern").map(Pattern::shared),
            length: range("minLength", "maxLength"),
            item_count: range("minItems", "maxItems"),
            property_count: range("minProperties", "maxProperties"),
            required: names("required"),
            numbers: Numbers::new(props),
            choices: Choices::new(props.list("enum")),
            logic: Logic::new(props),
        }))
    }
}

impl Numbers {
    fn new(props: Props<'_>) -> Option<Box<Self>> {
        let number = |keyword| props.get(keyword)?.as_f64();
        let minimum = number("minimum").map(|bound| (bound, props.flag("exclusiveMinimum")));
        let maximum = number("maximum").map(|bound| (bound, props.flag("exclusiveMaximum")));
        let multiple_of = number("multipleOf");
        (minimum.is_some() || maximum.is_some() || multiple_of.is_some()).then(|| {
            Box::new(Self {
                minimum,
                maximum,
                multiple_of,
            })
        })
    }
}

impl Choices {
    fn new(values: &[Value]) -> Option<Box<Self>> {
        let index = (values.len() > 32).then(|| values.iter().cloned().collect());
        (!values.is_empty()).then(|| {
            Box::new(Self {
                values: values.into(),
                index,
            })
        })
    }
}

impl Logic {
    fn new(props: Props<'_>) -> Option<Box<Self>> {
        let branches = |keyword| {
            props
                .schemas(keyword)
                .map(|(_, branch)| Node::child(branch))
                .collect()
        };
        let logic = Self {
            all_of: branches("allOf"),
            any_of: branches("anyOf"),
            one_of: branches("oneOf"),
            not: props.schema("not").map(Node::child),
        };
        let branches = logic.all_of.len() + logic.any_of.len() + logic.one_of.len();
        (branches > 0 || logic.not.is_some()).then(|| Box::new(logic))
    }
}
