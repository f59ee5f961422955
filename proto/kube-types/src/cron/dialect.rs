//! Translates Kubernetes' cron dialect, that of <https://github.com/robfig/cron>, into patterns for `croner`.
//!
//! Kubernetes has `@every`, and `?` in any field. It lacks seconds, `L`, `W`, `#` and 7 for Sunday.

use std::num::IntErrorKind;

use croner::Cron;

use super::Schedule;
use crate::time::parse_go_duration;

/// A field's least and greatest value, and the names of its values from the least on.
type Bounds = (i64, i64, &'static str);

const FIELDS: [Bounds; 5] = [
    (0, 59, ""),
    (0, 23, ""),
    (1, 31, ""),
    (1, 12, "jan feb mar apr may jun jul aug sep oct nov dec"),
    (0, 6, "sun mon tue wed thu fri sat"),
];
const SECOND: i64 = 1_000_000_000;

pub(super) fn parse(text: &str) -> Result<Schedule, String> {
    if let Some(duration) = text.strip_prefix("@every ") {
        return parse_go_duration(duration)
            .map(|nanoseconds| Schedule::Every((nanoseconds / SECOND).max(1)))
            .map_err(|why| {
                format!("failed to parse duration {text}: time: {why} duration {duration:?}")
            });
    }
    let text = match text {
        "@yearly" | "@annually" => "0 0 1 1 *",
        "@monthly" => "0 0 1 * *",
        "@weekly" => "0 0 * * 0",
        "@daily" | "@midnight" => "0 0 * * *",
        "@hourly" => "0 * * * *",
        _ if text.starts_with('@') => return Err(format!("unrecognized descriptor: {text}")),
        _ => text,
    };
    let words: Vec<&str> = text.split_whitespace().collect();
    if words.len() != FIELDS.len() {
        return Err(format!(
            "expected exactly 5 fields, found {}: [{}]",
            words.len(),
            words.join(" ")
        ));
    }
    let mut fields = Vec::new();
    for (word, bounds) in words.into_iter().zip(FIELDS) {
        let terms = word.split(',').filter(|text| !text.is_empty());
        let terms = terms
            .map(|text| term(text, bounds))
            .collect::<Result<Vec<_>, _>>()?;
        let wildcard = terms.iter().any(|term| term == "*");
        fields.push(if wildcard {
            "*".to_owned()
        } else {
            terms.join(",")
        });
    }
    // Two restricted day fields are alternatives, so an empty one leaves the other to decide.
    for (day, other) in [(2, 4), (4, 2)] {
        if fields[day].is_empty() && fields[other] != "*" {
            fields[day].push('*');
        }
    }
    if fields.iter().any(String::is_empty) {
        return Ok(Schedule::Never);
    }
    let cron = fields
        .join(" ")
        .parse::<Cron>()
        .map_err(|error| error.to_string())?;
    Ok(Schedule::Calendar(Box::new(cron)))
}

/// One list entry, as `*` or `START-END/STEP`.
fn term(text: &str, (min, max, names): Bounds) -> Result<String, String> {
    let value = |word: &str| {
        let named = names
            .split_whitespace()
            .zip(min..)
            .find(|(name, _)| name.eq_ignore_ascii_case(word));
        named.map_or_else(|| number(word), |(_, value)| Ok(value))
    };
    let (range, step) = split(text, '/');
    let (low, high) = split(range, '-');
    let wildcard = matches!(low, "*" | "?");
    let start = if wildcard { min } else { value(low)? };
    let end = match high.filter(|_| !wildcard) {
        Some(high) if high.contains('-') => return Err(format!("too many hyphens: {text}")),
        Some(high) => value(high)?,
        None if wildcard || step.is_some() => max,
        None => start,
    };
    if step.is_some_and(|step| step.contains('/')) {
        return Err(format!("too many slashes: {text}"));
    }
    match step.map_or(Ok(1), number)? {
        _ if start < min => Err(format!(
            "beginning of range ({start}) below minimum ({min}): {text}"
        )),
        _ if end > max => Err(format!(
            "end of range ({end}) above maximum ({max}): {text}"
        )),
        _ if start > end => Err(format!(
            "beginning of range ({start}) beyond end of range ({end}): {text}"
        )),
        0 => Err(format!("step of range should be a positive number: {text}")),
        1 if wildcard => Ok("*".to_owned()),
        step => Ok(format!("{start}-{end}/{}", step.min(max + 1))),
    }
}

fn split(text: &str, separator: char) -> (&str, Option<&str>) {
    text.split_once(separator)
        .map_or((text, None), |(head, tail)| (head, Some(tail)))
}

fn number(text: &str) -> Result<i64, String> {
    let number = text.parse::<i64>().map_err(|error| {
        let why = match error.kind() {
            IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => "value out of range",
            _ => "invalid syntax",
        };
        format!("failed to parse int from {text}: strconv.Atoi: parsing {text:?}: {why}")
    })?;
    if number < 0 {
        return Err(format!("negative number ({number}) not allowed: {text}"));
    }
    Ok(number)
}
