//! Text files as editors save them, and sizes as people read them.

/// Decodes UTF-8, or UTF-16 with a byte order mark, and drops the mark.
pub fn decode(bytes: &[u8]) -> Option<String> {
    let (unit, units): (fn([u8; 2]) -> u16, _) = match bytes {
        [0xff, 0xfe, rest @ ..] => (u16::from_le_bytes, rest),
        [0xfe, 0xff, rest @ ..] => (u16::from_be_bytes, rest),
        _ => {
            return Some(
                str::from_utf8(bytes)
                    .ok()?
                    .trim_start_matches('\u{feff}')
                    .to_owned(),
            );
        }
    };
    let (units, []) = units.as_chunks::<2>() else {
        return None;
    };
    let units = char::decode_utf16(units.iter().copied().map(unit));
    units.map(Result::ok).collect()
}

/// A size as people read it: `9.1MiB`.
pub fn bytes(size: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    #[expect(clippy::cast_precision_loss, reason = "shown with one decimal")]
    let mut value = size as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    if unit == 0 {
        format!("{size}B")
    } else {
        format!("{value:.1}{}", UNITS[unit])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_readable() {
        assert_eq!(bytes(12), "12B");
        assert_eq!(bytes(9_514_496), "9.1MiB");
    }
}
