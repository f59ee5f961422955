//! String functions and regular expressions. Positions count code points.

use super::{Declarations, convert, printf};
use crate::estimate::{regex_cost, traversal};
use crate::meter::{ITEM, Meter};
use crate::pattern::Pattern;
use crate::re2::SyntaxError;
use crate::value::{Res, Val, failed, no_overload};

/// `indexOf` and `lastIndexOf` are declared with the functions of lists.
pub(crate) const FUNCTIONS: Declarations = &[
    ("contains startsWith endsWith", ".string string -> bool"),
    ("charAt", ".string int -> string"),
    ("lowerAscii upperAscii trim", ".string -> string"),
    (
        "replace",
        ".string string string -> string; .string string string int -> string",
    ),
    (
        "split",
        ".string string -> [string]; .string string int -> [string]",
    ),
    (
        "substring",
        ".string int -> string; .string int int -> string",
    ),
    ("join", ".[string] -> string; .[string] string -> string"),
    ("format", ".string [dyn] -> string"),
    ("strings.quote jsonpatch.escapeKey", "string -> string"),
];

pub(crate) const SEARCHES: Declarations = &[
    ("matches", "string string -> bool; .string string -> bool"),
    ("find", ".string string -> string"),
    (
        "findAll",
        ".string string -> [string]; .string string int -> [string]",
    ),
];

/// The optional last argument of `replace`, `split` and `findAll`. A negative one means no limit.
fn limit(args: &[Val<'_>]) -> Res<usize> {
    match args {
        [] => Ok(usize::MAX),
        [Val::Int(limit)] => Ok(usize::try_from(*limit).unwrap_or(usize::MAX)),
        _ => Err(no_overload()),
    }
}

/// The byte offset of a position, which may be the end.
fn offset(text: &str, position: i64) -> Res<usize> {
    let mut offsets = text.char_indices().map(|(at, _)| at).chain([text.len()]);
    usize::try_from(position)
        .ok()
        .and_then(|position| offsets.nth(position))
        .ok_or_else(|| failed(format!("index out of range: {position}")))
}

fn strings<'a, 't>(parts: impl Iterator<Item = &'t str>, meter: &mut Meter) -> Res<Val<'a>> {
    Val::list(
        parts
            .map(|part| meter.work(2 * ITEM).map(|()| Val::string(part)))
            .collect::<Res<_>>()?,
    )
}

pub(crate) fn run<'a>(name: &str, args: &[Val<'a>], meter: &mut Meter) -> Res<Val<'a>> {
    let (text, rest): (&str, _) = match (name, args) {
        ("join", [list]) => return join(list, "", meter),
        ("join", [list, Val::Str(separator)]) => return join(list, separator, meter),
        (_, [Val::Str(text), rest @ ..]) => (text, rest),
        _ => return Err(no_overload()),
    };
    let length = text.len() as u64;
    meter.charge(match (name, rest) {
        ("contains", [part]) => traversal(length).saturating_mul(traversal(part.size())),
        ("replace" | "split", _) => length.div_ceil(5),
        ("charAt", _) => 1,
        _ => traversal(length),
    })?;
    Ok(match (name, rest) {
        ("contains", [Val::Str(part)]) => Val::Bool(text.contains(&**part)),
        ("startsWith", [Val::Str(part)]) => Val::Bool(text.starts_with(&**part)),
        ("endsWith", [Val::Str(part)]) => Val::Bool(text.ends_with(&**part)),
        ("charAt", [Val::Int(at)]) => Val::string(
            text[offset(text, *at)?..]
                .chars()
                .take(1)
                .collect::<String>(),
        ),
        ("lowerAscii", []) => Val::string(text.to_ascii_lowercase()),
        ("upperAscii", []) => Val::string(text.to_ascii_uppercase()),
        ("trim", []) => Val::string(text.trim()),
        ("substring", [Val::Int(start)]) => Val::string(&text[offset(text, *start)?..]),
        ("substring", [Val::Int(start), Val::Int(end)]) if start > end => {
            return Err(failed(format!(
                "invalid substring range. start: {start}, end: {end}"
            )));
        }
        ("substring", [Val::Int(start), Val::Int(end)]) => {
            Val::string(&text[offset(text, *start)?..offset(text, *end)?])
        }
        ("replace", [Val::Str(from), Val::Str(to), rest @ ..]) => {
            let count = text.matches(&**from).take(limit(rest)?).count();
            meter.work(count.saturating_mul(to.len()))?;
            Val::string(text.replacen(&**from, to, count))
        }
        ("split", [Val::Str(separator), rest @ ..]) if separator.is_empty() => {
            let limit = limit(rest)?;
            let part = |(count, (at, c)): (usize, (usize, char))| {
                if count + 1 == limit {
                    &text[at..]
                } else {
                    &text[at..at + c.len_utf8()]
                }
            };
            strings(text.char_indices().take(limit).enumerate().map(part), meter)?
        }
        ("split", [Val::Str(separator), rest @ ..]) => {
            strings(text.splitn(limit(rest)?, &**separator), meter)?
        }
        ("format", [values]) => Val::string(printf::format(text, &values.items(meter)?, meter)?),
        ("strings.quote", []) => Val::string(printf::quote(text, false)),
        ("jsonpatch.escapeKey", []) => Val::string(text.replace('~', "~0").replace('/', "~1")),
        _ => return Err(no_overload()),
    })
}

fn join<'a>(list: &Val<'a>, separator: &str, meter: &mut Meter) -> Res<Val<'a>> {
    let mut joined = String::new();
    for (at, item) in list.items(meter)?.iter().enumerate() {
        let Val::Str(text) = item else {
            return Err(failed(format!(
                "join: invalid input: {}",
                convert::text(item).unwrap_or_default()
            )));
        };
        meter.work(separator.len() + text.len())?;
        joined.extend([if at > 0 { separator } else { "" }, text]);
    }
    meter.charge((joined.len() as u64).div_ceil(5))?;
    Ok(Val::string(joined))
}

/// `indexOf` or `lastIndexOf` of a string.
pub(crate) fn index_of<'a>(is_last: bool, text: &str, args: &[Val<'a>]) -> Res<Val<'a>> {
    let found = match args {
        [Val::Str(part)] if is_last => text.rfind(&**part),
        [Val::Str(part)] => text.find(&**part),
        [Val::Str(part), start @ Val::Int(_)] if part.is_empty() => return Ok(start.clone()),
        [Val::Str(part), Val::Int(start)] => match offset(text, *start) {
            Err(error) if *start < 0 => return Err(error),
            Ok(start) if !is_last => text[start..].find(&**part).map(|at| start + at),
            Ok(start) if start < text.len() => {
                text[..text.floor_char_boundary(start + part.len())].rfind(&**part)
            }
            _ => None,
        },
        _ => return Err(no_overload()),
    };
    Ok(found.map_or(Val::Int(-1), |at| Val::count(text[..at].chars().count())))
}

pub(crate) fn search<'a>(
    name: &str,
    args: &[Val<'a>],
    pattern: &Pattern,
    meter: &mut Meter,
) -> Res<Val<'a>> {
    let [Val::Str(text), source, rest @ ..] = args else {
        return Err(no_overload());
    };
    meter.charge(regex_cost(text.len() as u64, source.size()))?;
    let prefix = if name == "matches" {
        ""
    } else {
        "Illegal regex: "
    };
    let invalid = |error: &SyntaxError| failed(format!("{prefix}{error}"));
    let cost = pattern.cost().map_err(invalid)?;
    let [states, size] = [cost.states, cost.size].map(|n| usize::try_from(n).unwrap_or(usize::MAX));
    meter.work(if pattern.is_compiled() { 0 } else { size })?;
    meter.work(text.len().saturating_mul(states) / 2)?;
    let regex = pattern.regex().map_err(invalid)?;
    match name {
        "matches" => Ok(Val::Bool(regex.is_match(text))),
        "find" => Ok(Val::string(
            regex.find(text).map_or("", |found| found.as_str()),
        )),
        _ => {
            let mut all = Vec::new();
            for found in regex.find_iter(text).take(limit(rest)?) {
                // The search for each match may read to the end of the text.
                meter.work(
                    2 * ITEM + (text.len() - found.start()).saturating_mul(1 + states / 16) / 8,
                )?;
                all.push(Val::string(found.as_str()));
            }
            Val::list(all)
        }
    }
}
