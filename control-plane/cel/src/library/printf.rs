//! `'%s'.format([..])`, as in version 2 of cel-go's string library.

use std::fmt::Write;

use pintle_util::sort::Order as _;

use super::convert;
use crate::formats::go_exponent;
use crate::meter::Meter;
use crate::types::{Kind, Type};
use crate::value::{Res, Val, failed};

/// Text, then the precision and the letter of a clause.
type Piece<'f> = (&'f str, Option<(usize, char)>);

fn pieces(mut format: &str) -> impl Iterator<Item = Result<Piece<'_>, String>> {
    std::iter::from_fn(move || {
        let Some((text, clause)) = format.split_once('%') else {
            return (!format.is_empty()).then(|| Ok((std::mem::take(&mut format), None)));
        };
        if let Some(rest) = clause.strip_prefix('%') {
            return Some(Ok((
                &std::mem::replace(&mut format, rest)[..=text.len()],
                None,
            )));
        }
        let rest = clause.strip_prefix('.').map_or(clause, |rest| {
            rest.trim_start_matches(|c: char| c.is_ascii_digit())
        });
        let precision = if rest.len() == clause.len() {
            Some(6)
        } else {
            clause[1..clause.len() - rest.len()].parse::<u8>().ok()
        };
        let mut rest = rest.chars();
        let letter = rest.next();
        format = rest.as_str();
        Some(match (precision, letter) {
            (_, None) => Err("unexpected end of string".to_owned()),
            (None, _) => Err("could not parse formatting clause: error while parsing precision: expected 0 to 255".to_owned()),
            (Some(precision), Some(letter)) if "sdfebxXo".contains(letter) => Ok((text, Some((precision.into(), letter)))),
            (_, Some(letter)) => Err(format!("could not parse formatting clause: unrecognized formatting clause \"{letter}\"")),
        })
    })
}

/// Checks that a clause takes a value of the type with this name.
fn accepts(letter: char, type_name: &str) -> Result<(), String> {
    let (types, rule) = match letter {
        'd' => ("int uint", "decimal clause can only be used on integers"),
        'f' => (
            "double string",
            "fixed-point clause can only be used on doubles",
        ),
        'e' => (
            "double string",
            "scientific clause can only be used on doubles",
        ),
        'b' => (
            "int uint bool",
            "only integers and bools can be formatted as binary",
        ),
        'x' | 'X' => (
            "int uint string bytes",
            "only integers, byte buffers, and strings can be formatted as hex",
        ),
        'o' => ("int uint", "octal clause can only be used on integers"),
        _ => (
            "string bool bytes int uint double map list type null_type google.protobuf.Duration google.protobuf.Timestamp",
            "string clause can only be used on strings, bools, bytes, ints, doubles, maps, lists, types, durations, and timestamps",
        ),
    };
    if types.split(' ').any(|name| name == type_name) {
        Ok(())
    } else {
        Err(format!(
            "error during formatting: {rule}, was given {type_name}"
        ))
    }
}

/// Checks a format against the types of the values. An error may name the value at fault.
pub(crate) fn validate(format: &str, types: &[Type]) -> Result<(), (Option<usize>, String)> {
    let mut used = 0;
    for piece in pieces(format) {
        let Some((_, letter)) = piece.map_err(|why| (None, why))?.1 else {
            continue;
        };
        let of = types
            .get(used)
            .ok_or_else(|| (None, format!("index {used} out of range")))?;
        let name = match of.kind {
            Kind::Null => "null_type".to_owned(),
            Kind::Duration => "google.protobuf.Duration".to_owned(),
            Kind::Timestamp | Kind::Date => "google.protobuf.Timestamp".to_owned(),
            _ => of.to_string().split('(').take(1).collect(),
        };
        if !of.is_unchecked() && !matches!(of.kind, Kind::Var(_)) {
            accepts(letter, &name).map_err(|why| (Some(used), why))?;
        }
        used += 1;
    }
    if used < types.len() {
        return Err((
            None,
            format!(
                "too many arguments supplied to string.format (expected {used}, got {})",
                types.len()
            ),
        ));
    }
    Ok(())
}

pub(crate) fn format(format: &str, values: &[Val<'_>], meter: &mut Meter) -> Res<String> {
    let (mut out, mut used) = (String::new(), 0);
    for piece in pieces(format) {
        let (text, clause) = piece.map_err(failed)?;
        out.push_str(text);
        let Some((precision, letter)) = clause else {
            continue;
        };
        let value = values
            .get(used)
            .ok_or_else(|| failed(format!("index {used} out of range")))?;
        used += 1;
        accepts(letter, value.type_name()).map_err(failed)?;
        let mut text = match (letter, value, value.integer()) {
            ('s', Val::Null | Val::Array(..) | Val::List(_) | Val::Object(..) | Val::Map(_), _) => {
                nested(value, meter)?
            }
            ('s' | 'd', ..) => convert::text(value)?,
            ('f' | 'e', Val::Double(number), _) => double(*number, precision, letter),
            ('f' | 'e', Val::Str(text), _)
                if matches!(&**text, "NaN" | "Infinity" | "-Infinity") =>
            {
                double(text.parse().unwrap_or(f64::NAN), 0, letter)
            }
            ('b', Val::Bool(value), _) => u8::from(*value).to_string(),
            ('x' | 'X', Val::Str(text), _) => hex::encode(&**text),
            ('x' | 'X', Val::Bytes(bytes), _) => hex::encode(bytes),
            (.., Some(number)) => {
                let (sign, size) = (if number < 0 { "-" } else { "" }, number.unsigned_abs());
                match letter {
                    'b' => format!("{sign}{size:b}"),
                    'o' => format!("{sign}{size:o}"),
                    _ => format!("{sign}{size:x}"),
                }
            }
            _ => {
                return Err(failed(
                    "error during formatting: fixed-point clause can only be used on doubles, was given string",
                ));
            }
        };
        if letter == 'X' {
            text.make_ascii_uppercase();
        }
        meter.work(text.len())?;
        out.push_str(&text);
    }
    Ok(out)
}

/// A number as Go's `x/text` prints it for `en_US`.
fn double(number: f64, precision: usize, letter: char) -> String {
    if !number.is_finite() {
        return number.to_string().replace("inf", "\u{221e}");
    }
    if letter == 'e' {
        let text = go_exponent(&format!("{number:.6e}"));
        let (digits, exponent) = text.split_once('e').unwrap_or_default();
        let raise = |c: char| {
            "0123456789-"
                .chars()
                .zip("⁰¹²³⁴⁵⁶⁷⁸⁹⁻".chars())
                .find(|(plain, _)| *plain == c)
                .map(|(_, raised)| raised)
        };
        return format!(
            "{digits}\u{d7}10{}",
            exponent.chars().filter_map(raise).collect::<String>()
        );
    }
    let mut text = format!("{number:.precision$}");
    let (start, end) = (
        usize::from(text.starts_with('-')),
        text.find('.').unwrap_or(text.len()),
    );
    for at in (start + 1..end).rev().skip(2).step_by(3) {
        text.insert(at, ',');
    }
    text
}

/// A value within a list or map, where it is written like a literal.
fn nested(value: &Val<'_>, meter: &mut Meter) -> Res<String> {
    let text = match value {
        Val::Null => "null".to_owned(),
        Val::Str(text) => quote(text, true),
        Val::Bytes(_) => format!("b{}", quote(&convert::text(value)?, true)),
        Val::Double(number) if number.is_finite() => format!("{number:.6}"),
        Val::Double(_) => quote(&convert::text(value)?, true),
        Val::Duration(_) => format!("duration(\"{}\")", convert::text(value)?),
        Val::Timestamp(time) => format!("timestamp(\"{time}\")"),
        Val::Bool(_) | Val::Int(_) | Val::Uint(_) | Val::Type(_) => convert::text(value)?,
        _ if value.is_list() => format!(
            "[{}]",
            value
                .items(meter)?
                .iter()
                .map(|item| nested(item, meter))
                .collect::<Res<Vec<_>>>()?
                .join(", ")
        ),
        _ if value.is_map() => {
            let mut entries = Vec::new();
            for (key, value) in value.entries(meter)? {
                entries.push([nested(&key, meter)?, nested(&value, meter)?]);
            }
            entries.order();
            format!(
                "{{{}}}",
                entries
                    .iter()
                    .map(|entry| entry.join(":"))
                    .collect::<Vec<_>>()
                    .join(", ")
            )
        }
        _ => {
            return Err(failed(format!(
                "error during formatting: no formatting function for {}",
                value.type_name()
            )));
        }
    };
    meter.work(text.len())?;
    Ok(text)
}

/// A string literal: as `strings.quote` writes it or, with all control characters escaped, as Go's `%q` does.
pub(crate) fn quote(text: &str, escapes_controls: bool) -> String {
    let mut out = String::from('"');
    for c in text.chars() {
        match "\x07\x08\x0c\n\r\t\x0b\\\"".find(c) {
            Some(at) => out.extend(["\\", &"abfnrtv\\\""[at..=at]]),
            None if escapes_controls && c.is_ascii_control() => {
                write!(out, "\\x{:02x}", u32::from(c)).unwrap_or_default();
            }
            None => out.push(c),
        }
    }
    out + "\""
}
