//! Regular expressions in Go's syntax, translated for the `regex` crate.

use std::sync::OnceLock;

use regex::Regex;
use regex_syntax::hir::{Hir, HirKind};

/// The most copies of anything that repetitions may make in Go, also when nested.
const MAX_REPEAT: u64 = 1000;

/// A valid regular expression in Go's syntax. It is compiled when first used, since most never are.
#[derive(Debug)]
pub struct Pattern {
    translated: Box<str>,
    /// The length with repetitions written out; matching takes at most this many steps per byte.
    pub(crate) states: u64,
    /// Proportional to the time and memory that compiling takes.
    pub(crate) size: u64,
    compiled: OnceLock<Result<Regex, regex::Error>>,
}

/// Why a regular expression is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("error parsing regexp: {0}")]
pub struct PatternError(String);

impl Pattern {
    /// Checks a pattern.
    pub fn new(pattern: &str) -> Result<Self, PatternError> {
        let invalid = |why: &str| PatternError(format!("{why}: `{pattern}`"));
        let translated = translate(pattern);
        let mut parser = regex_syntax::ParserBuilder::new().nest_limit(100).build();
        let hir = parser.parse(&translated).map_err(|error| match error {
            regex_syntax::Error::Parse(error) => invalid(&match error.kind() {
                regex_syntax::ast::ErrorKind::GroupUnclosed => "missing closing )".to_owned(),
                regex_syntax::ast::ErrorKind::GroupUnopened => "unexpected )".to_owned(),
                regex_syntax::ast::ErrorKind::ClassUnclosed => "missing closing ]".to_owned(),
                other => other.to_string(),
            }),
            _ => invalid("invalid character class range"),
        })?;
        let (states, size) = measure(&hir, 1).ok_or_else(|| invalid("invalid repeat count"))?;
        Ok(Self {
            translated: translated.into(),
            states,
            size,
            compiled: OnceLock::new(),
        })
    }

    /// The compiled expression. Fails if that would take more than 10 MiB.
    pub fn regex(&self) -> Result<&Regex, PatternError> {
        let compiled = self.compiled.get_or_init(|| Regex::new(&self.translated));
        compiled
            .as_ref()
            .map_err(|error| PatternError(format!("expression too large: {error}")))
    }
}

/// [`Pattern::states`] and [`Pattern::size`] of so many copies, or `None` above [`MAX_REPEAT`].
fn measure(hir: &Hir, copies: u64) -> Option<(u64, u64)> {
    let each = |states: usize, size: usize| Some((copies * states as u64, copies * size as u64));
    match hir.kind() {
        HirKind::Literal(literal) => each(literal.0.len(), literal.0.len()),
        HirKind::Class(regex_syntax::hir::Class::Unicode(class)) => each(1, class.ranges().len()),
        HirKind::Empty | HirKind::Look(_) | HirKind::Class(_) => each(1, 1),
        HirKind::Capture(capture) => measure(&capture.sub, copies),
        HirKind::Repetition(repeat) => {
            let copies = copies * u64::from(repeat.max.unwrap_or(repeat.min).max(1));
            measure(
                &repeat.sub,
                Some(copies).filter(|copies| *copies <= MAX_REPEAT)?,
            )
        }
        HirKind::Concat(parts) | HirKind::Alternation(parts) => {
            parts.iter().try_fold((0, 0), |sum, part| {
                measure(part, copies).map(|(states, size)| (sum.0 + states, sum.1 + size))
            })
        }
    }
}

/// In Go, `\d`, `\s`, `\w` and `\b` are ASCII only, a `{` that starts no repetition is literal, and classes neither
/// nest nor have set operators.
fn translate(pattern: &str) -> String {
    let (mut out, mut rest) = (String::with_capacity(pattern.len() + 16), pattern);
    while let Some(c) = next(&mut rest) {
        match c {
            '\\' if rest.starts_with('Q') => {
                let quoted;
                (quoted, rest) = rest[1..].split_once("\\E").unwrap_or((&rest[1..], ""));
                regex_syntax::escape_into(quoted, &mut out);
            }
            '\\' => drop(escape(&mut rest, &mut out)),
            '[' => class(&mut rest, &mut out),
            '{' => {
                let after = rest.trim_start_matches(|c: char| c.is_ascii_digit());
                let has_minimum = after.len() < rest.len();
                let after = after
                    .strip_prefix(',')
                    .unwrap_or(after)
                    .trim_start_matches(|c: char| c.is_ascii_digit());
                out.push_str(if has_minimum && after.starts_with('}') {
                    "{"
                } else {
                    "\\{"
                });
            }
            c => out.push(c),
        }
    }
    out
}

fn next(rest: &mut &str) -> Option<char> {
    let c = rest.chars().next()?;
    *rest = &rest[c.len_utf8()..];
    Some(c)
}

/// Translates what follows a backslash. Returns whether it is a single character, which may start a range.
fn escape(rest: &mut &str, out: &mut String) -> bool {
    let Some(c) = next(rest) else {
        out.push('\\');
        return false;
    };
    match c {
        'd' => out.push_str("[0-9]"),
        'D' => out.push_str("[^0-9]"),
        'w' => out.push_str("[0-9A-Za-z_]"),
        'W' => out.push_str("[^0-9A-Za-z_]"),
        's' => out.push_str("[\\t\\n\\f\\r ]"),
        'S' => out.push_str("[^\\t\\n\\f\\r ]"),
        'b' => out.push_str("(?-u:\\b)"),
        'B' => out.push_str("(?-u:\\B)"),
        '<' | '>' => out.push(c),
        '0'..='7' if c == '0' || rest.starts_with(|c: char| c.is_digit(8)) => {
            let digits;
            (digits, *rest) =
                rest.split_at(rest.chars().take(2).take_while(|c| c.is_digit(8)).count());
            let code = u32::from_str_radix(&format!("{c}{digits}"), 8).unwrap_or(0);
            out.extend(["\\x{", &format!("{code:x}"), "}"]);
        }
        'p' | 'P' | 'x' => {
            let length = match rest.strip_prefix('{') {
                Some(name) => name.find('}').map_or(rest.len(), |end| end + 2),
                None => rest
                    .chars()
                    .take(if c == 'x' { 2 } else { 1 })
                    .map(char::len_utf8)
                    .sum(),
            };
            let argument;
            (argument, *rest) = rest.split_at(length);
            match argument.strip_prefix("{^").filter(|_| c != 'x') {
                Some(name) => out.extend([if c == 'p' { "\\P{" } else { "\\p{" }, name]),
                None => out.extend(['\\', c].into_iter().chain(argument.chars())),
            }
        }
        c => out.extend(['\\', c]),
    }
    !"dDwWsSpP".contains(c)
}

/// Translates what follows the `[` of a class.
fn class(rest: &mut &str, out: &mut String) {
    let member = |c: char, rest: &mut &str, out: &mut String| {
        if c == '\\' {
            return escape(rest, out);
        }
        regex_syntax::escape_into(c.encode_utf8(&mut [0; 4]), out);
        true
    };
    out.push('[');
    if rest.starts_with('^') {
        out.extend(next(rest));
    }
    let start = out.len();
    while let Some(c) = next(rest) {
        if c == ']' && out.len() > start {
            return out.push(']');
        }
        let name = rest.strip_prefix(':').filter(|_| c == '[');
        if let Some(after) = name.and_then(|name| {
            name.trim_start_matches(|c: char| c == '^' || c.is_ascii_lowercase())
                .strip_prefix(":]")
        }) {
            out.extend(["[", &rest[..rest.len() - after.len()]]);
            *rest = after;
        } else if member(c, rest, out) && rest.starts_with('-') && !rest.starts_with("-]") {
            out.extend(next(rest));
            if let Some(end) = next(rest) {
                member(end, rest, out);
            }
        }
    }
}
