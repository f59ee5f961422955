//! Dates, durations and other string formats, parsed and printed as Go and Kubernetes do.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use jiff::SignedDuration;
use jiff::civil::DateTime;
use pintle_kube_types::time::parse_go_duration;

pub(crate) const SECOND: i64 = 1_000_000_000;
const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// An instant in the years 1 to 9999. `jiff::Timestamp` ends a day early, and `9999-12-31` is a common "never".
#[derive(Clone, Copy, Debug)]
pub(crate) struct Time {
    seconds: i64,
    nanos: i32,
    /// Seconds east of UTC, as written.
    offset: i32,
}

impl Time {
    pub(crate) fn from_nanos(nanos: i128) -> Option<Self> {
        let seconds = i64::try_from(nanos.div_euclid(SECOND.into())).ok()?;
        let nanos = i32::try_from(nanos.rem_euclid(SECOND.into())).ok()?;
        (-62_135_596_800..=253_402_300_799)
            .contains(&seconds)
            .then_some(Self {
                seconds,
                nanos,
                offset: 0,
            })
    }

    pub(crate) fn seconds(self) -> i64 {
        self.seconds
    }

    pub(crate) fn nanos(self) -> i128 {
        i128::from(self.seconds) * i128::from(SECOND) + i128::from(self.nanos)
    }

    pub(crate) fn add(self, nanos: i128) -> Option<Self> {
        Some(Self {
            offset: self.offset,
            ..Self::from_nanos(self.nanos() + nanos)?
        })
    }

    /// The wall clock so many seconds east of UTC.
    pub(crate) fn civil(self, offset: i32) -> DateTime {
        EPOCH.saturating_add(SignedDuration::new(
            self.seconds + i64::from(offset),
            self.nanos,
        ))
    }
}

impl std::fmt::Display for Time {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (civil, minutes) = (self.civil(self.offset), self.offset.abs() / 60);
        match self.offset {
            0 => write!(f, "{civil}Z"),
            1.. => write!(f, "{civil}+{:02}:{:02}", minutes / 60, minutes % 60),
            _ => write!(f, "{civil}-{:02}:{:02}", minutes / 60, minutes % 60),
        }
    }
}

/// Whether `text` is `shape` with a digit for each `0`.
fn has_shape(text: &str, shape: &str) -> bool {
    let fits = |(c, s): (u8, u8)| {
        if s == b'0' {
            c.is_ascii_digit()
        } else {
            c == s
        }
    };
    text.len() == shape.len() && text.bytes().zip(shape.bytes()).all(fits)
}

fn split_digits(text: &str) -> (&str, &str) {
    text.split_at(text.bytes().take_while(u8::is_ascii_digit).count())
}

/// An RFC 3339 time, as Go's `time.Parse` reads it.
pub(crate) fn rfc3339(text: &str) -> Option<Time> {
    let (clock, rest) = text.split_at_checked(19)?;
    if !has_shape(clock, "0000-00-00T00:00:00") || &clock[17..] > "59" {
        return None;
    }
    let (fraction, zone) = match rest.strip_prefix(['.', ',']).map(split_digits) {
        Some(("", _)) => return None,
        Some(parts) => parts,
        None => ("", rest),
    };
    let mut offset = 0;
    if zone != "Z" {
        let digits = zone
            .strip_prefix(['+', '-'])
            .filter(|digits| has_shape(digits, "00:00"))?;
        let (hours, minutes): (i32, i32) = (digits[..2].parse().ok()?, digits[3..].parse().ok()?);
        if hours > 24 || minutes > 60 {
            return None;
        }
        offset = (hours * 60 + minutes) * if zone.starts_with('-') { -60 } else { 60 };
    }
    let seconds = clock
        .parse::<DateTime>()
        .ok()?
        .duration_since(EPOCH)
        .as_secs()
        - i64::from(offset);
    let nanos: i128 = format!("{fraction:0<9.9}").parse().ok()?;
    Some(Time {
        offset,
        ..Time::from_nanos(i128::from(seconds) * i128::from(SECOND) + nanos)?
    })
}

/// `format: date`.
pub(crate) fn date(text: &str) -> Option<Time> {
    rfc3339(&format!("{text}T00:00:00Z"))
}

/// A `format: date-time` string as an expression reads it: the zone is optional.
pub(crate) fn date_time(text: &str) -> Option<Time> {
    rfc3339(text).or_else(|| rfc3339(&format!("{text}Z")))
}

/// Nanoseconds of a `format: duration` string: Go's form, or numbers with units anywhere in it, as in `3 days`.
pub fn duration(text: &str) -> Option<i64> {
    const UNITS: [(&[&str], &str, i64); 8] = [
        (&["ns"], "nano", 1),
        (&["us", "\u{b5}s"], "micro", 1_000),
        (&["ms"], "milli", 1_000_000),
        (&["s"], "sec", SECOND),
        (&["m"], "min", 60 * SECOND),
        (&["h", "hr"], "hour", 3600 * SECOND),
        (&["d"], "day", 86_400 * SECOND),
        (&["w", "wk"], "week", 604_800 * SECOND),
    ];
    if let Ok(nanos) = parse_go_duration(text) {
        return Some(nanos);
    }
    let (mut total, mut rest) = (None::<i64>, text);
    while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
        let (number, after) = split_digits(&rest[start..]);
        let after = after.trim_ascii_start();
        rest = after.trim_start_matches(|c: char| c.is_ascii_alphabetic() || c == '\u{b5}');
        let unit = after[..after.len() - rest.len()].to_ascii_lowercase();
        if let Some((.., nanos)) = UNITS
            .iter()
            .find(|(short, long, _)| short.contains(&&*unit) || unit.starts_with(long))
        {
            total = Some(
                total
                    .unwrap_or(0)
                    .wrapping_add(number.parse::<i64>().ok()?.wrapping_mul(*nanos)),
            );
        }
    }
    total
}

/// The bytes of a `format: byte` string.
pub(crate) fn bytes(text: &str) -> Option<Vec<u8>> {
    STANDARD
        .decode(text)
        .or_else(|_| URL_SAFE.decode(text))
        .ok()
}

/// `format: uuid`: 32 hexadecimal digits, with or without each of the usual dashes.
pub fn is_uuid(text: &str) -> bool {
    let rest = [8, 4, 4, 4, 12].into_iter().try_fold(text, |rest, length| {
        let rest = if length == 8 {
            rest
        } else {
            rest.strip_prefix('-').unwrap_or(rest)
        };
        let (group, rest) = rest.split_at_checked(length)?;
        group.bytes().all(|c| c.is_ascii_hexdigit()).then_some(rest)
    });
    rest == Some("")
}

/// Go's `%e` from Rust's `{:e}`: the exponent has a sign and two digits.
pub(crate) fn go_exponent(rust: &str) -> String {
    let (digits, exponent) = rust.split_once('e').unwrap_or((rust, "0"));
    format!("{digits}e{:+03}", exponent.parse::<i32>().unwrap_or(0))
}

/// Go's `%g`.
pub fn go_double(number: f64) -> String {
    match number.abs() {
        size if size.is_infinite() => if number > 0.0 { "+Inf" } else { "-Inf" }.to_owned(),
        size if size >= 1e6 || size > 0.0 && size < 1e-4 => go_exponent(&format!("{number:e}")),
        _ => number.to_string(),
    }
}
