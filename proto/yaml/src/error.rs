//! The reader's error, and its wording.

use std::borrow::Cow;
use std::fmt;

use serde_saphyr::granit_parser::ErrorKind;
use serde_saphyr::{ExternalMessageSource, MessageFormatter, UserMessageFormatter};

use crate::limits::Exceeded;

/// Why a text was not read. It displays as one line, with the line and column.
pub struct Error(Box<Cause>);

enum Cause {
    Limit(Exceeded),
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

    pub(crate) fn exceeded(exceeded: Exceeded) -> Self {
        Self(Box::new(Cause::Limit(exceeded)))
    }

    /// The error for a text that may hold secrets. It gives only a cause that quotes nothing of the text.
    pub fn redacted(&self) -> String {
        let Cause::Parser(error) = &*self.0 else {
            return self.to_string();
        };
        let place = error
            .location()
            .map_or_default(|at| format!(" at line {}, column {}", at.line(), at.column()));
        let cause = cause_without_quotes(error).map_or_default(|cause| format!(": {cause}"));
        format!("invalid YAML{place}{cause}")
    }

    /// The message, followed by the lines around the error if the dialect was [`Config`](crate::Dialect::Config).
    pub fn with_excerpt(&self, unknown_field: Option<UnknownField>) -> String {
        let Cause::Parser(error) = &*self.0 else {
            return self.to_string();
        };
        let wording = Wording(unknown_field);
        let message = error.without_snippet().render_with_formatter(&wording);
        // The parser's heading of the excerpt has the message too, but words the position differently.
        match error.render_with_formatter(&wording).split_once('\n') {
            Some((_heading, excerpt)) => format!("{message}\n{excerpt}"),
            None => message,
        }
    }
}

/// The cause of an error of syntax. The other messages can quote a key or a value.
fn cause_without_quotes(error: &serde_saphyr::Error) -> Option<&str> {
    match error.without_snippet() {
        serde_saphyr::Error::DuplicateMappingKey { .. } => Some("duplicate mapping key"),
        serde_saphyr::Error::ExternalMessage { source, msg, .. } => match &**source {
            ExternalMessageSource::Parser(scan) => match scan.kind() {
                ErrorKind::UnexpectedCharacter { .. } => Some("unexpected character"),
                _ => Some(msg),
            },
            _ => None,
        },
        _ => None,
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
            Cause::Limit(Exceeded {
                limit,
                line,
                column,
            }) => write!(f, "{limit} at line {line}, column {column}"),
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
