//! Go's regular expression syntax (RE2), translated for the `regex` crate.
//!
//! The two differ in what they accept (`[\w-.]`, `\_`, `a{,3}`, `\Q..\E`, `[a&&b]`) and in what it means
//! (`\w`, `\d`, `\s` and `\b` are ASCII in Go), so the pattern is parsed by Go's rules and re-emitted.

use std::fmt::Write as _;

use regex::{Regex, RegexBuilder};

/// Go's limit on a repeat count, and on the product of nested ones.
const MAX_REPEAT: u64 = 1000;
/// Go's limit on the size of a compiled expression, in bytes. Here it applies to an estimate.
const MAX_SIZE: u64 = 128 << 20;
/// Estimated bytes of automaton for a character or range, for a negated class, and for a Unicode class.
const CHAR_SIZE: u64 = 64;
const NEGATED_SIZE: u64 = 1000;
const UNICODE_SIZE: u64 = 60_000;
/// Groups are compiled recursively. Each takes up to four of the 250 levels that `regex` allows.
const MAX_GROUP_DEPTH: usize = 60;
const NOTHING: &str = r"[^\x00-\x{10FFFF}]";
const POSIX_CLASSES: [&str; 14] = [
    "alnum", "alpha", "ascii", "blank", "cntrl", "digit", "graph", "lower", "print", "punct",
    "space", "upper", "word", "xdigit",
];

/// An invalid pattern, in Go's words.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("error parsing regexp: {reason}: `{part}`")]
pub struct SyntaxError {
    reason: &'static str,
    part: String,
}

fn fail<T>(reason: &'static str, part: &str) -> Result<T, SyntaxError> {
    Err(SyntaxError {
        reason,
        part: part.to_owned(),
    })
}

/// Checks a pattern without building its automaton.
pub fn check(pattern: &str) -> Result<(), SyntaxError> {
    cost(pattern).map(drop)
}

pub(crate) fn cost(pattern: &str) -> Result<Cost, SyntaxError> {
    translate(pattern).map(|(_, cost)| cost)
}

pub(crate) fn compile(pattern: &str) -> Result<Regex, SyntaxError> {
    RegexBuilder::new(&translate(pattern)?.0)
        .size_limit(usize::try_from(2 * MAX_SIZE).unwrap_or(usize::MAX))
        .build()
        .or_else(|_| fail("expression too large", pattern))
}

#[derive(Clone, Copy, Default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "the four flags of the syntax"
)]
struct Flags {
    fold_case: bool,
    multi_line: bool,
    dot_all: bool,
    ungreedy: bool,
}

/// The estimated size of a subexpression, and the largest product of nested repeat counts in it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cost {
    pub(crate) size: u64,
    /// Its atoms, with repetitions written out. Matching takes at most so many steps per character.
    pub(crate) states: u64,
    repeats: u64,
}

#[derive(Default)]
struct Group {
    flags: Flags,
    /// All of the group so far but `last`.
    before: Cost,
    /// The operand of a repetition operator that would follow.
    last: Option<Cost>,
}

impl Group {
    fn push(&mut self, next: Option<Cost>) {
        if let Some(last) = std::mem::replace(&mut self.last, next) {
            self.before.size = self.before.size.saturating_add(last.size);
            self.before.states = self.before.states.saturating_add(last.states);
            self.before.repeats = self.before.repeats.max(last.repeats);
        }
    }
}

struct Translator<'a> {
    pattern: &'a str,
    rest: &'a str,
    out: String,
    group: Group,
    outer: Vec<Group>,
    /// Code points in case-insensitive classes. Compiling visits each, once, so each counts as a byte of size.
    folded: u64,
}

fn translate(pattern: &str) -> Result<(String, Cost), SyntaxError> {
    let mut this = Translator {
        pattern,
        rest: pattern,
        out: String::new(),
        group: Group::default(),
        outer: Vec::new(),
        folded: 0,
    };
    let mut previous_repeat = None;
    loop {
        let start = this.rest;
        let Some(c) = this.next() else { break };
        let counts = match c {
            '*' => Some((0, None)),
            '+' => Some((1, None)),
            '?' => Some((0, Some(1))),
            '{' => this.counts(),
            _ => None,
        };
        if let Some((min, max)) = counts {
            this.repeat(min, max, start, previous_repeat)?;
            previous_repeat = Some(start);
        } else {
            this.token(c, start)?;
            previous_repeat = None;
        }
        if this.group.before.size > MAX_SIZE {
            return fail("expression too large", pattern);
        }
    }
    if !this.outer.is_empty() {
        return fail("missing closing )", pattern);
    }
    this.group.push(None);
    this.group.before.size = this.group.before.size.saturating_add(this.folded);
    if this.group.before.size > MAX_SIZE {
        return fail("expression too large", pattern);
    }
    Ok((this.out, this.group.before))
}

impl<'a> Translator<'a> {
    fn next(&mut self) -> Option<char> {
        let mut chars = self.rest.chars();
        let c = chars.next();
        self.rest = chars.as_str();
        c
    }

    fn eat(&mut self, prefix: &str) -> bool {
        self.rest
            .strip_prefix(prefix)
            .map(|rest| self.rest = rest)
            .is_some()
    }

    /// What was consumed since the rest was `start`.
    fn since(&self, start: &'a str) -> &'a str {
        &start[..start.len() - self.rest.len()]
    }

    fn atom(&mut self, text: &str, size: u64) {
        self.out.push_str(text);
        self.group.push(Some(Cost {
            size,
            states: 1,
            repeats: 1,
        }));
    }

    fn class_atom(&mut self, class: &str, size: u64) {
        if self.group.flags.fold_case {
            let has_negated_member =
                class.rfind("[^").is_some_and(|at| at > 0) || class.contains("[:^");
            let wide = class.matches(r"\p").count() + usize::from(has_negated_member);
            self.folded += wide as u64 * u64::from(char::MAX);
            self.atom(&format!("(?i:{class})"), size);
        } else {
            self.atom(class, size);
        }
    }

    fn literal(&mut self, code: u32) {
        match char::from_u32(code) {
            Some(c) => self.class_atom(&regex::escape(c.encode_utf8(&mut [0; 4])), CHAR_SIZE),
            None => self.atom(NOTHING, CHAR_SIZE),
        }
    }

    fn token(&mut self, c: char, start: &'a str) -> Result<(), SyntaxError> {
        let flags = self.group.flags;
        match c {
            '(' => return self.open(start),
            ')' => {
                let Some(outer) = self.outer.pop() else {
                    return fail("unexpected )", self.pattern);
                };
                let mut inner = std::mem::replace(&mut self.group, outer);
                inner.push(Some(Cost {
                    size: CHAR_SIZE,
                    states: 1,
                    repeats: 1,
                }));
                inner.push(None);
                self.group.push(Some(inner.before));
                self.out.push(')');
            }
            '|' => {
                self.group.push(None);
                self.out.push('|');
            }
            '^' => self.atom(if flags.multi_line { "(?m:^)" } else { "^" }, CHAR_SIZE),
            '$' => self.atom(if flags.multi_line { "(?m:$)" } else { "$" }, CHAR_SIZE),
            '.' => self.atom(if flags.dot_all { "(?s:.)" } else { "." }, NEGATED_SIZE),
            '[' => return self.class(start),
            '\\' => {
                self.rest = start;
                return self.backslash();
            }
            _ => self.literal(c.into()),
        }
        Ok(())
    }

    /// Parses `n}`, `n,}` or `n,m}`. Anything else leaves the `{` a literal.
    fn counts(&mut self) -> Option<(u64, Option<u64>)> {
        fn number(text: &str) -> Option<(u64, &str)> {
            let (digits, rest) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
            let valid = digits == "0" || !(digits.is_empty() || digits.starts_with('0'));
            valid.then(|| (digits.parse().unwrap_or(u64::MAX), rest))
        }
        let (min, rest) = number(self.rest)?;
        let (max, rest) = match rest.strip_prefix(',') {
            Some(rest) if rest.starts_with('}') => (None, rest),
            Some(rest) => number(rest).map(|(max, rest)| (Some(max), rest))?,
            None => (Some(min), rest),
        };
        self.rest = rest.strip_prefix('}')?;
        Some((min, max))
    }

    fn repeat(
        &mut self,
        min: u64,
        max: Option<u64>,
        start: &'a str,
        previous: Option<&'a str>,
    ) -> Result<(), SyntaxError> {
        let count = max.unwrap_or(min);
        if min > count || count > MAX_REPEAT {
            return fail("invalid repeat count", self.since(start));
        }
        let lazy = self.eat("?") != self.group.flags.ungreedy;
        if let Some(previous) = previous {
            return fail("invalid nested repetition operator", self.since(previous));
        }
        let Some(last) = self.group.last else {
            return fail("missing argument to repetition operator", self.since(start));
        };
        let repeats = if max == Some(0) {
            1
        } else {
            last.repeats * count.max(1)
        };
        if repeats > MAX_REPEAT {
            return fail("invalid repeat count", self.since(start));
        }
        let size = last.size.saturating_mul(count.max(1));
        let states = last.states.saturating_mul(count.max(1));
        self.group.last = Some(Cost {
            size,
            states,
            repeats,
        });
        let max = max.map_or_default(|max| max.to_string());
        write!(self.out, "{{{min},{max}}}{}", if lazy { "?" } else { "" }).ok();
        Ok(())
    }

    /// Parses what follows `(`: a name, flags or nothing.
    fn open(&mut self, start: &'a str) -> Result<(), SyntaxError> {
        let mut flags = self.group.flags;
        if self.eat("?P<") || self.eat("?<") {
            let Some((name, rest)) = self.rest.split_once('>') else {
                return fail("invalid named capture", start);
            };
            self.rest = rest;
            if name.is_empty() || !name.bytes().all(|b| b == b'_' || b.is_ascii_alphanumeric()) {
                return fail("invalid named capture", self.since(start));
            }
        } else if self.eat("?") {
            let (mut on, mut complete) = (true, true);
            loop {
                let flag = match self.next() {
                    Some('i') => &mut flags.fold_case,
                    Some('m') => &mut flags.multi_line,
                    Some('s') => &mut flags.dot_all,
                    Some('U') => &mut flags.ungreedy,
                    Some('-') if on => {
                        (on, complete) = (false, false);
                        continue;
                    }
                    Some(':') if complete => break,
                    Some(')') if complete => {
                        self.group.flags = flags;
                        return Ok(());
                    }
                    _ => return fail("invalid or unsupported Perl syntax", self.since(start)),
                };
                (*flag, complete) = (on, true);
            }
        }
        if self.outer.len() == MAX_GROUP_DEPTH {
            return fail("expression nests too deeply", self.pattern);
        }
        let inner = Group {
            flags,
            ..Group::default()
        };
        self.outer.push(std::mem::replace(&mut self.group, inner));
        self.out.push_str("(?:");
        Ok(())
    }

    /// Parses an escape outside a class.
    fn backslash(&mut self) -> Result<(), SyntaxError> {
        for (go, rust) in [
            (r"\A", "^"),
            (r"\z", "$"),
            (r"\b", r"(?-u:\b)"),
            (r"\B", r"(?-u:\B)"),
        ] {
            if self.eat(go) {
                self.atom(rust, CHAR_SIZE);
                return Ok(());
            }
        }
        if self.eat(r"\Q") {
            let (quoted, rest) = self.rest.split_once(r"\E").unwrap_or((self.rest, ""));
            self.rest = rest;
            for c in quoted.chars() {
                self.literal(c.into());
            }
        } else if let Some((class, size)) = self.named_class()? {
            self.class_atom(&class, size);
        } else {
            let code = self.escaped_char()?;
            self.literal(code);
        }
        Ok(())
    }

    /// Parses `\d`, `\pL` and the like, if one is next. The translation is valid inside and outside a class.
    fn named_class(&mut self) -> Result<Option<(String, u64)>, SyntaxError> {
        for (go, rust) in [
            (r"\d", "[0-9]"),
            (r"\D", "[^0-9]"),
            (r"\s", r"[\t\n\f\r ]"),
            (r"\S", r"[^\t\n\f\r ]"),
            (r"\w", "[0-9A-Za-z_]"),
            (r"\W", "[^0-9A-Za-z_]"),
        ] {
            if self.eat(go) {
                return Ok(Some((rust.to_owned(), NEGATED_SIZE)));
            }
        }
        let start = self.rest;
        let mut negated = self.eat(r"\P");
        if !negated && !self.eat(r"\p") {
            return Ok(None);
        }
        let mut name = self.rest;
        if self.next() == Some('{') {
            let Some(parts) = self.rest.split_once('}') else {
                return fail("invalid character class range", start);
            };
            (name, self.rest) = parts;
        } else {
            name = self.since(name);
        }
        if let Some(positive) = name.strip_prefix('^') {
            (name, negated) = (positive, !negated);
        }
        // Surrogates do not occur in a `str`.
        let class = if name == "Cs" {
            NOTHING.to_owned()
        } else {
            format!(r"\p{{{name}}}")
        };
        let plain = name
            .bytes()
            .all(|b| b.is_ascii_alphabetic() || b"_- ".contains(&b));
        if !plain || regex_syntax::parse(&class).is_err() {
            return fail("invalid character class range", self.since(start));
        }
        Ok(Some((
            if negated {
                format!("[^{class}]")
            } else {
                class
            },
            UNICODE_SIZE,
        )))
    }

    /// Parses a backslash and the character that it denotes.
    fn escaped_char(&mut self) -> Result<u32, SyntaxError> {
        let start = self.rest;
        self.next();
        let Some(c) = self.next() else {
            return fail("trailing backslash at end of expression", "");
        };
        let octal_next = |this: &Self| this.rest.chars().next().and_then(|c| c.to_digit(8));
        let code = match c {
            // A single digit other than 0 would be a backreference.
            '0'..='7' if c == '0' || octal_next(self).is_some() => c.to_digit(8).map(|mut code| {
                for _ in 0..2 {
                    if let Some(digit) = octal_next(self) {
                        code = code * 8 + digit;
                        self.next();
                    }
                }
                code
            }),
            'x' => self.hex(),
            'a' => Some(0x07),
            'f' => Some(0x0c),
            'n' => Some(0x0a),
            'r' => Some(0x0d),
            't' => Some(0x09),
            'v' => Some(0x0b),
            _ => (c.is_ascii() && !c.is_ascii_alphanumeric()).then_some(c.into()),
        };
        code.map_or_else(|| fail("invalid escape sequence", self.since(start)), Ok)
    }

    fn hex(&mut self) -> Option<u32> {
        if !self.eat("{") {
            let (high, low) = (self.next()?, self.next()?);
            return Some(high.to_digit(16)? * 16 + low.to_digit(16)?);
        }
        let mut code = self.next()?.to_digit(16)?;
        while !self.eat("}") {
            code = code * 16 + self.next()?.to_digit(16)?;
            if code > char::MAX.into() {
                return None;
            }
        }
        Some(code)
    }

    /// Parses what follows `[`.
    fn class(&mut self, start: &'a str) -> Result<(), SyntaxError> {
        let negated = self.eat("^");
        let (mut members, mut unicode) = (String::new(), false);
        let mut size = if negated { NEGATED_SIZE } else { 0 };
        // A `]` is a literal if it comes first.
        while members.is_empty() || !self.eat("]") {
            let member = self.rest;
            if let Some(name) = self.posix_name() {
                if !POSIX_CLASSES.contains(&name.strip_prefix('^').unwrap_or(name)) {
                    return fail("invalid character class range", self.since(member));
                }
                members.push_str(self.since(member));
                size += NEGATED_SIZE;
            } else if let Some((class, class_size)) = self.named_class()? {
                members.push_str(&class);
                // The union of Unicode classes is about as large as the largest.
                unicode |= class_size == UNICODE_SIZE;
                size += NEGATED_SIZE;
            } else {
                let low = self.class_char(start)?;
                let is_range = self.rest != "-" && !self.rest.starts_with("-]") && self.eat("-");
                let high = if is_range {
                    self.class_char(start)?
                } else {
                    low
                };
                if high < low {
                    return fail("invalid character class range", self.since(member));
                }
                let low = char::from_u32(low).map_or(0xE000, u32::from);
                let high = char::from_u32(high).map_or(0xD7FF, u32::from);
                if self.group.flags.fold_case {
                    self.folded += u64::from(high.saturating_sub(low));
                }
                if low <= high {
                    write!(members, r"\x{{{low:X}}}-\x{{{high:X}}}").ok();
                } else {
                    members.push_str(NOTHING);
                }
                size += if high < 0x80 { CHAR_SIZE } else { NEGATED_SIZE };
            }
        }
        let class = format!("[{}{members}]", if negated { "^" } else { "" });
        self.class_atom(&class, if unicode { size + UNICODE_SIZE } else { size });
        Ok(())
    }

    /// Parses `[:name:]`, if it is next.
    fn posix_name(&mut self) -> Option<&'a str> {
        let rest = self.rest.strip_prefix("[:")?;
        // Searching no further keeps `[[:[:[:...` linear.
        let end = rest
            .as_bytes()
            .windows(2)
            .take(64)
            .position(|pair| pair == b":]")?;
        self.rest = &rest[end + 2..];
        Some(&rest[..end])
    }

    fn class_char(&mut self, class: &str) -> Result<u32, SyntaxError> {
        if self.rest.starts_with('\\') {
            return self.escaped_char();
        }
        self.next()
            .map_or_else(|| fail("missing closing ]", class), |c| Ok(c.into()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn patterns_match_as_in_go() {
        for (pattern, matching, other) in [
            (r"^[\w-.]+$", "a-b.c_", "é"),
            (r"^\/\_\-\<\ $", "/_-< ", "/_-"),
            ("^a{,3}$", "a{,3}", "aa"),
            ("^a{01}{$", "a{01}{", "a{"),
            ("^a{2,3}$", "aaa", "aaaa"),
            (r"^\Qa.b\E+$", "a.bb", "axb"),
            (r"^\d\s$", "1 ", "١ "),
            (r"^\S$", "\u{b}", " "),
            (r"\bb", "éb", "ab"),
            (r"a\Bb", "ab", "a b"),
            ("^[a&&b~~]$", "&", "c"),
            ("^[[a]]$", "[]", "a"),
            ("^[]a-]+$", "]-a", "b"),
            ("^[+--]$", ",", "a"),
            ("^[^]]$", "\n", "]"),
            ("^[[:alpha:][:^ascii:]]+$", "aé", "1"),
            (r"^[\p{L}\p{Z}\p{N}_.:/=+\-@]{1,128}$", "Größe 1", "#"),
            (r"^\pL\P{L}\p{^Greek}$", "a1b", "a1β"),
            (r"^\101\x41\x{41}\0$", "AAA\0", "AAA0"),
            (r"^[\x{D000}-\x{D800}]\x{D800}?$", "\u{d7ff}", "\u{e000}"),
            ("^(?i)a(?-i:b)|c$", "C", "AB"),
            ("^(a(?i)b)c$", "aBc", "aBC"),
            ("(?s)^.$", "\n", ""),
            ("(?m)^b$", "a\nb\n", "ab"),
            ("^a$", "a", "a\n"),
            ("^(?P<1>a)(?<n>b)(?)()$", "ab", "a"),
            ("^a #b$", "a #b", "a"),
        ] {
            let regex = compile(pattern).unwrap();
            assert!(regex.is_match(matching), "{pattern} {matching:?}");
            assert!(!regex.is_match(other), "{pattern} {other:?}");
        }
    }

    #[test]
    fn errors_are_those_of_go() {
        for (pattern, error) in [
            ("(a", "missing closing ): `(a`"),
            ("a)", "unexpected ): `a)`"),
            ("x[a", "missing closing ]: `[a`"),
            ("*a", "missing argument to repetition operator: `*`"),
            ("a|+", "missing argument to repetition operator: `+`"),
            ("a*+", "invalid nested repetition operator: `*+`"),
            ("a{1001}", "invalid repeat count: `{1001}`"),
            ("a{2,1}", "invalid repeat count: `{2,1}`"),
            ("(a{100}){11}", "invalid repeat count: `{11}`"),
            ("^(?!a)", "invalid or unsupported Perl syntax: `(?!`"),
            ("(?x)a", "invalid or unsupported Perl syntax: `(?x`"),
            (r"(a)\1", r"invalid escape sequence: `\1`"),
            (r"\u0041", r"invalid escape sequence: `\u`"),
            (r"[a-\d]", r"invalid escape sequence: `\d`"),
            ("[z-a]", "invalid character class range: `z-a`"),
            ("[[:foo:]]", "invalid character class range: `[:foo:]`"),
            (r"\p{Foo}", r"invalid character class range: `\p{Foo}`"),
            ("a\\", "trailing backslash at end of expression: ``"),
        ] {
            assert_eq!(
                check(pattern).unwrap_err().to_string(),
                format!("error parsing regexp: {error}")
            );
        }
    }

    #[test]
    fn size_and_depth_are_limited() {
        let nested = |depth| format!("{}(?i)[^\\D]{}", "(a|b".repeat(depth), ")*".repeat(depth));
        compile(&nested(MAX_GROUP_DEPTH)).unwrap();
        let reason = |pattern: &str| check(pattern).unwrap_err().reason;
        assert_eq!(reason(&nested(100_000)), "expression nests too deeply");
        for class in [r"(?i)[\x00-\x{10FFFF}]", r"(?i)[a\S]", r"(?i)\p{Any}"] {
            check(&format!("{class}{{1000}}")).unwrap();
            assert_eq!(reason(&class.repeat(200)), "expression too large");
        }
        assert_eq!(reason(&r"\pL{1000}".repeat(3)), "expression too large");
    }

    proptest! {
        #![proptest_config(crate::tests::seeded(2000))]

        #[test]
        fn an_accepted_pattern_compiles(pattern in r"[ab0-2\\\[\](){}^$.*+?|,:&~ diswxzBQE-]{0,10}") {
            prop_assert_eq!(check(&pattern).is_ok(), compile(&pattern).is_ok());
        }
    }
}
