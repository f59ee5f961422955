//! Operators, `size` and optionals.

use std::collections::BTreeMap;

use super::{Declarations, convert};
use crate::EvalError;
use crate::estimate::traversal;
use crate::meter::Meter;
use crate::types::ListType;
use crate::value::{Res, Text, Val, failed, no_overload};

/// The evaluator itself implements `_?_:_`, `or` and `orValue`, which skip an argument.
pub(crate) const OPERATORS: Declarations = &[
    ("_==_ _!=_", "A A -> bool"),
    (
        "_<_ _<=_ _>_ _>=_",
        "Ord Ord -> bool; int uint -> bool; int double -> bool; uint int -> bool; uint double -> bool; \
        double int -> bool; double uint -> bool",
    ),
    ("!_", "bool -> bool"),
    ("_?_:_", "bool A A -> A"),
    ("@in", "A [A] -> bool; A {A:B} -> bool"),
    (
        "_[_]",
        "[A] int -> A; {A:B} A -> B; ?[A] int -> ?A; ?{A:B} A -> ?B",
    ),
    (
        "_[?_]",
        "[A] int -> ?A; {A:B} A -> ?B; ?[A] int -> ?A; ?{A:B} A -> ?B",
    ),
    (
        "size",
        "string -> int; bytes -> int; [A] -> int; {A:B} -> int; .string -> int; .bytes -> int; .[A] -> int; .{A:B} -> int",
    ),
    ("dyn", "A -> dyn"),
    ("type", "A -> type(A)"),
    ("optional.of optional.ofNonZeroValue", "A -> ?A"),
    ("optional.none", "-> ?A"),
    ("hasValue", ".?A -> bool"),
    ("value", ".?A -> A"),
    ("or", ".?A ?A -> ?A"),
    ("orValue", ".?A A -> A"),
];

pub(crate) const ARITHMETIC: Declarations = &[
    (
        "_+_",
        "int int -> int; uint uint -> uint; double double -> double; string string -> string; bytes bytes -> bytes; \
        [A] [A] -> [A]; duration duration -> duration; duration timestamp -> timestamp; timestamp duration -> timestamp",
    ),
    (
        "_-_",
        "int int -> int; uint uint -> uint; double double -> double; duration duration -> duration; \
        timestamp duration -> timestamp; timestamp timestamp -> duration",
    ),
    (
        "_*_ _/_",
        "int int -> int; uint uint -> uint; double double -> double",
    ),
    ("_%_", "int int -> int; uint uint -> uint"),
    ("-_", "int -> int; double -> double"),
];

pub(crate) fn run<'a>(name: &str, args: &[Val<'a>], meter: &mut Meter) -> Res<Val<'a>> {
    meter.charge(match (name, args) {
        ("_==_" | "_!=_" | "_<_" | "_<=_" | "_>_" | "_>=_", [a, b]) => {
            traversal(a.size().min(b.size()))
        }
        // cel-go turns a constant list into a set, so it has no cost. The work is still counted.
        ("@in", [_, list @ Val::Array(..)]) => list.size(),
        _ => 1,
    })?;
    Ok(match (name, args) {
        ("_==_", [a, b]) => Val::Bool(a.equals(b, meter)?),
        ("_!=_", [a, b]) => Val::Bool(!a.equals(b, meter)?),
        ("!_", [Val::Bool(value)]) => Val::Bool(!value),
        ("_<_", [a, b]) => Val::Bool(order(a, b)?.is_lt()),
        ("_<=_", [a, b]) => Val::Bool(order(a, b)?.is_le()),
        ("_>_", [a, b]) => Val::Bool(order(a, b)?.is_gt()),
        ("_>=_", [a, b]) => Val::Bool(order(a, b)?.is_ge()),
        ("@in", [key, map]) if map.is_map() => Val::Bool(map.get(key, meter)?.is_some()),
        ("@in", [item, list]) => Val::Bool(contains(list, item, meter)?),
        ("_[_]" | "_[?_]", [Val::Optional(None), _]) | ("optional.none", []) => Val::Optional(None),
        ("_[_]" | "_[?_]", [Val::Optional(Some(whole)), key]) => {
            Val::optional(index(whole, key, meter)?)?
        }
        ("_[?_]", [whole, key]) => Val::optional(index(whole, key, meter)?)?,
        ("_[_]", [whole, key]) => index(whole, key, meter)?.ok_or_else(|| {
            let missing = if whole.is_list() {
                "index out of bounds"
            } else {
                "no such key"
            };
            failed(format!(
                "{missing}: {}",
                convert::text(key).unwrap_or_default()
            ))
        })?,
        ("size", [Val::Str(text)]) => {
            meter.work(text.len() / 8)?;
            Val::count(text.chars().count())
        }
        ("size", [value])
            if value.is_list() || value.is_map() || matches!(value, Val::Bytes(_)) =>
        {
            Val::count(value.length())
        }
        ("size", _) => return Err(EvalError::NoOverload(Some("size".to_owned()))),
        ("dyn", [value]) => value.clone(),
        ("type", [value]) => Val::Type(Text::Borrowed(value.type_name())),
        ("optional.of", [value]) => Val::optional(Some(value.clone()))?,
        ("optional.ofNonZeroValue", [value]) => {
            Val::optional((!is_zero(value)).then(|| value.clone()))?
        }
        ("hasValue", [Val::Optional(value)]) => Val::Bool(value.is_some()),
        ("value", [Val::Optional(value)]) => value
            .as_deref()
            .cloned()
            .ok_or_else(|| failed("optional.none() dereference"))?,
        _ => return Err(no_overload()),
    })
}

pub(crate) fn order<'a>(a: &Val<'a>, b: &Val<'a>) -> Res<std::cmp::Ordering> {
    let is_nan = |value: &Val<'_>| matches!(value, Val::Double(number) if number.is_nan());
    a.compare(b).ok_or_else(|| {
        if is_nan(a) || is_nan(b) {
            failed("NaN values cannot be ordered")
        } else {
            no_overload()
        }
    })
}

pub(crate) fn contains<'a>(list: &Val<'a>, item: &Val<'a>, meter: &mut Meter) -> Res<bool> {
    for at in 0..list.length() {
        if list.item(at, meter)?.equals(item, meter)? {
            return Ok(true);
        }
    }
    if list.is_list() {
        Ok(false)
    } else {
        Err(no_overload())
    }
}

fn index<'a>(whole: &Val<'a>, key: &Val<'a>, meter: &mut Meter) -> Res<Option<Val<'a>>> {
    if !whole.is_list() {
        return Ok(whole.get(key, meter)?.or_else(|| whole.default_value()));
    }
    let at = key.integer().ok_or_else(|| {
        failed(format!(
            "unsupported index type '{}' in list",
            key.type_name()
        ))
    })?;
    usize::try_from(at)
        .ok()
        .filter(|at| *at < whole.length())
        .map(|at| whole.item(at, meter))
        .transpose()
}

fn is_zero(value: &Val<'_>) -> bool {
    match value {
        Val::Null | Val::Bool(false) | Val::Duration(0) => true,
        Val::Timestamp(time) => time.nanos() == -62_135_596_800_000_000_000,
        Val::Optional(_) => false,
        _ => value.integer() == Some(0) || value.length() == 0,
    }
}

pub(crate) fn arithmetic<'a>(name: &str, args: &[Val<'a>], meter: &mut Meter) -> Res<Val<'a>> {
    if let ("_+_", [a @ (Val::Str(_) | Val::Bytes(_)), b]) = (name, args) {
        meter.charge(traversal(a.size() + b.size()))?;
    } else {
        meter.charge(1)?;
    }
    let overflow = |of: &str| failed(format!("{of} overflow"));
    let integers = |a: i128, b: i128| match name {
        "_+_" => Ok(a + b),
        "_-_" => Ok(a - b),
        "_*_" => Ok(a.saturating_mul(b)),
        "_/_" => a.checked_div(b).ok_or_else(|| failed("division by zero")),
        _ if a == i128::from(i64::MIN) && b == -1 => Err(overflow("integer")),
        _ => a.checked_rem(b).ok_or_else(|| failed("modulus by zero")),
    };
    let signed = |result: i128| {
        i64::try_from(result)
            .ok()
            .ok_or_else(|| overflow("integer"))
    };
    Ok(match (name, args) {
        (_, [Val::Int(a), Val::Int(b)]) => Val::Int(signed(integers((*a).into(), (*b).into())?)?),
        (_, [Val::Uint(a), Val::Uint(b)]) => Val::Uint(
            u64::try_from(integers((*a).into(), (*b).into())?)
                .ok()
                .ok_or_else(|| overflow("unsigned integer"))?,
        ),
        ("-_", [Val::Int(value)]) => Val::Int(signed(-i128::from(*value))?),
        ("-_", [Val::Double(value)]) => Val::Double(-value),
        ("_+_", [Val::Double(a), Val::Double(b)]) => Val::Double(a + b),
        ("_-_", [Val::Double(a), Val::Double(b)]) => Val::Double(a - b),
        ("_*_", [Val::Double(a), Val::Double(b)]) => Val::Double(a * b),
        ("_/_", [Val::Double(a), Val::Double(b)]) => Val::Double(a / b),
        ("_+_", [Val::Str(a), Val::Str(b)]) => Val::string([&**a, &**b].concat()),
        ("_+_", [Val::Bytes(a), Val::Bytes(b)]) => Val::Bytes([&**a, &**b].concat().into()),
        ("_+_" | "_-_", [Val::Duration(a), Val::Duration(b)]) => {
            Val::Duration(signed(integers((*a).into(), (*b).into())?)?)
        }
        ("_-_", [Val::Timestamp(a), Val::Timestamp(b)]) => {
            Val::Duration(signed(a.nanos() - b.nanos())?)
        }
        ("_+_" | "_-_", [Val::Timestamp(time), Val::Duration(nanos)])
        | ("_+_", [Val::Duration(nanos), Val::Timestamp(time)]) => Val::Timestamp(
            time.add(integers(0, (*nanos).into())?)
                .ok_or_else(|| overflow("timestamp"))?,
        ),
        ("_+_", [a, b]) => concatenate(a, b, meter)?,
        _ => return Err(no_overload()),
    })
}

/// `+` of lists: of a set the union, and of a map list the merge, in which items of `b` replace those of `a`.
fn concatenate<'a>(a: &Val<'a>, b: &Val<'a>, meter: &mut Meter) -> Res<Val<'a>> {
    let (semantics, mut items) = (a.semantics(), a.items(meter)?);
    items.append(&mut b.items(meter)?);
    if *semantics == ListType::Atomic {
        return Val::list(items);
    }
    let (mut merged, mut positions) = (Vec::new(), BTreeMap::new());
    for item in items {
        let at = *positions
            .entry(item.identity(semantics, meter)?)
            .or_insert(merged.len());
        match merged.get_mut(at) {
            Some(earlier) => *earlier = item,
            None => merged.push(item),
        }
    }
    Val::list_of(merged, semantics)
}
