//! Percent-encoding of the parts of a URL (RFC 3986).

use percent_encoding::{percent_decode_str, percent_encode_byte};

/// Escapes all but the unreserved characters and those in `keep`.
pub fn percent_encode(text: &str, keep: &[u8]) -> String {
    let mut escaped = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) || keep.contains(&byte) {
            escaped.push(byte.into());
        } else {
            escaped.push_str(percent_encode_byte(byte));
        }
    }
    escaped
}

/// Leaves a `%` without two hexadecimal digits as it is.
pub fn percent_decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_escapes_are_decoded() {
        assert_eq!(percent_encode("a-b/c d:é", b"/"), "a-b/c%20d%3A%C3%A9");
        assert_eq!(percent_decode("%c3%A9+%+5%2"), "é+%+5%2");
    }
}
