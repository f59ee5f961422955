//! `JSONSchemaProps` as Go decodes and encodes it.

use pintle_kube_types::json::has_room;
use pintle_kube_types::json::whole_floats_to_integers;
use pintle_kube_types::schema::SchemaReport;
use serde_json::{Map, Value};

use crate::report::{At, MAX_ERRORS};

/// The Go type of a field.
#[derive(Clone, Copy, PartialEq)]
enum Go {
    /// A string under this type name.
    String(&'static str),
    Bool,
    Int,
    Float,
    Json,
    /// A field that is encoded even if it has its zero value.
    Pointer(&'static Go),
    List(&'static Go, &'static str),
    Map(&'static Go, &'static str),
    Struct(Struct),
    SchemaOrArray,
    SchemaOrBool,
    SchemaOrStrings,
}

#[derive(Clone, Copy, PartialEq)]
enum Struct {
    Schema,
    Rule,
    Docs,
}

const STRING: Go = Go::String("string");
const STRINGS: Go = Go::List(&STRING, "[]string");
const SCHEMA: Go = Go::Struct(Struct::Schema);
const SCHEMAS: Go = Go::List(&SCHEMA, "[]v1.JSONSchemaProps");

impl Struct {
    fn name(self) -> &'static str {
        match self {
            Self::Schema => "JSONSchemaProps",
            Self::Rule => "ValidationRule",
            Self::Docs => "ExternalDocumentation",
        }
    }

    fn field(self, name: &str) -> Option<Go> {
        Some(match (self, name) {
            (Self::Schema, "id" | "description" | "type" | "format" | "title" | "pattern")
            | (Self::Rule, "message" | "messageExpression" | "fieldPath")
            | (Self::Docs, "description" | "url") => STRING,
            (Self::Schema, "$ref" | "x-kubernetes-list-type" | "x-kubernetes-map-type")
            | (Self::Rule, "rule") => Go::Pointer(&STRING),
            (Self::Schema, "x-kubernetes-preserve-unknown-fields")
            | (Self::Rule, "optionalOldSelf") => Go::Pointer(&Go::Bool),
            (Self::Rule, "reason") => Go::Pointer(&Go::String("v1.FieldValueErrorReason")),
            (Self::Rule | Self::Docs, _) => return None,
            (Self::Schema, _) => match name {
                "$schema" => Go::String("v1.JSONSchemaURL"),
                "default" | "example" => Go::Json,
                "maximum" | "minimum" | "multipleOf" => Go::Float,
                "maxLength" | "minLength" | "maxItems" | "minItems" | "maxProperties"
                | "minProperties" => Go::Int,
                "exclusiveMaximum"
                | "exclusiveMinimum"
                | "uniqueItems"
                | "nullable"
                | "x-kubernetes-embedded-resource"
                | "x-kubernetes-int-or-string" => Go::Bool,
                "enum" => Go::List(&Go::Json, "[]v1.JSON"),
                "required" | "x-kubernetes-list-map-keys" => STRINGS,
                "items" => Go::SchemaOrArray,
                "allOf" | "oneOf" | "anyOf" => SCHEMAS,
                "not" => SCHEMA,
                "properties" | "patternProperties" => {
                    Go::Map(&SCHEMA, "map[string]v1.JSONSchemaProps")
                }
                "additionalProperties" | "additionalItems" => Go::SchemaOrBool,
                "dependencies" => Go::Map(&Go::SchemaOrStrings, "v1.JSONSchemaDependencies"),
                "definitions" => Go::Map(&SCHEMA, "v1.JSONSchemaDefinitions"),
                "externalDocs" => Go::Struct(Self::Docs),
                "x-kubernetes-validations" => {
                    Go::List(&Go::Struct(Self::Rule), "v1.ValidationRules")
                }
                _ => return None,
            },
        })
    }
}

/// Adds the type errors and unknown fields of `schema` to `report`. `path` is the location of
/// `schema` as strict decoding prints it: `spec.versions[0].schema.openAPIV3Schema`.
pub fn check(schema: &Value, path: &str, report: &mut SchemaReport) {
    let fields = path
        .split('.')
        .map(|step| step.split('[').next().unwrap_or(step))
        .collect();
    let mut checker = Checker {
        report,
        fields,
        owner: "CustomResourceValidation",
        strict: true,
    };
    checker.value(SCHEMA, schema, &At::ROOT.field(path));
}

struct Checker<'a> {
    report: &'a mut SchemaReport,
    /// The struct fields that lead to the value, and the struct that has the last of them.
    fields: Vec<&'a str>,
    owner: &'static str,
    /// False inside the types that decode themselves, which ignore unknown fields.
    strict: bool,
}

impl<'a> Checker<'a> {
    fn value(&mut self, go: Go, value: &'a Value, at: &At<'_>) {
        match (go, value) {
            (_, Value::Null)
            | (Go::Json, _)
            | (Go::String(_), Value::String(_))
            | (Go::Bool | Go::SchemaOrBool, Value::Bool(_))
            | (Go::Float, Value::Number(_)) => {}
            (Go::Int, Value::Number(number)) if number.is_i64() => {}
            (Go::Pointer(target), _) => self.value(*target, value, at),
            (Go::List(item, _), Value::Array(items)) => {
                for (index, value) in items.iter().enumerate() {
                    self.value(*item, value, &at.index(index));
                }
            }
            (Go::Map(entry, _), Value::Object(entries)) => {
                for (key, value) in entries {
                    self.value(*entry, value, &at.field(key));
                }
            }
            (Go::Struct(owner), Value::Object(fields)) => {
                let outer = std::mem::replace(&mut self.owner, owner.name());
                for (name, value) in fields {
                    if let Some(go) = owner.field(name) {
                        self.fields.push(name);
                        self.value(go, value, &at.field(name));
                        self.fields.pop();
                    } else if self.strict && has_room(&self.report.unknown) {
                        self.report
                            .unknown
                            .push(format!("unknown field {:?}", at.field(name).dotted()));
                    }
                }
                self.owner = outer;
            }
            (Go::SchemaOrArray | Go::SchemaOrBool | Go::SchemaOrStrings, _) => {
                let strict = std::mem::replace(&mut self.strict, false);
                match alternative(go, value) {
                    Some(go) => self.value(go, value, at),
                    None if go == Go::SchemaOrBool => {
                        self.fail("boolean or JSON schema expected".to_owned());
                    }
                    None => {}
                }
                self.strict = strict;
            }
            (Go::String(name) | Go::List(_, name) | Go::Map(_, name), _) => {
                self.mismatch(value, name);
            }
            (Go::Struct(owner), _) => self.mismatch(value, &format!("v1.{}", owner.name())),
            (Go::Bool, _) => self.mismatch(value, "bool"),
            (Go::Int, _) => self.mismatch(value, "int64"),
            (Go::Float, _) => self.mismatch(value, "float64"),
        }
    }

    fn mismatch(&mut self, value: &Value, expected: &str) {
        let found = match value {
            Value::Number(number) if expected == "int64" => &format!("number {number}"),
            Value::Number(_) => "number",
            Value::String(_) => "string",
            Value::Array(_) => "array",
            Value::Object(_) => "object",
            Value::Bool(_) | Value::Null => "bool",
        };
        self.fail(format!(
            "json: cannot unmarshal {found} into Go struct field {}.{} of type {expected}",
            self.owner,
            self.fields.join("."),
        ));
    }

    fn fail(&mut self, error: String) {
        if self.report.type_errors.len() < MAX_ERRORS {
            self.report.type_errors.push(error);
        }
    }
}

/// The alternative of a union type that a value is decoded as.
fn alternative(union: Go, value: &Value) -> Option<Go> {
    match (union, value) {
        (_, Value::Object(_)) => Some(SCHEMA),
        (Go::SchemaOrArray, Value::Array(_)) => Some(SCHEMAS),
        (Go::SchemaOrStrings, Value::Array(_)) => Some(STRINGS),
        (Go::SchemaOrBool, Value::Bool(_)) => Some(Go::Pointer(&Go::Bool)),
        _ => None,
    }
}

/// Drops unknown fields, nulls and zero values, as a round trip through Go does.
pub fn normalise(schema: &mut Value) {
    round_trip(SCHEMA, schema);
}

/// Returns whether a field with this value is encoded.
fn round_trip(go: Go, value: &mut Value) -> bool {
    match (go, &mut *value) {
        (Go::Pointer(_) | Go::Int, _) => true,
        (Go::Json, _) => {
            whole_floats_to_integers(value);
            true
        }
        (Go::Float, _) => {
            // Go prints a whole float without a fraction, and rounded to 17 digits.
            if let Some(Ok(number)) = value.as_f64().map(|float| float.to_string().parse()) {
                *value = Value::Number(number);
            }
            true
        }
        (Go::String(_), Value::Null) => {
            *value = Value::from("");
            false
        }
        (Go::String(_), Value::String(text)) => !text.is_empty(),
        (Go::Bool, Value::Bool(flag)) => *flag,
        (Go::List(item, _), Value::Array(items)) => {
            for value in items.iter_mut() {
                round_trip(*item, value);
            }
            !items.is_empty()
        }
        (Go::Map(entry, _), Value::Object(entries)) => {
            for value in entries.values_mut() {
                round_trip(*entry, value);
            }
            !entries.is_empty()
        }
        (Go::Struct(_), Value::Null) => {
            *value = Value::Object(Map::new());
            round_trip(go, value)
        }
        (Go::Struct(owner), Value::Object(fields)) => {
            fields.retain(|name, value| {
                !value.is_null() && owner.field(name).is_some_and(|go| round_trip(go, value))
            });
            if owner == Struct::Rule {
                fields.entry("rule").or_insert_with(|| Value::from(""));
            }
            true
        }
        (Go::SchemaOrArray | Go::SchemaOrBool | Go::SchemaOrStrings, _) => {
            alternative(go, value).is_some_and(|go| round_trip(go, value))
        }
        _ => false,
    }
}

/// Read access to the keywords of a schema. One of the wrong type counts as absent.
#[derive(Clone, Copy)]
pub(crate) struct Props<'a>(pub(crate) &'a Value);

impl<'a> Props<'a> {
    pub(crate) fn get(self, keyword: &str) -> Option<&'a Value> {
        self.0.get(keyword).filter(|value| !value.is_null())
    }

    pub(crate) fn has(self, keyword: &str) -> bool {
        self.get(keyword).is_some()
    }

    pub(crate) fn keywords(self) -> impl Iterator<Item = &'a str> {
        self.0
            .as_object()
            .into_iter()
            .flat_map(Map::keys)
            .map(String::as_str)
    }

    pub(crate) fn optional_text(self, keyword: &str) -> Option<&'a str> {
        self.get(keyword)?.as_str()
    }

    pub(crate) fn text(self, keyword: &str) -> &'a str {
        self.optional_text(keyword).unwrap_or("")
    }

    pub(crate) fn flag(self, keyword: &str) -> bool {
        self.get(keyword) == Some(&Value::Bool(true))
    }

    pub(crate) fn list(self, keyword: &str) -> &'a [Value] {
        self.get(keyword)
            .and_then(Value::as_array)
            .map_or(&[], Vec::as_slice)
    }

    pub(crate) fn texts(self, keyword: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        self.list(keyword).iter().filter_map(Value::as_str)
    }

    /// The schema under `items`, `not` and the like.
    pub(crate) fn schema(self, keyword: &str) -> Option<Self> {
        self.get(keyword)
            .filter(|value| value.is_object())
            .map(Self)
    }

    /// The schemas under `allOf` and the like, with their indexes.
    pub(crate) fn schemas(self, keyword: &str) -> impl Iterator<Item = (usize, Self)> + use<'a> {
        self.list(keyword).iter().map(Self).enumerate()
    }

    /// The schemas under `properties` and the like, sorted by name.
    pub(crate) fn named(self, keyword: &str) -> impl Iterator<Item = (&'a str, Self)> + use<'a> {
        let entries = self
            .get(keyword)
            .and_then(Value::as_object)
            .into_iter()
            .flatten();
        entries.map(|(name, schema)| (name.as_str(), Self(schema)))
    }

    pub(crate) fn property(self, name: &str) -> Option<Self> {
        self.get("properties")?.get(name).map(Self)
    }

    /// Calls `visit` for this schema and those that a structural schema can have below it.
    pub(crate) fn walk(self, visit: &mut impl FnMut(Self)) {
        visit(self);
        let single = ["items", "not", "additionalProperties"]
            .into_iter()
            .filter_map(|keyword| self.schema(keyword));
        let listed = COMBINATORS
            .into_iter()
            .flat_map(|keyword| self.list(keyword))
            .map(Self);
        for child in single
            .chain(listed)
            .chain(self.named("properties").map(|(_, child)| child))
        {
            child.walk(visit);
        }
    }
}

/// The keywords that hold a list of alternative or further constraints.
pub(crate) const COMBINATORS: [&str; 3] = ["allOf", "oneOf", "anyOf"];
