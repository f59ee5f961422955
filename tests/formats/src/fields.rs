//! Finds the fields of a type that a JSON value lacks.
//!
//! A new field that is left out while it is empty changes no round trip of an old sample. Enums and flattened structs
//! are not searched.

use std::cell::RefCell;
use std::collections::BTreeMap;

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, IntoDeserializer, Visitor};
use serde_json::{Error, Value};

/// The names of a struct and of its field.
type Field = (&'static str, &'static str);

/// The fields that no instance of their struct has in `value`.
pub(crate) fn missing<T: DeserializeOwned>(value: Value) -> Vec<Field> {
    let seen = RefCell::default();
    T::deserialize(Probe(value, &seen)).expect("a value of this type, without numeric keys");
    let missing = seen
        .into_inner()
        .into_iter()
        .filter(|(_, is_seen)| !is_seen);
    missing.map(|(field, _)| field).collect()
}

struct Probe<'a>(Value, &'a RefCell<BTreeMap<Field, bool>>);

impl IntoDeserializer<'_, Error> for Probe<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let Self(value, seen) = self;
        let probe = |value| Probe(value, seen);
        match value {
            Value::Array(items) => visitor.visit_seq(SeqDeserializer::<_, Error>::new(
                items.into_iter().map(probe),
            )),
            Value::Object(map) => {
                let entries = map.into_iter();
                let entries = entries.map(|(key, value)| (probe(Value::String(key)), probe(value)));
                visitor.visit_map(MapDeserializer::<_, Error>::new(entries))
            }
            scalar => scalar.deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() {
            return visitor.visit_none();
        }
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.0.deserialize_enum(name, variants, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        for &field in fields {
            *self.1.borrow_mut().entry((name, field)).or_default() |= self.0.get(field).is_some();
        }
        self.deserialize_any(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct seq tuple
        tuple_struct map identifier ignored_any
    }
}
