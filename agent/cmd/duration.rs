//! Lengths of time as people type them: `500ms`, `90s`, `30m`, `1h30m`, `7d`.

use std::time::Duration;

use pintle_control_plane::{InvalidDuration, parse_duration};

/// Reads numbers with units; `ms` is one, though none of those that are shown.
pub(crate) fn parse(text: &str) -> Result<Duration, String> {
    parse_duration(text).ok_or_else(|| InvalidDuration(text.to_owned()).to_string())
}

#[cfg(test)]
mod tests {
    use pintle_util::duration::show;

    use super::*;

    #[test]
    fn lengths_of_time_are_read_and_shown() {
        for (text, seconds, shown) in [
            ("90s", 90, "1m30s"),
            ("24h", 86_400, "1d"),
            ("1h30m", 5_400, "1h30m"),
            ("7d", 604_800, "7d"),
            ("0s", 0, "0s"),
            ("1d1s", 86_401, "1d"),
            ("1s2000ms", 3, "3s"),
        ] {
            assert_eq!(parse(text), Ok(Duration::from_secs(seconds)), "{text}");
            assert_eq!(show(Duration::from_secs(seconds)), shown);
        }
        assert_eq!(parse("1h2m3s4ms"), Ok(Duration::from_millis(3_723_004)));
        for bad in [
            "",
            "5",
            "h",
            "5x",
            "-5h",
            "5h ",
            "99999999999999999999d",
            "99999999999999999999s",
            "é",
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
