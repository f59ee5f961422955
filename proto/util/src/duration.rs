//! Durations as text.

use std::time::Duration;

/// The two largest units, without one that is zero: `0s`, `1m30s`, `2h`, `1d12h`.
pub fn show(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let (minutes, hours, days) = (seconds / 60, seconds / 3_600, seconds / 86_400);
    let ((count, unit), rest) = match seconds {
        ..60 => return format!("{seconds}s"),
        60..3_600 => ((minutes, 'm'), (seconds % 60, 's')),
        3_600..86_400 => ((hours, 'h'), (minutes % 60, 'm')),
        _ => ((days, 'd'), (hours % 24, 'h')),
    };
    match rest {
        (0, _) => format!("{count}{unit}"),
        (rest, smaller) => format!("{count}{unit}{rest}{smaller}"),
    }
}

/// As Go prints a `time.Duration`, to the millisecond: `812ms`, `1.204s`, `5m0s`.
pub fn go(duration: Duration) -> String {
    let millis = duration.as_millis();
    let seconds = format!("{}.{:03}", millis / 1000 % 60, millis % 1000);
    let seconds = seconds.trim_end_matches('0').trim_end_matches('.');
    match (millis / 3_600_000, millis / 60_000 % 60) {
        _ if (1..1000).contains(&millis) => format!("{millis}ms"),
        (0, 0) => format!("{seconds}s"),
        (0, minutes) => format!("{minutes}m{seconds}s"),
        (hours, minutes) => format!("{hours}h{minutes}m{seconds}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_formats_at_each_unit() {
        for (millis, shown, in_go) in [
            (0, "0s", "0s"),
            (5, "0s", "5ms"),
            (1_200, "1s", "1.2s"),
            (10_000, "10s", "10s"),
            (62_500, "1m2s", "1m2.5s"),
            (300_000, "5m", "5m0s"),
            (3_601_000, "1h", "1h0m1s"),
            (5_400_000, "1h30m", "1h30m0s"),
            (129_600_000, "1d12h", "36h0m0s"),
        ] {
            let duration = Duration::from_millis(millis);
            assert_eq!([show(duration), go(duration)], [shown, in_go]);
        }
    }
}
