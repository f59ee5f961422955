//! Values at run time: scalars, views of JSON, and what expressions build.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::rc::Rc;

use base64::Engine;
use serde_json::Value as Json;

use crate::EvalError;
use crate::formats::{self, Time};
use crate::lexer::Literal;
use crate::library::{Opaque, convert};
use crate::meter::{ITEM, Meter};
use crate::types::{Kind, ListType, Type, escape, unescape};

/// The most levels of lists, maps and optionals that an expression may build. Comparing and dropping recurse.
const MAX_DEPTH: u8 = 100;
/// The work of allocating a node of a map.
const MAP_NODE: usize = 512;

pub(crate) static DYN: Type = Type::DYN;
pub(crate) static ATOMIC: ListType = ListType::Atomic;

pub(crate) type Res<T> = Result<T, EvalError>;

pub(crate) fn failed(message: impl Into<String>) -> EvalError {
    EvalError::Failed(message.into())
}

pub(crate) fn no_overload() -> EvalError {
    EvalError::NoOverload(None)
}

#[derive(Clone, Debug)]
pub(crate) enum Text<'a> {
    Borrowed(&'a str),
    Shared(Rc<str>),
}

impl std::ops::Deref for Text<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        match self {
            Self::Borrowed(text) => text,
            Self::Shared(text) => text,
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Val<'a> {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    Str(Text<'a>),
    Bytes(Rc<[u8]>),
    Duration(i64),
    Timestamp(Time),
    Type(Text<'a>),
    /// A JSON array with its declared type.
    Array(&'a [Json], &'a Type),
    /// A JSON object with its declared type.
    Object(&'a serde_json::Map<String, Json>, &'a Type),
    List(Rc<List<'a>>),
    Map(Rc<Map<'a>>),
    Optional(Option<Rc<Val<'a>>>),
    Opaque(Rc<Opaque>),
    /// `variables`, whose fields the evaluator computes on demand.
    Variables,
}

#[derive(Debug)]
pub(crate) struct List<'a> {
    items: Vec<Val<'a>>,
    semantics: &'a ListType,
    depth: u8,
}

#[derive(Debug, Default)]
pub(crate) struct Map<'a> {
    /// The type's name, for `Object{..}` and `JSONPatch{..}`.
    pub(crate) name: Option<&'a str>,
    /// Whether an unknown key yields an empty map, as the domains of a device's attributes do.
    pub(crate) has_default: bool,
    entries: BTreeMap<Key, (Val<'a>, Val<'a>)>,
    depth: u8,
}

/// A map key. Equal numbers of different types are the same key.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Bool(bool),
    Number(i128),
    Str(Box<str>),
}

fn deeper(depth: u8) -> Res<u8> {
    if depth < MAX_DEPTH {
        Ok(depth + 1)
    } else {
        Err(failed(format!(
            "invalid value: expected at most {MAX_DEPTH} levels of nesting"
        )))
    }
}

impl<'a> Map<'a> {
    pub(crate) fn named(name: Option<&'a str>) -> Self {
        Self {
            name,
            ..Self::default()
        }
    }

    /// Returns whether the key is new.
    pub(crate) fn insert(&mut self, key: Val<'a>, value: Val<'a>, meter: &mut Meter) -> Res<bool> {
        meter.work(
            if self.entries.is_empty() {
                2 * MAP_NODE
            } else {
                6 * ITEM
            } + key.byte_length(),
        )?;
        self.depth = self.depth.max(deeper(value.depth())?);
        let index = key
            .key()
            .ok_or_else(|| failed(format!("unsupported map key type: {}", key.type_name())))?;
        Ok(self.entries.insert(index, (key, value)).is_none())
    }
}

impl<'a> From<&'a Literal> for Val<'a> {
    fn from(literal: &'a Literal) -> Self {
        match literal {
            Literal::Null => Self::Null,
            Literal::Bool(value) => Self::Bool(*value),
            Literal::Int(value) => Self::Int(*value),
            Literal::Uint(value) => Self::Uint(*value),
            Literal::Double(value) => Self::Double(*value),
            Literal::String(text) => Self::Str(Text::Borrowed(text)),
            Literal::Bytes(bytes) => Self::Bytes(Rc::from(&**bytes)),
            Literal::Duration(nanos) => Self::Duration(*nanos),
            Literal::Timestamp(time) => Self::Timestamp(*time),
        }
    }
}

impl From<Opaque> for Val<'_> {
    fn from(value: Opaque) -> Self {
        Self::Opaque(Rc::new(value))
    }
}

/// The integer that a double equals, if any.
#[expect(
    clippy::cast_possible_truncation,
    reason = "the number is whole and in range"
)]
pub(crate) fn whole(number: f64) -> Option<i128> {
    (number.fract() == 0.0 && number.abs() < 1e30).then_some(number as i128)
}

impl<'a> Val<'a> {
    pub(crate) fn string(text: impl Into<Rc<str>>) -> Self {
        Self::Str(Text::Shared(text.into()))
    }

    pub(crate) fn count(count: usize) -> Self {
        Self::Int(i64::try_from(count).unwrap_or(i64::MAX))
    }

    pub(crate) fn list(items: Vec<Self>) -> Res<Self> {
        Self::list_of(items, &ATOMIC)
    }

    pub(crate) fn list_of(items: Vec<Self>, semantics: &'a ListType) -> Res<Self> {
        let depth = deeper(items.iter().map(Self::depth).max().unwrap_or(0))?;
        Ok(Self::List(Rc::new(List {
            items,
            semantics,
            depth,
        })))
    }

    pub(crate) fn optional(value: Option<Self>) -> Res<Self> {
        deeper(value.as_ref().map_or(0, Self::depth))?;
        Ok(Self::Optional(value.map(Rc::new)))
    }

    fn depth(&self) -> u8 {
        match self {
            Self::List(list) => list.depth,
            Self::Map(map) => map.depth,
            Self::Optional(Some(value)) => value.depth() + 1,
            _ => 0,
        }
    }

    /// JSON as a value of the declared type.
    pub(crate) fn view(json: &'a Json, declared: &'a Type, meter: &mut Meter) -> Res<Self> {
        let invalid = |expected: &str| failed(format!("invalid data, expected {expected}"));
        Ok(match (json, &declared.kind) {
            (Json::Null, _) => Self::Null,
            (Json::String(text), Kind::String | Kind::Dyn | Kind::IntOrString) => {
                Self::Str(Text::Borrowed(text))
            }
            (Json::Bool(value), Kind::Bool | Kind::Dyn) => Self::Bool(*value),
            (Json::Object(fields), Kind::Object(_) | Kind::Map(_) | Kind::Dyn) => {
                Self::Object(fields, declared)
            }
            (Json::Array(items), Kind::List(_) | Kind::Dyn) => Self::Array(items, declared),
            (Json::Number(number), Kind::Dyn) if !number.is_i64() => {
                Self::Double(number.as_f64().unwrap_or(f64::NAN))
            }
            (Json::Number(number), Kind::Double) => {
                Self::Double(number.as_f64().unwrap_or(f64::NAN))
            }
            (Json::Number(number), Kind::Uint) => {
                Self::Uint(number.as_u64().ok_or_else(|| invalid("uint"))?)
            }
            (Json::Number(number), Kind::Int | Kind::IntOrString | Kind::Dyn) => {
                let value = number
                    .as_i64()
                    .or_else(|| i64::try_from(whole(number.as_f64()?)?).ok());
                Self::Int(value.ok_or_else(|| invalid("int, got float64"))?)
            }
            (Json::String(text), Kind::Bytes | Kind::Duration | Kind::Date | Kind::Timestamp) => {
                meter.work(
                    text.len()
                        * if matches!(declared.kind, Kind::Duration) {
                            ITEM
                        } else {
                            1
                        },
                )?;
                let (value, format) = match declared.kind {
                    Kind::Bytes => (
                        formats::bytes(text).map(|bytes| Self::Bytes(bytes.into())),
                        "byte formatted string",
                    ),
                    Kind::Duration => (formats::duration(text).map(Self::Duration), "duration"),
                    Kind::Date => (
                        formats::date(text).map(Self::Timestamp),
                        "date formatted string",
                    ),
                    _ => (
                        formats::date_time(text).map(Self::Timestamp),
                        "date-time formatted string",
                    ),
                };
                value.ok_or_else(|| failed(format!("Invalid {format} {text}")))?
            }
            (_, Kind::IntOrString) => {
                return Err(invalid(
                    "XIntOrString value to be either a string or integer",
                ));
            }
            (_, Kind::Object(_) | Kind::Map(_)) => {
                return Err(invalid("a map for the provided schema with type=object"));
            }
            (_, Kind::List(_)) => {
                return Err(invalid("an array for the provided schema with type=array"));
            }
            _ => return Err(invalid(&declared.to_string())),
        })
    }

    pub(crate) fn type_name(&self) -> &'a str {
        match self {
            Self::Null => "null_type",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Uint(_) => "uint",
            Self::Double(_) => "double",
            Self::Str(_) => "string",
            Self::Bytes(_) => "bytes",
            Self::Duration(_) => "google.protobuf.Duration",
            Self::Timestamp(_) => "google.protobuf.Timestamp",
            Self::Type(_) => "type",
            Self::Array(..) | Self::List(_) => "list",
            Self::Object(..) => "map",
            Self::Map(map) => map.name.unwrap_or("map"),
            Self::Optional(_) => "optional_type",
            Self::Opaque(value) => value.type_name(),
            Self::Variables => "kubernetes.variables",
        }
    }

    pub(crate) fn is_list(&self) -> bool {
        matches!(self, Self::Array(..) | Self::List(_))
    }

    pub(crate) fn is_map(&self) -> bool {
        matches!(self, Self::Object(..) | Self::Map(_))
    }

    /// The bytes of a string or of `bytes`; otherwise 0.
    pub(crate) fn byte_length(&self) -> usize {
        match self {
            Self::Str(text) | Self::Type(text) => text.len(),
            Self::Bytes(bytes) => bytes.len(),
            Self::Opaque(value) => value.byte_length(),
            _ => 0,
        }
    }

    /// The items, entries or bytes; 1 for other values.
    pub(crate) fn length(&self) -> usize {
        match self {
            Self::Str(_) | Self::Bytes(_) => self.byte_length(),
            Self::Array(items, _) => items.len(),
            Self::Object(fields, _) => fields.len(),
            Self::List(list) => list.items.len(),
            Self::Map(map) => map.entries.len(),
            Self::Optional(Some(value)) => value.length(),
            _ => 1,
        }
    }

    /// [`Self::length`], for computing costs.
    pub(crate) fn size(&self) -> u64 {
        self.length() as u64
    }

    pub(crate) fn semantics(&self) -> &'a ListType {
        match *self {
            Self::Array(
                _,
                Type {
                    kind: Kind::List(list),
                    ..
                },
            ) => &list.1,
            Self::List(ref list) => list.semantics,
            _ => &ATOMIC,
        }
    }

    /// The value of an `int`, a `uint` or a whole `double`.
    pub(crate) fn integer(&self) -> Option<i128> {
        match self {
            Self::Int(value) => Some((*value).into()),
            Self::Uint(value) => Some((*value).into()),
            Self::Double(value) => whole(*value),
            _ => None,
        }
    }

    fn key(&self) -> Option<Key> {
        match self {
            Self::Bool(value) => Some(Key::Bool(*value)),
            Self::Str(text) => Some(Key::Str((**text).into())),
            _ => self.integer().map(Key::Number),
        }
    }

    /// An item of a list.
    pub(crate) fn item(&self, at: usize, meter: &mut Meter) -> Res<Self> {
        match *self {
            Self::Array(items, declared) if at < items.len() => {
                Self::view(&items[at], declared.element().unwrap_or(&DYN), meter)
            }
            Self::List(ref list) if at < list.items.len() => Ok(list.items[at].clone()),
            _ => Err(no_overload()),
        }
    }

    /// All items of a list.
    pub(crate) fn items(&self, meter: &mut Meter) -> Res<Vec<Self>> {
        if !self.is_list() {
            return Err(no_overload());
        }
        meter.work(self.length() * ITEM)?;
        (0..self.length()).map(|at| self.item(at, meter)).collect()
    }

    /// The value of a map's key or an object's field. `None` also for what is not a map.
    pub(crate) fn get(&self, key: &Self, meter: &mut Meter) -> Res<Option<Self>> {
        meter.work(key.byte_length())?;
        let (json, declared) = match (self, key) {
            (Self::Object(fields, declared), Self::Str(name))
                if matches!(declared.kind, Kind::Object(_)) =>
            {
                let property = unescape(name);
                (
                    fields.get(&*property).filter(|json| !json.is_null()),
                    declared.field(&property),
                )
            }
            (Self::Object(fields, declared), Self::Str(name)) => {
                (fields.get(&**name), declared.element().or(Some(&DYN)))
            }
            (Self::Map(map), _) => {
                return Ok(key
                    .key()
                    .and_then(|key| map.entries.get(&key))
                    .map(|entry| entry.1.clone()));
            }
            _ => return Ok(None),
        };
        json.zip(declared)
            .map(|(json, declared)| Self::view(json, declared, meter))
            .transpose()
    }

    /// What an unknown key yields; see [`Map::has_default`].
    pub(crate) fn default_value(&self) -> Option<Self> {
        matches!(self, Self::Map(map) if map.has_default).then(|| Self::Map(Rc::default()))
    }

    /// All keys and values of a map, or the declared fields of an object.
    pub(crate) fn entries(&self, meter: &mut Meter) -> Res<Vec<(Self, Self)>> {
        meter.work(self.length() * 2 * ITEM)?;
        let (fields, declared) = match *self {
            Self::Map(ref map) => return Ok(map.entries.values().cloned().collect()),
            Self::Object(fields, declared) => (fields, declared),
            _ => return Err(no_overload()),
        };
        let mut entries = Vec::with_capacity(fields.len());
        for (name, json) in fields {
            if !matches!(declared.kind, Kind::Object(_)) {
                entries.push((
                    Self::Str(Text::Borrowed(name)),
                    Self::view(json, declared.element().unwrap_or(&DYN), meter)?,
                ));
            } else if let Some(declared) = declared.field(name) {
                meter.work(name.len())?;
                entries.push((
                    Self::string(escape(name).as_deref().unwrap_or(name)),
                    Self::view(json, declared, meter)?,
                ));
            }
        }
        Ok(entries)
    }

    /// The order of two values, or `None` if they have none.
    #[expect(
        clippy::cast_precision_loss,
        reason = "CEL compares integers with doubles as doubles"
    )]
    pub(crate) fn compare(&self, other: &Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Bool(a), Self::Bool(b)) => Some(a.cmp(b)),
            (Self::Str(a), Self::Str(b)) => Some((**a).cmp(b)),
            (Self::Bytes(a), Self::Bytes(b)) => Some(a.cmp(b)),
            (Self::Int(a), Self::Int(b)) | (Self::Duration(a), Self::Duration(b)) => Some(a.cmp(b)),
            (Self::Timestamp(a), Self::Timestamp(b)) => Some(a.nanos().cmp(&b.nanos())),
            (Self::Double(a), Self::Double(b)) => a.partial_cmp(b),
            (Self::Double(a), b) => a.partial_cmp(&(b.integer()? as f64)),
            (a, Self::Double(b)) => (a.integer()? as f64).partial_cmp(b),
            (a, b) => Some(a.integer()?.cmp(&b.integer()?)),
        }
    }

    /// CEL's `==`.
    pub(crate) fn equals(&self, other: &Self, meter: &mut Meter) -> Res<bool> {
        meter.work(ITEM + self.byte_length().min(other.byte_length()))?;
        Ok(match (self, other) {
            (Self::Str(a), Self::Str(b)) | (Self::Type(a), Self::Type(b)) => **a == **b,
            (Self::Null, Self::Null)
            | (Self::Optional(None), Self::Optional(None))
            | (Self::Variables, Self::Variables) => true,
            (Self::Optional(Some(a)), Self::Optional(Some(b))) => a.equals(b, meter)?,
            (Self::Opaque(a), Self::Opaque(b)) => a == b,
            _ if self.is_list() && other.is_list() => {
                self.length() == other.length() && self.equals_list(other, meter)?
            }
            _ if self.is_map() && other.is_map() => {
                self.length() == other.length()
                    && self.type_name() == other.type_name()
                    && self.equals_map(other, meter)?
            }
            _ => self.compare(other) == Some(Ordering::Equal),
        })
    }

    fn equals_list(&self, other: &Self, meter: &mut Meter) -> Res<bool> {
        let (semantics, length) = (self.semantics(), self.length());
        let mut same = 0;
        while same < length
            && self
                .item(same, meter)?
                .equals(&other.item(same, meter)?, meter)?
        {
            same += 1;
        }
        if same == length || *semantics == ListType::Atomic {
            return Ok(same == length);
        }
        let mut own = BTreeMap::new();
        for item in self.items(meter)? {
            own.insert(item.identity(semantics, meter)?, item);
        }
        for item in other.items(meter)? {
            match own.get(&item.identity(semantics, meter)?) {
                Some(own) if *semantics == ListType::Set || own.equals(&item, meter)? => {}
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    fn equals_map(&self, other: &Self, meter: &mut Meter) -> Res<bool> {
        if let (&Self::Object(a, of_a), &Self::Object(b, of_b)) = (self, other) {
            for (name, a) in a {
                meter.work(name.len())?;
                let Some(b) = b.get(name) else {
                    return Ok(false);
                };
                let part = |whole: &'a Type| whole.field(name).or(whole.element()).unwrap_or(&DYN);
                if !Self::view(a, part(of_a), meter)?
                    .equals(&Self::view(b, part(of_b), meter)?, meter)?
                {
                    return Ok(false);
                }
            }
            return Ok(true);
        }
        let (built, other) = if matches!(self, Self::Map(_)) {
            (self, other)
        } else {
            (other, self)
        };
        for (key, value) in built.entries(meter)? {
            match other.get(&key, meter)? {
                Some(found) if value.equals(&found, meter)? => {}
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    /// What identifies an item of a set or of a map list.
    pub(crate) fn identity(&self, semantics: &ListType, meter: &mut Meter) -> Res<String> {
        let parts = match (semantics, self) {
            (ListType::Map(keys), Self::Object(fields, _)) => keys
                .iter()
                .map(|key| copy(fields.get(key).unwrap_or(&Json::Null), meter))
                .collect::<Res<_>>()?,
            _ => self.to_json(None, meter)?,
        };
        Ok(parts.to_string())
    }

    /// The value as JSON. `path` is the name that an object literal must have here, if there is an enclosing one.
    pub(crate) fn to_json(&self, path: Option<&str>, meter: &mut Meter) -> Res<Json> {
        meter.work(ITEM + self.byte_length())?;
        Ok(match self {
            Self::Null | Self::Optional(None) => Json::Null,
            Self::Bool(value) => (*value).into(),
            Self::Int(value) => (*value).into(),
            Self::Uint(value) => (*value).into(),
            Self::Double(value) if value.is_finite() => whole(*value)
                .and_then(|value| i64::try_from(value).ok())
                .map_or((*value).into(), Json::from),
            Self::Bytes(bytes) => base64::engine::general_purpose::STANDARD
                .encode(bytes)
                .into(),
            Self::Str(_) | Self::Duration(_) | Self::Timestamp(_) => convert::text(self)?.into(),
            Self::Array(items, _) => items
                .iter()
                .map(|item| copy(item, meter))
                .collect::<Res<_>>()?,
            Self::Object(fields, _) => copy_fields(fields, meter)?,
            Self::List(list) => list
                .items
                .iter()
                .map(|item| item.to_json(path, meter))
                .collect::<Res<_>>()?,
            Self::Map(map) => map.to_json(path, meter)?,
            Self::Optional(Some(value)) => value.to_json(path, meter)?,
            _ => {
                return Err(failed(format!(
                    "failed to convert a value of type {} to JSON",
                    self.type_name()
                )));
            }
        })
    }
}

impl Map<'_> {
    fn to_json(&self, path: Option<&str>, meter: &mut Meter) -> Res<Json> {
        meter.work(MAP_NODE)?;
        let name = self.name.filter(|name| name.starts_with("Object"));
        if let Some((name, path)) = name.zip(path).filter(|(name, path)| name != path) {
            return Err(failed(format!(
                "unexpected type name {name:?}, expected {path:?}, which matches field name path from root Object type"
            )));
        }
        let mut fields = serde_json::Map::new();
        for (key, value) in self.entries.values() {
            let Val::Str(key) = key else {
                return Err(failed(format!(
                    "invalid map key: expected string, found {}",
                    key.type_name()
                )));
            };
            meter.work(2 * ITEM + key.len() + name.map_or(0, str::len))?;
            let inner = name.map(|name| format!("{name}.{}", &**key));
            fields.insert(
                (**key).to_owned(),
                value.to_json(inner.as_deref().or(path), meter)?,
            );
        }
        Ok(fields.into())
    }
}

fn copy(json: &Json, meter: &mut Meter) -> Res<Json> {
    meter.work(ITEM + json.as_str().map_or(0, str::len))?;
    match json {
        Json::Array(items) => items.iter().map(|item| copy(item, meter)).collect(),
        Json::Object(fields) => copy_fields(fields, meter),
        scalar => Ok(scalar.clone()),
    }
}

fn copy_fields(fields: &serde_json::Map<String, Json>, meter: &mut Meter) -> Res<Json> {
    meter.work(MAP_NODE + fields.keys().map(|name| ITEM + name.len()).sum::<usize>())?;
    fields
        .iter()
        .map(|(name, json)| Ok((name.clone(), copy(json, meter)?)))
        .collect()
}
