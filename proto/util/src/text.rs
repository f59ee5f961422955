//! Text files as editors save them, and sizes and counts as people read them.

use std::fmt::Display;
use std::path::Path;
use std::{fs, io};

/// Bytes that are not text in an encoding that [`decode`] knows.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid encoding: expected UTF-8, or UTF-16 with a byte order mark")]
pub struct InvalidEncoding;

impl From<InvalidEncoding> for io::Error {
    fn from(error: InvalidEncoding) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, and drops the mark. Every file that a user writes is decoded here.
pub fn decode(bytes: &[u8]) -> Result<String, InvalidEncoding> {
    let (text, _encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    if is_malformed {
        return Err(InvalidEncoding);
    }
    Ok(text.into_owned())
}

/// Reads and [decodes](decode) a file that a user writes.
pub fn read(path: &Path) -> io::Result<String> {
    Ok(decode(&fs::read(path)?)?)
}

/// A number with a noun whose plural is regular: `1 pod`, `2 pods`.
pub fn count(number: impl Display, noun: &str) -> String {
    let number = number.to_string();
    let suffix = if number == "1" { "" } else { "s" };
    format!("{number} {noun}{suffix}")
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
    fn a_byte_order_mark_selects_the_encoding_and_is_dropped() {
        let text = "pässword: 🔑\r\n";
        let marked = format!("\u{feff}{text}");
        let little_endian: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big_endian: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [
            text.as_bytes(),
            marked.as_bytes(),
            &little_endian,
            &big_endian,
        ] {
            assert_eq!(decode(bytes).as_deref(), Ok(text));
        }
    }

    #[test]
    fn invalid_text_is_an_error_and_is_not_replaced() {
        let latin_1 = b"p\xe4ssword".as_slice();
        let half_a_unit = b"\xff\xfea\0b".as_slice();
        let lone_surrogate = b"\xff\xfe\x3d\xd8a\0".as_slice();
        let file = tempfile::NamedTempFile::new().unwrap();
        for bytes in [latin_1, half_a_unit, lone_surrogate] {
            fs::write(&file, bytes).unwrap();
            let error = read(file.path()).unwrap_err();
            assert_eq!(error.to_string(), InvalidEncoding.to_string());
        }
        // A replacement character that the file itself has is valid.
        assert_eq!(decode("\u{fffd}".as_bytes()).as_deref(), Ok("\u{fffd}"));
    }

    #[test]
    fn only_one_is_singular() {
        let counts = [0, 1, 2].map(|number| count(number, "pod"));
        assert_eq!(counts, ["0 pods", "1 pod", "2 pods"]);
    }

    #[test]
    fn sizes_are_readable() {
        assert_eq!(bytes(12), "12B");
        assert_eq!(bytes(9_514_496), "9.1MiB");
    }
}
