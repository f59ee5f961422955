//! The files that `fileKeyRef` reads (kubelet/util/env). Pure.
//!
//! A line is blank, a `#` comment, or `NAME='value'`. A value is literal and may span lines.

/// Size of a file, at most.
pub const SIZE_LIMIT: u64 = 1 << 20;

/// A line that is not an assignment. It is not quoted: the file may hold secrets.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("invalid environment variable format at line {line}: {reason}")]
pub struct SyntaxError {
    line: usize,
    reason: &'static str,
}

/// The first value of `key` (`ParseEnv`). Lines behind it are not looked at.
pub fn lookup(file: &[u8], key: &str) -> Result<Option<Vec<u8>>, SyntaxError> {
    let lines = file.split(|byte| *byte == b'\n');
    let mut lines = (1..).zip(lines.map(|line| line.strip_suffix(b"\r").unwrap_or(line)));
    while let Some((line, content)) = lines.next() {
        let invalid = |reason| SyntaxError { line, reason };
        if is_comment(content) {
            continue;
        }
        let (name, mut rest) =
            split_once(trim_start(content), b'=').ok_or(invalid("missing '='"))?;
        if name.is_empty() {
            return Err(invalid("empty variable name"));
        }
        if matches!(name, [.., b' ' | b'\t']) {
            return Err(invalid("whitespace before '=' is not allowed"));
        }
        let mut value = Vec::new();
        if let Some(mut quoted) = rest.strip_prefix(b"'") {
            rest = loop {
                if let Some((last, after)) = split_once(quoted, b'\'') {
                    value.extend_from_slice(last);
                    break after;
                }
                value.extend_from_slice(quoted);
                value.push(b'\n');
                quoted = lines.next().ok_or(invalid("unclosed single quote"))?.1;
            };
        } else if matches!(rest, [b' ' | b'\t', ..]) {
            // As in a shell, the value is empty whatever follows.
            rest = &[];
        } else {
            return Err(invalid("value must be enclosed in single quotes"));
        }
        if !is_comment(rest) {
            return Err(invalid("unexpected content after the value"));
        }
        if name == key.as_bytes() {
            return Ok(Some(value));
        }
    }
    Ok(None)
}

/// Blanks alone count as a comment.
fn is_comment(text: &[u8]) -> bool {
    matches!(trim_start(text), [] | [b'#', ..])
}

fn trim_start(mut text: &[u8]) -> &[u8] {
    while let [b' ' | b'\t', rest @ ..] = text {
        text = rest;
    }
    text
}

fn split_once(text: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let mut parts = text.splitn(2, |byte| *byte == separator);
    parts.next().zip(parts.next())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn values_and_errors() {
        for (text, expected) in [
            ("# c\n\n  A='1' # c\nA='2'\nnonsense", Ok(Some("1"))),
            ("B='x\nA=y'\r\nA='$B\\n'", Ok(Some("$B\\n"))),
            ("A= # empty", Ok(Some(""))),
            ("B='1'", Ok(None)),
            ("\nA", Err(2)),
            ("A=1", Err(1)),
            ("='1'", Err(1)),
            ("A ='1'", Err(1)),
            ("A= '1'", Ok(Some(""))),
            ("B= x y\nA='1'", Ok(Some("1"))),
            ("A='1' 2", Err(1)),
            ("A='1'#c", Ok(Some("1"))),
            ("A='1\n2", Err(1)),
        ] {
            let found = lookup(text.as_bytes(), "A");
            let found =
                (found.as_ref()).map(|it| it.as_deref().map(|it| str::from_utf8(it).unwrap()));
            assert_eq!(found.map_err(|error| error.line), expected, "{text:?}");
        }
    }

    proptest! {
        #[test]
        fn a_quoted_value_is_literal(other in "[^'\r]*", value in "[^'\r]*") {
            let text = format!("B='{other}'\nA='{value}'\n");
            prop_assert_eq!(lookup(text.as_bytes(), "A"), Ok(Some(value.into_bytes())));
        }
    }
}
