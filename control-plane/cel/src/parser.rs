//! Parses tokens into a syntax tree of bounded height, and prints errors as cel-go does.

use pintle_util::sort::Order as _;

use crate::lexer::{self, Issue, Literal, Token, TokenKind};
use crate::types::RESERVED;

/// The most code points of an expression, as in cel-go.
const MAX_LENGTH: usize = 100_000;
/// The most levels of a syntax tree, as in cel-go. Checking, evaluating and dropping recurse that deep.
pub(crate) const MAX_HEIGHT: usize = 250;
/// The most levels of brackets and conditionals, each of which takes the parser several frames.
const MAX_NESTING: usize = 100;
/// The most errors that are printed.
const MAX_ISSUES: usize = 100;

const EXPECTING_OPERAND: &str = "{'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, \
    NUM_UINT, STRING, BYTES, IDENTIFIER}";

/// The issues in order, each with its line and a caret.
pub(crate) fn report(source: &str, mut issues: Vec<Issue>) -> String {
    let truncated = issues.len().saturating_sub(MAX_ISSUES);
    issues.truncate(MAX_ISSUES);
    issues.order_by_key(|issue| issue.at);
    let mut lines = Vec::new();
    for Issue { at, message } in issues {
        let Some(at) = at else {
            lines.push(format!("ERROR: <input>:-1:0: {message}"));
            continue;
        };
        let before = source[..at].rsplit('\n').next().unwrap_or_default();
        let after = source[at..].split('\n').next().unwrap_or_default();
        let (line, column) = (
            source[..at].matches('\n').count() + 1,
            before.chars().count() + 1,
        );
        lines.push(format!("ERROR: <input>:{line}:{column}: {message}"));
        if !source.is_empty() && before.len() + after.len() <= 16_384 {
            let dots: String = before
                .chars()
                .map(|c| if c.is_ascii() { '.' } else { '\u{ff0e}' })
                .collect();
            let caret = if after.starts_with(|c: char| !c.is_ascii()) {
                '\u{ff3e}'
            } else {
                '^'
            };
            lines.extend([
                format!(" | {before}{after}").replace('\t', " "),
                format!(" | {dots}{caret}"),
            ]);
        }
    }
    lines.extend((truncated > 0).then(|| format!("{truncated} more errors were truncated")));
    lines.join("\n")
}

#[derive(Debug)]
pub(crate) struct Expr<'s> {
    /// The byte offset that errors point at.
    pub(crate) at: usize,
    height: usize,
    pub(crate) syntax: Box<Syntax<'s>>,
}

#[derive(Debug)]
pub(crate) enum Syntax<'s> {
    Literal(Literal),
    Ident(&'s str),
    Select(Expr<'s>, &'s str, Selection),
    /// A function or, named as in cel-go (`_+_`), an operator. `&&` and `||` have any number of arguments.
    Call {
        name: &'s str,
        target: Option<Expr<'s>>,
        args: Vec<Expr<'s>>,
    },
    List(Vec<Item<'s>>),
    Map(Vec<(Expr<'s>, Item<'s>)>),
    Struct(String, Vec<(Token<'s>, Item<'s>)>),
    Macro(Macro<'s>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Selection {
    /// `a.b`
    Plain,
    /// `a.?b`
    Optional,
    /// `has(a.b)`
    Test,
}

/// A value in a list, map or object literal.
#[derive(Debug)]
pub(crate) struct Item<'s> {
    pub(crate) value: Expr<'s>,
    pub(crate) optional: bool,
}

#[derive(Debug)]
pub(crate) struct Macro<'s> {
    pub(crate) kind: MacroKind,
    pub(crate) target: Expr<'s>,
    /// One or two.
    pub(crate) variables: Vec<&'s str>,
    pub(crate) filter: Option<Expr<'s>>,
    pub(crate) body: Expr<'s>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MacroKind {
    All,
    Exists,
    ExistsOne,
    /// `map`, `filter` and `transformList`.
    List,
    TransformMap,
    TransformMapEntry,
    SortBy,
    OptMap,
    OptFlatMap,
}

impl<'s> Expr<'s> {
    fn new(at: usize, syntax: Syntax<'s>) -> Parsed<'s> {
        let below = match &syntax {
            Syntax::Literal(_) | Syntax::Ident(_) => None,
            Syntax::Select(operand, ..) => Some(operand.height),
            Syntax::Call { target, args, .. } => {
                target.iter().chain(args).map(|arg| arg.height).max()
            }
            Syntax::List(items) => items.iter().map(|item| item.value.height).max(),
            Syntax::Map(entries) => entries
                .iter()
                .map(|(key, item)| key.height.max(item.value.height))
                .max(),
            Syntax::Struct(_, fields) => fields.iter().map(|(_, item)| item.value.height).max(),
            Syntax::Macro(m) => m
                .filter
                .iter()
                .chain([&m.target, &m.body])
                .map(|part| part.height)
                .max(),
        };
        let height = below.map_or(0, |below| below + 1);
        if height > MAX_HEIGHT {
            return Err(Issue::new(None, "max recursion depth exceeded"));
        }
        Ok(Self {
            at,
            height,
            syntax: Box::new(syntax),
        })
    }

    fn operator(at: usize, name: &'static str, args: Vec<Self>) -> Parsed<'s> {
        Self::new(
            at,
            Syntax::Call {
                name,
                target: None,
                args,
            },
        )
    }

    /// Whether this is the identifier `name` or, for `a.b.c`, plain selections from one.
    pub(crate) fn is_named(&self, name: &str) -> bool {
        match &*self.syntax {
            Syntax::Ident(own) => *own == name,
            Syntax::Select(operand, field, Selection::Plain) => name
                .strip_suffix(field)
                .and_then(|rest| rest.strip_suffix('.'))
                .is_some_and(|rest| operand.is_named(rest)),
            _ => false,
        }
    }
}

type Parsed<'s> = Result<Expr<'s>, Issue>;

/// Parses an expression, up to its first error.
pub(crate) fn parse(source: &str) -> Parsed<'_> {
    let length = source.chars().count();
    if length > MAX_LENGTH {
        let message =
            format!("expression code point size exceeds limit: size: {length}, limit {MAX_LENGTH}");
        return Err(Issue::new(None, message));
    }
    let mut parser = Parser {
        tokens: lexer::tokens(source)?,
        next: 0,
        nesting: 0,
    };
    let expr = parser.expression()?;
    parser.expect("<EOF>")?;
    Ok(expr)
}

struct Parser<'s> {
    tokens: Vec<Token<'s>>,
    next: usize,
    nesting: usize,
}

/// The precedence and name of a binary operator.
fn binary(text: &str) -> Option<(u8, &'static str)> {
    Some(match text {
        "||" => (1, "_||_"),
        "&&" => (2, "_&&_"),
        "==" => (3, "_==_"),
        "!=" => (3, "_!=_"),
        "<" => (3, "_<_"),
        "<=" => (3, "_<=_"),
        ">" => (3, "_>_"),
        ">=" => (3, "_>=_"),
        "in" => (3, "@in"),
        "+" => (4, "_+_"),
        "-" => (4, "_-_"),
        "*" => (5, "_*_"),
        "/" => (5, "_/_"),
        "%" => (5, "_%_"),
        _ => return None,
    })
}

fn is_identifier(token: Token<'_>) -> bool {
    token.kind == TokenKind::Word && !matches!(token.text, "true" | "false" | "null" | "in")
}

fn is_signed_number(token: Token<'_>) -> bool {
    matches!(token.kind, TokenKind::Int | TokenKind::Double)
}

impl<'s> Parser<'s> {
    fn peek(&self, ahead: usize) -> Token<'s> {
        self.tokens[(self.next + ahead).min(self.tokens.len() - 1)]
    }

    /// Consumes the next token if it is `text`, and returns its offset.
    fn take(&mut self, text: &str) -> Option<usize> {
        let token = self.peek(0);
        self.next += usize::from(token.text == text);
        (token.text == text).then_some(token.at)
    }

    fn unexpected(&self, expecting: &str) -> Issue {
        let Token { text, at, .. } = self.peek(0);
        Issue::new(
            at,
            format!("Syntax error: mismatched input '{text}' expecting {expecting}"),
        )
    }

    fn expect(&mut self, text: &str) -> Result<usize, Issue> {
        self.take(text).ok_or_else(|| match (text, self.peek(0)) {
            (
                "<EOF>",
                Token {
                    text: found, at, ..
                },
            ) if self.peek(1).kind == TokenKind::End => Issue::new(
                at,
                format!("Syntax error: extraneous input '{found}' expecting <EOF>"),
            ),
            ("<EOF>", _) => self.unexpected(text),
            (
                ")" | "]",
                Token {
                    kind: TokenKind::End,
                    at,
                    ..
                },
            ) => Issue::new(at, format!("Syntax error: missing '{text}' at '<EOF>'")),
            _ => self.unexpected(&format!("'{text}'")),
        })
    }

    fn identifier(&mut self) -> Result<Token<'s>, Issue> {
        let token = self.peek(0);
        if !is_identifier(token) {
            let text = if token.kind == TokenKind::End {
                ""
            } else {
                token.text
            };
            return Err(Issue::new(
                token.at,
                format!("Syntax error: no viable alternative at input '.{text}'"),
            ));
        }
        self.next += 1;
        Ok(token)
    }

    fn expression(&mut self) -> Parsed<'s> {
        if self.nesting > MAX_NESTING {
            return Err(Issue::new(
                None,
                format!("expression recursion limit exceeded: {MAX_NESTING}"),
            ));
        }
        self.nesting += 1;
        let mut expr = self.binaries()?;
        if let Some(at) = self.take("?") {
            let then = self.binaries()?;
            self.expect(":")?;
            expr = Expr::operator(at, "_?_:_", vec![expr, then, self.expression()?])?;
        }
        self.nesting -= 1;
        Ok(expr)
    }

    /// Operands joined by binary operators. A stack of unfinished operators takes the place of recursion.
    fn binaries(&mut self) -> Parsed<'s> {
        let mut open: Vec<(u8, &'static str, usize, Vec<Expr<'s>>)> = Vec::new();
        loop {
            let mut operand = self.unary()?;
            let token = self.peek(0);
            let (precedence, name) = binary(token.text).unwrap_or((0, ""));
            let is_logical = precedence <= 2;
            while let Some((_, name, at, mut args)) =
                open.pop_if(|top| top.0 > precedence || top.0 == precedence && !is_logical)
            {
                args.push(operand);
                operand = Expr::operator(at, name, args)?;
            }
            if precedence == 0 {
                return Ok(operand);
            }
            self.next += 1;
            match open.last_mut() {
                Some(top) if top.0 == precedence => top.3.push(operand),
                _ => open.push((precedence, name, token.at, vec![operand])),
            }
        }
    }

    fn unary(&mut self) -> Parsed<'s> {
        let (first, mut count) = (self.peek(0), 0);
        if first.text == "!" || first.text == "-" && !is_signed_number(self.peek(1)) {
            while self.take(first.text).is_some() {
                count += 1;
            }
        }
        let mut expr = self.primary()?;
        while matches!(self.peek(0).text, "." | "[") {
            expr = self.suffix(expr)?;
        }
        if count % 2 == 0 {
            return Ok(expr);
        }
        Expr::operator(
            first.at,
            if first.text == "!" { "!_" } else { "-_" },
            vec![expr],
        )
    }

    /// An index, a selection or a method call.
    fn suffix(&mut self, operand: Expr<'s>) -> Parsed<'s> {
        let Token { text, at, .. } = self.peek(0);
        self.next += 1;
        let optional = self.take("?").is_some();
        if text == "[" {
            let index = self.expression()?;
            self.expect("]")?;
            return Expr::operator(
                at,
                if optional { "_[?_]" } else { "_[_]" },
                vec![operand, index],
            );
        }
        let name = self.identifier()?.text;
        if !optional && let Some(at) = self.take("(") {
            return method(at, name, operand, self.separated(")", Self::expression)?);
        }
        Expr::new(
            at,
            Syntax::Select(
                operand,
                name,
                if optional {
                    Selection::Optional
                } else {
                    Selection::Plain
                },
            ),
        )
    }

    /// Items separated by commas, and the closing bracket. Only literals may end in a comma.
    fn separated<T>(
        &mut self,
        close: &str,
        item: fn(&mut Self) -> Result<T, Issue>,
    ) -> Result<Vec<T>, Issue> {
        let mut items = Vec::new();
        if close != ")" && self.peek(1).text == close {
            self.take(",");
        }
        while self.peek(0).text != close || close == ")" && !items.is_empty() {
            items.push(item(self)?);
            if self.take(",").is_none() {
                break;
            }
        }
        self.expect(close)?;
        Ok(items)
    }

    fn list_item(&mut self) -> Result<Item<'s>, Issue> {
        Ok(Item {
            optional: self.take("?").is_some(),
            value: self.expression()?,
        })
    }

    fn map_entry(&mut self) -> Result<(Expr<'s>, Item<'s>), Issue> {
        let Item {
            value: key,
            optional,
        } = self.list_item()?;
        self.expect(":")?;
        Ok((
            key,
            Item {
                value: self.expression()?,
                optional,
            },
        ))
    }

    fn struct_field(&mut self) -> Result<(Token<'s>, Item<'s>), Issue> {
        let optional = self.take("?").is_some();
        let name = Token {
            at: self.peek(1).at,
            ..self.identifier()?
        };
        self.expect(":")?;
        Ok((
            name,
            Item {
                value: self.expression()?,
                optional,
            },
        ))
    }

    fn primary(&mut self) -> Parsed<'s> {
        let token = self.peek(0);
        if token.text == "." || is_identifier(token) {
            return self.named();
        }
        if !matches!(token.text, "(" | "[" | "{") {
            return self.literal();
        }
        self.next += 1;
        match token.text {
            "[" => Expr::new(
                token.at,
                Syntax::List(self.separated("]", Self::list_item)?),
            ),
            "{" => Expr::new(token.at, Syntax::Map(self.separated("}", Self::map_entry)?)),
            _ => self
                .expression()
                .and_then(|expr| self.expect(")").map(|_| expr)),
        }
    }

    /// An identifier, a global call or an object literal. A leading dot names the root scope, which is the only one.
    fn named(&mut self) -> Parsed<'s> {
        self.take(".");
        let Token { text: name, at, .. } = self.identifier()?;
        let mut ahead = 0;
        while self.peek(ahead).text == "." && is_identifier(self.peek(ahead + 1)) {
            ahead += 2;
        }
        if let Token { text: "{", at, .. } = self.peek(ahead) {
            let name = (0..ahead).fold(name.to_owned(), |name, part| name + self.peek(part).text);
            self.next += ahead + 1;
            return Expr::new(
                at,
                Syntax::Struct(name, self.separated("}", Self::struct_field)?),
            );
        }
        if RESERVED.contains(&name) {
            return Err(Issue::new(at, format!("reserved identifier: {name}")));
        }
        match self.take("(") {
            Some(at) => function(at, name, self.separated(")", Self::expression)?),
            None => Expr::new(at, Syntax::Ident(name)),
        }
    }

    fn literal(&mut self) -> Parsed<'s> {
        let at = self.peek(0).at;
        let sign = if is_signed_number(self.peek(1)) && self.take("-").is_some() {
            "-"
        } else {
            ""
        };
        let Token { kind, text, .. } = self.peek(0);
        let (digits, radix) = text
            .strip_prefix("0x")
            .map_or((text, 10), |digits| (digits, 16));
        let (literal, name) = match (kind, text) {
            (TokenKind::Word, "true" | "false") => (Some(Literal::Bool(text == "true")), "bool"),
            (TokenKind::Word, "null") => (Some(Literal::Null), "null"),
            (TokenKind::Int, _) => (
                i64::from_str_radix(&format!("{sign}{digits}"), radix)
                    .ok()
                    .map(Literal::Int),
                "int",
            ),
            (TokenKind::Uint, _) => (
                u64::from_str_radix(&digits[..digits.len() - 1], radix)
                    .ok()
                    .map(Literal::Uint),
                "uint",
            ),
            (TokenKind::Double, _) => {
                let number = format!("{sign}{text}").parse::<f64>().ok();
                (
                    number
                        .filter(|number| number.is_finite())
                        .map(Literal::Double),
                    "double",
                )
            }
            (TokenKind::Quoted, _) => (lexer::unquote(text), "string"),
            _ => return Err(self.unexpected(EXPECTING_OPERAND)),
        };
        self.next += 1;
        Expr::new(
            at,
            Syntax::Literal(
                literal.ok_or_else(|| Issue::new(at, format!("invalid {name} literal")))?,
            ),
        )
    }
}

/// A global call, or the macro `has`.
fn function<'s>(at: usize, name: &'s str, mut args: Vec<Expr<'s>>) -> Parsed<'s> {
    if name != "has" || args.len() != 1 {
        return Expr::new(
            at,
            Syntax::Call {
                name,
                target: None,
                args,
            },
        );
    }
    let arg = args.remove(0);
    match *arg.syntax {
        Syntax::Select(operand, field, Selection::Plain | Selection::Test) => {
            Expr::new(at, Syntax::Select(operand, field, Selection::Test))
        }
        _ => Err(Issue::new(arg.at, "invalid argument to has() macro")),
    }
}

/// A method call, or the macro of that name and arity.
fn method<'s>(at: usize, name: &'s str, target: Expr<'s>, mut args: Vec<Expr<'s>>) -> Parsed<'s> {
    let (kind, count) = match (name, args.len()) {
        ("all", length @ 2..=3) => (MacroKind::All, length - 1),
        ("exists", length @ 2..=3) => (MacroKind::Exists, length - 1),
        ("exists_one", length @ 2..=3) | ("existsOne", length @ 3) => {
            (MacroKind::ExistsOne, length - 1)
        }
        ("map", 2..=3) | ("filter", 2) => (MacroKind::List, 1),
        ("transformList", 3..=4) => (MacroKind::List, 2),
        ("transformMap", 3..=4) => (MacroKind::TransformMap, 2),
        ("transformMapEntry", 3..=4) => (MacroKind::TransformMapEntry, 2),
        ("sortBy", 2) => (MacroKind::SortBy, 1),
        ("optMap", 2) => (MacroKind::OptMap, 1),
        ("optFlatMap", 2) => (MacroKind::OptFlatMap, 1),
        _ => {
            return Expr::new(
                at,
                Syntax::Call {
                    name,
                    target: Some(target),
                    args,
                },
            );
        }
    };
    let mut variables = Vec::new();
    for arg in &args[..count] {
        let message = match *arg.syntax {
            Syntax::Ident(variable) if variables.contains(&variable) => {
                format!("duplicate variable name: {variable}")
            }
            Syntax::Ident(variable) => {
                variables.push(variable);
                continue;
            }
            _ if name.starts_with("opt") => {
                format!("{name}() variable name must be a simple identifier")
            }
            _ if matches!(name, "map" | "filter" | "sortBy") => {
                "argument is not an identifier".to_owned()
            }
            _ => "argument must be a simple name".to_owned(),
        };
        return Err(Issue::new(arg.at, message));
    }
    let body = args.remove(if name == "filter" { 0 } else { args.len() - 1 });
    let filter = args
        .pop()
        .filter(|_| name == "filter" || args.len() == count);
    Expr::new(
        at,
        Syntax::Macro(Macro {
            kind,
            target,
            variables,
            filter,
            body,
        }),
    )
}
