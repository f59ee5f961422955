//! Finds values in JSON text without decoding the rest.
//!
//! It is for text that this server encoded: what it skips is not validated, so it must not read a request.

use std::borrow::Cow;

/// The lowest bit of each byte of a word.
const ONES: u64 = 0x0101_0101_0101_0101;

/// A position in JSON text. Its methods return `None` if the text is not what they expect.
pub(crate) struct Scanner<'a> {
    rest: &'a [u8],
}

impl<'a> Scanner<'a> {
    pub(crate) fn new(json: &'a [u8]) -> Self {
        Self { rest: json }
    }

    /// The first byte of the next token.
    pub(crate) fn peek(&mut self) -> Option<u8> {
        if *self.rest.first()? <= b' ' {
            std::hint::cold_path();
            self.rest = self.rest.trim_ascii_start();
        }
        self.rest.first().copied()
    }

    fn expect(&mut self, token: u8) -> Option<()> {
        (self.peek()? == token).then(|| self.rest = &self.rest[1..])
    }

    /// Consumes the next value and returns its text.
    pub(crate) fn skip(&mut self) -> Option<&'a [u8]> {
        let length = match self.peek()? {
            b'"' => string_length(self.rest)?,
            b'{' | b'[' => container_length(self.rest)?,
            _ => {
                let is_inside = |byte: &&u8| !matches!(byte, b',' | b'}' | b']' | ..=b' ');
                self.rest.iter().take_while(is_inside).count()
            }
        };
        self.rest.split_off(..length).filter(|it| !it.is_empty())
    }

    /// Consumes a string and returns its contents, unescaped.
    #[expect(clippy::inline_always, reason = "a call costs more than most strings")]
    #[inline(always)]
    pub(crate) fn text(&mut self) -> Option<Cow<'a, [u8]>> {
        self.peek().filter(|it| *it == b'"')?;
        let stop = next_stop(self.rest, 1)?;
        if self.rest[stop] == b'\\' {
            std::hint::cold_path();
            return self.unescape().map(Cow::Owned);
        }
        Some(Cow::Borrowed(&self.rest.split_off(..=stop)?[1..stop]))
    }

    #[inline(never)]
    fn unescape(&mut self) -> Option<Vec<u8>> {
        let mut strings = serde_json::Deserializer::from_slice(self.rest).into_iter::<String>();
        let text = strings.next()?.ok()?;
        self.rest = self.rest.get(strings.byte_offset()..)?;
        Some(text.into_bytes())
    }

    /// Consumes an object. `visit` gets the name of each member, and must consume its value.
    pub(crate) fn members(
        &mut self,
        mut visit: impl FnMut(&mut Self, &[u8]) -> Option<()>,
    ) -> Option<()> {
        self.sequence(*b"{}", |this| {
            let name = this.text()?;
            this.expect(b':')?;
            visit(this, &name)
        })
    }

    /// Consumes an array. `visit` must consume one item.
    pub(crate) fn items(&mut self, visit: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.sequence(*b"[]", visit)
    }

    fn sequence(
        &mut self,
        [open, close]: [u8; 2],
        mut visit: impl FnMut(&mut Self) -> Option<()>,
    ) -> Option<()> {
        self.expect(open)?;
        let mut has_more = self.peek()? != close;
        while has_more {
            visit(self)?;
            has_more = self.expect(b',').is_some();
        }
        self.expect(close)
    }

    /// Consumes a value. `wanted` holds indexes of `found`, each with a pointer that is relative to that value.
    fn pick(&mut self, wanted: &[(usize, &[u8])], found: &mut [Option<&'a [u8]>]) -> Option<()> {
        let is_object = self.peek()? == b'{';
        let start = self.rest;
        if is_object && wanted.iter().any(|(_, pointer)| !pointer.is_empty()) {
            let mut below = Vec::new();
            self.members(|this, name| {
                below.clear();
                for (index, pointer) in wanted {
                    if let Some(rest) = strip_token(pointer, name) {
                        below.push((*index, rest));
                    }
                }
                this.pick(&below, found)
            })?;
        } else {
            self.skip()?;
        }
        for (index, _) in wanted.iter().filter(|(_, pointer)| pointer.is_empty()) {
            found[*index] = Some(&start[..start.len() - self.rest.len()]);
        }
        Some(())
    }
}

/// The text of the value at each JSON pointer, found in one pass. A pointer does not lead into arrays.
pub(crate) fn pick<'a>(json: &'a [u8], pointers: &[&str]) -> Option<Vec<Option<&'a [u8]>>> {
    let wanted: Vec<_> = pointers
        .iter()
        .map(|it| it.as_bytes())
        .enumerate()
        .collect();
    let mut found = vec![None; pointers.len()];
    Scanner::new(json).pick(&wanted, &mut found)?;
    Some(found)
}

/// Decodes the text of a value, if that is a string.
pub(crate) fn string(json: &[u8]) -> Option<Cow<'_, str>> {
    let inner = json.strip_prefix(b"\"")?.strip_suffix(b"\"")?;
    if inner.contains(&b'\\') {
        serde_json::from_slice(json).ok().map(Cow::Owned)
    } else {
        std::str::from_utf8(inner).ok().map(Cow::Borrowed)
    }
}

/// The rest of a pointer whose first reference token is `name` (RFC 6901).
fn strip_token<'p>(pointer: &'p [u8], name: &[u8]) -> Option<&'p [u8]> {
    let rest = name
        .iter()
        .try_fold(pointer.strip_prefix(b"/")?, |rest, byte| match byte {
            b'~' => rest.strip_prefix(b"~0"),
            b'/' => rest.strip_prefix(b"~1"),
            _ => rest.strip_prefix(&[*byte]),
        })?;
    matches!(rest, [] | [b'/', ..]).then_some(rest)
}

/// Eight bytes from `at` on, padded with zeros; `None` at the end.
fn word(json: &[u8], at: usize) -> Option<u64> {
    let rest = json.get(at..)?;
    if let Some(bytes) = rest.first_chunk() {
        return Some(u64::from_le_bytes(*bytes));
    }
    last_word(rest)
}

#[cold]
fn last_word(rest: &[u8]) -> Option<u64> {
    let bytes = rest.iter().rev().map(|byte| u64::from(*byte));
    bytes.reduce(|word, byte| word << 8 | byte)
}

/// 1 in each byte of `word` that equals `byte`, and 0 in the others.
fn equal(word: u64, byte: u8) -> u64 {
    const LOW: u64 = ONES * 0x7f;
    let difference = word ^ (ONES * u64::from(byte));
    !(((difference & LOW) + LOW) | difference) >> 7 & ONES
}

/// The index of the lowest byte that is not 0.
fn first(flags: u64) -> usize {
    flags.trailing_zeros() as usize / 8
}

/// The index of the first quote or backslash from `at` on.
#[inline]
fn next_stop(json: &[u8], mut at: usize) -> Option<usize> {
    loop {
        let word = word(json, at)?;
        // Cheaper than `equal`, and exact up to the first match.
        let matches = |byte: u8| {
            let difference = word ^ (ONES * u64::from(byte));
            difference.wrapping_sub(ONES) & !difference
        };
        let stops = (matches(b'"') | matches(b'\\')) & (ONES * 0x80);
        if stops != 0 {
            return Some(at + first(stops));
        }
        at += 8;
    }
}

/// The length of the string that `json` begins with.
fn string_length(json: &[u8]) -> Option<usize> {
    let mut at = next_stop(json, 1)?;
    while json[at] == b'\\' {
        at = next_stop(json, at + 2)?;
    }
    Some(at + 1)
}

/// The length of the object or array that `json` begins with.
///
/// Multiplying a word of flags by [`ONES`] gives each byte the number of flags up to it. That yields the parity of
/// the quotes and the nesting depth at eight positions without a branch.
fn container_length(json: &[u8]) -> Option<usize> {
    let (mut at, mut depth, mut in_string) = (1, 1_u64, 0);
    loop {
        let (start, mut word) = (at, word(json, at)?);
        let escapes = equal(word, b'\\');
        if escapes == 0 {
            at += 8;
        } else {
            // This word ends before the backslash, and the next begins after the escaped byte.
            std::hint::cold_path();
            word &= (1 << escapes.trailing_zeros()) - 1;
            at += first(escapes) + 2;
        }
        let quoted = (equal(word, b'"') ^ in_string).wrapping_mul(ONES) & ONES;
        in_string = quoted >> 56;
        // Brackets differ from braces only in this bit.
        let braces = word | (ONES * 0x20);
        let steps = ONES + (equal(braces, b'{') & !quoted) - (equal(braces, b'}') & !quoted);
        // The change of depth plus 8, so that no byte is negative.
        let levels = steps.wrapping_mul(ONES) + 0x0001_0203_0405_0607;
        let ends = equal(levels + ONES * depth.min(9), 8);
        if ends != 0 {
            return Some(start + first(ends) + 1);
        }
        depth = depth + (levels >> 56) - 8;
    }
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use serde_json::Value;

    use super::*;

    /// JSON whose strings look like JSON, and whose members are often named `a` or `b`.
    pub(in crate::storage) fn any_json() -> impl Strategy<Value = Value> {
        const TEXT: &str = r#"["\\{}\[\],: \n\x01xâ¢Ü]{0,20}"#;
        let scalar = prop_oneof![
            any::<Option<bool>>().prop_map(Value::from),
            any::<i32>().prop_map(Value::from),
            TEXT.prop_map(Value::from),
        ];
        scalar.prop_recursive(5, 200, 4, |inner| {
            let name = prop_oneof!["[ab]", "[ab]", "[a~/\"]{0,2}", TEXT];
            prop_oneof![
                1 => vec(inner.clone(), 0..4).prop_map(Value::from),
                3 => vec((name, inner), 0..6).prop_map(Value::from_iter),
            ]
        })
    }

    proptest! {
        #[test]
        fn a_value_ends_where_its_encoding_does(value in any_json(), depth in 0..20_usize) {
            let value = (0..depth).fold(value, |inner, _| Value::from(vec![inner]));
            for json in [format!("{value}"), format!("{value:#}")] {
                for after in ["", "]}]}\"\\", ",{[\"\\\\\"]}"] {
                    let text = format!("{json}{after}");
                    prop_assert_eq!(Scanner::new(text.as_bytes()).skip(), Some(json.as_bytes()));
                }
                let cut = &json.as_bytes()[..json.len() - 1];
                prop_assert!(depth == 0 || Scanner::new(cut).skip().is_none());
            }
        }

        #[test]
        fn picking_equals_decoding(value in any_json()) {
            let pointers = ["", "/", "/a", "/a", "/aa", "/a/b", "/b/a/a", "/~0", "/~1/a", "/\""];
            for json in [format!("{value}"), format!("{value:#}")] {
                for (pointer, found) in pointers.iter().zip(pick(json.as_bytes(), &pointers).unwrap()) {
                    let decoded: Option<Value> = found.map(|it| serde_json::from_slice(it).unwrap());
                    prop_assert_eq!(decoded.as_ref(), value.pointer(pointer));
                    let text = found.and_then(string);
                    prop_assert_eq!(text.as_deref(), decoded.as_ref().and_then(Value::as_str));
                }
            }
        }

        #[test]
        fn the_text_of_a_string_equals_decoding(text in r#"["\\#\]!\x01 aÜ¢😁]{0,20}"#) {
            let json = format!("{},\"", Value::from(&*text));
            let mut scanner = Scanner::new(json.as_bytes());
            let found = scanner.text();
            prop_assert_eq!(found.as_deref(), Some(text.as_bytes()));
            prop_assert_eq!(scanner.peek(), Some(b','));
        }

        #[test]
        fn corrupt_text_never_panics(text in r#"(\{"a":)?["\\{}\[\],:a ]{0,40}"#) {
            pick(text.as_bytes(), &["/a/a"]);
        }
    }
}
