//! Conversions between types, and the parts of timestamps and durations.

use pintle_kube_types::time::parse_go_duration;

use super::{Declarations, Opaque};
use crate::estimate::traversal;
use crate::formats::{self, SECOND, Time};
use crate::meter::Meter;
use crate::value::{Res, Val, failed, no_overload, whole};

pub(crate) const CONVERSIONS: Declarations = &[
    ("bool", "bool -> bool; string -> bool"),
    (
        "int",
        "int -> int; uint -> int; double -> int; string -> int; duration -> int; timestamp -> int",
    ),
    (
        "uint",
        "uint -> uint; int -> uint; double -> uint; string -> uint",
    ),
    (
        "double",
        "double -> double; int -> double; uint -> double; string -> double",
    ),
    ("string", "Ord -> string; IP -> string; CIDR -> string"),
    ("bytes", "bytes -> bytes; string -> bytes"),
    (
        "duration",
        "duration -> duration; string -> duration; int -> duration",
    ),
    (
        "timestamp",
        "timestamp -> timestamp; string -> timestamp; int -> timestamp",
    ),
];

pub(crate) const CALENDAR: Declarations = &[
    (
        "getFullYear getMonth getDayOfYear getDayOfMonth getDate getDayOfWeek",
        ".timestamp -> int; .timestamp string -> int",
    ),
    (
        "getHours getMinutes getSeconds getMilliseconds",
        ".timestamp -> int; .timestamp string -> int; .duration -> int",
    ),
];

/// What `string(value)` returns.
#[expect(
    clippy::cast_precision_loss,
    reason = "cel-go prints a duration as a double of seconds"
)]
pub(crate) fn text(value: &Val<'_>) -> Res<String> {
    Ok(match value {
        Val::Str(text) | Val::Type(text) => (**text).to_owned(),
        Val::Bool(value) => value.to_string(),
        Val::Int(value) => value.to_string(),
        Val::Uint(value) => value.to_string(),
        Val::Double(value) => formats::go_double(*value),
        Val::Bytes(bytes) => str::from_utf8(bytes)
            .ok()
            .ok_or_else(|| failed("invalid UTF-8 in bytes, cannot convert to string"))?
            .to_owned(),
        Val::Duration(nanos) => format!(
            "{}s",
            (nanos / SECOND) as f64 + (nanos % SECOND) as f64 / 1e9
        ),
        Val::Timestamp(time) => time.to_string(),
        Val::Opaque(value) if let Opaque::Ip(ip) = &**value => ip.to_string(),
        Val::Opaque(value) if let Opaque::Cidr(cidr) = &**value => cidr.to_string(),
        _ => return Err(no_overload()),
    })
}

#[expect(clippy::cast_precision_loss, reason = "`double()` rounds")]
pub(crate) fn run<'a>(name: &str, args: &[Val<'a>], meter: &mut Meter) -> Res<Val<'a>> {
    let [value] = args else {
        return Err(no_overload());
    };
    let copies = matches!(
        (name, value),
        ("bytes", Val::Str(_)) | ("string", Val::Bytes(_))
    );
    meter.charge(if copies { traversal(value.size()) } else { 1 })?;
    let invalid = |to: &str| failed(format!("type conversion error from 'string' to '{to}'"));
    let truncated = match value {
        Val::Double(number) => whole(number.trunc())
            .filter(|_| *number > -(2_f64.powi(63)) && (name != "uint" || *number >= 0.0)),
        _ => value.integer(),
    };
    Ok(match (name, value) {
        ("bool", Val::Bool(_))
        | ("double", Val::Double(_))
        | ("string", Val::Str(_))
        | ("bytes", Val::Bytes(_))
        | ("duration", Val::Duration(_))
        | ("timestamp", Val::Timestamp(_)) => value.clone(),
        ("string", _) => Val::string(text(value)?),
        ("bytes", Val::Str(text)) => Val::Bytes(text.as_bytes().into()),
        ("bool", Val::Str(text)) => Val::Bool(match &**text {
            "1" | "t" | "T" | "true" | "True" | "TRUE" => true,
            "0" | "f" | "F" | "false" | "False" | "FALSE" => false,
            _ => return Err(invalid(name)),
        }),
        ("int", Val::Str(text)) => Val::Int(text.parse().ok().ok_or_else(|| invalid(name))?),
        ("int", Val::Duration(nanos)) => Val::Int(*nanos),
        ("int", Val::Timestamp(time)) => Val::Int(time.seconds()),
        ("int", Val::Int(_) | Val::Uint(_) | Val::Double(_)) => Val::Int(
            truncated
                .and_then(|number| number.try_into().ok())
                .ok_or_else(|| failed("integer overflow"))?,
        ),
        ("uint", Val::Str(text)) => Val::Uint(
            text.parse()
                .ok()
                .filter(|_| !text.starts_with('+'))
                .ok_or_else(|| invalid(name))?,
        ),
        ("uint", Val::Int(_) | Val::Uint(_) | Val::Double(_)) => Val::Uint(
            truncated
                .and_then(|number| number.try_into().ok())
                .ok_or_else(|| failed("unsigned integer overflow"))?,
        ),
        ("double", Val::Str(text)) => {
            let is_in_range =
                |number: &f64| number.is_finite() || !text.contains(|c: char| c.is_ascii_digit());
            Val::Double(
                text.parse()
                    .ok()
                    .filter(is_in_range)
                    .ok_or_else(|| invalid(name))?,
            )
        }
        ("double", Val::Int(number)) => Val::Double(*number as f64),
        ("double", Val::Uint(number)) => Val::Double(*number as f64),
        ("duration", Val::Str(text)) => {
            meter.work(text.len() * 32)?;
            Val::Duration(
                parse_go_duration(text)
                    .ok()
                    .ok_or_else(|| invalid("google.protobuf.Duration"))?,
            )
        }
        ("timestamp", Val::Str(text)) => Val::Timestamp(
            formats::rfc3339(text).ok_or_else(|| invalid("google.protobuf.Timestamp"))?,
        ),
        ("timestamp", Val::Int(seconds)) => Val::Timestamp(
            Time::from_nanos(i128::from(*seconds) * i128::from(SECOND))
                .ok_or_else(|| failed("timestamp overflow"))?,
        ),
        _ => return Err(no_overload()),
    })
}

/// Seconds east of UTC at `time` in a zone such as `Europe/Paris` or `-08:00`.
fn offset(zone: &str, time: Time, meter: &mut Meter) -> Res<i32> {
    let unknown = || failed(format!("unknown time zone {zone}"));
    if let Some((hours, minutes)) = zone.split_once(':') {
        let (hours, minutes) = hours
            .parse::<i8>()
            .ok()
            .zip(minutes.parse::<i8>().ok())
            .ok_or_else(unknown)?;
        return Ok(i32::from(hours) * 3600
            + i32::from(minutes) * if zone.starts_with('-') { -60 } else { 60 });
    }
    // The zone's rules are parsed each time.
    meter.work(50_000)?;
    let rules = pintle_kube_types::cron::time_zone(if zone.is_empty() { "UTC" } else { zone })
        .ok_or_else(unknown)?;
    Ok(rules
        .to_offset(jiff::Timestamp::from_second(time.seconds()).unwrap_or(jiff::Timestamp::MAX))
        .seconds())
}

pub(crate) fn calendar<'a>(name: &str, args: &[Val<'a>], meter: &mut Meter) -> Res<Val<'a>> {
    meter.charge(1)?;
    let civil = match (name, args) {
        ("getHours", [Val::Duration(nanos)]) => return Ok(Val::Int(nanos / SECOND / 3600)),
        ("getMinutes", [Val::Duration(nanos)]) => return Ok(Val::Int(nanos / SECOND / 60)),
        ("getSeconds", [Val::Duration(nanos)]) => return Ok(Val::Int(nanos / SECOND)),
        ("getMilliseconds", [Val::Duration(nanos)]) => return Ok(Val::Int(nanos / 1_000_000)),
        (_, [Val::Timestamp(time)]) => time.civil(0),
        (_, [Val::Timestamp(time), Val::Str(zone)]) => time.civil(offset(zone, *time, meter)?),
        _ => return Err(no_overload()),
    };
    Ok(Val::Int(match name {
        "getFullYear" => civil.year().into(),
        "getMonth" => (civil.month() - 1).into(),
        "getDayOfYear" => (civil.day_of_year() - 1).into(),
        "getDayOfMonth" => (civil.day() - 1).into(),
        "getDate" => civil.day().into(),
        "getDayOfWeek" => civil.weekday().to_sunday_zero_offset().into(),
        "getHours" => civil.hour().into(),
        "getMinutes" => civil.minute().into(),
        "getSeconds" => civil.second().into(),
        _ => civil.millisecond().into(),
    }))
}
