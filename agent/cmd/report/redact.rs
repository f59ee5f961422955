//! Removes credentials from text: those of this machine by their value, and others by their form.

use std::cmp::Reverse;
use std::sync::LazyLock;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use pintle_util::sort::Order as _;
use regex::{Captures, Regex};
use serde_json::Value;

pub(super) const REDACTED: &str = "[redacted]";
/// Replacing a shorter value would destroy the text, and reveal the value.
const MIN_SECRET_BYTES: usize = 4;
/// A base64 text of this length can be a key.
const MIN_KEY_CHARS: usize = 40;

/// All of a match is removed, except the groups `before` and `after`.
const FORMS: [&str; 9] = [
    r"(?s)-----BEGIN [A-Z ]*PRIVATE KEY-----.*?-----END [A-Z ]*PRIVATE KEY-----",
    // The login and the query of a URL.
    r#"(?<before>://)[^/ \n"]*(?<after>@)"#,
    r#"(?<before>://[^ \n"?]*\?)[^ \n")]+"#,
    // A JWT and a join token.
    r"eyJ[A-Za-z0-9_-]+\.[A-Za-z0-9_-]+\.[A-Za-z0-9_-]*",
    r"[a-z0-9]{6}\.[a-z0-9]{24}(?-u:\b)",
    r"(?<before>(?:Bearer|Basic) )[A-Za-z0-9._~+/=-]{8,}",
    r#"(?<before>(?i-u:password|passwd)\\?"?[=:] ?)[^\n]+"#,
    r#"(?<before>(?i-u:token|access_?key(?:_?id)?|secret_?key)(?:=|\\?": ?))[^ \n]+"#,
    // The error about an invalid config file quotes its lines.
    r"(?m)(?<before>^ *[0-9]+ \| )[^\n]+",
];

fn compile(pattern: &str) -> Regex {
    Regex::new(pattern).expect("a valid constant")
}

static PATTERNS: LazyLock<[Regex; 9]> = LazyLock::new(|| FORMS.map(compile));
static BASE64: LazyLock<Regex> = LazyLock::new(|| compile("[A-Za-z0-9+/]{8,}={0,2}"));

pub(super) struct Redactor {
    /// Longest first, since one can contain another.
    secrets: Vec<String>,
    /// The base64 of the secrets, for each position in a longer text.
    encoded: Vec<String>,
}

impl Redactor {
    pub(super) fn new(known: &[String]) -> Self {
        let (mut secrets, mut encoded) = (Vec::new(), Vec::new());
        for secret in known.iter().filter(|it| it.len() >= MIN_SECRET_BYTES) {
            let quoted = format!("{secret:?}");
            secrets.extend([secret.clone(), quoted[1..quoted.len() - 1].to_owned()]);
            for skipped in 0..3 {
                let rest = &secret.as_bytes()[skipped..];
                encoded.push(STANDARD_NO_PAD.encode(&rest[..rest.len() / 3 * 3]));
            }
        }
        secrets.order_by_key(|it| Reverse(it.len()));
        secrets.dedup();
        encoded.retain(|it| !it.is_empty());
        Self { secrets, encoded }
    }

    pub(super) fn text(&self, text: &str) -> String {
        let mut text = text.to_owned();
        // Forms first: a known secret inside a longer credential would hide its form.
        let replacement = format!("${{before}}{REDACTED}${{after}}");
        for pattern in &*PATTERNS {
            text = pattern
                .replace_all(&text, replacement.as_str())
                .into_owned();
        }
        for secret in &self.secrets {
            text = text.replace(secret.as_str(), REDACTED);
        }
        let replace = |found: &Captures<'_>| {
            let run = &found[0];
            String::from(if self.is_encoded_secret(run) {
                REDACTED
            } else {
                run
            })
        };
        BASE64.replace_all(&text, replace).into_owned()
    }

    /// Digests and paths are not taken for keys, since they have no capitals.
    fn is_encoded_secret(&self, run: &str) -> bool {
        let has = |class: fn(&u8) -> bool| run.as_bytes().iter().any(class);
        let is_mixed = has(u8::is_ascii_uppercase) && has(u8::is_ascii_lowercase);
        (run.len() >= MIN_KEY_CHARS && is_mixed && (has(u8::is_ascii_digit) || run.ends_with('=')))
            || self.encoded.iter().any(|it| run.contains(it.as_str()))
    }

    /// Redacts the keys and strings, so that the result is still JSON.
    pub(super) fn json(&self, value: Value) -> Value {
        match value {
            Value::String(text) => self.text(&text).into(),
            Value::Array(items) => items.into_iter().map(|it| self.json(it)).collect(),
            Value::Object(fields) => fields
                .into_iter()
                .map(|(key, value)| (self.text(&key), self.json(value)))
                .collect(),
            other => other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_removed_by_their_form() {
        let redactor = Redactor::new(&[]);
        for (text, expected) in [
            ("via http://me:p@ss@proxy:3128/", "via http://#@proxy:3128/"),
            ("(https://s3/blob?Signature=abc)", "(https://s3/blob?#)"),
            ("got eyJhbGc.eyJzdWI.c2ln-_ back", "got # back"),
            ("abc123.0123456789abcdefghijklmn@sha256:00", "#@sha256:00"),
            (
                "Authorization: Basic bWU6cGFzcw==",
                "Authorization: Basic #",
            ),
            ("Password: two words\nnext", "Password: #\nnext"),
            (
                "AWS_SECRET_ACCESS_KEY=abc next",
                "AWS_SECRET_ACCESS_KEY=# next",
            ),
            ("line 3:\n3 | sword: abc\n", "line 3:\n3 | #\n"),
            (
                "-----BEGIN PRIVATE KEY-----\nab\n-----END PRIVATE KEY-----.",
                "#.",
            ),
            (
                "key q83vASNFZ4mrze8BI0VniavN7wEjRWeJq83vASNFZ4k=.",
                "key #.",
            ),
        ] {
            assert_eq!(redactor.text(text), expected.replace('#', REDACTED));
        }
    }

    #[test]
    fn ordinary_text_is_kept() {
        let digest = "0123456789abcdef".repeat(4);
        let text = format!(
            "invalid token: expected more; pulled https://host:5000/web@sha256:{digest} \
             to /var/lib/pintle/agent/images/{digest}; passwordFile=/etc/login"
        );
        assert_eq!(Redactor::new(&["a".to_owned()]).text(&text), text);
    }

    #[test]
    fn a_known_secret_is_removed_when_quoted_or_in_base64() {
        let secret = "hunter\"2-x";
        let redactor = Redactor::new(&[secret.to_owned()]);
        let text = format!("{secret} {secret:?}");
        assert_eq!(redactor.text(&text), "[redacted] \"[redacted]\"");
        for user in ["a", "ab", "abc"] {
            let login = STANDARD_NO_PAD.encode(format!("{user}:{secret}"));
            assert_eq!(redactor.text(&login), REDACTED);
        }
    }
}
