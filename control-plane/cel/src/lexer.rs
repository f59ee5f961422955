//! Splits an expression into tokens.

use crate::formats::Time;

/// A constant. Durations and timestamps come from conversions of constants.
#[derive(Clone, Debug)]
pub(crate) enum Literal {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(Box<str>),
    Bytes(Box<[u8]>),
    Duration(i64),
    Timestamp(Time),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TokenKind {
    Word,
    Int,
    Uint,
    Double,
    Quoted,
    Punctuation,
    End,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Token<'s> {
    pub(crate) kind: TokenKind,
    pub(crate) text: &'s str,
    /// Byte offset in the source.
    pub(crate) at: usize,
}

/// The tokens of `source`, the last of which is [`TokenKind::End`].
pub(crate) fn tokens(source: &str) -> Result<Vec<Token<'_>>, Issue> {
    let (mut tokens, mut rest) = (Vec::with_capacity(source.len() / 3), source);
    loop {
        rest = rest.trim_ascii_start();
        if rest.starts_with("//") {
            rest = rest.split_once('\n').map_or("", |(_, after)| after);
            continue;
        }
        let at = source.len() - rest.len();
        if rest.is_empty() {
            tokens.push(Token {
                kind: TokenKind::End,
                text: "<EOF>",
                at,
            });
            return Ok(tokens);
        }
        let (kind, length) = token(rest.as_bytes()).map_err(|length| {
            let text = rest[..rest.ceil_char_boundary(length)].replace('\n', "\\n");
            Issue::new(
                at,
                format!("Syntax error: token recognition error at: '{text}'"),
            )
        })?;
        let text;
        (text, rest) = rest.split_at(length);
        tokens.push(Token { kind, text, at });
    }
}

/// The kind and length of the first token, or the length of the text that is not one.
fn token(text: &[u8]) -> Result<(TokenKind, usize), usize> {
    let run =
        |from: usize, of: fn(&u8) -> bool| from + text[from..].iter().take_while(|c| of(c)).count();
    let integer = |end: usize| match text.get(end) {
        Some(b'u' | b'U') => (TokenKind::Uint, end + 1),
        _ => (TokenKind::Int, end),
    };
    Ok(match text {
        [b'"' | b'\'', ..] => quoted(text, 0)?,
        [b'r' | b'R' | b'b' | b'B', b'"' | b'\'', ..] => quoted(text, 1)?,
        [b'b' | b'B', b'r' | b'R', b'"' | b'\'', ..] => quoted(text, 2)?,
        [b'a'..=b'z' | b'A'..=b'Z' | b'_', ..] => (
            TokenKind::Word,
            run(0, |c| c.is_ascii_alphanumeric() || *c == b'_'),
        ),
        [b'0', b'x', c, ..] if c.is_ascii_hexdigit() => integer(run(2, u8::is_ascii_hexdigit)),
        [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..] => {
            let whole = run(0, u8::is_ascii_digit);
            let end = match text[whole..] {
                [b'.', b'0'..=b'9', ..] => run(whole + 1, u8::is_ascii_digit),
                _ => whole,
            };
            match text[end..] {
                [b'e' | b'E', b'0'..=b'9', ..] | [b'e' | b'E', b'+' | b'-', b'0'..=b'9', ..] => {
                    (TokenKind::Double, run(end + 2, u8::is_ascii_digit))
                }
                _ if end > whole => (TokenKind::Double, end),
                _ => integer(end),
            }
        }
        [b'=' | b'!' | b'<' | b'>', b'=', ..] | [b'&', b'&', ..] | [b'|', b'|', ..] => {
            (TokenKind::Punctuation, 2)
        }
        [c, ..] if b"()[]{}.,-+*/%!?:<>".contains(c) => (TokenKind::Punctuation, 1),
        [b'=' | b'&' | b'|', _, ..] => return Err(2),
        _ => return Err(1),
    })
}

fn is_raw(prefix: &[u8]) -> bool {
    prefix.last().is_some_and(|c| c.eq_ignore_ascii_case(&b'r'))
}

/// The opening quotes at the start of `text`: one or three.
fn quotes(text: &[u8]) -> &[u8] {
    &text[..if text.starts_with(&[text[0]; 3]) {
        3
    } else {
        1
    }]
}

fn quoted(text: &[u8], prefix: usize) -> Result<(TokenKind, usize), usize> {
    let quotes = quotes(&text[prefix..]);
    let mut at = prefix + quotes.len();
    while !text[at..].starts_with(quotes) {
        at += match text[at..] {
            [] => return Err(at),
            [b'\n' | b'\r', ..] if quotes.len() == 1 => return Err(at + 1),
            [b'\\', c, ..] if !is_raw(&text[..prefix]) => {
                if !b"abfnrtv\"'\\?`xXuU0123".contains(&c) {
                    return Err(at + 2);
                }
                2
            }
            _ => 1,
        };
    }
    Ok((TokenKind::Quoted, at + quotes.len()))
}

/// The value of a [`TokenKind::Quoted`] token, or `None` if an escape sequence is invalid.
pub(crate) fn unquote(token: &str) -> Option<Literal> {
    let (prefix, text) = token.split_at(token.find(['"', '\''])?);
    let (is_bytes, quotes) = (
        prefix.starts_with(['b', 'B']),
        quotes(text.as_bytes()).len(),
    );
    let body = text[quotes..text.len() - quotes]
        .replace("\r\n", "\n")
        .replace('\r', "\n");
    let (mut out, mut rest) = (Vec::with_capacity(body.len()), body.as_str());
    while let Some((plain, escape)) = rest.split_once('\\').filter(|_| !is_raw(prefix.as_bytes())) {
        out.extend(plain.bytes());
        let letter = *escape.as_bytes().first()?;
        let (digits, radix) = match letter {
            b'x' | b'X' => (1..3, 16),
            b'u' if !is_bytes => (1..5, 16),
            b'U' if !is_bytes => (1..9, 16),
            b'0'..=b'3' => (0..3, 8),
            _ => {
                let at = b"abfnrtv\"'\\?`".iter().position(|c| *c == letter)?;
                out.push(b"\x07\x08\x0c\n\r\t\x0b\"'\\?`"[at]);
                rest = &escape[1..];
                continue;
            }
        };
        rest = escape.get(digits.end..)?;
        let code = u32::from_str_radix(
            escape
                .get(digits)
                .filter(|digits| !digits.starts_with('+'))?,
            radix,
        )
        .ok()?;
        if is_bytes {
            out.push(u8::try_from(code).ok()?);
        } else {
            out.extend(char::from_u32(code)?.encode_utf8(&mut [0; 4]).bytes());
        }
    }
    out.extend(rest.bytes());
    Some(if is_bytes {
        Literal::Bytes(out.into())
    } else {
        Literal::String(String::from_utf8(out).ok()?.into())
    })
}

/// An error in an expression.
#[derive(Debug)]
pub(crate) struct Issue {
    /// Byte offset in the source.
    pub(crate) at: Option<usize>,
    pub(crate) message: String,
}

impl Issue {
    pub(crate) fn new(at: impl Into<Option<usize>>, message: impl Into<String>) -> Self {
        Self {
            at: at.into(),
            message: message.into(),
        }
    }
}
