//! OpenAPI value validation, with the texts of `k8s.io/kube-openapi` and with ratcheting.
//!
//! A first pass only counts failures. Errors are built, and the old object is read, in a second pass that a
//! valid object never needs.

use std::cmp::Ordering;
use std::fmt::Display;

use pintle_cel::formats::go_double;
use pintle_kube_types::{FieldError, Path};
use serde_json::{Map, Number, Value};

use crate::formats::Format;
use crate::json::Json;
use crate::lists::{OldItems, unchanged};
use crate::node::{Choices, Details, Kind, Logic, Node};
use crate::report::{At, Errors};

/// The most pairs of schema and value that a pass checks. Only `allOf`, `anyOf` and `oneOf` can make that
/// more than the values of the largest request.
const MAX_STEPS: usize = 10_000_000;
/// A string counts as one further step per this many bytes.
const BYTES_PER_STEP: usize = 16;

/// Validates the value at `base`. Errors of the parts that are the same in `old` are ignored.
pub(crate) fn validate(
    node: &Node,
    value: Json<'_>,
    old: Option<Json<'_>>,
    base: &At<'_>,
    errors: &mut Errors,
) {
    let mut validator = Validator {
        base,
        errors: Errors::default(),
        quiet: true,
        steps: 0,
    };
    validator.value(node, value, None, &At::ROOT);
    if validator.errors.count > 0 && validator.steps <= MAX_STEPS {
        validator = Validator {
            base,
            errors: Errors::default(),
            quiet: false,
            steps: 0,
        };
        validator.value(node, value, old, &At::ROOT);
    }
    if validator.steps > MAX_STEPS {
        let detail = format!("validation against the schema takes more than {MAX_STEPS} steps");
        errors.add(base, |path| FieldError::invalid_omitted(path, detail));
    } else {
        errors.append(validator.errors);
    }
}

struct Validator<'b> {
    base: &'b At<'b>,
    errors: Errors,
    /// Count errors without building them.
    quiet: bool,
    steps: usize,
}

/// How much of a value a schema examined. Of the failed branches of `anyOf` or `oneOf`, the one with the
/// highest score is reported. The weights are kube-openapi's `MatchCount`.
type Score = usize;

impl Validator<'_> {
    /// `error` gets the field's path and its name in messages.
    fn fail(&mut self, at: &At<'_>, error: impl FnOnce(&Path, &str) -> FieldError) {
        self.errors.count += 1;
        if self.quiet || self.errors.is_full() {
            return;
        }
        let (base, name) = (self.base.path(), at.dotted());
        let error = error(
            &if at.is_base() {
                base
            } else {
                base.child(&name)
            },
            &name,
        );
        // Ratcheting may drop any number of errors again.
        self.steps += self.errors.keep(error) / BYTES_PER_STEP;
    }

    fn should(&mut self, at: &At<'_>, value: impl serde::Serialize, what: impl Display) {
        self.fail(at, |path, name| {
            FieldError::invalid(path, value, format!("{name} in body should {what}"))
        });
    }

    fn wrong_type(&mut self, at: &At<'_>, expected: &str, found: &str) {
        self.fail(at, |path, name| {
            FieldError::type_invalid(
                path,
                found,
                format!("{name} in body must be of type {expected}: {found:?}"),
            )
        });
    }

    /// An error that Kubernetes reports for the base, with the field only in its text.
    fn fail_at_base(&mut self, at: &At<'_>, detail: impl FnOnce(String) -> String) {
        self.fail(&At::ROOT, |path, _| {
            FieldError::invalid(path, "", detail(at.dotted()))
        });
    }

    fn value<'a>(
        &mut self,
        node: &'a Node,
        value: Json<'a>,
        old: Option<Json<'a>>,
        at: &At<'_>,
    ) -> Score {
        self.steps += 1;
        if self.steps > MAX_STEPS {
            return 0;
        }
        let before = self.errors.mark();
        let details = node.details();
        let mut score = self.type_of(node, value, at);
        if !value.is_null() {
            score += 4;
            if let Some(logic) = details.and_then(|details| details.logic.as_ref()) {
                score += self.logic(logic, value, at);
            }
        }
        score += match value {
            Json::Value(Value::String(text)) => {
                1 + details.map_or(0, |details| self.string(details, text, at))
            }
            Json::Value(Value::Number(number)) => {
                self.number(node, number, at);
                2
            }
            Json::Value(Value::Array(items)) => 2 + self.array(node, items, old, at),
            _ => 0,
        };
        if let Some(choices) = details.and_then(|details| details.choices.as_ref()) {
            self.choice(choices, value, at);
        }
        if let Some(fields) = value.as_object() {
            score += 1 + self.object(node, fields, old, at);
        }
        if self.errors.count > before.count && old.is_some_and(|old| unchanged(node, value, old)) {
            self.errors.roll_back(before);
        }
        score
    }

    fn type_of(&mut self, node: &Node, value: Json<'_>, at: &At<'_>) -> Score {
        let format = node.details().and_then(|details| details.format.as_ref());
        if node.kind == Kind::Any && !node.int_or_string && format.is_none() {
            return usize::from(value.is_null());
        }
        let expected = if node.int_or_string {
            "integer,string"
        } else {
            node.kind.name()
        };
        let (found, whole) = match value {
            Json::Value(Value::Null) if node.nullable || expected.is_empty() => return 1,
            Json::Value(Value::Null) => {
                self.wrong_type(at, expected, "null");
                return 0;
            }
            Json::Value(Value::Bool(_)) => (Kind::Boolean, false),
            Json::Value(Value::Number(number)) if number.is_i64() => (Kind::Integer, true),
            Json::Value(Value::Number(number)) => {
                (Kind::Number, number.as_f64().is_some_and(is_whole))
            }
            Json::Value(Value::String(_)) => (Kind::String, false),
            Json::Value(Value::Array(_)) => (Kind::Array, false),
            Json::Value(Value::Object(_)) | Json::Root(_) => (Kind::Object, false),
        };
        let valid = match node.kind {
            _ if node.int_or_string => whole || found == Kind::String,
            Kind::Any => matches!(found, Kind::String | Kind::Array),
            Kind::Integer => whole,
            Kind::Number => matches!(found, Kind::Integer | Kind::Number),
            kind => kind == found,
        };
        match (format, found) {
            _ if valid => return 2,
            (None, _) | (_, Kind::String | Kind::Array) => {
                self.wrong_type(at, expected, found.name());
            }
            (Some((format, _)), Kind::Integer) => self.wrong_type(at, format, "int64"),
            (Some((format, _)), Kind::Number) => self.wrong_type(at, format, "float64"),
            (Some((format, _)), _) => self.wrong_type(at, format, ""),
        }
        1
    }

    /// Tries a branch without reporting anything. Branches are never ratcheted.
    fn attempt(&mut self, branch: &Node, value: Json<'_>, at: &At<'_>) -> Result<Score, Score> {
        let (quiet, count) = (std::mem::replace(&mut self.quiet, true), self.errors.count);
        let score = self.value(branch, value, None, at);
        let valid = self.errors.count == count;
        (self.quiet, self.errors.count) = (quiet, count);
        if valid { Ok(score) } else { Err(score) }
    }

    /// Checks `anyOf`, or `oneOf` if `exclusive`.
    fn alternatives(
        &mut self,
        branches: &[Node],
        exclusive: bool,
        value: Json<'_>,
        at: &At<'_>,
    ) -> Score {
        let (mut valid, mut valid_score) = (0, 0);
        let mut closest: Option<(&Node, Score)> = None;
        for branch in branches {
            if self.steps > MAX_STEPS {
                break;
            }
            match self.attempt(branch, value, at) {
                Ok(score) if !exclusive => return score,
                Ok(score) => (valid, valid_score) = (valid + 1, score),
                Err(score) if closest.is_none_or(|(_, best)| score > best) => {
                    closest = Some((branch, score));
                }
                Err(_) => {}
            }
        }
        if valid == 1 || branches.is_empty() {
            return valid_score;
        }
        self.fail_at_base(at, |name| match valid {
            _ if !exclusive => format!("{name:?} must validate at least one schema (anyOf)"),
            0 => format!("{name:?} must validate one and only one schema (oneOf). Found none valid"),
            _ => format!("{name:?} must validate one and only one schema (oneOf). Found {valid} valid alternatives"),
        });
        let Some((branch, score)) = closest.filter(|_| valid == 0) else {
            return 0;
        };
        if !self.quiet {
            self.value(branch, value, None, at);
        }
        score
    }

    fn logic(&mut self, logic: &Logic, value: Json<'_>, at: &At<'_>) -> Score {
        let mut score = self.alternatives(&logic.any_of, false, value, at);
        score += self.alternatives(&logic.one_of, true, value, at);
        let mut valid = 0;
        for branch in &logic.all_of {
            let count = self.errors.count;
            score += self.value(branch, value, None, at);
            valid += usize::from(self.errors.count == count);
        }
        if valid < logic.all_of.len() {
            let none = if valid == 0 { ". None validated" } else { "" };
            self.fail_at_base(at, |name| {
                format!("{name:?} must validate all the schemas (allOf){none}")
            });
        }
        if logic
            .not
            .as_ref()
            .is_some_and(|branch| self.attempt(branch, value, at).is_ok())
        {
            self.fail_at_base(at, |name| {
                format!("{name:?} must not validate the schema (not)")
            });
        }
        score
    }

    fn string(&mut self, details: &Details, text: &str, at: &At<'_>) -> Score {
        self.steps += text.len() / BYTES_PER_STEP;
        let (min, length) = (details.length.min, text.chars().count());
        if let Some(max) = details.length.max.filter(|max| length > *max) {
            self.fail(at, |path, _| FieldError::too_long(path, max));
        } else if length < min {
            self.should(at, text, format_args!("be at least {min} chars long"));
        } else if let Some(pattern) = &details.pattern {
            let source = &pattern.source;
            match pattern.is_match(text) {
                Ok(true) => {}
                Ok(false) => self.should(at, text, format_args!("match '{source}'")),
                Err(error) => self.should(
                    at,
                    text,
                    format_args!("match '{source}, but pattern is invalid: {error}'"),
                ),
            }
        }
        let Some((name, Format::Text(accepts))) = &details.format else {
            return 0;
        };
        if !accepts(text) {
            self.wrong_type(at, name, text);
        }
        1
    }

    fn number(&mut self, node: &Node, number: &Number, at: &At<'_>) {
        let float = number.as_f64().unwrap_or_default();
        let format = node.details().and_then(|details| details.format.as_ref());
        let in_range = match format {
            Some((_, Format::Int32)) => {
                as_integer(number).is_some_and(|value| i32::try_from(value).is_ok())
            }
            Some((_, Format::Float)) => fits_f32(float),
            _ => node.kind != Kind::Integer || node.int_or_string || as_integer(number).is_some(),
        };
        if !in_range {
            self.fail_at_base(at, |name| {
                let format = format.map_or("(default format)".to_owned(), |(name, _)| {
                    format!("with format {name}")
                });
                format!(
                    "Checked value must be of type {} {format} in {name}",
                    node.kind.name()
                )
            });
        }
        let Some(numbers) = node.details().and_then(|details| details.numbers.as_ref()) else {
            return;
        };
        if let Some(factor) = numbers.multiple_of {
            let exact = number
                .as_i64()
                .zip(truncate(factor).filter(|_| factor.fract() == 0.0));
            if factor <= 0.0 {
                self.fail(at, |path, name| {
                    let detail =
                        format!("factor MultipleOf declared for {name} must be positive: {factor}");
                    FieldError::invalid(path, factor, detail)
                });
            } else if !exact.map_or_else(
                || is_nearly_whole(float / factor),
                |(value, factor)| value % factor == 0,
            ) {
                let factor =
                    exact.map_or_else(|| go_double(factor), |(_, factor)| factor.to_string());
                self.should(at, number, format_args!("be a multiple of {factor}"));
            }
        }
        for (bound, outside, word) in [
            (numbers.minimum, Ordering::Less, "greater"),
            (numbers.maximum, Ordering::Greater, "less"),
        ] {
            let Some((bound, exclusive)) = bound else {
                continue;
            };
            // Kubernetes compares an integer with the truncated bound.
            let exact = number.as_i64().zip(truncate(bound));
            let order = exact.map_or_else(
                || float.partial_cmp(&bound),
                |(value, bound)| Some(value.cmp(&bound)),
            );
            if order == Some(outside) || (exclusive && order == Some(Ordering::Equal)) {
                let bound = exact.map_or_else(|| go_double(bound), |(_, bound)| bound.to_string());
                let or_equal = if exclusive { "" } else { " or equal to" };
                self.should(at, number, format_args!("be {word} than{or_equal} {bound}"));
            }
        }
    }

    fn choice(&mut self, choices: &Choices, value: Json<'_>, at: &At<'_>) {
        let valid = match value {
            // Kubernetes refuses a null even if the enum lists it.
            Json::Value(Value::Null) => false,
            Json::Value(scalar @ Value::Number(number)) => {
                choices.contains(&as_integer(number).map_or_else(|| scalar.clone(), Value::from))
            }
            Json::Value(scalar @ (Value::Bool(_) | Value::String(_))) => choices.contains(scalar),
            _ => {
                self.steps += choices.values.len();
                let is_same = |choice: Json<'_>| {
                    choice.as_object() == value.as_object() && choice.as_array() == value.as_array()
                };
                choices.values.iter().map(Json::Value).any(is_same)
            }
        };
        if !valid {
            self.fail(at, |path, _| {
                let text = |value: &Value| {
                    value
                        .as_str()
                        .map_or_else(|| value.to_string(), str::to_owned)
                };
                let texts: Vec<String> = choices.values.iter().map(text).collect();
                FieldError::not_supported(
                    path,
                    value.to_value(),
                    &texts.iter().map(String::as_str).collect::<Vec<_>>(),
                )
            });
        }
    }

    fn array<'a>(
        &mut self,
        node: &'a Node,
        items: &'a [Value],
        old: Option<Json<'a>>,
        at: &At<'_>,
    ) -> Score {
        let mut score = 0;
        if let Some(child) = &node.items {
            let old_items = OldItems::of(node, old);
            for (index, item) in items.iter().enumerate() {
                let old = old_items.as_ref().and_then(|old_items| old_items.get(item));
                score += self.value(child, Json::Value(item), old, &at.index(index));
            }
        }
        if let Some(range) = node.details().map(|details| details.item_count) {
            if items.len() < range.min {
                self.should(
                    at,
                    items.len(),
                    format_args!("have at least {} items", range.min),
                );
            }
            if let Some(max) = range.max.filter(|max| items.len() > *max) {
                self.fail(at, |path, _| FieldError::too_many(path, items.len(), max));
            }
        }
        score
    }

    fn object<'a>(
        &mut self,
        node: &'a Node,
        fields: &'a Map<String, Value>,
        old: Option<Json<'a>>,
        at: &At<'_>,
    ) -> Score {
        if let Some(range) = node.details().map(|details| details.property_count) {
            if fields.len() < range.min {
                self.should(
                    at,
                    fields.len(),
                    format_args!("have at least {} properties", range.min),
                );
            }
            if let Some(max) = range.max.filter(|max| fields.len() > *max) {
                self.fail(at, |path, _| FieldError::too_many(path, fields.len(), max));
            }
        }
        let mut score = 0;
        for (name, value) in fields {
            if let Some(child) = node.member(name) {
                // The old object was converted to this version, so its type says nothing about the past.
                let is_type = at.is_base() && matches!(name.as_str(), "apiVersion" | "kind");
                let old = old.and_then(|old| old.get(name)).filter(|_| !is_type);
                score += self.value(child, Json::Value(value), old, &at.field(name));
            } else if node.allow_additional == Some(false) {
                self.fail(at, |path, parent| {
                    FieldError::invalid(
                        path,
                        name,
                        format!("{parent}.{name} in body is a forbidden property"),
                    )
                });
            }
        }
        let required = node.details().map_or(&[][..], |details| &details.required);
        self.steps += (fields.len() + required.len()) / 4;
        for name in required
            .iter()
            .filter(|name| !fields.contains_key(&***name))
        {
            self.fail(&at.field(name), |path, _| FieldError::required(path, ""));
        }
        score
    }
}

/// Whether a float is an integer that JSON can carry exactly.
fn is_whole(float: f64) -> bool {
    float.fract() == 0.0 && float.abs() < 2_f64.powi(53)
}

/// The same for a quotient, which has a rounding error.
fn is_nearly_whole(float: f64) -> bool {
    is_whole(float.round()) && (float - float.round()).abs() <= 1e-9 * float.abs()
}

#[expect(clippy::cast_possible_truncation, reason = "the range is checked")]
fn truncate(float: f64) -> Option<i64> {
    (float.abs() < 2_f64.powi(63)).then_some(float as i64)
}

#[expect(
    clippy::cast_possible_truncation,
    reason = "an overflow gives infinity"
)]
fn fits_f32(float: f64) -> bool {
    (float as f32).is_finite()
}

fn as_integer(number: &Number) -> Option<i64> {
    number
        .as_i64()
        .or_else(|| truncate(number.as_f64().filter(|float| float.fract() == 0.0)?))
}
