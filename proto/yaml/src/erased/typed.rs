//! The side of the type that is read. It is compiled for each such type, so it only forwards.

use std::fmt;

use serde::de::{self, DeserializeSeed, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor};

use super::{
    Content, Deserializer, Entries, Failure, Hint, Input, Items, Names, Seed, Sink, Step, Variant,
};

/// A visitor, and then its result.
struct Slot<V, T> {
    visitor: Option<V>,
    value: Option<T>,
}

impl<'de, V: Visitor<'de>> Sink for Slot<V, V::Value> {
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.visitor {
            Some(visitor) => visitor.expecting(f),
            None => Ok(()),
        }
    }

    fn visit(&mut self, input: Input<'_>) -> Step {
        let Some(visitor) = self.visitor.take() else {
            return Err(Failure::out_of_order());
        };
        let result: Result<V::Value, Failure> = match input {
            Input::Bool(value) => visitor.visit_bool(value),
            Input::I64(value) => visitor.visit_i64(value),
            Input::U64(value) => visitor.visit_u64(value),
            Input::F64(value) => visitor.visit_f64(value),
            Input::Str(value) => visitor.visit_str(value),
            Input::Bytes(value) => visitor.visit_bytes(value),
            Input::None => visitor.visit_none(),
            Input::Unit => visitor.visit_unit(),
            Input::Some(node) => visitor.visit_some(Deserializer(node)),
            Input::Newtype(node) => visitor.visit_newtype_struct(Deserializer(node)),
            Input::Seq(items) => visitor.visit_seq(Sequence(items)),
            Input::Map(entries) => visitor.visit_map(Mapping(entries)),
            Input::Enum(variant) => visitor.visit_enum(Enum(variant)),
        };
        self.value = Some(result?);
        Ok(())
    }
}

fn with_visitor<'de, V: Visitor<'de>>(
    visitor: V,
    call: &mut dyn FnMut(&mut dyn Sink) -> Step,
) -> Result<V::Value, Failure> {
    let mut slot = Slot {
        visitor: Some(visitor),
        value: None::<V::Value>,
    };
    call(&mut slot)?;
    required(slot.value)
}

/// `None` if the call did not use the seed.
fn with_seed<'de, S: DeserializeSeed<'de>>(
    seed: S,
    call: &mut dyn FnMut(Seed<'_>) -> Step,
) -> Result<Option<S::Value>, Failure> {
    let (mut seed, mut value) = (Some(seed), None);
    call(&mut |node| {
        value = Some(required(seed.take())?.deserialize(node)?);
        Ok(())
    })?;
    Ok(value)
}

fn required<T>(value: Option<T>) -> Result<T, Failure> {
    let Some(value) = value else {
        return Err(Failure::out_of_order());
    };
    Ok(value)
}

impl Deserializer<'_> {
    fn read<'de, V: Visitor<'de>>(self, hint: Hint, visitor: V) -> Result<V::Value, Failure> {
        with_visitor(visitor, &mut |sink| self.0.read(hint, sink))
    }
}

macro_rules! forward {
    ($($method:ident($($name:ident: $type:ty),*) => $hint:expr,)*) => {$(
        fn $method<V: Visitor<'de>>(self, $($name: $type,)* visitor: V) -> Result<V::Value, Failure> {
            self.read($hint, visitor)
        }
    )*};
}

impl<'de> de::Deserializer<'de> for Deserializer<'_> {
    type Error = Failure;

    forward! {
        deserialize_any() => Hint::Any,
        deserialize_bool() => Hint::Bool,
        deserialize_i8() => Hint::I8,
        deserialize_i16() => Hint::I16,
        deserialize_i32() => Hint::I32,
        deserialize_i64() => Hint::I64,
        deserialize_u8() => Hint::U8,
        deserialize_u16() => Hint::U16,
        deserialize_u32() => Hint::U32,
        deserialize_u64() => Hint::U64,
        deserialize_f32() => Hint::F32,
        deserialize_f64() => Hint::F64,
        deserialize_char() => Hint::Char,
        deserialize_str() => Hint::Str,
        deserialize_string() => Hint::String,
        deserialize_bytes() => Hint::Bytes,
        deserialize_byte_buf() => Hint::Bytes,
        deserialize_option() => Hint::Option,
        deserialize_unit() => Hint::Unit,
        deserialize_seq() => Hint::Seq,
        deserialize_map() => Hint::Map,
        deserialize_identifier() => Hint::Identifier,
        deserialize_ignored_any() => Hint::Ignored,
        deserialize_unit_struct(name: &'static str) => Hint::UnitStruct(name),
        deserialize_newtype_struct(name: &'static str) => Hint::Newtype(name),
        deserialize_tuple(length: usize) => Hint::Tuple(length),
        deserialize_tuple_struct(_name: &'static str, length: usize) => Hint::Tuple(length),
        deserialize_struct(name: &'static str, fields: Names) => Hint::Struct(name, fields),
        deserialize_enum(name: &'static str, variants: Names) => Hint::Enum(name, variants),
    }
}

struct Sequence<'a>(&'a mut dyn Items);

impl<'de> SeqAccess<'de> for Sequence<'_> {
    type Error = Failure;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Failure> {
        with_seed(seed, &mut |seed| self.0.item(seed))
    }
}

struct Mapping<'a>(&'a mut dyn Entries);

impl<'de> MapAccess<'de> for Mapping<'_> {
    type Error = Failure;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Failure> {
        with_seed(seed, &mut |seed| self.0.key(seed))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Failure> {
        required(with_seed(seed, &mut |seed| self.0.value(seed))?)
    }
}

struct Enum<'a>(&'a mut dyn Variant);

impl<'de> EnumAccess<'de> for Enum<'_> {
    type Error = Failure;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Failure> {
        let name = with_seed(seed, &mut |seed| self.0.name(seed))?;
        Ok((required(name)?, self))
    }
}

impl<'de> VariantAccess<'de> for Enum<'_> {
    type Error = Failure;

    fn unit_variant(self) -> Step {
        self.0.content(Content::Unit)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Failure> {
        let value = with_seed(seed, &mut |seed| self.0.content(Content::Newtype(seed)))?;
        required(value)
    }

    fn tuple_variant<V: Visitor<'de>>(
        self,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Failure> {
        with_visitor(visitor, &mut |sink| {
            self.0.content(Content::Tuple(length, sink))
        })
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: Names,
        visitor: V,
    ) -> Result<V::Value, Failure> {
        with_visitor(visitor, &mut |sink| {
            self.0.content(Content::Struct(fields, sink))
        })
    }
}
