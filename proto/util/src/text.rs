//! Text files as editors save them.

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
