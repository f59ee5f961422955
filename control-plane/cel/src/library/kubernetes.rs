//! Kubernetes' libraries for quantities, semantic versions and named formats.

use std::cmp::Ordering;

use base64::Engine;
use pintle_kube_types::names;
use pintle_kube_types::quantity::{Format, Quantity};
use semver::{BuildMetadata, Version};

use super::{Declarations, Opaque};
use crate::estimate::{regex_cost, traversal};
use crate::formats;
use crate::meter::Meter;
use crate::url::Url;
use crate::value::{Res, Val, failed, no_overload};

const FORMATS: &str = "format.dns1123Label format.dns1123Subdomain format.dns1035Label format.qualifiedName \
    format.dns1123LabelPrefix format.dns1123SubdomainPrefix format.dns1035LabelPrefix format.labelValue format.uri \
    format.uuid format.byte format.date format.datetime";

pub(crate) const FUNCTIONS: Declarations = &[
    ("quantity", "string -> Quantity"),
    ("isQuantity", "string -> bool"),
    ("sign", "Quantity -> int"),
    ("isInteger", ".Quantity -> bool"),
    ("asInteger", ".Quantity -> int"),
    ("asApproximateFloat", ".Quantity -> double"),
    (
        "add sub",
        ".Quantity Quantity -> Quantity; .Quantity int -> Quantity",
    ),
    (
        "isGreaterThan isLessThan",
        ".Quantity Quantity -> bool; .Semver Semver -> bool",
    ),
    (
        "compareTo",
        ".Quantity Quantity -> int; .Semver Semver -> int",
    ),
    ("semver", "string -> Semver; string bool -> Semver"),
    ("isSemver", "string -> bool; string bool -> bool"),
    ("major minor patch", ".Semver -> int"),
    (FORMATS, "-> NamedFormat"),
    ("format.named", "string -> ?NamedFormat"),
    ("validate", ".NamedFormat string -> ?[string]"),
];

fn named(name: &str) -> Option<Val<'static>> {
    FORMATS
        .split(' ')
        .filter_map(|format| format.strip_prefix("format."))
        .find(|format| *format == name)
        .map(|format| Opaque::Format(format).into())
}

/// What is wrong with a text of a named format.
fn problems(format: &str, text: &str) -> Vec<String> {
    let unless =
        |is_valid: bool, message: &str| Vec::from_iter((!is_valid).then(|| message.to_owned()));
    match format {
        _ if let Some(format) = format.strip_suffix("Prefix") => {
            problems(format, &names::mask_trailing_dash(text))
        }
        "dns1123Label" => names::dns1123_label(text),
        "dns1123Subdomain" => names::dns1123_subdomain(text),
        "dns1035Label" => names::dns1035_label(text),
        "qualifiedName" => names::qualified_name(text),
        "labelValue" => names::label_value(text),
        "uri" => Url::parse(text)
            .err()
            .iter()
            .map(ToString::to_string)
            .collect(),
        "uuid" => unless(formats::is_uuid(text), "does not match the UUID format"),
        "byte" => unless(
            !text.is_empty()
                && base64::engine::general_purpose::STANDARD
                    .decode(text)
                    .is_ok(),
            "invalid base64",
        ),
        "date" => unless(formats::date(text).is_some(), "invalid date"),
        _ => unless(
            formats::rfc3339(&text.to_ascii_uppercase()).is_some(),
            "invalid datetime",
        ),
    }
}

/// With `normalize`, also takes a leading `v`, leading zeros and a missing minor or patch number.
fn version(text: &str, args: &[Val<'_>]) -> Res<Version> {
    let parsed = if matches!(args, [Val::Bool(true)]) {
        let trim = |part: &str| match part.trim_start_matches('0') {
            rest if part.len() > 1 && !rest.starts_with(|c: char| c.is_ascii_digit()) => {
                format!("0{rest}")
            }
            rest => if part.len() > 1 { rest } else { part }.to_owned(),
        };
        let mut parts: Vec<String> = text
            .strip_prefix('v')
            .unwrap_or(text)
            .splitn(3, '.')
            .map(trim)
            .collect();
        if parts.len() < 3 && text.contains(['+', '-']) {
            return Err(failed(
                "short version cannot contain PreRelease/Build meta data",
            ));
        }
        parts.resize(3, "0".to_owned());
        Version::parse(&parts.join("."))
    } else {
        Version::parse(text)
    };
    parsed
        .map(|version| Version {
            build: BuildMetadata::EMPTY,
            ..version
        })
        .map_err(|why| failed(why.to_string()))
}

fn integer(quantity: &Quantity) -> Option<i64> {
    Some(quantity.value())
        .filter(|value| Quantity::from_units(*value, Format::DecimalSi) == *quantity)
}

fn approximate(quantity: &Quantity) -> f64 {
    // The only way to the exact amount is the text, here with an exponent instead of a suffix.
    Quantity::from_units(1, Format::DecimalExponent)
        .add(quantity)
        .sub(&Quantity::from_units(1, Format::DecimalExponent))
        .to_string()
        .parse()
        .unwrap_or(f64::NAN)
}

pub(crate) fn run<'a>(name: &str, args: &[Val<'a>], meter: &mut Meter) -> Res<Val<'a>> {
    match args {
        [] => meter.charge(1).and_then(|()| {
            name.strip_prefix("format.")
                .and_then(named)
                .ok_or_else(no_overload)
        }),
        [Val::Str(text), rest @ ..] => {
            meter.charge(traversal(text.len() as u64))?;
            Ok(match name {
                "quantity" => {
                    Opaque::Quantity(Quantity::parse(text).map_err(|why| failed(why.to_string()))?)
                        .into()
                }
                "isQuantity" => Val::Bool(Quantity::parse(text).is_ok()),
                "semver" => Opaque::Semver(version(text, rest)?).into(),
                "isSemver" => Val::Bool(version(text, rest).is_ok()),
                "format.named" => Val::optional(named(text))?,
                _ => return Err(no_overload()),
            })
        }
        [Val::Opaque(target), rest @ ..] => meter
            .charge(1)
            .and_then(|()| method(name, target, rest, meter)),
        _ => Err(no_overload()),
    }
}

fn method<'a>(name: &str, target: &Opaque, args: &[Val<'a>], meter: &mut Meter) -> Res<Val<'a>> {
    Ok(match (name, target, args) {
        ("sign", Opaque::Quantity(quantity), []) => Val::Int(quantity.cmp(&Quantity::ZERO) as i64),
        ("isInteger", Opaque::Quantity(quantity), []) => Val::Bool(integer(quantity).is_some()),
        ("asInteger", Opaque::Quantity(quantity), []) => {
            Val::Int(integer(quantity).ok_or_else(|| failed("cannot convert value to integer"))?)
        }
        ("asApproximateFloat", Opaque::Quantity(quantity), []) => {
            Val::Double(approximate(quantity))
        }
        ("add" | "sub", Opaque::Quantity(a), [other]) => {
            let b = match other {
                Val::Int(units) => Quantity::from_units(*units, Format::DecimalSi),
                Val::Opaque(other) if let Opaque::Quantity(b) = **other => b,
                _ => return Err(no_overload()),
            };
            Opaque::Quantity(if name == "add" { a.add(&b) } else { a.sub(&b) }).into()
        }
        ("isGreaterThan" | "isLessThan" | "compareTo", _, [Val::Opaque(other)]) => {
            let order = match (target, &**other) {
                (Opaque::Quantity(a), Opaque::Quantity(b)) => a.cmp(b),
                (Opaque::Semver(a), Opaque::Semver(b)) => a.cmp(b),
                _ => return Err(no_overload()),
            };
            match name {
                "compareTo" => Val::Int(order as i64),
                _ => Val::Bool(
                    order
                        == if name == "isLessThan" {
                            Ordering::Less
                        } else {
                            Ordering::Greater
                        },
                ),
            }
        }
        ("major", Opaque::Semver(version), []) => Val::Int(version.major.cast_signed()),
        ("minor", Opaque::Semver(version), []) => Val::Int(version.minor.cast_signed()),
        ("patch", Opaque::Semver(version), []) => Val::Int(version.patch.cast_signed()),
        ("validate", Opaque::Format(format), [Val::Str(text)]) => {
            // Kubernetes takes a pattern length for each format; this is the lowest.
            meter.charge(regex_cost(text.len() as u64, 30))?;
            let found: Vec<_> = problems(format, text)
                .into_iter()
                .map(Val::string)
                .collect();
            Val::optional((!found.is_empty()).then(|| Val::list(found)).transpose()?)?
        }
        _ => return Err(no_overload()),
    })
}
