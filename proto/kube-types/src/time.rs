//! `metav1.Time` and `metav1.MicroTime` as text. No clock: the time is handed in.
//!
//! The API stamps objects with it; controllers compare what they read.

use std::time::Duration;

use jiff::Timestamp;
use jiff::fmt::temporal::DateTimePrinter;
use serde::{Deserialize as _, Deserializer};

/// Text that is not a [duration](parse_duration).
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid duration `{0}`: expected a value such as 500ms, 90s, 1m30s, 24h or 7d")]
pub struct InvalidDuration(pub String);

/// Reads a setting that is a [duration](parse_duration).
pub fn deserialize_duration<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Duration>, D::Error> {
    let text = String::deserialize(deserializer)?;
    match parse_duration(&text) {
        None => Err(serde::de::Error::custom(InvalidDuration(text))),
        duration => Ok(duration),
    }
}

/// A duration of Pintle's settings and flags: whole numbers with units, such as `500ms`, `1h30m` or `7d`.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let mut total = (!text.is_empty()).then_some(Duration::ZERO)?;
    let mut rest = text;
    while !rest.is_empty() {
        let (number, more) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit())?);
        let number: u64 = number.parse().ok()?;
        let end = more.find(|c: char| c.is_ascii_digit());
        let (unit, more) = more.split_at(end.unwrap_or(more.len()));
        let seconds = |factor| number.checked_mul(factor).map(Duration::from_secs);
        total = total.checked_add(match unit {
            "ms" => Duration::from_millis(number),
            "s" => seconds(1)?,
            "m" => seconds(60)?,
            "h" => seconds(3_600)?,
            "d" => seconds(86_400)?,
            _ => return None,
        })?;
        rest = more;
    }
    Some(total)
}

/// Why Go's `time.ParseDuration` fails. Its message continues with `duration "TEXT"`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum GoDurationError {
    /// A number is missing or too large.
    #[error("invalid")]
    Invalid,
    /// A number has no unit.
    #[error("missing unit in")]
    MissingUnit,
    /// Go has no such unit.
    #[error("unknown unit {0:?} in")]
    UnknownUnit(String),
}

/// The nanoseconds of a Go duration, such as `-1h2.5m`. Unlike `jiff`'s format, it has units in any order, each with
/// a fraction.
pub fn parse_go_duration(text: &str) -> Result<i64, GoDurationError> {
    const SECOND: i128 = 1_000_000_000;
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    if rest == "0" {
        return Ok(0);
    }
    let sign = if text.starts_with('-') { -1 } else { 1 };
    let mut total = 0_i64;
    loop {
        let (amount, tail) = rest.split_at(rest.find(|c| !is_numeric(c)).unwrap_or(rest.len()));
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        let (whole, fraction) = amount.split_once('.').unwrap_or((amount, ""));
        let unit = match unit {
            _ if whole.is_empty() && fraction.is_empty() => return Err(GoDurationError::Invalid),
            _ if unit.is_empty() || fraction.contains('.') => {
                return Err(GoDurationError::MissingUnit);
            }
            "ns" => 1,
            "us" | "\u{b5}s" | "\u{3bc}s" => 1_000,
            "ms" => 1_000_000,
            "s" => SECOND,
            "m" => 60 * SECOND,
            "h" => 3600 * SECOND,
            _ => return Err(GoDurationError::UnknownUnit(unit.to_owned())),
        };
        let part = fraction.bytes().rfold(0_i128, |part, digit| {
            (part + i128::from(digit - b'0') * unit) / 10
        });
        let whole = format!("0{whole}").parse::<u64>().ok();
        total = whole
            .map(|whole| i128::from(total) + sign * (i128::from(whole) * unit + part))
            .and_then(|sum| i64::try_from(sum).ok())
            .ok_or(GoDurationError::Invalid)?;
        if tail.is_empty() {
            return Ok(total);
        }
        rest = tail;
    }
}

/// `2024-05-06T07:08:09Z`: how `metav1.Time` is written.
pub fn format_time(time: Timestamp) -> String {
    DateTimePrinter::new()
        .precision(Some(0))
        .timestamp_to_string(&time)
}

/// `2024-05-06T07:08:09.123456Z`: how `metav1.MicroTime` is written.
pub fn format_micro_time(time: Timestamp) -> String {
    DateTimePrinter::new()
        .precision(Some(6))
        .timestamp_to_string(&time)
}

/// Parses RFC 3339 as Go does: date, `T`, time, optional fraction, and an offset or `Z`.
pub fn parse_time(text: &str) -> Option<Timestamp> {
    let bytes = text.as_bytes();
    if bytes.len() < 20 || bytes.get(10) != Some(&b'T') || bytes.get(4) != Some(&b'-') {
        return None;
    }
    text.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips() {
        let time = parse_time("2024-05-06T07:08:09.123456Z").expect("parses");
        assert_eq!(format_time(time), "2024-05-06T07:08:09Z");
        assert_eq!(format_micro_time(time), "2024-05-06T07:08:09.123456Z");
        let shifted = parse_time("2024-05-06T09:08:09+02:00").expect("parses");
        assert_eq!(format_time(shifted), "2024-05-06T07:08:09Z");
        for bad in [
            "",
            "yesterday",
            "2024-05-06",
            "2024-05-06 07:08:09Z",
            "2024-05-06T07:08:09",
        ] {
            assert_eq!(parse_time(bad), None, "{bad}");
        }
    }
}
