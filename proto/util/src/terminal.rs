//! Makes untrusted text safe for a terminal.
//!
//! Names, messages and log lines can hold escape sequences, which a terminal executes, and format
//! characters, which reorder or hide what it shows. Both are replaced by visible escapes.

use std::borrow::Cow;
use std::fmt::Write;

use serde::Serialize;

/// Controls (C0, DEL, C1), bidirectional formatting, line separators and invisible characters. The
/// joiners U+200C and U+200D stay: scripts and emoji need them.
fn is_unsafe(c: char) -> bool {
    c.is_control()
        || matches!(c,
            '\u{ad}' | '\u{61c}' | '\u{180e}' | '\u{200b}' | '\u{200e}' | '\u{200f}'
            | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}'
            | '\u{fff9}'..='\u{fffb}' | '\u{e0000}'..='\u{e007f}')
}

/// The text as one line that a terminal shows and does not interpret.
pub fn line(text: &str) -> Cow<'_, str> {
    if !text.contains(is_unsafe) {
        return Cow::Borrowed(text);
    }
    let mut safe = String::with_capacity(text.len() + 8);
    for c in text.chars() {
        match c {
            '\n' | '\r' | '\t' => safe.extend(c.escape_default()),
            c if c.is_ascii_control() => _ = write!(safe, "\\x{:02x}", u32::from(c)),
            c if is_unsafe(c) => safe.extend(c.escape_unicode()),
            c => safe.push(c),
        }
    }
    Cow::Owned(safe)
}

/// The text as one word of a shell command; `None` if it has characters that a terminal must not receive.
pub fn quote(word: &str) -> Option<Cow<'_, str>> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=,@+".contains(c);
    if word.contains(is_unsafe) {
        None
    } else if !word.is_empty() && word.chars().all(is_plain) {
        Some(word.into())
    } else {
        Some(format!("'{}'", word.replace('\'', r"'\''")).into())
    }
}

/// Indented JSON that is safe for a terminal and decodes to the same value.
pub fn json<T: Serialize>(value: &T) -> serde_json::Result<String> {
    serde_json::to_string_pretty(value).map(|json| escape_json(&json))
}

/// Like [`json`], on one line.
pub fn json_line<T: Serialize>(value: &T) -> serde_json::Result<String> {
    serde_json::to_string(value).map(|json| escape_json(&json))
}

/// The encoder has escaped C0 in strings, so a newline is indentation. All else can only be in a string.
fn escape_json(json: &str) -> String {
    let mut safe = String::with_capacity(json.len());
    for c in json.chars() {
        if c == '\n' || !is_unsafe(c) {
            safe.push(c);
            continue;
        }
        for unit in c.encode_utf16(&mut [0; 2]) {
            _ = write!(safe, "\\u{unit:04x}");
        }
    }
    safe
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn escapes_are_shown_and_text_is_kept() {
        assert_eq!(
            line("\x1b]0;title\x07a\r\nb\x7f\u{9b}2J\u{202e}gpj"),
            r"\x1b]0;title\x07a\r\nb\x7f\u{9b}2J\u{202e}gpj"
        );
        let plain = r#"naïve 日本語 "C:\dir" <b>"#;
        assert_eq!(line(plain), plain);
        assert_eq!(
            json_line(&"\x1b\x7f\u{9b}\u{e0041}é").unwrap(),
            r#""\u001b\u007f\u009b\udb40\udc41é""#
        );
    }

    proptest! {
        #[test]
        fn nothing_unsafe_is_left(chars in prop::collection::vec(any::<char>(), 0..40)) {
            let text = String::from_iter(chars);
            prop_assert!(!line(&text).contains(is_unsafe));
            let encoded = json(&text).unwrap();
            prop_assert!(!encoded.contains(is_unsafe));
            prop_assert_eq!(serde_json::from_str::<String>(&encoded).unwrap(), text);
        }
    }
}
