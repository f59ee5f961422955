//! Templates that both write and recognise a message. `pintle-reason` lists the messages that `pintle why` reads.
//!
//! Nearly every crate is rebuilt when this file changes, so it has only the messages that the lowest crates write.

use std::fmt::Display;

/// A message with `N` values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reason<const N: usize>(#[doc(hidden)] pub &'static str);

/// Defines a [`Reason`] for each `NAME = "template";`, and `ALL`, which lists their names and templates.
#[macro_export]
macro_rules! reasons {
    ($($name:ident = $template:literal;)*) => {
        $(
            #[doc = concat!("`", $template, "`")]
            pub const $name: $crate::reason::Reason<{ $crate::reason::arity($template) }> =
                $crate::reason::Reason($template);
        )*
        /// The names and templates of this module's messages.
        pub const ALL: &[(&str, &str)] = &[$((stringify!($name), $template)),*];
    };
}

reasons! {
    NON_ROOT = "container has runAsNonRoot and {why}";
    UNKNOWN_AUTHORITY = "x509: certificate signed by unknown authority";
    INVALID_ANNOTATION = "invalid annotation {key}: {why}";
    ADDRESS_RESERVED = "address {address} is reserved for {owner}";
    COMBINED = "(combined from similar events): {message}";
    FORBIDDEN = "{object} is forbidden: {why}";
}

impl Reason<0> {
    /// The message.
    pub const fn text(self) -> &'static str {
        self.0
    }
}

impl<const N: usize> Reason<N> {
    /// The message with these values, in the template's order.
    pub fn with(self, values: [&dyn Display; N]) -> String {
        render(self.0, &values)
    }

    /// The values, if `text` contains the message. A value that starts or ends the template takes that side of `text`.
    pub fn find(self, text: &str) -> Option<[&str; N]> {
        scan(self.0, text)?.try_into().ok()
    }

    /// The values, if `text` starts with the message.
    pub fn parse(self, text: &str) -> Option<[&str; N]> {
        let start = literals(self.0).next()?;
        self.find(text).filter(|_| text.starts_with(start))
    }

    /// Whether `text` contains the message.
    pub fn is_in(self, text: &str) -> bool {
        self.find(text).is_some()
    }

    /// The first value, if `text` contains the message.
    pub fn first(self, text: &str) -> Option<&str> {
        self.find(text)?.first().copied()
    }

    /// The last value, if `text` contains the message.
    pub fn last(self, text: &str) -> Option<&str> {
        self.find(text)?.last().copied()
    }
}

/// The number of values in a template.
pub const fn arity(template: &str) -> usize {
    let (mut bytes, mut count) = (template.as_bytes(), 0);
    while let [byte, rest @ ..] = bytes {
        if *byte == b'{' {
            count += 1;
        }
        bytes = rest;
    }
    count
}

/// The text before, between and after the values.
fn literals(template: &str) -> impl Iterator<Item = &str> {
    template.split(['{', '}']).step_by(2)
}

/// The template with these values.
pub fn render(template: &str, values: &[&dyn Display]) -> String {
    let values = values.iter().map(ToString::to_string);
    let parts = literals(template).zip(values.chain([String::new()]));
    parts.fold(String::new(), |text, (literal, value)| {
        text + literal + value.as_str()
    })
}

/// The values, if `text` contains the template's message.
pub fn scan<'a>(template: &str, text: &'a str) -> Option<Vec<&'a str>> {
    let (mut literals, mut values) = (literals(template), Vec::new());
    let mut rest = text.split_once(literals.next()?)?.1;
    for literal in literals {
        let (value, after) = match literal {
            "" => (rest, ""),
            // The text may have been trimmed.
            _ => (rest.split_once(literal))
                .or_else(|| Some((rest.strip_suffix(literal.trim_end())?, "")))?,
        };
        values.push(value);
        rest = after;
    }
    Some(values)
}
