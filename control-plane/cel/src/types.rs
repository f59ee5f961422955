//! Declared types: what the checker knows about a value, and the sizes that the cost estimate uses.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use pintle_util::sort::Order as _;

/// A CEL type. Cheap to clone. `==` ignores sizes and list types; `Display` is cel-go's: `list(string)`.
#[derive(Clone, Debug)]
pub struct Type {
    pub(crate) kind: Kind,
    /// Kubernetes' `MaxElements`.
    pub(crate) max: u64,
}

#[derive(Clone, Debug)]
pub(crate) enum Kind {
    Dyn,
    IntOrString,
    Null,
    Bool,
    Int,
    Uint,
    Double,
    String,
    Bytes,
    Duration,
    Timestamp,
    Date,
    Optional(Arc<Type>),
    List(Arc<(Type, ListType)>),
    Map(Arc<(Type, Type)>),
    Object(Arc<Object>),
    /// A type of one of Kubernetes' libraries.
    Opaque(&'static str),
    /// `Object`, `Object.spec` or `JSONPatch`.
    Struct(Arc<str>),
    /// The type of `int` or `type(x)`.
    Type(Arc<Type>),
    /// A type variable.
    Var(usize),
    /// The type of an expression whose error has been reported.
    Error,
}

/// `x-kubernetes-list-type`, which decides what `==` and `+` do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ListType {
    /// Ordered.
    #[default]
    Atomic,
    /// Unordered; `+` is the union.
    Set,
    /// Unordered, identified by these properties (not escaped); `+` merges.
    Map(Vec<String>),
}

#[derive(Debug)]
pub(crate) struct Object {
    pub(crate) name: Box<str>,
    /// Sorted by the property's name in JSON.
    pub(crate) fields: Box<[(Box<str>, Type)]>,
}

impl Type {
    /// Any value, checked at run time.
    pub const DYN: Self = Self::of(Kind::Dyn);
    /// `x-kubernetes-int-or-string`: `dyn` to the checker.
    pub const INT_OR_STRING: Self = Self::of(Kind::IntOrString);
    /// `null_type`.
    pub const NULL: Self = Self::of(Kind::Null);
    /// `bool`.
    pub const BOOL: Self = Self::of(Kind::Bool);
    /// `int`; `type: integer`.
    pub const INT: Self = Self::of(Kind::Int);
    /// `uint`.
    pub const UINT: Self = Self::of(Kind::Uint);
    /// `double`; `type: number`.
    pub const DOUBLE: Self = Self::of(Kind::Double);
    /// `string`.
    pub const STRING: Self = Self::of(Kind::String);
    /// `bytes`; in JSON a string of `format: byte`.
    pub const BYTES: Self = Self::of(Kind::Bytes);
    /// A duration; in JSON a string of `format: duration`.
    pub const DURATION: Self = Self::of(Kind::Duration);
    /// A timestamp; in JSON a string of `format: date-time`.
    pub const TIMESTAMP: Self = Self::of(Kind::Timestamp);
    /// A timestamp; in JSON a string of `format: date`.
    pub const DATE: Self = Self::of(Kind::Date);
    /// The type of `authorizer`.
    pub const AUTHORIZER: Self = Self::of(Kind::Opaque("kubernetes.authorization.Authorizer"));
    /// The type of `authorizer.requestResource`.
    pub const RESOURCE_CHECK: Self =
        Self::of(Kind::Opaque("kubernetes.authorization.ResourceCheck"));

    pub(crate) const ERROR: Self = Self::of(Kind::Error);

    pub(crate) const fn of(kind: Kind) -> Self {
        Self { kind, max: 0 }
    }

    /// Sets Kubernetes' `MaxElements` for the cost estimate: the most bytes of a string (also of one with a format,
    /// and of an int-or-string), items of a list or entries of a map. The caller derives it from the schema as
    /// `SchemaDeclType` does. It is 0 unless set.
    #[must_use]
    pub fn with_max(mut self, max: u64) -> Self {
        self.max = max;
        self
    }

    /// `optional_type(value)`. It has the size of `value`.
    pub fn optional(value: Self) -> Self {
        let max = value.max;
        Self::of(Kind::Optional(Arc::new(value))).with_max(max)
    }

    /// An atomic list.
    pub fn list(items: Self) -> Self {
        Self::list_of(items, ListType::Atomic)
    }

    /// A list with a list type.
    pub fn list_of(items: Self, list_type: ListType) -> Self {
        Self::of(Kind::List(Arc::new((items, list_type))))
    }

    /// A map with string keys; `additionalProperties`.
    pub fn map(values: Self) -> Self {
        Self::map_of(Self::STRING, values)
    }

    pub(crate) fn map_of(keys: Self, values: Self) -> Self {
        Self::of(Kind::Map(Arc::new((keys, values))))
    }

    pub(crate) fn type_of(value: Self) -> Self {
        Self::of(Kind::Type(Arc::new(value)))
    }

    /// `Object` or `JSONPatch`, which [`crate::Env::with_patch_types`] lets expressions construct.
    pub fn constructed(name: &str) -> Self {
        Self::of(Kind::Struct(name.into()))
    }

    /// An object with these properties, named as in JSON: expressions use the [`escape`]d names.
    ///
    /// The name appears in messages. Two object types are the same if one is a clone of the other, so declare `self`
    /// and `oldSelf` with clones. Build a schema's types bottom-up, and a parent shares its children's memory.
    pub fn object<N: Into<Box<str>>>(
        name: &str,
        fields: impl IntoIterator<Item = (N, Self)>,
    ) -> Self {
        let mut fields: Box<[(Box<str>, Self)]> = fields
            .into_iter()
            .map(|(name, of)| (name.into(), of))
            .collect();
        fields.order_by(|a, b| a.0.cmp(&b.0));
        Self::of(Kind::Object(Arc::new(Object {
            name: name.into(),
            fields,
        })))
    }

    pub(crate) fn variables<'n>(declared: impl IntoIterator<Item = (&'n str, Self)>) -> Self {
        let declared = declared.into_iter().map(|(name, of)| (name, of.erased()));
        Self::object("kubernetes.variables", declared)
    }

    /// What Kubernetes keeps of a variable's type: scalars, lists and maps.
    fn erased(&self) -> Self {
        match self.kind {
            Kind::Optional(_)
            | Kind::Object(_)
            | Kind::Opaque(_)
            | Kind::Struct(_)
            | Kind::Type(_) => Self::DYN,
            _ => self.map_parameters(Self::erased),
        }
    }

    /// The type of an object's property (named as in JSON).
    pub fn field(&self, name: &str) -> Option<&Self> {
        let Kind::Object(object) = &self.kind else {
            return None;
        };
        let at = object
            .fields
            .binary_search_by(|(other, _)| (**other).cmp(name))
            .ok()?;
        Some(&object.fields[at].1)
    }

    /// The type of a list's items, a map's values or an optional's value.
    pub fn element(&self) -> Option<&Self> {
        match &self.kind {
            Kind::List(list) => Some(&list.0),
            Kind::Map(map) => Some(&map.1),
            Kind::Optional(value) => Some(value),
            _ => None,
        }
    }

    pub(crate) fn is_dyn(&self) -> bool {
        matches!(self.kind, Kind::Dyn | Kind::IntOrString)
    }

    /// Whether the checker allows any use of it.
    pub(crate) fn is_unchecked(&self) -> bool {
        self.is_dyn() || matches!(self.kind, Kind::Error)
    }

    /// Whether the types are equal but for their parameters.
    pub(crate) fn same_kind(&self, other: &Self) -> bool {
        match (&self.kind, &other.kind) {
            (Kind::Dyn | Kind::IntOrString, Kind::Dyn | Kind::IntOrString)
            | (Kind::Timestamp | Kind::Date, Kind::Timestamp | Kind::Date) => true,
            (Kind::Object(a), Kind::Object(b)) => Arc::ptr_eq(a, b),
            (Kind::Opaque(a), Kind::Opaque(b)) => a == b,
            (Kind::Struct(a), Kind::Struct(b)) => a == b,
            (Kind::Var(a), Kind::Var(b)) => a == b,
            (a, b) => std::mem::discriminant(a) == std::mem::discriminant(b),
        }
    }

    pub(crate) fn parameters(&self) -> impl Iterator<Item = &Self> {
        let first = match &self.kind {
            Kind::Map(map) => Some(&map.0),
            Kind::Type(of) => Some(&**of),
            _ => None,
        };
        first.into_iter().chain(self.element())
    }

    /// The type with other parameters, and without sizes.
    pub(crate) fn map_parameters(&self, mut change: impl FnMut(&Self) -> Self) -> Self {
        match &self.kind {
            Kind::Optional(value) => Self::optional(change(value)),
            Kind::List(list) => Self::list(change(&list.0)),
            Kind::Map(map) => Self::map_of(change(&map.0), change(&map.1)),
            Kind::Type(of) => Self::type_of(change(of)),
            _ => self.clone(),
        }
    }

    pub(crate) fn map_variables(&self, change: &dyn Fn(usize) -> Self) -> Self {
        match self.kind {
            Kind::Var(variable) => change(variable),
            _ => self.map_parameters(|part| part.map_variables(change)),
        }
    }
}

impl PartialEq for Type {
    fn eq(&self, other: &Self) -> bool {
        self.same_kind(other) && self.parameters().eq(other.parameters())
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match &self.kind {
            Kind::Dyn | Kind::IntOrString => "dyn",
            Kind::Null => "null",
            Kind::Bool => "bool",
            Kind::Int => "int",
            Kind::Uint => "uint",
            Kind::Double => "double",
            Kind::String => "string",
            Kind::Bytes => "bytes",
            Kind::Duration => "duration",
            Kind::Timestamp | Kind::Date => "timestamp",
            Kind::Optional(value) => return write!(f, "optional_type({value})"),
            Kind::List(list) => return write!(f, "list({})", list.0),
            Kind::Map(map) => return write!(f, "map({}, {})", map.0, map.1),
            Kind::Object(object) => &object.name,
            Kind::Opaque(name) => name,
            Kind::Struct(name) => name,
            Kind::Type(of) => return write!(f, "type({of})"),
            Kind::Var(variable) => return write!(f, "_var{variable}"),
            Kind::Error => "!error!",
        })
    }
}

pub(crate) const RESERVED: [&str; 21] = [
    "true",
    "false",
    "null",
    "in",
    "as",
    "break",
    "const",
    "continue",
    "else",
    "for",
    "function",
    "if",
    "import",
    "let",
    "loop",
    "package",
    "namespace",
    "return",
    "var",
    "void",
    "while",
];

/// The name by which expressions select a property, or `None` if they cannot: `a-b` is `a__dash__b`.
pub fn escape(property: &str) -> Option<Cow<'_, str>> {
    let valid = |c: u8| c.is_ascii_alphanumeric() || b"_.-/".contains(&c);
    if property.bytes().next()?.is_ascii_digit() || !property.bytes().all(valid) {
        return None;
    }
    if RESERVED.contains(&property) {
        return Some(format!("__{property}__").into());
    }
    if !property.contains(['.', '-', '/']) && !property.contains("__") {
        return Some(property.into());
    }
    let escaped = property
        .replace("__", "__underscores__")
        .replace('.', "__dot__");
    Some(
        escaped
            .replace('-', "__dash__")
            .replace('/', "__slash__")
            .into(),
    )
}

/// The property that a field name selects; the inverse of [`escape`].
pub(crate) fn unescape(field: &str) -> Cow<'_, str> {
    if !field.contains("__") {
        return field.into();
    }
    let inner = field
        .strip_prefix("__")
        .and_then(|rest| rest.strip_suffix("__"));
    if let Some(word) = inner.filter(|word| RESERVED.contains(word)) {
        return word.into();
    }
    let (mut out, mut rest) = (String::new(), field);
    while let Some(start) = rest.find("__") {
        let escapes = [
            ("__underscores__", "__"),
            ("__dot__", "."),
            ("__dash__", "-"),
            ("__slash__", "/"),
        ];
        let (from, to) = escapes
            .into_iter()
            .find(|(from, _)| rest[start..].starts_with(from))
            .unwrap_or(("_", "_"));
        out.extend([&rest[..start], to]);
        rest = &rest[start + from.len()..];
    }
    (out + rest).into()
}
