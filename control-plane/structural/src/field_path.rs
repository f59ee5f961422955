//! The JSON paths of selectable fields and of a rule's `fieldPath`: `.spec.color`, `.labels['a.b']`.

use pintle_kube_types::Path;

use crate::node::Node;

/// A JSON path that does not lead to a field. Prints as Kubernetes' text after `is an invalid path: `.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FieldPathError {
    /// The schema has no such field.
    #[error("does not refer to a valid field")]
    NoSuchField,
    /// `['name']` where only `.name` is allowed.
    #[error("array notation is not allowed")]
    Brackets,
    /// The path ends after `.` or inside brackets.
    #[error("unexpected end of JSON path")]
    Truncated,
    /// A token that the syntax does not allow there.
    #[error("expected {expected} {found}")]
    Unexpected {
        /// What it allows.
        expected: &'static str,
        /// The token.
        found: String,
    },
    /// An unknown escape in a quoted name.
    #[error("invalid string literal: invalid escape char \\{0}")]
    Escape(char),
}

/// Returns the normalised path and the field's schema, which `additionalProperties: true` does not give.
pub(crate) fn resolve<'a>(
    root: &'a Node,
    mut json_path: &str,
    allow_brackets: bool,
) -> Result<(Path, Option<&'a Node>), FieldPathError> {
    let unexpected = |expected, found: &str| FieldPathError::Unexpected {
        expected,
        found: found.to_owned(),
    };
    let mut tokens = std::iter::from_fn(|| token(&mut json_path));
    let (mut path, mut node) = (Path::root(), Some(root));
    while let Some(first) = tokens.next() {
        let mut next = || tokens.next().ok_or(FieldPathError::Truncated);
        let name = match first {
            "." => next()?.to_owned(),
            "[" if allow_brackets => {
                let quoted = next()?;
                let name = quoted
                    .strip_prefix('\'')
                    .and_then(|rest| rest.strip_suffix('\''));
                let name = unescape(
                    name.ok_or_else(|| unexpected("single quoted string but got", quoted))?,
                )?;
                match next()? {
                    "]" => name,
                    other => return Err(unexpected("] but got", other)),
                }
            }
            "[" => return Err(FieldPathError::Brackets),
            other => return Err(unexpected("[ or . but got:", other)),
        };
        let parent = node.ok_or(FieldPathError::NoSuchField)?;
        (path, node) = if parent.properties.is_empty() && parent.has_additional_properties() {
            (path.key(&name), parent.values.as_deref())
        } else {
            (
                path.child(&name),
                Some(parent.property(&name).ok_or(FieldPathError::NoSuchField)?),
            )
        };
    }
    Ok((path, node))
}

/// Takes a delimiter, a quoted string or a name.
fn token<'a>(rest: &mut &'a str) -> Option<&'a str> {
    let length = if *rest.as_bytes().first()? == b'\'' {
        let closing = rest
            .as_bytes()
            .windows(2)
            .position(|pair| pair[0] != b'\\' && pair[1] == b'\'');
        closing.map(|before| before + 2)
    } else {
        rest.find(['.', '[', ']']).map(|delimiter| delimiter.max(1))
    };
    let (token, after) = rest.split_at(length.unwrap_or(rest.len()));
    *rest = after;
    Some(token)
}

fn unescape(text: &str) -> Result<String, FieldPathError> {
    let mut chars = text.chars();
    let mut name = String::new();
    while let Some(c) = chars.next() {
        name.push(match (c == '\\').then(|| chars.next()).flatten() {
            None => c,
            Some('a') => '\x07',
            Some('b') => '\x08',
            Some('f') => '\x0c',
            Some('n') => '\n',
            Some('r') => '\r',
            Some('t') => '\t',
            Some('v') => '\x0b',
            Some(escaped @ ('\'' | '\\')) => escaped,
            Some(other) => return Err(FieldPathError::Escape(other)),
        });
    }
    Ok(name)
}
