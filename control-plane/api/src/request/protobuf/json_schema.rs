//! `JSONSchemaProps` in protobuf. The type is recursive and has unions, which a kind's [`Schema`] cannot describe, so
//! its messages have a table of their own.

use pintle_kube_types::depth::MAX_DEPTH;
use pintle_kube_types::json::whole_floats_to_integers;
use pintle_kube_types::schema::Schema;
use pintle_util::sort::Tree as _;
use serde_json::{Map, Value};

use super::encode::{nested, write_bytes, write_double, write_integer};
use super::{ProtobufError, Reader, Wire, is_zero, raw};

#[derive(Clone, Copy)]
enum Type {
    Text,
    Flag,
    Integer,
    Double,
    Json,
    /// Present when set, zero or not.
    Pointer(&'static Type),
    List(&'static Type),
    Map(&'static Type),
    Props,
    Struct(&'static [Field]),
    /// A message whose JSON is that of one of its fields.
    Union(&'static [Field]),
}

use Type::{Double, Flag, Integer, Json, List, Pointer, Props, Struct, Text, Union};

/// Number, name in JSON and type.
type Field = (u64, &'static str, Type);

const SCHEMA: &str = "schema";
const OR_ARRAY: Type = Union(&[(1, SCHEMA, Props), (2, "schemas", List(&Props))]);
const OR_BOOL: Type = Union(&[(1, "allows", Pointer(&Flag)), (2, SCHEMA, Props)]);
const OR_STRINGS: Type = Union(&[(1, SCHEMA, Props), (2, "property", List(&Text))]);
const DOCUMENTATION: Type = Struct(&[(1, "description", Text), (2, "url", Text)]);
const RULE: Type = Struct(&[
    (1, "rule", Text),
    (2, "message", Text),
    (3, "messageExpression", Text),
    (4, "reason", Pointer(&Text)),
    (5, "fieldPath", Text),
    (6, "optionalOldSelf", Pointer(&Flag)),
]);
const PROPS: &[Field] = &[
    (1, "id", Text),
    (2, "$schema", Text),
    (3, "$ref", Pointer(&Text)),
    (4, "description", Text),
    (5, "type", Text),
    (6, "format", Text),
    (7, "title", Text),
    (8, "default", Pointer(&Json)),
    (9, "maximum", Pointer(&Double)),
    (10, "exclusiveMaximum", Flag),
    (11, "minimum", Pointer(&Double)),
    (12, "exclusiveMinimum", Flag),
    (13, "maxLength", Pointer(&Integer)),
    (14, "minLength", Pointer(&Integer)),
    (15, "pattern", Text),
    (16, "maxItems", Pointer(&Integer)),
    (17, "minItems", Pointer(&Integer)),
    (18, "uniqueItems", Flag),
    (19, "multipleOf", Pointer(&Double)),
    (20, "enum", List(&Json)),
    (21, "maxProperties", Pointer(&Integer)),
    (22, "minProperties", Pointer(&Integer)),
    (23, "required", List(&Text)),
    (24, "items", OR_ARRAY),
    (25, "allOf", List(&Props)),
    (26, "oneOf", List(&Props)),
    (27, "anyOf", List(&Props)),
    (28, "not", Props),
    (29, "properties", Type::Map(&Props)),
    (30, "additionalProperties", Pointer(&OR_BOOL)),
    (31, "patternProperties", Type::Map(&Props)),
    (32, "dependencies", Type::Map(&OR_STRINGS)),
    (33, "additionalItems", Pointer(&OR_BOOL)),
    (34, "definitions", Type::Map(&Props)),
    (35, "externalDocs", DOCUMENTATION),
    (36, "example", Pointer(&Json)),
    (37, "nullable", Flag),
    (38, "x-kubernetes-preserve-unknown-fields", Pointer(&Flag)),
    (39, "x-kubernetes-embedded-resource", Flag),
    (40, "x-kubernetes-int-or-string", Flag),
    (41, "x-kubernetes-list-map-keys", List(&Text)),
    (42, "x-kubernetes-list-type", Pointer(&Text)),
    (43, "x-kubernetes-map-type", Pointer(&Text)),
    (44, "x-kubernetes-validations", List(&RULE)),
];

/// Whether a type is `JSONSchemaProps`.
pub(super) fn is(schema: &Schema) -> bool {
    schema.name.ends_with(".JSONSchemaProps")
}

pub(super) fn decode(field: &str, wire: Wire<'_>) -> Result<Value, ProtobufError> {
    read(Props, field, wire, MAX_DEPTH)
}

/// Appends a normalised schema as a field.
pub(super) fn encode(number: u64, schema: &Value, out: &mut Vec<u8>) {
    write(Props, number, schema, out);
}

/// Reads one occurrence of a field. `depth` is the number of schemas that may still be nested.
fn read(type_: Type, field: &str, wire: Wire<'_>, depth: usize) -> Result<Value, ProtobufError> {
    Ok(match type_ {
        Text => wire.text(field)?.into(),
        Flag => (wire.integer(field)? != 0).into(),
        Integer => wire.integer(field)?.into(),
        Double => {
            let Wire::Fixed64(bits) = wire else {
                return Err(wire.wrong(field));
            };
            let mut number = f64::from_bits(bits).into();
            whole_floats_to_integers(&mut number);
            number
        }
        // Go writes null as no bytes.
        Json if matches!(wire.bytes(field)?, [] | [0x0a, 0]) => Value::Null,
        Json => raw(field, wire)?,
        Pointer(inner) | List(inner) => read(*inner, field, wire, depth)?,
        Type::Map(values) => {
            let (mut key, mut value) = ("", Value::Null);
            let mut reader = Reader(wire.bytes(field)?);
            while let Some((number, wire)) = reader.next()? {
                match number {
                    1 => key = wire.text(field)?,
                    2 => value = read(*values, field, wire, depth)?,
                    _ => {}
                }
            }
            Map::from_items([(key.to_owned(), value)]).into()
        }
        Props => {
            let depth = depth.checked_sub(1).ok_or(ProtobufError::Depth)?;
            read_message(PROPS, wire.bytes(field)?, depth)?.into()
        }
        Struct(fields) => read_message(fields, wire.bytes(field)?, depth)?.into(),
        Union(fields) => {
            let mut message = read_message(fields, wire.bytes(field)?, depth)?;
            let schema = message.remove(SCHEMA);
            schema.or(message.into_values().next()).unwrap_or_default()
        }
    })
}

fn read_message(
    fields: &[Field],
    bytes: &[u8],
    depth: usize,
) -> Result<Map<String, Value>, ProtobufError> {
    let mut object = Map::new();
    let mut reader = Reader(bytes);
    while let Some((number, wire)) = reader.next()? {
        let Some(&(_, name, type_)) = fields.iter().find(|field| field.0 == number) else {
            continue;
        };
        match (type_, read(type_, name, wire, depth)?, object.get_mut(name)) {
            (List(_), item, Some(Value::Array(list))) => list.push(item),
            (List(_), item, _) => drop(object.insert(name.to_owned(), vec![item].into())),
            (Type::Map(_), Value::Object(entry), Some(Value::Object(map))) => map.extend(entry),
            (_, value, _) if matches!(type_, Pointer(_)) || !is_zero(&value) => {
                object.insert(name.to_owned(), value);
            }
            _ => {}
        }
    }
    Ok(object)
}

/// Appends a value as a field; nothing if it is of another type, which selects the field of a union.
fn write(type_: Type, number: u64, value: &Value, out: &mut Vec<u8>) {
    match (type_, value) {
        (Text, Value::String(text)) => write_bytes(number, text.as_bytes(), out),
        (Flag, Value::Bool(flag)) => write_integer(number, (*flag).into(), out),
        (Integer, Value::Number(n)) => write_integer(number, n.as_i64().unwrap_or_default(), out),
        (Double, Value::Number(n)) => write_double(number, n.as_f64().unwrap_or_default(), out),
        (Json, _) => nested(number, out, |out| {
            write_bytes(1, value.to_string().as_bytes(), out);
        }),
        (Pointer(inner), _) => write(*inner, number, value, out),
        (List(items), Value::Array(list)) => {
            for item in list {
                write(*items, number, item, out);
            }
        }
        (Type::Map(values), Value::Object(map)) => {
            for (key, value) in map {
                nested(number, out, |out| {
                    write_bytes(1, key.as_bytes(), out);
                    write(*values, 2, value, out);
                });
            }
        }
        (Props, _) => write(Struct(PROPS), number, value, out),
        (Struct(fields), Value::Object(map)) => nested(number, out, |out| {
            for (name, value) in map {
                if let Some(field) = fields.iter().find(|field| field.1 == name) {
                    write(field.2, field.0, value, out);
                }
            }
        }),
        (Union(fields), _) => nested(number, out, |out| {
            for &(number, _, type_) in fields {
                match type_ {
                    // A schema comes with `allows`.
                    Pointer(Flag) if value.is_object() => write_integer(number, 1, out),
                    _ => write(type_, number, value, out),
                }
            }
        }),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use k8s_pb::apiextensions_apiserver::pkg::apis::apiextensions::v1 as pb;
    use prost::Message as _;
    use serde_json::json;

    use super::*;

    fn typed(name: &str) -> pb::JsonSchemaProps {
        pb::JsonSchemaProps {
            r#type: Some(name.to_owned()),
            ..Default::default()
        }
    }

    fn json(text: &str) -> pb::Json {
        pb::Json {
            raw: Some(text.into()),
        }
    }

    fn decoded(props: &pb::JsonSchemaProps) -> Result<Value, ProtobufError> {
        decode("schema", Wire::Bytes(&props.encode_to_vec()))
    }

    #[test]
    fn every_field_agrees_with_another_implementation() {
        let text = |text: &str| Some(text.to_owned());
        let one = |name: &str| [("a".to_owned(), typed(name))].into();
        let message = pb::JsonSchemaProps {
            id: text("id"),
            schema: text("schema"),
            r#ref: text(""),
            description: text("description"),
            r#type: text("object"),
            format: text("format"),
            title: text("title"),
            default: Some(json("false")),
            maximum: Some(1.5),
            exclusive_maximum: Some(true),
            minimum: Some(0.0),
            exclusive_minimum: Some(true),
            max_length: Some(1),
            min_length: Some(0),
            pattern: text("pattern"),
            max_items: Some(2),
            min_items: Some(3),
            unique_items: Some(true),
            multiple_of: Some(-4.0),
            r#enum: vec![json("\"\""), json("null"), json("{\"a\":[1]}")],
            max_properties: Some(5),
            min_properties: Some(6),
            required: vec!["a".to_owned(), String::new()],
            items: Some(Box::new(pb::JsonSchemaPropsOrArray {
                schema: Some(Box::new(typed("items"))),
                j_son_schemas: Vec::new(),
            })),
            all_of: vec![typed("all"), pb::JsonSchemaProps::default()],
            one_of: vec![typed("one")],
            any_of: vec![typed("any")],
            not: Some(Box::new(typed("not"))),
            properties: [("a", "x"), ("b", "y")]
                .map(|(key, name)| (key.to_owned(), typed(name)))
                .into(),
            additional_properties: Some(Box::new(pb::JsonSchemaPropsOrBool {
                allows: Some(true),
                schema: Some(Box::new(typed("additional"))),
            })),
            pattern_properties: one("pattern"),
            dependencies: [(
                "a".to_owned(),
                pb::JsonSchemaPropsOrStringArray {
                    schema: None,
                    property: vec!["b".to_owned()],
                },
            )]
            .into(),
            additional_items: Some(Box::new(pb::JsonSchemaPropsOrBool {
                allows: Some(false),
                schema: None,
            })),
            definitions: one("definition"),
            external_docs: Some(pb::ExternalDocumentation {
                description: text("docs"),
                url: text("url"),
            }),
            example: Some(json("0")),
            nullable: Some(true),
            x_kubernetes_preserve_unknown_fields: Some(false),
            x_kubernetes_embedded_resource: Some(true),
            x_kubernetes_int_or_string: Some(true),
            x_kubernetes_list_map_keys: vec!["key".to_owned()],
            x_kubernetes_list_type: text("map"),
            x_kubernetes_map_type: text("atomic"),
            x_kubernetes_validations: vec![pb::ValidationRule {
                rule: text("rule"),
                message: text("message"),
                message_expression: text("expression"),
                reason: text("reason"),
                field_path: text(".a"),
                optional_old_self: Some(false),
            }],
        };
        let schema: Value = serde_json::from_str(
            r#"{
            "id": "id", "$schema": "schema", "$ref": "", "description": "description", "type": "object",
            "format": "format", "title": "title", "default": false, "maximum": 1.5, "exclusiveMaximum": true,
            "minimum": 0, "exclusiveMinimum": true, "maxLength": 1, "minLength": 0, "pattern": "pattern",
            "maxItems": 2, "minItems": 3, "uniqueItems": true, "multipleOf": -4, "enum": ["", null, {"a": [1]}],
            "maxProperties": 5, "minProperties": 6, "required": ["a", ""], "items": {"type": "items"},
            "allOf": [{"type": "all"}, {}], "oneOf": [{"type": "one"}], "anyOf": [{"type": "any"}],
            "not": {"type": "not"}, "properties": {"a": {"type": "x"}, "b": {"type": "y"}},
            "additionalProperties": {"type": "additional"}, "patternProperties": {"a": {"type": "pattern"}},
            "dependencies": {"a": ["b"]}, "additionalItems": false, "definitions": {"a": {"type": "definition"}},
            "externalDocs": {"description": "docs", "url": "url"}, "example": 0, "nullable": true,
            "x-kubernetes-preserve-unknown-fields": false, "x-kubernetes-embedded-resource": true,
            "x-kubernetes-int-or-string": true, "x-kubernetes-list-map-keys": ["key"],
            "x-kubernetes-list-type": "map", "x-kubernetes-map-type": "atomic",
            "x-kubernetes-validations": [{"rule": "rule", "message": "message", "messageExpression": "expression",
                "reason": "reason", "fieldPath": ".a", "optionalOldSelf": false}]
            }"#,
        )
        .unwrap();
        assert_eq!(decoded(&message).unwrap(), schema);
        let mut bytes = Vec::new();
        encode(1, &schema, &mut bytes);
        let read = pb::CustomResourceValidation::decode(&bytes[..]).unwrap();
        assert_eq!(read.open_apiv3_schema, Some(message));
    }

    #[test]
    fn the_zero_values_that_go_writes_are_dropped() {
        let message = pb::JsonSchemaProps {
            id: Some(String::new()),
            nullable: Some(false),
            r#enum: vec![pb::Json::default()],
            ..typed("string")
        };
        let expected = json!({"type": "string", "enum": [null]});
        assert_eq!(decoded(&message).unwrap(), expected);
    }

    #[test]
    fn nesting_is_limited() {
        let mut bytes = Vec::new();
        for _ in 0..MAX_DEPTH {
            let inner = std::mem::take(&mut bytes);
            write_bytes(28, &inner, &mut bytes);
        }
        let read = decode("schema", Wire::Bytes(&bytes));
        assert_eq!(read, Err(ProtobufError::Depth));
    }
}
