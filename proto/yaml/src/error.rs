//! The reader's error, and its wording.

use std::borrow::Cow;
use std::fmt;

use serde_saphyr::{MessageFormatter, UserMessageFormatter};

use crate::limits::{Exceeded, Limit};

/// Why a text was not read. It displays as one line, with the position.
pub struct Error(Box<Cause>);

enum Cause {
    Limit { limit: Limit, line: u64 },
    Parser(Box<serde_saphyr::Error>),
}

/// Words the error for an unknown field, given the expected ones. `None` lists them all.
type UnknownField = fn(&str, &[&str]) -> Option<String>;

impl Error {
    pub(crate) fn parser(error: serde_saphyr::Error) -> Self {
        Self(Box::new(Cause::Parser(Box::new(error))))
    }

    pub(crate) fn message(text: &str) -> Self {
        Self::parser(serde::de::Error::custom(text))
    }

    pub(crate) fn exceeded(Exceeded { limit, line }: Exceeded) -> Self {
        Self(Box::new(Cause::Limit { limit, line }))
    }

    /// The line, counted from 1.
    pub fn line(&self) -> Option<u64> {
        match &*self.0 {
            Cause::Limit { line, .. } => Some(*line),
            Cause::Parser(error) => error.location().map(|location| location.line()),
        }
    }

    /// The limit that the text exceeds. The message then quotes nothing of the text.
    pub fn limit(&self) -> Option<Limit> {
        match &*self.0 {
            Cause::Limit { limit, .. } => Some(*limit),
            Cause::Parser(_) => None,
        }
    }

    /// The message, followed by the lines around the error if the dialect was [`Config`](crate::Dialect::Config).
    pub fn with_excerpt(&self, unknown_field: Option<UnknownField>) -> String {
        match &*self.0 {
            Cause::Limit { .. } => self.to_string(),
            Cause::Parser(error) => error.render_with_formatter(&Wording(unknown_field)),
        }
    }
}

struct Wording(Option<UnknownField>);

impl MessageFormatter for Wording {
    fn format_message<'a>(&self, error: &'a serde_saphyr::Error) -> Cow<'a, str> {
        if let serde_saphyr::Error::SerdeUnknownField {
            field, expected, ..
        } = error
            && let Some(message) = self.0.and_then(|word| word(field, expected))
        {
            return message.into();
        }
        UserMessageFormatter.format_message(error)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.0 {
            Cause::Limit { limit, line } => write!(f, "{limit} at line {line}"),
            Cause::Parser(error) => {
                let plain = error.without_snippet();
                f.write_str(&plain.render_with_formatter(&UserMessageFormatter))
            }
        }
    }
}

/// Leaves out the excerpt, which can hold a secret.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Error {}
