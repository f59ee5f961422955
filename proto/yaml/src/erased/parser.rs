//! The parser's side, which is compiled only in this crate.

use std::fmt;

use serde::de::{self, DeserializeSeed, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor};

use super::{
    Content, Deserializer, Entries, Failure, Hint, Input, Items, Node, Seed, Sink, Step, Variant,
};

/// Lets the seed read from the parser.
pub(crate) fn drive<'de, D: de::Deserializer<'de>>(
    parser: D,
    seed: Seed<'_>,
) -> Result<(), D::Error> {
    let mut node = Adapter::<_, D::Error>::new(Some(parser));
    let step = seed(Deserializer(&mut node));
    node.finish(step)
}

/// One of the parser's deserializers or accessors, and its error while that passes through the typed side.
struct Adapter<T, E> {
    inner: T,
    error: Option<E>,
}

impl<T, E: de::Error> Adapter<T, E> {
    fn new(inner: T) -> Self {
        Self { inner, error: None }
    }

    fn hold<V>(&mut self, result: Result<V, E>) -> Result<V, Failure> {
        result.map_err(|error| {
            self.error = Some(error);
            Failure::Parser
        })
    }

    fn finish(self, step: Step) -> Result<(), E> {
        step.map_err(|failure| self.error.unwrap_or_else(|| failure.to_error()))
    }
}

impl<'de, D: de::Deserializer<'de>> Node for Adapter<Option<D>, D::Error> {
    fn read(&mut self, hint: Hint, sink: &mut dyn Sink) -> Step {
        let parser = self.inner.take().ok_or_else(Failure::out_of_order)?;
        let visitor = AnyVisitor(sink);
        let result = match hint {
            Hint::Any => parser.deserialize_any(visitor),
            Hint::Bool => parser.deserialize_bool(visitor),
            Hint::I8 => parser.deserialize_i8(visitor),
            Hint::I16 => parser.deserialize_i16(visitor),
            Hint::I32 => parser.deserialize_i32(visitor),
            Hint::I64 => parser.deserialize_i64(visitor),
            Hint::U8 => parser.deserialize_u8(visitor),
            Hint::U16 => parser.deserialize_u16(visitor),
            Hint::U32 => parser.deserialize_u32(visitor),
            Hint::U64 => parser.deserialize_u64(visitor),
            Hint::F32 => parser.deserialize_f32(visitor),
            Hint::F64 => parser.deserialize_f64(visitor),
            Hint::Char => parser.deserialize_char(visitor),
            Hint::Str => parser.deserialize_str(visitor),
            Hint::String => parser.deserialize_string(visitor),
            Hint::Bytes => parser.deserialize_bytes(visitor),
            Hint::Option => parser.deserialize_option(visitor),
            Hint::Unit => parser.deserialize_unit(visitor),
            Hint::Seq => parser.deserialize_seq(visitor),
            Hint::Map => parser.deserialize_map(visitor),
            Hint::Identifier => parser.deserialize_identifier(visitor),
            Hint::Ignored => parser.deserialize_ignored_any(visitor),
            Hint::UnitStruct(name) => parser.deserialize_unit_struct(name, visitor),
            Hint::Newtype(name) => parser.deserialize_newtype_struct(name, visitor),
            Hint::Tuple(length) => parser.deserialize_tuple(length, visitor),
            Hint::Struct(name, fields) => parser.deserialize_struct(name, fields, visitor),
            Hint::Enum(name, variants) => parser.deserialize_enum(name, variants, visitor),
        };
        self.hold(result)
    }
}

impl<'de, A: SeqAccess<'de>> Items for Adapter<A, A::Error> {
    fn item(&mut self, seed: Seed<'_>) -> Step {
        let result = self.inner.next_element_seed(AnySeed(seed));
        self.hold(result).map(drop)
    }
}

impl<'de, A: MapAccess<'de>> Entries for Adapter<A, A::Error> {
    fn key(&mut self, seed: Seed<'_>) -> Step {
        let result = self.inner.next_key_seed(AnySeed(seed));
        self.hold(result).map(drop)
    }

    fn value(&mut self, seed: Seed<'_>) -> Step {
        let result = self.inner.next_value_seed(AnySeed(seed));
        self.hold(result)
    }
}

/// Holds the enum until its variant is named, and then the variant.
impl<'de, A: EnumAccess<'de>> Variant for Adapter<(Option<A>, Option<A::Variant>), A::Error> {
    fn name(&mut self, seed: Seed<'_>) -> Step {
        let access = self.inner.0.take().ok_or_else(Failure::out_of_order)?;
        let ((), variant) = self.hold(access.variant_seed(AnySeed(seed)))?;
        self.inner.1 = Some(variant);
        Ok(())
    }

    fn content(&mut self, content: Content<'_>) -> Step {
        let variant = self.inner.1.take().ok_or_else(Failure::out_of_order)?;
        self.hold(match content {
            Content::Unit => variant.unit_variant(),
            Content::Newtype(seed) => variant.newtype_variant_seed(AnySeed(seed)),
            Content::Tuple(length, sink) => variant.tuple_variant(length, AnyVisitor(sink)),
            Content::Struct(fields, sink) => variant.struct_variant(fields, AnyVisitor(sink)),
        })
    }
}

struct AnySeed<'a>(Seed<'a>);

impl<'de> DeserializeSeed<'de> for AnySeed<'_> {
    type Value = ();

    fn deserialize<D: de::Deserializer<'de>>(self, parser: D) -> Result<(), D::Error> {
        drive(parser, self.0)
    }
}

struct AnyVisitor<'a>(&'a mut dyn Sink);

impl AnyVisitor<'_> {
    fn scalar<E: de::Error>(self, input: Input<'_>) -> Result<(), E> {
        self.0.visit(input).map_err(|failure| failure.to_error())
    }
}

/// The other methods default to these: a narrow number is widened, and an owned text is borrowed.
impl<'de> Visitor<'de> for AnyVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<(), E> {
        self.scalar(Input::Bool(value))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<(), E> {
        self.scalar(Input::I64(value))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<(), E> {
        self.scalar(Input::U64(value))
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<(), E> {
        self.scalar(Input::F64(value))
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<(), E> {
        self.scalar(Input::Str(value))
    }

    fn visit_bytes<E: de::Error>(self, value: &[u8]) -> Result<(), E> {
        self.scalar(Input::Bytes(value))
    }

    fn visit_none<E: de::Error>(self) -> Result<(), E> {
        self.scalar(Input::None)
    }

    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        self.scalar(Input::Unit)
    }

    fn visit_some<D: de::Deserializer<'de>>(self, parser: D) -> Result<(), D::Error> {
        drive(parser, &mut |node| self.0.visit(Input::Some(node.0)))
    }

    fn visit_newtype_struct<D: de::Deserializer<'de>>(self, parser: D) -> Result<(), D::Error> {
        drive(parser, &mut |node| self.0.visit(Input::Newtype(node.0)))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, access: A) -> Result<(), A::Error> {
        let mut items = Adapter::<_, A::Error>::new(access);
        let step = self.0.visit(Input::Seq(&mut items));
        items.finish(step)
    }

    fn visit_map<A: MapAccess<'de>>(self, access: A) -> Result<(), A::Error> {
        let mut entries = Adapter::<_, A::Error>::new(access);
        let step = self.0.visit(Input::Map(&mut entries));
        entries.finish(step)
    }

    fn visit_enum<A: EnumAccess<'de>>(self, access: A) -> Result<(), A::Error> {
        let mut variant = Adapter::<_, A::Error>::new((Some(access), None::<A::Variant>));
        let step = self.0.visit(Input::Enum(&mut variant));
        variant.finish(step)
    }
}
